"""Hooks, routes, names, soft timeouts, and the per-task limit on lost runs."""

import asyncio
import logging
import pickle
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from copy import copy
from types import FunctionType, SimpleNamespace

import pytest
from django.db import transaction
from django.utils import timezone, translation

from django_dhara import every, on, task
from django_dhara.checks import check_backends
from django_dhara.compat import InvalidTask
from django_dhara.database import sql
from django_dhara.errors import SoftTimeout
from django_dhara.models import Schedule, Task
from django_dhara.run import interrupts
from django_dhara.schedules.define import write_declared
from django_dhara.tasks import registry
from django_dhara.testing import fire, run_all
from tests.app import hooked, leaky
from tests.app.tasks import add
from tests.support import verbs
from tests.support.rows import a_task, ago

pytestmark = [pytest.mark.django_db, pytest.mark.oldest]
here = sql.on("default")


@pytest.fixture(autouse=True)
def _own_registry(monkeypatch):
    for name in ("_tasks", "_aliases", "async_paths", "plain_paths", "followers"):
        monkeypatch.setattr(registry, name, copy(getattr(registry, name)))


@pytest.fixture
def configure(settings):
    def change(**options):
        settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": options}}

    return change


def send(*args):
    return "sent"


async def asend():
    return "sent"


def tell_last(context):
    raise ValueError(context.is_last_attempt)


# Hooks


@pytest.mark.parametrize("function", [hooked.whose, hooked.awhose, hooked.whose_atomic], ids=lambda each: each.name)
def test_hooks_carry_what_the_caller_knows_into_the_run(configure, function):
    configure(HOOKS=["tests.app.hooked.Tenant", "django_dhara.hooks.Locale"])
    with translation.override("de"), timezone.override("Asia/Kolkata"):
        copy_context().run(lambda: hooked.tenant.set("acme") and function.enqueue())
    assert [each.return_value for each in run_all()] == [["acme", "de", "Asia/Kolkata"]]


def test_the_metadata_of_a_call_wins_and_a_hook_that_raises_fails_the_run(configure):
    configure(HOOKS="tests.app.hooked.Tenant")
    hooked.whose.using(metadata={"tenant": "gone"}, max_attempts=1).enqueue()
    assert [each.errors[0].exception_class_path for each in run_all(raise_errors=False)] == ["builtins.LookupError"]


def test_a_schedule_in_code_has_no_caller(configure):
    with translation.override("de"):
        fire(task(schedule=every(hours=1))(send))
    assert {*Task.objects.get().metadata} == {"dhara.slot", "dhara.options"}


def test_a_task_from_before_the_hook_runs_with_the_defaults(configure):
    hooked.whose.enqueue()
    configure(HOOKS=["django_dhara.hooks.Locale"])
    assert [each.return_value for each in run_all()] == [hooked.whose.call()]


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ({"HOOKS": ["no.Such"]}, "'no.Such' in HOOKS cannot be imported"),
        ({"HOOKS": ["os.getpid"]}, "must be a subclass"),
        ({"HOOKS": [hooked.Tenant]}, "list of dotted paths"),
        ({"ROUTES": "mail"}, "must be a dict such as"),
        ({"ROUTES": {"a.*": 5}}, "must be a dict such as"),
        ({"ROUTES": {"a.*": {"exchange": "x"}}}, "only set queue_name and priority for 'a.*'"),
        ({"ROUTES": {"a.*": {"priority": 101}}}, "between -100 and 100"),
        ({"ROUTES": {"a.*": ""}}, "must specify a queue name"),
    ],
)
def test_a_check_names_mistakes_in_hooks_and_routes(configure, options, told):
    configure(**options)
    task(send)
    [found] = check_backends()
    assert told in found.msg


# Routes and names


