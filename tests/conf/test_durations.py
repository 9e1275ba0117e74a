"""Every length of time may be seconds or a timedelta, and a task's other options take their usual spellings."""

import asyncio
import inspect
import re
import subprocess
import sys
import time
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from functools import partial
from types import SimpleNamespace
from unittest import mock
from uuid import uuid4

import pytest

import django_dhara
from django_dhara import (
    Breaker,
    Collect,
    Rate,
    Retry,
    Snooze,
    Task,
    Topic,
    Unique,
    conf,
    cron,
    every,
    results,
    retry,
    task,
    testing,
)
from django_dhara.compat import InvalidTask
from django_dhara.conf import project
from django_dhara.durations import to_seconds
from django_dhara.events import topics
from django_dhara.limits import operations, overrides
from django_dhara.run.context import Context
from django_dhara.tasks import registry
from django_dhara.tasks.recurrence import Options
from tests.app.tasks import add

pytestmark = pytest.mark.oldest

FAILURE = ValueError(), SimpleNamespace(attempts=1)


@pytest.fixture(autouse=True)
def _in_memory(monkeypatch, settings):
    monkeypatch.setattr(registry, "_tasks", dict(registry._tasks))
    monkeypatch.setattr(topics, "_retained_topics", {})
    settings.TASKS = {"default": {"BACKEND": "django_dhara.testing.ManualBackend"}}


def work():
    """A function."""


def passed_to(module, name, call):
    """The arguments that `call()` passes to a function that would need the database."""
    with mock.patch.object(module, name, side_effect=InterruptedError) as spy, pytest.raises(InterruptedError):
        call()
    return spy.call_args


def timeout_of(take):
    with mock.patch.object(testing.ManualBackend, "token_delays", create=True):
        return passed_to(testing.ManualBackend, "token_delays", take).args[2]


def highest_delay(policy, attempts):
    with mock.patch.dict(retry.full_jitter.__kwdefaults__, random=max):
        return policy(ValueError(), SimpleNamespace(attempts=attempts))


def runs_a_task_in_90_seconds(run, at):
    early, late = (task(work).using(run_after=seconds).enqueue() for seconds in (90, 1000))
    run(at=at)
    for result in (early, late):
        result.refresh()
    return early.is_finished and not late.is_finished


def slots_until(until):
    return testing.fire_all(task(schedule=1)(work), since=datetime(2026, 1, 1, tzinfo=UTC), until=until)


def seconds_of_pause(until):
    with mock.patch.object(operations, "_subject"):
        return passed_to(overrides, "_write", lambda: operations.pause(add, until=until)).kwargs["seconds"]


