"""`check --database` and the doctor compare waiting tasks and schedules with the code that is about to be deployed."""

import re
from contextlib import suppress
from dataclasses import dataclass, make_dataclass
from enum import Enum
from io import StringIO

import pytest
from django.core.management import call_command
from django.core.management.base import SystemCheckError
from django.db import connection
from django.db.models.functions import Now
from django.test.runner import DiscoverRunner

from django_dhara import Limit, cancel, command, cron, enqueue_many, mismatches, on, revive, schedules, send, task
from django_dhara.commands import definition as commands
from django_dhara.contrib.celery import Celery, _state, chain
from django_dhara.database import sql, tuning
from django_dhara.hooks import Hook
from django_dhara.models import Schedule, Task
from django_dhara.schedules.define import write_declared
from django_dhara.states import State
from django_dhara.tasks import registry
from django_dhara.testing import run_all
from tests.app import sharded
from tests.app.models import Note, Parcel, Seat
from tests.app.tasks import add
from tests.app.typed import Basket, Color, Line, echo, untyped
from tests.support.rows import a_task
from tests.support.shards import shard_schemas, shards  # noqa: F401

pytestmark = pytest.mark.django_db

NAME = "shop.tasks.ship"


@pytest.fixture(autouse=True)
def _registry_is_restored(monkeypatch, settings):
    settings.SILENCED_SYSTEM_CHECKS = ["dhara.W012"]  # the server of the tests may lose commits
    monkeypatch.setattr(_state, "declared", _state.Declarations())
    monkeypatch.setattr(commands, "declared", commands.declared.copy())
    for name in ("_tasks", "_aliases", "plain_paths", "limited", "followers"):
        monkeypatch.setattr(registry, name, getattr(registry, name).copy())


def deploy(function, name=NAME, **options):
    """Replace the task `NAME` with this function."""
    registry._tasks.pop(NAME, None)
    function.__qualname__ = function.__name__ = "ship"
    return task(name=name, **options)(function)


def set_options(settings, **options):
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": options}}


def check(*databases):
    """Run `manage.py check --database`, and return its messages. It must fail exactly if one of them is an error."""
    output, has_failed = StringIO(), False
    try:
        call_command("check", databases=databases or ["default"], tags=["database"], stdout=output, stderr=output)
    except SystemCheckError as error:
        has_failed = output.write(str(error)) > 0
    messages = [line.partition(": ")[2] for line in output.getvalue().splitlines() if line.startswith("TASKS")]
    assert has_failed == any("(dhara.E" in message for message in messages)
    return [re.sub(" (This code cannot|No worker can) run", "", message) for message in messages]


def sleeps(context, order):
    context.sleep("pause", 3600)


# Functions and signatures


def test_reports_a_new_required_parameter_while_a_task_sleeps():
    result = deploy(sleeps, takes_context=True).enqueue(1)
    run_all(leave_waiting=True)
    assert check() == []
    deploy(lambda context, order, carrier: context.sleep("pause", 1), takes_context=True)
    assert check() == [f"(dhara.E025) 1 task of {NAME} ({result.id}): missing a required argument: 'carrier'."]
    deploy(lambda context, order, carrier="post": context.sleep("pause", 1), takes_context=True)
    assert check() == []


def test_counts_only_the_calls_that_no_longer_bind():
    old = deploy(lambda order, fast=False: None)
    enqueue_many([old.bind(1), old.bind(order=1), old.bind(1, True), old.bind(1, fast=True), old.bind(2, fast=True)])
    deploy(lambda order: None)
    [message] = check()
    assert message.startswith(f"(dhara.E025) 3 tasks of {NAME} (such as ")
    assert message.endswith("got an unexpected keyword argument 'fast'.")