@pytest.mark.parametrize(
    ("routes", "priority"),
    [
        ({"other.*": "x", "tests.*.se?d": {"queue_name": "mail", "priority": 0}, "*": "y"}, 0),
        ({"*": {"queue": "mail"}}, 7),
        ('{"*.send": "mail"}', 7),
    ],
)
def test_the_first_route_overrides_the_decorator_and_not_the_call(configure, routes, priority):
    configure(ROUTES=routes)
    routed = task(queue_name="own", priority=7)(send)
    routed.enqueue()
    routed.using(queue_name="own").using(priority=1).enqueue()
    assert [*Task.objects.order_by("id").values_list("queue", "priority")] == [("mail", priority), ("own", 1)]


@pytest.mark.parametrize("function", [send, asend])
def test_rows_with_a_name_or_an_alias_find_their_function(function, monkeypatch):
    named = task(name="send mail", aliases=["gone.tasks.old"])(function)
    named.enqueue()
    old = a_task(function="gone.tasks.old", payload={"args": [], "kwargs": {}})
    assert [each.return_value for each in run_all()] == ["sent", "sent"]
    assert {*Task.objects.values_list("function", flat=True)} == {"send mail", "gone.tasks.old"}
    assert named.get_result(str(old.id)).task.module_path == "send mail"
    monkeypatch.setitem(globals(), function.__name__, named)
    assert pickle.loads(pickle.dumps(named)).module_path == "send mail"


def test_a_renamed_function_has_one_schedule():
    task(name="old", schedule=every(hours=1))(send)
    write_declared(here, "default")
    del registry._tasks["old"]
    task(name="new", aliases="old", schedule=every(hours=1))(send)
    write_declared(here, "default")
    assert [each.name for each in Schedule.objects.filter(function__in=["old", "new"])] == ["new"]


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ({"name": add.module_path}, "both have the name"),
        ({"aliases": [add.module_path]}, "both have the name"),
        ({"name": ""}, "name must be 1 to 255"),
        ({"aliases": [5]}, "each of aliases must be a str"),
        ({"max_lost": 0}, "max_lost must be"),
        ({"soft_timeout": "5"}, "soft_timeout must be"),
        ({"soft_timeout": 6, "timeout": 5}, "must not exceed"),
    ],
)
def test_a_wrong_option_is_refused(options, told):
    with pytest.raises(InvalidTask, match=told):
        task(**options)(send)


# Limits on attempts and lost runs


def test_a_lost_run_does_not_count_toward_max_attempts():
    task(takes_context=True, max_attempts=2)(tell_last).enqueue()
    Task.objects.update(lost=3)
    [result] = run_all(include_scheduled=True, raise_errors=False)
    assert [error.traceback.split()[-1] for error in result.errors] == ["False", "True"]


@pytest.mark.parametrize(("max_attempts", "max_lost", "runs"), [(1, None, 1), (5, 1, 1), (1, 2, 2), (5, 11, 11)])
def test_a_task_has_its_own_budget_of_lost_runs(max_attempts, max_lost, runs):
    result = add.using(max_attempts=max_attempts, max_lost=max_lost, metadata={"a": 1}).enqueue(1)
    row, told = Task.objects.get(), []
    while claims := verbs.claim(here, row, max_lost=3):
        told.append(claims[0].tells_start)
        Task.objects.update(lease_until=ago(1), attempted_at=ago(2))
        verbs.rescue(here, row)
    assert told == [False] * (runs - 1) + [True]
    found = add.get_result(result.id)
    assert (found.state, found.task.metadata) == ("DEAD", {"a": 1})


def test_tasks_of_schedules_and_followers_have_that_budget_too():
    first = task(max_lost=1, schedule=every(hours=1), aliases=["old"])(asend)
    on(first)(task(max_lost=1)(send))
    fire(first)
    Task.objects.update(function="old")
    run_all()
    assert [row.metadata["dhara.options"]["max_lost"] for row in Task.objects.all()] == [1, 1]


@pytest.mark.parametrize("stored", [5, {"max_lost": "x", "soft_timeout": "x"}, {"max_lost": [], "soft_timeout": -1}])
def test_malformed_options_in_a_row_stop_nothing(stored):
    add.enqueue(1)
    Task.objects.update(metadata={"dhara.options": stored})
    assert [each.return_value for each in run_all()] == [3]


# Functions whose body does not run


