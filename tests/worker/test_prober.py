"""The timing of probes, with a clock and threads that the tests control."""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import psycopg
import pytest
from django.db import IntegrityError, OperationalError
from psycopg.errors import AdminShutdown, DeadlockDetected

from django_dhara.alerts import services
from django_dhara.compat import task_backends
from django_dhara.database import probe
from django_dhara.errors import NoFreeConnection
from django_dhara.lifecycle import Ending
from django_dhara.states import Error, Failed
from django_dhara.worker.control import prober
from django_dhara.worker.runs import Endings

REFUSED, FULL = probe.Refusal("refused"), probe.Refusal("sorry, too many clients already")


class Bench:
    """A prober for a queue in a database of its own."""

    def __init__(self, monkeypatch):
        self.now, self.threads, self.refusals, self.endings = 100.0, [], {}, Endings()
        monkeypatch.setattr(prober, "monotonic", lambda: self.now)
        monkeypatch.setattr(prober, "Thread", lambda target, **_: Mock(start=lambda: self.threads.append(target)))
        monkeypatch.setattr(probe, "probe", lambda alias, name: self.refusals.get(alias))
        options = replace(task_backends["default"].settings, database="queue", lease_seconds=30)
        self.runs = runs = SimpleNamespace(endings=self.endings, limit=None)
        vars(runs).update(runs=[], running=0, hand_back_waiting=Mock(), set_limit=partial(setattr, runs, "limit"))
        self.prober = prober.Prober("w", options, runs, wake=Mock(), on_change=Mock(), fail=pytest.fail)

    def fail(self, alias="queue", *, is_at_limit=False):
        run = Mock(claim=Mock(id=1, interrupted=0, max_attempts=5))
        self.now += 0.01
        error = Error("", "", "", "", frozenset({alias}), is_at_limit=is_at_limit)
        self.endings.add(run, Ending(None, 1, Failed(error, 0), 0, self.now))
        self.wait(0)
        return run

    def wait(self, seconds):
        self.now += seconds
        self.prober.review(lambda *_: [(False,)])
        self.prober.raise_limit()
        self.prober.tick()

    def answer(self, **refusals):
        self.refusals = refusals
        while self.threads:
            self.threads.pop()()
        self.wait(0)

    def verb(self, run):
        return None if run in self.endings.undecided else self.endings[run].outcome.verb


@pytest.fixture
def bench(monkeypatch):
    return Bench(monkeypatch)


def test_probes_are_a_second_apart_and_an_earlier_one_does_not_blame_a_task(bench):
    first, second = bench.fail(), bench.fail()
    bench.answer()
    assert (bench.verb(first), bench.verb(second), bench.threads) == ("fail", None, [])
    bench.wait(1)
    bench.answer(queue=REFUSED)
    assert bench.verb(second) == "interrupt"


def test_a_probe_that_hangs_does_not_hold_an_outcome_forever(bench):
    run = bench.fail()
    bench.wait(prober.MAX_WAIT_SECONDS)
    assert (bench.verb(run), len(bench.threads)) == ("fail", 1)
    bench.answer()
    assert bench.prober.due_at == prober.NEVER


def test_a_probe_from_before_a_reconnect_excuses_its_run_but_does_not_stop_the_worker(bench):
    run = bench.fail()
    bench.wait(1)
    bench.prober.reconnected()
    bench.answer(queue=REFUSED)
    assert (bench.verb(run), bench.prober.is_healthy) == ("interrupt", True)


@pytest.mark.parametrize(("alias", "verb"), [("queue", "interrupt"), ("default", "fail")])
def test_only_the_queues_database_is_waited_for_without_a_limit(bench, alias, verb):
    bench.fail(alias)
    bench.answer(**{alias: REFUSED})
    bench.wait(100)
    assert not bench.prober.is_healthy
    bench.wait(300)
    run = bench.fail(alias)
    bench.answer(**{alias: REFUSED})
    assert (bench.verb(run), bench.prober.is_healthy) == (verb, verb == "fail")