def test_examines_every_task_that_may_still_run(settings):
    settings.TASKS = {
        **settings.TASKS,
        "other": {**settings.TASKS["default"], "OPTIONS": {"UNCHECKED_FUNCTIONS": ["*"]}},
    }
    gone = {"function": "shop.tasks.gone"}
    for state in (State.COMPLETED, State.DEAD, State.CANCELED):
        a_task(state, **gone)
    a_task(State.RUNNING, cancel_requested_at=Now(), **gone)
    a_task(backend="other", **gone)
    assert check() == []
    for state, columns in (
        (State.PENDING, {}), (State.PENDING, {"lost": 1}), (State.RUNNING, {}),
        (State.HELD, {"line": "pdf\n"}), (State.HELD, {"awaits": "succeeded"}),
    ):  # fmt: skip
        a_task(state, **gone, **columns)
    assert check() == ["(dhara.E024) 5 tasks of shop.tasks.gone: there is no module 'shop' in this process."]


def test_a_renamed_function_needs_an_alias_and_its_signature_is_checked():
    deploy(lambda order: None, limits=Limit(1)).enqueue(1)
    deploy(lambda order: None, "shop.tasks.send")
    assert "E024" in check()[0]
    deploy(lambda order: None, "shop.tasks.send", aliases=[NAME])
    assert check() == []
    deploy(lambda: None, "shop.tasks.send", aliases=[NAME])
    assert "too many positional arguments" in check()[0]


def test_a_follower_receives_the_result_of_the_task_that_it_follows():
    on(add, "succeeded")(deploy(lambda result: None, queue_name="later"))
    add.enqueue(1)
    run_all(queues=["default"])
    assert (Task.objects.pending().get().function, check()) == (NAME, [])
    deploy(lambda: None)
    assert "too many positional arguments" in check()[0]


def test_results_that_are_passed_as_arguments_fit_any_annotation():
    echo.enqueue([echo.enqueue(Color.RED), Color.BLUE])
    command("rehearse", name="rehearse later").enqueue("word", "--times", add.enqueue(1))
    assert check() == []


def test_mail_fits_its_task():
    a_task(
        function="django_dhara.mail.tasks.send_email",
        payload={"args": [], "kwargs": {"to": "a", "subject": "b", "mailer": None}, "private": "x" * 10_000},
    )
    assert check() == []


def test_celery_tasks_are_compared_with_their_own_signature():
    app = Celery("shop")
    pay = app.task(name="pay", bind=True)(lambda self, amount, context=None: amount)
    pay.delay(1, context="x")
    chain(pay.s(1), pay.s()).delay()
    assert check() == []
    Task.objects.update(function=app.task(name="refund")(lambda amount, reason: None).name)
    assert check()[0].startswith("(dhara.E025) 3 tasks of refund")


@pytest.mark.parametrize("redact", ["", "tests.checks.test_waiting.hide"])
def test_the_arguments_of_a_command_are_parsed(settings, redact):
    settings.DHARA = {"REDACT": redact}
    command("rehearse", name="rehearse now").enqueue("word", "--times=2")
    assert check() == []
    a_task(function="rehearse now", payload={"args": ["word", "--times=secret"], "kwargs": {}})
    [message] = check()
    assert (message.startswith("(dhara.E025) 1 task of rehearse now"), "secret" in message) == (True, not redact)


@pytest.mark.parametrize("payload", [[1], {}, {"args": {}, "kwargs": []}, "text"])
def test_reports_a_malformed_payload(payload):
    a_task(payload=payload)
    assert "the payload is not of the form" in check()[0]


# Types and rows


def hide(function, payload):
    return {"args": [], "kwargs": {}}


def taking(cls):
    def function(value):
        pass

    function.__annotations__ = {"value": cls}
    return deploy(function)


@pytest.mark.parametrize("redact", ["", "tests.checks.test_waiting.hide"])
def test_reports_a_removed_enum_member_and_shows_no_redacted_value(settings, redact):
    settings.DHARA = {"REDACT": redact}
    old = Enum("Plan", {"FREE": "free", "SECRET": "secret"})
    _, result = enqueue_many([taking(old).bind(member) for member in old])
    taking(Enum("Plan", {"FREE": "free"}))
    [message] = check()
    assert message.startswith(f"(dhara.E026) 1 task of {NAME} ({result.id}): The stored value does not fit the param")
    assert ("secret" in message) == (not redact)


def test_reports_a_new_field_without_a_default():
    taking(Line).enqueue(value=Line(1))
    taking(make_dataclass("Line", ["price", "sizes", "lines"]))
    assert "'lines'" in check()[0]