RATE = Rate(1, name="erp")
#: For each parameter, a function that passes a value to it and returns the seconds that were understood.
SECONDS_OF = {
    "task.timeout": lambda value: task(timeout=value)(work).timeout,
    "task.soft_timeout": lambda value: task(soft_timeout=value)(work).soft_timeout,
    "task.backoff": lambda value: task(backoff=value)(work).backoff(*FAILURE),
    "task.keep": lambda value: task(keep=value)(work).keep,
    "Task.using.keep": lambda value: add.using(keep=value).keep,
    "Task.using.timeout": lambda value: add.using(timeout=value).timeout,
    "Task.using.soft_timeout": lambda value: add.using(soft_timeout=value).soft_timeout,
    "Task.using.run_after": lambda value: add.using(run_after=value).delay.total_seconds(),
    "Task.using.expires": lambda value: add.using(expires=value).expires.total_seconds(),
    "Snooze.delay": lambda value: Snooze(value).delay,
    "Retry.after": lambda value: Retry(value).delay,
    "Collect.wait": lambda value: to_seconds(Collect("ids", wait=value).wait),
    "Unique.max_wait": lambda value: Unique(replace=True, max_wait=value).max_wait,
    "Breaker.give_up_after": lambda value: Breaker(OSError, give_up_after=value).give_up_after,
    "Rate.seconds": lambda value: Rate(1, value).seconds,
    "Rate.take.timeout": lambda value: timeout_of(lambda: RATE.take(timeout=value)),
    "Rate.atake.timeout": lambda value: timeout_of(lambda: asyncio.run(RATE.atake(timeout=value))),
    "TaskResult.wait.timeout": lambda value: passed_to(
        testing.ManualBackend, "watch", lambda: add.enqueue(1).wait(value)
    ).args[1],
    "TaskResult.await_result.timeout": lambda value: passed_to(
        testing.ManualBackend, "watch", lambda: asyncio.run(add.enqueue(1).await_result(value))
    ).args[1],
    "pause.until": seconds_of_pause,
    "Topic.keep": lambda value: Topic("kept", keep=value).keep.total_seconds(),
    "every.interval": lambda value: every(value).interval.total_seconds(),
    "Options.jitter": lambda value: every(days=1, jitter=value).jitter.total_seconds(),
    "constant.seconds": lambda value: retry.constant(value)(*FAILURE),
    "exponential.base": lambda value: highest_delay(retry.exponential(base=value), 1),
    "exponential.cap": lambda value: highest_delay(retry.exponential(cap=value), 20),
    "full_jitter.base": lambda value: retry.full_jitter(1, base=value, cap=300, random=max),
    "full_jitter.cap": lambda value: retry.full_jitter(20, base=1, cap=value, random=max),
    "by_exception.mapping": lambda value: retry.by_exception({ValueError: value})(*FAILURE),
    "by_exception.default": lambda value: retry.by_exception({}, value)(*FAILURE),
    "run_all.at": lambda value: 90 * runs_a_task_in_90_seconds(testing.run_all, value),
    "run_one.at": lambda value: 90 * runs_a_task_in_90_seconds(testing.run_one, value),
    "fire_all.until": lambda value: len(slots_until(value)),
}
#: These need a database or a running task. The tests of their features call them.
ELSEWHERE = {
    *("AnyLimit.throttle.seconds", "Context.throttle.seconds", "Context.athrottle.seconds", "assert_throttles.seconds"),
    *("replay.since", "replay.patience", "progress_url.expires"),
}
#: Parameters that are not durations: numbers in a named unit, callables, and methods that only Dhara itself calls.
NOT_DURATIONS = {
    *("every.days", "every.hours", "every.minutes", "every.seconds"),
    *("full_jitter.random", "delay_from.backoff", "delay_from.default", "MemoryBackend.watch.seconds"),
    *("MemoryBackend.keep_throttle.seconds", "MemoryBackend.take_collected.ahead"),
}


def public_parameters():
    """The annotation of each parameter of the public functions, classes and methods."""
    modules = (django_dhara, django_dhara.limits, retry, django_dhara.schedules, testing)
    public = [getattr(module, name) for module in modules for name in module.__all__]
    public += [topics.replay, results.TaskResult, Context]
    found = {f"Options.{name}": str(annotation) for name, annotation in Options.__annotations__.items()}
    for each in public:
        members = inspect.getmembers(each, inspect.isfunction) if inspect.isclass(each) else [("", each)]
        for name, function in members:
            # Users get these objects from `@task` and `enqueue()`, and do not construct them.
            is_public = not name.startswith("_") or (
                name == "__init__" and each not in (Task, results.TaskResult, Context)
            )
            if is_public and inspect.isfunction(function) and function.__module__.startswith("django_dhara"):
                owner = each.__name__ if name == "__init__" else function.__qualname__
                found |= {
                    f"{owner}.{p.name}": str(p.annotation) for p in inspect.signature(function).parameters.values()
                }
    return found


def test_every_public_length_of_time_is_declared_as_seconds_or_a_timedelta():
    found = {name: kind for name, kind in public_parameters().items() if re.search("float|timedelta", kind)}
    found = {name: kind for name, kind in found.items() if name not in NOT_DURATIONS}
    assert found.keys() == SECONDS_OF.keys() | ELSEWHERE
    one_sided = {name for name, kind in found.items() if not ("float" in kind and "timedelta" in kind)}
    assert one_sided == {"Topic.keep"}, "a dataclass has one type for its argument and its attribute"


