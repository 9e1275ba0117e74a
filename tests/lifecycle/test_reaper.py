"""After an outage, workers get time to renew their leases, even if the reaper reconnects first."""

import io
from dataclasses import replace
from time import time

import pytest
from django.apps import apps
from django.core.management import call_command

from django_dhara.compat import task_backends
from django_dhara.database.sql import on
from django_dhara.lifecycle.rescue import ReaperCheckIn
from django_dhara.maintenance.reaper import Reaper
from django_dhara.states import State
from tests.support.rows import a_task, ago, ahead, fresh


@pytest.fixture(autouse=True)
def _the_server_is_older_than_a_lease(db):
    """Wait until the server has been up for one lease, because nothing is rescued before that."""
    on("default")("SELECT pg_sleep_until(pg_postmaster_start_time() + interval '3 s')", {})


def a_reaper(**options):
    settings = task_backends["default"].settings
    return Reaper("default", "default", replace(settings, lease_seconds=3.0, **options))


def contact(**columns):
    """Set the row that records the reapers' last check-in."""
    apps.get_model("dhara", "ReaperContact").objects.update_or_create(backend="default", defaults=columns)


def test_reaper_started_after_an_outage_rescues_nothing_for_one_lease(db):
    task = a_task(State.RUNNING, lease_until=ago(60))
    first = a_reaper()
    first.tick(on("default"))
    assert fresh(task).state == State.RUNNING
    assert first.is_waiting
    contact(seen_at=ago(0), grace_until=ahead(2))
    second = a_reaper()
    second.tick(on("default"))
    assert (fresh(task).state, second.is_waiting) == (State.RUNNING, True)
    contact(seen_at=ago(0), grace_until=ago(0))
    third = a_reaper()
    third.tick(on("default"))
    assert (fresh(task).state, third.is_waiting) == (State.PENDING, False)


def test_after_a_shortage_expired_leases_are_renewed_for_one_lease_and_then_rescued_again(db, monkeypatch):
    now, rescued = 100, []
    monkeypatch.setattr("django_dhara.maintenance.reaper.monotonic", lambda: now)
    reaper = a_reaper(sweep_seconds=0.0)
    monkeypatch.setattr(
        "django_dhara.maintenance.reaper.check_in_reaper",
        lambda *args, **kwargs: ReaperCheckIn(time() + 3600, 0.0, True),
    )
    reaper.on_shortage()
    for _ in range(5):
        task = a_task(State.RUNNING, lease_until=ago(60))
        reaper.tick(on("default"))
        rescued.append(fresh(task).state == State.PENDING)
        now += 1
    assert rescued == [False, False, False, False, True]


def test_reaper_does_not_wait_if_no_lease_has_expired(db):
    a_task(State.RUNNING)
    reaper = a_reaper()
    reaper.tick(on("default"))
    assert not reaper.is_waiting


def test_reaper_with_once_waits_until_the_grace_period_is_over(db):
    contact(seen_at=ago(0), grace_until=ahead(1))
    task = a_task(State.RUNNING, lease_until=ago(60))
    said = io.StringIO()
    call_command("dhara_reaper", "--once", stdout=said)
    assert said.getvalue().splitlines()[-1] == "1 rescued"
    assert fresh(task).state == State.PENDING


def test_a_reaper_sends_one_statement_while_no_lease_has_run_out(db, django_assert_num_queries):
    a_task(State.RUNNING)
    contact(seen_at=ago(0), grace_until=ago(0))
    reaper = a_reaper(sweep_seconds=0.0)
    reaper.tick(on("default"))
    with django_assert_num_queries(1):
        reaper.tick(on("default"))