@pytest.mark.parametrize("redact", ["", "tests.checks.test_waiting.hide"])
def test_reports_deleted_rows_at_any_depth(settings, redact):
    settings.DHARA = {"REDACT": redact}
    kept, lost = Parcel.objects.create(), Parcel.objects.create()
    seat, key = Seat.objects.create(day="2030-01-01", number=1), str(lost.pk)
    enqueue_many([echo.bind(value) for value in (kept, lost, seat, Basket([], extra=Basket([], extra=lost)))])
    assert check() == []
    lost.delete()
    [message] = check()
    assert message.startswith("(dhara.W030) 2 tasks of tests.app.typed.echo")
    assert (key in message) == (not redact)
    Seat.objects.all().delete()
    assert check()[0].startswith("(dhara.W030) 3 tasks")


def test_data_that_no_code_could_run_does_not_stop_a_deploy(settings):
    parcel, output = Parcel.objects.create(), StringIO()
    echo.enqueue(parcel), schedules.set("parcel", "0 3 * * *", echo.bind(parcel)), parcel.delete()
    a_task(payload={"args": {}})
    call_command("check", databases=["default"], stdout=output, stderr=output)
    for text in "W030) No worker can run 1 task", "W030) No worker can run 1 schedule", "is not of the form":
        assert text in output.getvalue()
    a_task(payload={"args": [], "kwargs": {}})
    with pytest.raises(SystemCheckError, match=r"E025\) This code cannot run 1 task"):
        call_command("check", databases=["default"])


def test_a_task_that_has_started_may_have_deleted_its_row_itself(monkeypatch):
    echo.enqueue(Parcel.objects.create())

    def run_the_task(*args):
        Task.objects.update(state=State.COMPLETED, finished_at=Now())
        return set()

    monkeypatch.setattr(mismatches, "_existing_keys", run_the_task)
    assert check() == []


class Tenant(Hook):
    pass


def test_rows_are_not_looked_up_if_a_hook_may_select_a_tenant(settings):
    echo.enqueue(Parcel.objects.create())
    Parcel.objects.all().delete()
    set_options(settings, HOOKS=["django_dhara.hooks.Locale"])
    assert "W030" in check()[0]
    set_options(settings, HOOKS=["tests.checks.test_waiting.Tenant"])
    [message] = check()
    assert message.startswith("(dhara.I001)")
    assert "did not look up the rows of app.Parcel" in message


@dataclass
class Label:
    note: Note

    def __post_init__(self):
        self.text = self.note.text


def test_constructors_cannot_query_the_database():
    taking(Label).enqueue(Label(Note.objects.create()))
    [message] = check()
    assert message.startswith("(dhara.I001)")
    assert f"skipped argument values of {NAME}" in message


def test_the_tables_of_models_may_be_unmigrated():
    echo.enqueue(Parcel.objects.create())
    connection.cursor().execute("ALTER TABLE app_parcel DROP COLUMN owner")
    assert check() == []
    connection.cursor().execute("ALTER TABLE app_parcel RENAME TO app_package")
    [message] = check()
    assert message.startswith("(dhara.I001)")
    assert message.endswith("could not look up the rows of app.Parcel (ProgrammingError).")


# Schedules


def test_reports_schedules_unless_they_are_paused_or_have_ended():
    parcel = Parcel.objects.create()
    schedules.set("nightly", "0 3 * * *", deploy(lambda order: None).bind(1))
    schedules.set("parcel", "0 3 * * *", echo.bind(parcel))
    deploy(lambda: None)
    parcel.delete()
    first, second = check()
    assert first == f"(dhara.E025) 1 schedule of {NAME} (nightly): too many positional arguments."
    assert second.startswith("(dhara.W030) 1 schedule of tests.app.typed.echo (parcel): the app.Parcel with")
    schedules.pause("nightly")
    Schedule.objects.filter(name="parcel").update(next_slot=None)
    assert check() == []