@pytest.mark.parametrize("name", ["hidden_coroutine", "generator", "atomic_generator", "async_generator"])
def test_a_function_whose_body_did_not_run_is_not_completed(name):
    getattr(leaky, name).enqueue()
    [result] = run_all(raise_errors=False)
    assert (result.state, result.attempts) == ("DEAD", 1)
    assert f"The body of tests.app.leaky.{name} did not run" in result.errors[0].traceback


# Soft timeouts


def test_a_soft_timeout_of_one_call_fails_its_run():
    task(name="sleep")(sleep).using(soft_timeout=0.01, max_attempts=1).enqueue()
    [result] = run_all(raise_errors=False)
    assert "SoftTimeout: the function has exceeded" in result.errors[0].traceback


def sleep():
    time.sleep(60)  # until the soft timeout interrupts it


def test_a_coroutine_goes_on_after_its_soft_timeout():
    hooked.aendless.enqueue()
    assert [each.return_value for each in run_all()] == [0]


def test_a_soft_timeout_never_reaches_the_next_run(monkeypatch):
    monkeypatch.setattr(interrupts, "CHECK_SECONDS", 0.0001)

    def race():
        """The first call ends at about the moment of its timeout. The second gives a late signal time to arrive."""
        for _ in range(200):
            with suppress(SoftTimeout):
                interrupts.call_with_soft_timeout(0.0005, lambda: time.sleep(0.0004))
            interrupts.raise_if_due()
            interrupts.call_with_soft_timeout(60, lambda: time.sleep(0.0002))

    with ThreadPoolExecutor() as pool:
        beside = pool.submit(race)
        race()
        beside.result()
    assert not interrupts._alarms


def assert_postpones_a_soft_timeout(monkeypatch, action):
    def call():
        action()
        with pytest.raises(SoftTimeout):
            interrupts.raise_if_due()

    monkeypatch.setattr(interrupts, "_interrupt_thread", lambda thread: None)
    interrupts.call_with_soft_timeout(0.0, call)


def test_a_soft_timeout_waits_for_the_callbacks_of_a_commit(commits, monkeypatch):
    def commit():
        with transaction.atomic():
            transaction.on_commit(interrupts.raise_if_due)

    assert_postpones_a_soft_timeout(monkeypatch, commit)


def test_a_soft_timeout_is_not_swallowed_by_logging():
    class SlowStream:
        def write(self, text):
            time.sleep(0.1)  # so that the soft timeout falls due inside of logging

    def log_and_wait():
        logging.StreamHandler(SlowStream()).emit(logging.makeLogRecord({}))
        time.sleep(5)  # until the soft timeout interrupts it

    with pytest.raises(SoftTimeout):
        interrupts.call_with_soft_timeout(0.01, log_and_wait)


@pytest.mark.parametrize("module", ["logging_app.tasks", "psycopg_jobs", "importlib_extras.tasks"])
def test_a_soft_timeout_arrives_in_a_module_that_is_named_like_a_fragile_one(module):
    def wait():
        time.sleep(5)  # until the soft timeout interrupts it

    with pytest.raises(SoftTimeout):
        interrupts.call_with_soft_timeout(0.01, FunctionType(wait.__code__, {"__name__": module, "time": time}))


def test_a_soft_timeout_is_not_swallowed_by_a_log_handler_that_queries(monkeypatch):
    handler = logging.StreamHandler(SimpleNamespace(write=lambda text: interrupts.raise_if_due()))
    assert_postpones_a_soft_timeout(monkeypatch, lambda: handler.emit(logging.makeLogRecord({})))


def test_a_soft_timeout_stops_the_tasks_of_a_group():
    async def wait():
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.sleep(60))  # until the soft timeout cancels it

    async def left_over():
        with pytest.raises(SoftTimeout):
            await interrupts.acall_with_soft_timeout(0.01, wait())
        return len(asyncio.all_tasks()) - 1

    assert asyncio.run(left_over()) == 0


def test_a_shorter_timeout_of_a_call_shortens_the_soft_one():
    assert task(soft_timeout=50)(send).using(timeout=30).soft_timeout == 30
