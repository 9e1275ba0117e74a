"""The errors for a newcomer's usual mistakes name the remedy."""

import asyncio
import uuid
from unittest import mock

import pytest
from django.core.exceptions import SynchronousOnlyOperation
from django.template import Context, Engine

import django_dhara
from django_dhara import Limit, Rate, cron, every, limits, retry, schedules, task
from django_dhara.compat import InvalidTask
from django_dhara.contrib.celery import shared_task
from tests.app.tasks import add

pytestmark = pytest.mark.oldest

ID = str(uuid.uuid4())


def test_calling_a_task_names_enqueue_and_call():
    with pytest.raises(TypeError, match=r"tests\.app\.tasks\.add is a task .* add\.enqueue\(.* add\.call\("):
        add(1, task=2)


def test_a_template_does_not_call_a_task():
    assert Engine().from_string("{{ task.name }}").render(Context({"task": add})) == "add"


def test_a_mock_of_a_task_cannot_be_called_either():
    fake = mock.create_autospec(add)
    fake.enqueue(1)
    fake.enqueue.assert_called_once_with(1)
    with pytest.raises(TypeError):
        fake(1)


@pytest.mark.parametrize(
    ("use", "error"),
    [
        (lambda: task(backoff=add)(add.func), InvalidTask),
        (lambda: retry.by_exception({OSError: add}), TypeError),
        (lambda: Limit(1, per=add), ValueError),
        (lambda: shared_task(add), TypeError),
    ],
)
def test_a_task_is_not_accepted_in_place_of_a_function(use, error):
    with pytest.raises(error, match=r"not <Task tests\.app\.tasks\.add>"):
        use()


def test_the_repr_of_a_result_is_short_and_has_no_arguments(db):
    result = add.enqueue("secret")
    assert repr(result) == f"<TaskResult {result.id} tests.app.tasks.add PENDING>"


BLOCKING_CALLS = [
    (lambda result: add.enqueue(1), "enqueue", "aenqueue"),
    (lambda result: add.using(idempotency_key="a").enqueue(1), "enqueue", "aenqueue"),
    (lambda result: result.wait(1), "wait", "await_result"),
    (lambda result: result.refresh(), "refresh", "arefresh"),
    (lambda result: add.get_result(ID), "get_result", "aget_result"),
    (lambda result: Rate(1, name="api").take(), "take", "atake"),
    (lambda result: result.waits_for(), "waits_for", None),
    (lambda result: result.flow.cancel(), "cancel", None),
    (lambda result: django_dhara.enqueue_many([add.bind(1)]), "enqueue_many", None),
    (lambda result: django_dhara.chain(add.bind(1), add.bind(2)), "chain", None),
    (lambda result: django_dhara.batch([add.bind(1)], then=add.bind(2)), "batch", None),
    (lambda result: django_dhara.publish("order.paid"), "publish", None),
    (lambda result: django_dhara.cancel(ID), "cancel", None),
    (lambda result: django_dhara.revive(ID), "revive", None),
    (lambda result: django_dhara.pause("default"), "pause", None),
    (lambda result: schedules.get("nightly"), "get", None),
    (lambda result: limits.pause(add), "pause", None),
]


@pytest.mark.parametrize(("call", "name", "async_name"), BLOCKING_CALLS)
def test_in_async_code_a_blocking_call_names_its_asynchronous_form(db, call, name, async_name):
    result = add.enqueue(1)

    async def view():
        call(result)

    with pytest.raises(SynchronousOnlyOperation) as raised:
        asyncio.run(view())
    assert f"use {name}() in an async context" in str(raised.value)
    assert f"`await {async_name or f'sync_to_async({name})'}(...)`" in str(raised.value)


def test_an_unknown_option_of_a_schedule_is_named():
    with pytest.raises(TypeError, match=r"no option 'tz'\. Only cron\(\) has a time zone"):
        every(minutes=1, tz="UTC")
    with pytest.raises(TypeError, match=r"no option 'shop'\. Put the task's arguments in kwargs"):
        cron("0 9 * * *", shop=1)