def test_a_schedule_in_code_needs_only_its_function():
    deploy(lambda order: None, schedule=cron("0 3 * * *", args=[1]))
    write_declared(sql.on("default"), "default")
    deploy(lambda: None, "shop.tasks.send", aliases=[NAME], schedule="0 3 * * *")
    assert check() == []
    registry._aliases.pop(NAME)
    assert check()[0].startswith(f"(dhara.E024) 1 schedule of {NAME}")


def test_reports_the_tasks_and_schedules_of_a_backend_that_was_removed(settings):
    settings.TASKS = {
        **settings.TASKS,
        "second": settings.TASKS["default"] | {"OPTIONS": {"UNCHECKED_FUNCTIONS": ["*"]}},
    }
    deploy(lambda: None, schedule="0 3 * * *").enqueue()
    write_declared(sql.on("default"), "default")
    a_task(State.COMPLETED, backend="old")
    assert check() == []
    Task.objects.update(backend="old"), Schedule.objects.filter(function=NAME).update(backend="old")
    reason = "TASKS has no DharaBackend with the alias 'old'."
    assert check() == [f"(dhara.E028) 1 {noun} of {NAME}: {reason}" for noun in ("schedule", "task")]
    settings.TASKS = {
        **settings.TASKS,
        "second": {**settings.TASKS["default"], "OPTIONS": {"UNCHECKED_FUNCTIONS": ["shop.*"]}},
    }
    assert check() == []


# Large queues


def test_only_the_functions_with_many_tasks_are_sampled(monkeypatch):
    monkeypatch.setattr(mismatches, "MAX_SHAPES", 200)
    monkeypatch.setattr(mismatches, "MAX_VALUES", 100)
    enqueue_many([untyped.bind(number) for number in range(600)])
    rare = a_task(payload={"args": [], "kwargs": {}})
    Task.objects.exclude(id=rare.id).update(function=deploy(lambda: None).module_path)
    one, many, note = check()
    assert one.startswith("(dhara.E025) 1 task of tests.app.tasks.add")
    assert 80 < int(many.removeprefix("(dhara.E025) at least ").split()[0]) < 220
    assert note.endswith(f"sampled 1 in 4 tasks of {NAME}.")


def test_a_slow_query_is_repeated_for_the_first_rows(monkeypatch):
    monkeypatch.setattr(mismatches, "FIRST_ROWS", 2)
    for _ in range(3):
        a_task(function="shop.tasks.gone")

    def execute(statement, parameters):
        if "compare_counts" in statement and "dhara_task" in statement and "LIMIT" not in statement:
            raise tuning.TooSlow
        return sql.on("default")(statement, parameters)

    report = mismatches.compare(execute, "default", add.get_backend().settings)
    assert [str(mismatch).partition(":")[0] for mismatch in report.mismatches.values()] == [
        "at least 2 tasks of shop.tasks.gone"
    ]
    assert list(report.gaps) == ["read only the first 2 tasks, because a query took too long"]


# When the check runs


def test_a_waiting_task_stops_neither_migrate_nor_the_tests(settings):
    settings.SILENCED_SYSTEM_CHECKS += ["dhara.W006"]
    a_task(function="shop.tasks.gone")
    call_command("migrate", skip_checks=False, verbosity=0)
    DiscoverRunner(verbosity=0).run_checks(["default"])
    call_command("check")
    assert "E024" in check()[0]


def test_the_functions_of_another_codebase_can_be_left_out(settings):
    a_task(function="billing.tasks.charge")
    a_task(function="shop.tasks.gone")
    set_options(settings, UNCHECKED_FUNCTIONS=["billing.*"])
    assert ["shop.tasks.gone" in message for message in check()] == [True]


def test_tables_that_lack_a_column_must_be_migrated_but_a_database_without_tables_passes():
    a_task(function="shop.tasks.gone")
    connection.cursor().execute("ALTER TABLE dhara_task DROP payload")
    # An error would stop `migrate` itself.
    assert re.search(r"(?s)W024.*could not be compared with the code: column.*migrate", check()[0])
    connection.cursor().execute("DROP TABLE dhara_task, dhara_step")
    assert check() == []


