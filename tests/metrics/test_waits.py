"""The metric of waiting tasks, and the worker's line for a run that ends at a wait."""

import logging

import pytest

from django_dhara.compat import task_backends
from django_dhara.database import sql
from django_dhara.formatters import LineFormatter
from django_dhara.metrics.queue import Scrape
from django_dhara.run.announcements import _step_fields
from django_dhara.states import Snoozed
from django_dhara.steps import waiting
from django_dhara.steps.running.steps import FOREVER
from django_dhara.telemetry import log_lines
from tests.support.rows import ahead
from tests.support.waits import a_step, a_waiting_task


def scraped():
    families = {family.name: family.samples for family in Scrape([task_backends["default"]]).families()}
    assert not any(sample.value for sample in families["dhara_look_failed"])
    return {sample.labels["kind"]: sample.value for sample in families["dhara_tasks_waiting"]}


def test_waiting_tasks_are_counted_once_by_the_kind_of_their_wait(frozen_clock):
    a_step(a_waiting_task(), "removed", "CALL", "OPEN", age=500)
    a_waiting_task(state="HELD", line="pdf\n")
    a_waiting_task(kind="SLEEP", timeout=600)
    for columns in ({"state": "CANCELED"}, {"backend": "other"}, {"failures": 1, "run_at": ahead(5)}):
        a_waiting_task(**columns)
    assert scraped() == {"message": 2, "sleep": 1, "call": 0}
    assert waiting.count_by_kind(sql.on("default"), "default", most=1)["MESSAGE"] == 1


@pytest.mark.parametrize(
    ("outcome", "text"),
    [
        (Snoozed(FOREVER, "paid"), "ran for 12 ms and waits at 'paid'"),
        (Snoozed(86_400, "paid"), "ran for 12 ms and waits at 'paid' for up to 24.0 h"),
        (Snoozed(0, "book"), "ran for 12 ms and continues at 'book'"),
        (Snoozed(5), "snoozed after 12 ms"),
    ],
)
def test_the_line_of_a_run_says_where_it_waits(caplog, outcome, text):
    fields = {"task_id": "7", "function": "f", "queue": "q", "attempt": 1, "duration": 0.012, "state": "PENDING"}
    with caplog.at_level(logging.DEBUG, log_lines.RUN_ENDED.logger.name):
        log_lines.RUN_ENDED.log(**fields, outcome=outcome.verb, **_step_fields(outcome))
    assert LineFormatter("%(message)s").format(caplog.records[0]) == f"PENDING   f {text} [7]"
