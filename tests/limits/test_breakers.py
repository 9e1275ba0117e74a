"""A breaker's options and statements. Its rules of time are tested in tests/worker/stepped/test_breakers.py."""

import json
import re
from collections import Counter
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

from django_dhara import Breaker, Cancel, Discard, Limit, Retry, Snooze, errors, task
from django_dhara.limits import breakers, rules
from django_dhara.limits.breakers import BreakerState
from django_dhara.limits.capacity import Capacities
from django_dhara.limits.claim import claim_limited
from django_dhara.limits.keys import Lane
from django_dhara.models import BreakerKey
from django_dhara.testing import assert_limited, run_all
from tests.app.with_breakers import SERVICE, plain
from tests.support.limits import TERMS


class Down(Retry):
    pass


def caused(error, cause):
    error.__cause__ = cause
    return error


def counts(on, error, report=pytest.fail):
    return Breaker(on).find_error(error, report) is not None


def is_os_error(error):
    return isinstance(error, OSError)


async def is_down(error): ...


@pytest.mark.parametrize(
    "on", [OSError, (KeyError, OSError), [OSError], {OSError}, is_os_error, [KeyError, is_os_error]]
)
def test_on_takes_a_class_a_predicate_or_several(on):
    assert (counts(on, ConnectionResetError()), counts(on, ValueError())) == (True, False)


@pytest.mark.parametrize(
    "on", [None, (), "OSError", OSError(), (OSError, 503), KeyboardInterrupt, Snooze, [Cancel], is_down]
)
def test_anything_else_is_refused_by_its_value(on):
    with pytest.raises(ValueError, match=f"^on .*{re.escape(repr(on))}"):
        Breaker(on)


@pytest.mark.parametrize("duration", [None, 0, -1, "1 day", float("inf"), float("nan"), timedelta(days=400)])
def test_nothing_may_wait_forever(duration):
    with pytest.raises(ValueError, match="give_up_after must be a number or a timedelta between 1 s and one year"):
        Breaker(OSError, give_up_after=duration)


@pytest.mark.parametrize(
    ("on", "error", "expected"),
    [
        (KeyError, errors.TaskTimeout(), True),
        (KeyError, errors.SoftTimeout(), True),
        (OSError, caused(Retry(), OSError()), True),
        (OSError, caused(Retry(), KeyError()), False),
        (OSError, ExceptionGroup("", [KeyError(), ExceptionGroup("", [OSError()])]), True),
        (OSError, caused(RuntimeError(), caused(KeyError(), OSError())), True),
        (is_os_error, caused(RuntimeError(), OSError()), True),
        (is_os_error, caused(Discard(), OSError()), False),
        ((is_os_error, Discard), Discard(), True),
        (lambda error: True, Retry(), False),
        (is_os_error, errors.SoftTimeout(), True),
        (OSError, caused(Discard(), OSError()), False),
        (OSError, errors.WaitTimeout(), False),
        (Down, Down(5), True),
        (Discard, Discard(), True),
        (Exception, KeyError(), True),
        (Exception, Discard(), False),
        (Exception, Retry(), False),
        (Exception, errors.ChildDied(), False),
    ],
    ids=lambda value: re.sub(" at 0x[0-9a-f]+", "", getattr(value, "__name__", repr(value))),
)
def test_which_errors_count(on, error, expected):
    assert counts(on, error) is expected


def test_a_predicate_that_raises_is_reported_and_still_asked_about_the_causes():
    failures = []
    assert counts(lambda error: error.errno == 5, caused(KeyError(), OSError(5, "")), failures.append)
    assert [type(each) for each in failures] == [AttributeError]


@task(limits=Breaker(lambda error: error.status >= 500))
def with_a_wrong_predicate():
    raise KeyError


@pytest.mark.parametrize("backend", ["backend.DharaBackend", "testing.ManualBackend"])
def test_a_predicate_that_raises_is_logged_in_a_test_too(db, settings, backend, caplog):
    settings.TASKS = {"default": {"BACKEND": f"django_dhara.{backend}"}}
    result = with_a_wrong_predicate.using(max_attempts=1).enqueue()
    run_all(raise_errors=False)
    result.refresh()
    assert (result.state, result.errors[0].exception_class) == ("DEAD", KeyError)
    assert "breaker.predicate_failed" in [getattr(each, "dhara_event", "") for each in caplog.records]


def test_an_unnamed_breaker_does_not_collide_with_a_limit():
    def deliver(endpoint): ...

    deliver.__qualname__ = "deliver"
    declared = task(limits=[Breaker(OSError, per="endpoint"), Limit(3, per="endpoint")])(deliver)
    assert [limit.name for limit in declared.limits] == [
        f"{__name__}.deliver@breaker:endpoint",
        f"{__name__}.deliver:endpoint",
    ]


def test_other_limits_match_their_rows_of_table_format_5():
    stored = {"number": 2, "seconds": None, "burst": None, "fifo": False, "per": ""}
    assert json.dumps(rules.make_rule(Limit(2)).as_json()) == json.dumps(stored)


def test_a_stale_state_is_not_written(execute):
    now = datetime.now(UTC)
    first, second = BreakerState(streak=("a",)), BreakerState(streak=("b",))
    assert breakers.write(execute, "default", {"k": first}, now) == set()
    assert breakers.write(execute, "default", {"k": second, "l": second}, now) == {"k"}
    stored = breakers.read(execute, "default", ["k", "m"])[1]
    assert stored == {"k": first._replace(version=1)}
    assert breakers.read(execute, "other", ["k"])[1] == {}
    assert breakers.write(execute, "default", {"k": stored["k"]._replace(streak=())}, now) == set()
    assert breakers.write(execute, "default", {"k": stored["k"]._replace(streak=("c",))}, now) == {"k"}


def test_each_lane_is_first_for_some_probes():
    times = [datetime(2027, 1, 1, second=second, tzinfo=UTC) for second in range(60)]
    probes = [partial(BreakerState(opened_at=times[0], due_at=at).next_probe, None, is_running=False) for at in times]
    winners = Counter(min("abc", key=lambda lane, probe=probe: probe(lane=lane)) for probe in probes)
    assert min(winners[lane] for lane in "abc") >= 10


def test_only_one_of_two_workers_gets_a_probe(execute):
    plain.enqueue(""), plain.enqueue("")
    earlier = datetime.now(UTC) - timedelta(seconds=5)
    breakers.write(execute, "default", {SERVICE.name: BreakerState(opened_at=earlier, due_at=earlier)}, earlier)

    def read():
        return Capacities(execute, "default", {SERVICE.name: rules.make_rule(SERVICE)}, [SERVICE.name])

    def claim(capacities):
        shares = capacities.allocate([f"{SERVICE.name}\n"], 10)
        return len(claim_limited(execute, Lane("default", plain.module_path, 0), shares, capacities, TERMS).claims)

    first, second = read(), read()
    assert (claim(first), claim(second), read()[SERVICE.name].free) == (1, 0, 0)


@pytest.mark.parametrize("backend", ["backend.DharaBackend", "testing.ManualBackend"])
def test_a_breaker_never_opens_in_a_test(db, settings, backend, tmp_path):
    settings.TASKS = {"default": {"BACKEND": f"django_dhara.{backend}"}}
    results = [plain.using(max_attempts=2).enqueue(str(tmp_path / "missing")) for _ in range(7)]
    assert_limited(results[0], SERVICE)
    run_all(include_scheduled=True, raise_errors=False)
    for result in results:
        result.refresh()
    assert [(result.state, result.attempts) for result in results] == [("DEAD", 2)] * 7
    assert not BreakerKey.objects.exists()