@pytest.mark.django_db(transaction=True)
@pytest.mark.usefixtures("shards")
def test_each_shard_is_checked_with_its_database():
    sharded.work.enqueue("eu:a")
    a_task(backend="us", function="shop.tasks.gone")  # in the wrong database, so no worker will run it
    Task.objects.using("db_eu").update(function="shop.tasks.gone")
    assert (check("default", "db_us"), len(check("default", "db_eu"))) == ([], 1)


def test_reports_positional_arguments_that_have_moved():
    deploy(lambda account, amount: None).enqueue(7, 500)
    deploy(lambda account, cents: None)
    assert not check()
    deploy(lambda account, fee=0, amount=0: None)
    assert "would now go to" in str(check())


# The steps of sleeping tasks


def campaign(context):
    context.step("welcome", dict)
    for day in 3, 7:
        context.sleep(f"day {day}", day * 86_400)


def inserted(context):
    context.step("welcome", dict)
    context.step("coupon", dict)
    for day in 3, 7:
        context.sleep(f"day {day}", day * 86_400)


def inserted_in_the_loop(context):
    context.step("welcome", dict)
    for day in 3, 7:
        context.step(f"coupon {day}", dict)
        context.sleep(f"day {day}", day * 86_400)


async def inserted_async(context):
    await context.astep("coupon", dict)
    await context.astep("welcome", dict)
    await context.asleep("day 3", 1)


def inserted_before_a_helper(context):
    context.step("coupon", dict)
    campaign(context)


def renamed(context):
    context.step("welcome", lambda: str(context))
    context.sleep("three days", context.attempt)


def appended(context):
    context.step("welcome", dict)
    for day in 3, 7:
        context.sleep(f"day {day}", day * 86_400)
        context.step(f"coupon {day}", dict)


def only_for_new_tasks(context):
    if context.task_result.enqueued_at.year > 3000:
        context.step("coupon", dict)
    context.step("welcome", dict)
    context.sleep("day 3", 1)


def old_path_in_a_helper(context):
    if context.task_result.enqueued_at.year < 3000:
        return campaign(context)
    return context.step("coupon", dict)


def computed_names(context):
    name = "welcome"
    context.step(name, dict)
    context.sleep(name="day 3", until=1)


@pytest.fixture
def sleeper():
    result = deploy(campaign, takes_context=True).enqueue()
    run_all()
    assert check() == []
    return result


@pytest.mark.parametrize(
    ("function", "change"),
    [
        (inserted, "'coupon' now comes before 'day 3'"),
        (inserted_in_the_loop, "'coupon *' now comes before 'day 3'"),
        (inserted_async, "'coupon' now comes before 'day 3'"),
        (inserted_before_a_helper, "'coupon' now comes before 'day 3'"),
        (renamed, "'day 3' is no longer in the code"),
        *((function, "") for function in (appended, only_for_new_tasks, old_path_in_a_helper, computed_names)),
    ],
)
def test_warns_if_and_only_if_the_task_would_die(sleeper, function, change):
    deploy(function, takes_context=True)
    warning = f"(dhara.W032) The steps of {NAME} have probably changed for sleeping tasks such as {sleeper.id}"
    assert check() == [f"{warning}: {change}."] * bool(change)
    [result] = run_all(include_scheduled=True, raise_errors=False)
    assert result.state == ("DEAD" if change else "COMPLETED")
    assert check() == []


def test_an_early_message_is_no_step(sleeper):
    send(sleeper, "unsubscribed", True)
    assert check() == []


def test_a_canceled_task_does_not_count(sleeper):
    deploy(inserted, takes_context=True)
    cancel(sleeper)
    assert check() == []


def test_a_change_that_an_operator_has_accepted_does_not_count(sleeper):
    def rewritten(context):
        context.sleep("a month", 30 * 86_400)

    deploy(rewritten, takes_context=True)
    run_all(at=4 * 86_400, raise_errors=False)
    assert revive(sleeper, accept_changes=True)
    run_all()
    assert check() == []


def test_a_step_that_has_failed_counts_as_stored():
    def persistent(context):
        with suppress(ZeroDivisionError):
            context.step("divide", lambda: 1 / 0)
        context.sleep("pause", 60)

    deploy(persistent, takes_context=True).enqueue()
    run_all()
    assert check() == []
