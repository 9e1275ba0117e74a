"""Durable tasks: steps, `each`, a sleep, a message that races its wait and its timeout, and called tasks.

A lost wake-up leaves a task asleep for a day, which the rule `left` reports.
"""

from contextlib import suppress
from functools import partial
from time import sleep

from asgiref.sync import sync_to_async
from django.apps import apps
from django.db import transaction

from django_dhara import send
from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.errors import TaskFailed, WaitTimeout
from tests.chaos.mixed.capabilities.basics import Planned
from tests.chaos.mixed.capabilities.limits import POOL
from tests.chaos.mixed.catalog import action, function, hook, occurrence, path_of, rule
from tests.chaos.mixed.evidence import grouped
from tests.chaos.mixed.records import note

DAY, ROWS = 86_400, 3
#: What a COMPLETED task has done exactly once, in this order.
WORK = ["open", *(f"row {number}" for number in range(ROWS)), "close"]
AWAITED = "messages sent to a waiting task"


@function()
def called(context, caller, number):
    return number


@function()
def durable(context, uid, patience):
    _work(context, patience)


@function(limits=POOL)
def pooled_durable(context, uid, patience):
    _work(context, patience)


@function()
async def async_durable(context, uid, patience):
    await context.asleep("before", 0.01)
    await sync_to_async(_work)(context, patience)


FUNCTIONS = (durable, pooled_durable, async_durable)


def _work(context, patience):
    id_, effects = context.task_result.id, apps.get_model("chaos", "Effect").objects

    def open_rows():
        note("step", id=id_, name="open")
        effects.bulk_create(effects.model(task_id=id_, lease=number) for number in range(ROWS))
        if context.lease == 1 and patience == DAY:
            raise Planned

    def close_row(row):
        note("step", id=id_, name=f"row {row.lease}")
        row.delete()
        sleep(0.01)

    context.step("open", open_rows, atomic=True)
    try:
        received = context.receive("go", timeout=patience)
    except WaitTimeout:
        received = None
    context.each("rows", effects.filter(task_id=id_), close_row, atomic=True, batch_size=2)
    try:
        values = context.run("calls", [called.bind(caller=id_, number=number) for number in range(2)])
    except TaskFailed:  # an operator has canceled one
        values = None
    context.step("close", partial(note, "step", id=id_, name="close", received=received, values=values), atomic=True)


@action("user", 2)
def start_and_send(user):
    """The message comes before, during or after the first run, and sometimes just as the wait times out."""
    user.made.append(user.name())
    result = user.draw.choice(FUNCTIONS).enqueue(uid=user.made[0], patience=user.draw.choice([0.1, DAY]))
    user.made.clear()  # the rollback below does not undo the task
    if user.draw.random() < 0.5:  # under a backlog, every message from here would be early
        return
    sleep(user.draw.uniform(0, 0.25))
    with user.maybe_transaction():
        _send(user, result.id)


def _send(user, id_, **fields):
    value = user.name()
    with suppress(TaskResultDoesNotExist), transaction.atomic():
        note("message", id=id_, value=value, answer=send(id_, "go", value), **fields)


@action("operator", 3)
def send_to_those_that_wait(operator):
    waits = apps.get_model("dhara", "Step").objects.filter(name="go", state="OPEN")
    for id_ in waits.values_list("task_id", flat=True)[:5]:
        _send(operator, str(id_), is_awaited=True)


@hook("close")
def send_the_rest(user):
    """Some messages were rolled back or failed in an outage. A duplicate does not wake a task."""
    for id_ in user.tasks.filter(function__in=map(path_of, FUNCTIONS)).values_list("id", flat=True):
        _send(user, str(id_))


def _lives(e):
    return [life for each in FUNCTIONS for life in e.lives_of(each)]


@rule("step")
def atomic_steps_happen_once(e):
    done = grouped(e.noted("step"), lambda each: each["id"])
    for life in _lives(e):
        names = [each["name"] for each in done.get(life.id, ())]
        if names != (WORK if life[-1].state == "COMPLETED" else WORK[: len(names)]):
            yield f"task {life.id} is {life[-1].state} with the steps {names}", life


@rule("step")
def calls_are_enqueued_once(e):
    for caller, lives in grouped(e.lives_of(called), lambda life: life.kwargs["caller"]).items():
        if sorted(life.kwargs["number"] for life in lives) != [0, 1]:
            yield f"task {caller} has called {len(lives)} tasks", *lives
    for each in e.noted("step"):
        if each["name"] == "close" and each["values"] not in (None, [0, 1]):
            yield f"task {each['id']} got the values {each['values']}", each


@rule("message")
def sender_and_task_agree(e):
    """A task that was DEAD or CANCELED may also receive a message to which the answer was "finished"."""
    messages = grouped(e.noted("message"), lambda each: each["id"])
    for close in (each for each in e.noted("step") if each["name"] == "close"):
        answers = grouped(messages.get(close["id"], ()), lambda each: each["answer"])
        sent, kept = ([each["value"] for each in answers.get(name, ())] for name in ("sent", "finished"))
        is_right = sent == [close["received"]] if sent else close["received"] in (None, *kept)
        if not is_right or (close["received"] and "late" in answers):
            yield f"task {close['id']} received {close['received']}", *messages.get(close["id"], ())


@occurrence("durable tasks completed", 4)
def completed(e):
    return sum(life[-1].state == "COMPLETED" for life in _lives(e))


def _awaited(e):
    return [each["id"] for each in e.noted("message") if "is_awaited" in each.fields and each["answer"] == "sent"]


@occurrence(AWAITED, 2)
def awaited(e):
    return len(_awaited(e))


def not_yet_woken(e):
    """The ids of the tasks that would wait for a day, and have not gone on since their message was sent."""
    waiting = {life.id for life in _lives(e) if life.kwargs["patience"] == DAY and not life.ends}
    woken = {each["id"] for each in e.noted("step") if each["name"] != "open"}
    return waiting.intersection(_awaited(e)) - woken


@occurrence("messages received", 2)
def received(e):
    return sum(each["name"] == "close" and each["received"] is not None for each in e.noted("step"))