def test_the_limit_rises_only_while_it_is_reached_and_probes_succeed(bench):
    bench.runs.running = 7
    bench.fail(is_at_limit=True)
    bench.wait(1.5)
    bench.answer(queue=FULL)
    bench.wait(prober.RAISE_SECONDS - 1)
    assert (bench.runs.limit, bench.prober.is_healthy, bench.threads) == (7, True, [])
    for running, limit in (7, 8), (7, 8), (8, 9), (9, None):
        bench.runs.running = running
        bench.wait(2)
        bench.answer()
        bench.wait(0)
        assert bench.runs.limit == limit


def test_a_limit_that_is_not_reached_for_five_minutes_is_forgotten(bench):
    bench.runs.running = 3
    bench.fail(is_at_limit=True)
    bench.wait(2)
    bench.answer()
    bench.runs.running = 0
    bench.wait(290)
    assert bench.runs.limit == 3
    bench.wait(20)
    assert bench.runs.limit is None


def test_refusals_count_as_interruptions_after_the_first_twenty(bench):
    counted = []
    for _ in range(prober.MAX_REFUSALS + 1):
        run = bench.fail(is_at_limit=True)
        bench.wait(2)
        bench.answer()
        assert bench.verb(run) == "interrupt"
        counted.append(bench.endings[run].outcome.is_counted)
    assert counted == [False] * prober.MAX_REFUSALS + [True]


def test_the_limit_of_another_database_does_not_slow_the_worker(bench):
    run = bench.fail("replica", is_at_limit=True)
    bench.answer(queue=FULL)
    assert (bench.verb(run), bench.runs.limit) == ("fail", None)


def test_a_worker_that_gives_up_on_a_full_database_uses_all_its_slots(bench):
    bench.fail("default", is_at_limit=True)
    bench.wait(2)
    bench.answer(default=FULL)
    assert (bench.runs.limit, bench.prober.is_healthy) == (0, False)
    bench.wait(400)
    run = bench.fail("default", is_at_limit=True)
    bench.answer(default=FULL)
    assert (bench.verb(run), bench.runs.limit, bench.prober.is_healthy) == ("fail", None, True)


@pytest.mark.parametrize(
    ("inner", "aliases"),
    [
        (OperationalError, {""}),
        (IntegrityError, set()),
        (OSError, set()),
        (NoFreeConnection, {""}),
        (DeadlockDetected, set()),
        (AdminShutdown, {""}),
    ],
)
def test_a_database_error_is_found_in_groups_and_cycles(inner, aliases):
    error = RuntimeError()
    error.__cause__ = ExceptionGroup("", [error, inner()])
    assert probe.find_failed_databases(error) == aliases


@pytest.mark.parametrize("is_healthy", [True, False])
def test_an_unhealthy_worker_sends_no_heartbeat_and_leaves_alerts_to_others(monkeypatch, is_healthy):
    monkeypatch.setattr(services.web, "request", request := Mock())
    monkeypatch.setattr(services.channels, "enabled", lambda: True)
    monkeypatch.setattr(services.watch, "take_turn", take_turn := Mock(return_value=False))
    alerter = services.Alerter("default", lambda: is_healthy)
    for service in alerter, services.Heartbeat("url", is_burst=True, is_healthy=lambda: is_healthy):
        service.tick(None)
        service.finish(None)
    assert request.called == (take_turn.call_args.args[1] < alerter._pause) == is_healthy


def test_a_worker_gives_up_one_slot_at_a_time_for_its_alerts(bench):
    def ask(seconds, running):
        bench.runs.running = running
        bench.prober.free_connection()
        bench.wait(seconds)
        return bench.runs.limit

    assert [ask(0, 3), ask(10, 3), ask(0.5, 2), ask(1, 2), ask(10, 1)] == [2, 2, 2, 1, 1]
    assert bench.threads == []  # no probe takes the connection


@pytest.mark.parametrize(
    "message",
    [
        "client connections exceeded (max_db_client_connections)",
        "(EMAXCONNSESSION) max clients reached in session mode - max clients are limited to pool_size: 15",
        "Max client connections reached",
    ],
)
def test_a_poolers_limit_is_recognized(message):
    assert probe.is_at_limit(psycopg.OperationalError(f"connection failed: FATAL:  {message}"))
