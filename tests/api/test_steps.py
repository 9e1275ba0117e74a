"""The steps of a task, and messages to it."""

import json
from functools import partial
from uuid import uuid4

import pytest

from django_dhara import Cancel
from django_dhara import task as declare
from django_dhara.errors import TaskFailed
from django_dhara.models import Attempt, Link, Step, Task
from django_dhara.testing import run_all
from tests.support.api import Api, a_secret, problem
from tests.support.logs import a_log
from tests.support.rows import a_task
from tests.support.waits import a_step, a_waiting_task

KEYED = {"type": "tests.app.tasks.add", "idempotency_key": "order-7", "name": "paid"}


def redact(function, payload):
    return payload


def steps(api, task, query=""):
    return api.get(f"/tasks/{task.id}/steps{query}").json()["steps"]


def test_each_result_of_sending_is_a_200_with_its_answer(api, caplog):
    caplog.set_level("INFO", "django_dhara.api")
    task = a_waiting_task(idempotency_key="order-7")
    a_step(task, "slow", "MESSAGE", "TIMED_OUT")

    def answer(row, name):
        return api.post(f"/tasks/{row.id}/messages", {"name": name, "value": 2}).json()["answer"]

    sent = api.post("/messages", {**KEYED, "value": {"fee": "0.30"}})
    assert (sent.status_code, sent.json()) == (200, {"id": str(task.id), "name": "paid", "answer": "sent"})
    answers = [answer(task, "paid"), answer(task, "slow"), answer(a_task("CANCELED"), "paid")]
    assert answers == ["duplicate", "late", "finished"]
    assert Step.objects.get(task_id=task.id, name="paid").value == '{"fee":"0.30"}'
    assert [record.dhara_answer for record in caplog.records] == ["sent", *answers]
    assert "0.30" not in caplog.text
    assert answer(a_task(backend="of another project"), "paid") == "sent"


def test_bad_messages_are_refused_with_their_field(api, settings):
    settings.DHARA = {"API_MAX_BODY_BYTES": 5_000_000}
    task = a_waiting_task(idempotency_key="order-7")
    problem(api.post(f"/tasks/{uuid4()}/messages", {"name": "paid"}), 404)
    assert "idempotency key" in problem(api.post("/messages", {**KEYED, "idempotency_key": "other"}), 404)["detail"]
    for field, value in (("name", "a\nb"), ("name", "x" * 201), ("type", "no.such"), ("value", "\0"), ("backend", "x")):
        problem(api.post("/messages", {**KEYED, field: value}), 400, field)
    problem(api.post(f"/tasks/{task.id}/messages", {"name": "paid", "value": "x" * 2_000_000}), 413, "value")
    assert Step.objects.get().state == "OPEN"


def test_steps_are_listed_in_order_and_in_pages(api, settings):
    task = a_waiting_task()
    a_step(task, "quote", age=90, value='{"total":12}')
    a_step(task, "large", age=80, value=json.dumps("x" * 100_000))
    a_step(task, "rows", "EACH", age=70, value='{"done":3,"of":3,"after":["7"],"last":["7"]}')
    fields = ("name", "value", "value_omitted", "rows_done", "is_waiting")
    assert [tuple(step[field] for field in fields) for step in steps(api, task)] == [
        ("quote", {"total": 12}, False, None, False),
        ("large", None, True, None, False),
        ("rows", None, False, 3, False),
        ("paid", None, False, None, True),
    ]
    assert [step["name"] for step in steps(api, task, "?offset=1&limit=2")] == ["large", "rows"]
    assert api.get(f"/tasks/{task.id}").json()["waits_for"] == "the message “paid”"
    settings.DHARA = {"REDACT": f"{__name__}.redact"}
    assert [(step["value"], step["value_omitted"]) for step in steps(api, task, "?limit=1")] == [(None, True)]


def test_a_token_for_some_queues_learns_nothing_about_called_tasks(api):
    task, called = a_task(), a_task("COMPLETED", queue="other")
    a_step(task, "ship", "CALL", value='["secret"]', tasks=f'["{called.id}"]')
    Link.objects.create(owner_id=task.id, upstream_id=called.id, kind="CALL")
    limited = Api(a_secret(queues=["default"]))
    assert [(step["value"], step["tasks"]) for step in steps(api, task)] == [(["secret"], [str(called.id)])]
    assert [(step["value"], step["tasks"]) for step in steps(limited, task)] == [(None, [])]
    assert [api.get(f"/tasks/{row.id}/flow").json()["total"] for row in (task, called)] == [2, 2]
    problem(limited.get(f"/tasks/{task.id}/flow"), 403)


@declare(max_attempts=1)
def declines():
    raise ValueError("card of Ann declined")


@declare(takes_context=True, max_attempts=1)
def calls_into(context, queue):
    context.run("charge", declines.using(queue_name=queue).bind())


@declare(takes_context=True)
def gives_up(context):
    try:
        context.run("charge", declines.using(queue_name="other").bind())
    except TaskFailed as error:
        with context.fallback():
            raise Cancel(context.step("note", partial(str, error))) from None


def test_steps_and_reasons_quote_only_tasks_that_the_token_can_see(api):
    caller, limited = gives_up.enqueue(), Api(a_secret(queues=["default"]))
    run_all(raise_errors=False)
    for address in (f"/tasks/{caller.id}", f"/tasks/{caller.id}/steps", "/tasks"):
        assert ["of Ann declined" in each.get(address).content.decode() for each in (api, limited)] == [True, False]


@pytest.mark.parametrize("queue", ["default", "other"])
def test_a_callers_error_and_log_quote_only_tasks_that_the_token_can_see(api, queue):
    caller = calls_into.enqueue(queue)
    run_all(raise_errors=False)
    called, limited = Task.objects.get(function=declines.module_path), Api(a_secret(queues=["default"]))
    a_log(caller, Attempt.objects.get(task_id=caller.id).traceback)
    for address in (f"/tasks/{caller.id}", f"/tasks/{caller.id}/logs"):
        for client, is_shown in ((api, True), (limited, queue == "default")):
            text = client.get(address).content.decode()
            assert "TaskFailed" in text
            assert {each in text for each in (str(called.id), declines.module_path, "of Ann declined")} == {is_shown}


def test_a_sleep_is_skipped_and_a_task_is_retried_from_its_failure(api):
    sleeping, dead = a_waiting_task("pause", "SLEEP", 3600), a_task("DEAD")
    a_step(dead, "ship", state="FAILED", value='"OSError: down"', types='["failure",{"message":"private"}]')
    response = api.get(f"/tasks/{dead.id}/steps")
    assert (response.json()["steps"][0]["value"], b"private" in response.content) == ("OSError: down", False)
    for name in ("other", "a\0b", ""):
        problem(api.post(f"/tasks/{dead.id}/retry-from", {"name": name}), 400, "name")
    for task, path, name, answer in (
        (sleeping, "skip-sleep", "pause", "skipped"),
        (dead, "retry-from", "ship", "retried"),
    ):
        address, body = f"/tasks/{task.id}/{path}", {"name": name}
        problem(api.post(f"/tasks/{uuid4()}/{path}", body), 404)
        assert api.post(address, body).json()["answer"] == answer
        problem(api.post(address, body), 409)
    assert steps(api, dead) == []
