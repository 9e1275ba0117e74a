"""Limits and rates with real workers."""

import pytest

from django_dhara import enqueue_many, limits
from django_dhara.models import Task
from tests.app.limited import PDF, book, call, mail, refund, render
from tests.app.models import Effect
from tests.app.tasks import count
from tests.support.polling import NEVER, TIMEOUT, for_as_long_as, until

pytestmark = pytest.mark.thorough

NO_POLL = {"DHARA_POLL_SECONDS": NEVER}


def marks():
    return list(Effect.objects.order_by("id").values_list("task", flat=True))


def test_a_limit_applies_to_a_backlog_and_can_be_raised(crew, database, tmp_path):
    go = tmp_path / "go"
    enqueue_many([render.bind("page", str(go))] * 4)
    for _ in range(4):  # enqueued before the limit existed
        database.add("", "page", str(go), function=render.module_path)
    # Each worker has capacity for all new slots. Otherwise, tasks that one requeued would wait for the other's poll.
    crew.start(**NO_POLL), crew.start("--processes", "3", **NO_POLL)
    for number in (2, 5):
        until(lambda number=number: database.effects("page") >= number)
        for_as_long_as(0.3, lambda number=number: database.effects("page") == number)
        limits.set(PDF, 5)
    go.touch()
    until(lambda: database.states() == {"COMPLETED"})
    assert database.effects("page") == 8


def test_a_burst_waits_for_tokens_and_keeps_the_order(crew, database):
    enqueue_many([call.bind("api")] * 12 + [(refund if number % 3 else book).bind("a", number) for number in range(9)])
    assert crew.run("dhara_worker", "--burst", **NO_POLL).ends() == 0
    assert [mark for mark in marks() if mark != "api"] == [f"a {number}" for number in range(9)]
    assert database.effects("api") == 12
    seconds = database.value(
        "SELECT date_part('epoch', max(at) - min(started_at)) FROM app_effect, dhara_worker WHERE task = 'api'"
    )
    assert seconds >= 0.85


def test_held_and_pending_tasks_share_a_worker_by_priority(crew):
    kinds = [(mail, 3), (count, 2), (mail, 1), (count, 1), (mail, 0)]
    enqueue_many(each.using(priority=priority).bind(f"{priority} {each.name}") for each, priority in kinds * 3)
    # A worker that only learns of a limit from its first task puts that task back, and others can overtake it.
    env = {"DHARA_TEST_SETTINGS": '{"TASK_MODULES": ["tests.app.limited"]}', "DHARA_MAX_PREFETCH": 0}
    assert crew.run("dhara_worker", "--burst", "--concurrency", "1", **env).ends() == 0
    assert marks() == ["3 mail"] * 3 + ["2 count"] * 3 + ["1 mail", "1 count"] * 3 + ["0 mail"] * 3


def test_a_function_without_limits_is_paused_and_resumed(crew, database):
    crew.start(**NO_POLL)
    limits.pause(count)
    enqueue_many([count.bind("it")] * 30)
    until(lambda: Task.objects.held().count() == 30)
    assert not marks()
    limits.resume(count)
    until(lambda: database.states() == {"COMPLETED"})


def test_an_error_in_claiming_held_tasks_does_not_block_other_tasks(crew, database):
    database.rows("ALTER TABLE dhara_limit_key ADD CONSTRAINT broken CHECK (false)")
    try:
        held = render.using(priority=9).enqueue()
        crew.start().says("a statement failed")
        count.enqueue("plain").wait(TIMEOUT)
    finally:
        database.rows("ALTER TABLE dhara_limit_key DROP CONSTRAINT broken")
    held.wait(TIMEOUT)