@pytest.mark.parametrize("name", SECONDS_OF)
@pytest.mark.parametrize(
    "value", [90, 90.0, timedelta(seconds=90), Decimal(90)], ids=lambda value: type(value).__name__
)
def test_seconds_and_a_timedelta_mean_the_same(name, value):
    assert SECONDS_OF[name](value) == 90


@pytest.mark.parametrize("name", sorted(SECONDS_OF.keys() - {"full_jitter.base", "full_jitter.cap"}))
@pytest.mark.parametrize("value", ["soon", True, float("nan"), 10**400, [90]], ids=lambda value: type(value).__name__)
def test_other_values_are_refused_by_name(name, value):
    with pytest.raises((ValueError, TypeError, InvalidTask), match=re.escape(repr(value))):
        SECONDS_OF[name](value)


@pytest.mark.parametrize("option", [*conf.OPTIONS.values(), *project.KEYS.values()], ids=lambda option: option.name)
def test_exactly_the_settings_in_seconds_take_a_timedelta(option):
    if option.name.endswith("_seconds"):
        assert conf.parse_field_value(option, timedelta(seconds=45)) == 45
    else:
        is_project = option.name in project.KEYS
        parse = partial(conf.parse_field_value, option) if is_project else partial(conf.parse, option.name)
        with pytest.raises(ValueError, match="must be"):
            parse(timedelta(seconds=45))


@pytest.mark.parametrize("option", ["run_after", "expires"])
def test_a_unix_timestamp_is_not_taken_for_seconds(option):
    with pytest.raises(InvalidTask, match=rf"{option} must be .* use datetime\.fromtimestamp"):
        add.using(**{option: time.time() + 30})


@pytest.mark.parametrize("error", [Snooze, Retry])
@pytest.mark.parametrize("value", [1.8e9, "1799543207"])
def test_a_unix_timestamp_is_not_taken_for_a_delay(error, value):
    with pytest.raises(ValueError, match=f"seconds from now, not {value!r}"):
        error(value)


def test_a_shorter_timedelta_shortens_the_soft_timeout():
    assert task(soft_timeout=50)(work).using(timeout=timedelta(seconds=30)).soft_timeout == 30


@pytest.mark.parametrize("answer", [timedelta(seconds=90), Decimal(90), Fraction(90)], ids=repr)
def test_a_backoff_policy_may_return_any_length_of_time(answer):
    assert retry.delay_from(lambda *_: answer, *FAILURE, default=retry.NEVER) == (90, None)


@pytest.mark.parametrize("key", [uuid4(), 7, 0], ids=lambda key: type(key).__name__)
def test_an_integer_or_uuid_is_accepted_as_an_idempotency_key(key):
    assert add.using(idempotency_key=key).idempotency_key == str(key)


def test_a_schedule_may_be_a_plain_line_or_an_interval():
    for given in ("0 3 * * *", ["0 3 * * *"]):
        assert task(schedule=given)(work).schedule == (cron("0 3 * * *"),)
    for given in (timedelta(minutes=5), 300):
        assert task(schedule=given)(work).schedule == (every(minutes=5),)


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ("nightly", "work: 'nightly' is not a cron line"),
        (["0 3 * * *", "0 4 * * *"], "give each one a different name"),
        ({"hour": 3}, "or be a cron line or an interval, not {'hour': 3}"),
        (True, "not True"),
    ],
)
def test_a_wrong_schedule_is_refused(given, told):
    with pytest.raises(InvalidTask, match=told):
        task(schedule=given)(work)


def test_a_forked_process_draws_other_delays_than_its_parent():
    code = "import os; from django_dhara.durations import jitter; os.fork(); os.write(1, b'%r ' % jitter.random())"
    output = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    assert len(set(output.split())) == 2
