"""The `world` fixture controls every clock, or fails the test, and it leaves nothing behind."""

import importlib
import sys
import threading
import time
from contextlib import suppress
from datetime import timedelta

import pytest
from django.db import connection
from django.utils import timezone

from django_dhara import models
from django_dhara.database import tuning
from django_dhara.worker import loop
from tests.app.tasks import nap
from tests.support.polling import WaitExpired, until
from tests.support.stepped.database import START
from tests.support.stepped.scheduler import Scheduler, Thread
from tests.support.stepped.world import HOUR, by_hand, history, open_world, row


def value(statement):
    with connection.cursor() as cursor:
        return cursor.execute(statement).fetchone()[0]


def test_python_and_postgresql_share_one_clock(world):
    before = loop.monotonic()
    world.run(HOUR)
    task = by_hand.enqueue()
    worker = world.start()
    times = [timezone.now(), row(task).enqueued_at, models.Worker.objects.get().started_at]
    times += [worker.runs[0].call(lambda: value("SELECT now()")), value("SELECT clock_timestamp()")]
    assert set(times) == {START + timedelta(hours=1)}
    assert loop.monotonic() - before == HOUR


def test_statements_have_no_real_time_limit(world):
    with tuning.time_limit("default", 0.001, jit="off"):
        assert (value("SHOW statement_timeout"), value("SHOW jit")) == ("0", "off")


def test_a_module_that_is_imported_later_gets_the_clock_too(world, monkeypatch):
    monkeypatch.delitem(sys.modules, "django_dhara.worker.control.drain")
    monkeypatch.delattr("django_dhara.worker.control.drain", raising=False)
    assert importlib.import_module("django_dhara.worker.control.drain").monotonic() == loop.monotonic()


@pytest.mark.parametrize("clock", ["CURRENT_TIMESTAMP", "pg_catalog.now()", "'now'::timestamptz"])
def test_reading_the_real_clock_in_sql_fails_the_test_even_if_the_error_is_caught(world, clock):
    with suppress(AssertionError):
        value(f"SELECT {clock}")
    with pytest.raises(AssertionError, match="reads the real clock"):
        world.run(0)


def test_reading_a_real_clock_in_python_fails_the_test(transactional_db, settings, monkeypatch):
    monkeypatch.setattr(loop, "monotonic", time.perf_counter)
    with pytest.raises(AssertionError, match="perf_counter"), open_world(settings) as world:
        world.start()


def test_storing_the_real_time_fails_the_test(transactional_db, settings):
    def store_real_time():
        with open_world(settings):
            by_hand.enqueue()
            value(f"UPDATE dhara_task SET run_at = {real_time} RETURNING id")

    real_time = "(SELECT query_start FROM pg_stat_activity WHERE pid = pg_backend_pid())"
    with pytest.raises(AssertionError, match=r"real time was stored in dhara_task\.run_at"):
        store_real_time()


def test_nothing_is_left_behind(transactional_db, settings):
    threads = set(threading.enumerate())
    with open_world(settings) as world:
        by_hand.enqueue(is_stuck=True)
        world.start().freeze()
    assert set(threading.enumerate()) <= threads
    assert loop.monotonic is time.monotonic
    assert value("SELECT to_regnamespace('virtual')") is None
    stored = row(by_hand.enqueue())
    assert min(stored.enqueued_at, timezone.now(), value("SELECT now()")) > START + timedelta(days=365)


def test_a_function_sleeps_on_the_virtual_clock(world):
    task = nap.using(timeout=20, max_attempts=1).enqueue("slow", 30)
    world.start()
    assert int(world.run_until(lambda: history(task) == ["TIMED_OUT"])) == 20


def test_a_thread_that_blocks_in_real_time_fails_the_test(monkeypatch):
    monkeypatch.setattr("tests.support.stepped.scheduler.TIMEOUT", 0.01)
    clock, is_released = Scheduler(), threading.Event()
    Thread(clock, target=is_released.wait).start()
    with pytest.raises(WaitExpired, match="blocked by something other than the virtual clock"):
        clock.run(1)
    clock.run(1)  # the teardown does not wait for it again
    is_released.set()


def test_waiting_in_real_time_is_refused(world):
    with pytest.raises(AssertionError, match="run_until"):
        until(lambda: False)
    with pytest.raises(AssertionError, match="run_until"):
        world.run(0)  # a refusal is reported even if the first error was caught


@pytest.mark.lease(6)
def test_a_step_that_would_prevent_a_rescue_is_refused(world):
    world.start().freeze()
    with pytest.raises(AssertionError, match="Use at most 2"):
        world.run(60, step=3)
