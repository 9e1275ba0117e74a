"""The counts of held tasks."""

import pytest
from django.core.management import call_command

from django_dhara.stats import current
from django_dhara.stats.current import StatusCounts
from tests.support.rows import a_task, ago, ahead

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("frozen_clock")]


def test_held_tasks_are_counted_by_what_they_wait_for(db, monkeypatch):
    a_task(queue="mail")
    for backend, queue in [("default", "mail"), ("default", "pdf"), ("other", "pdf")]:
        a_task(backend=backend, queue=queue, state="HELD", line="pdf\n")
        a_task(backend=backend, queue=queue, state="HELD", line="pdf\n", awaits="ended")
    a_task(queue="last", state="HELD", awaits="succeeded")

    assert current.count_by_status("default", "default") == StatusCounts(1, 0, 0, 0, 0, awaiting=3, in_line=2)
    assert current.count_by_status("default", None)[-2:] == (4, 3)
    found = current.waiting("default", "default")
    assert [(each.queue, each.ready, each.awaiting, each.in_line, each.is_held_capped) for each in found] == [
        ("last", 0, 1, 0, False),
        ("mail", 1, 1, 1, False),
        ("pdf", 0, 1, 1, False),
    ]
    monkeypatch.setattr(current, "MAX_AWAITING", 2)
    assert sum(each.awaiting for each in current.waiting("default", None) if each.is_held_capped) == 2


def test_dhara_stats_explains_its_counts_of_held_tasks_and_lists_a_queue_that_only_runs(db, capsys):
    for run_at in (ago(5), ahead(500)):
        a_task("HELD", line="pdf\n", run_at=run_at)
    a_task("RUNNING", queue="videos")
    call_command("dhara_stats")
    output = capsys.readouterr().out
    assert "Held: 1 under limits or pauses" in output
    assert "including tasks that are not due: 2" in output
    assert "\nvideos " in output
