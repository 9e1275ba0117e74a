"""The cases of W33 that use the HTTP API or the admin."""

import json
from functools import cache

from django.test import Client

from benchmarks.survey import calls, tasks
from benchmarks.survey.floors import request
from benchmarks.survey.tasks import new_lines, new_tasks, plain
from django_dhara import enqueue_many
from django_dhara.access import tokens
from django_dhara.testing import run_all


@cache
def _client():
    _, secret = tokens.create("survey", tokens.SCOPES)
    return Client(headers={"Authorization": f"Bearer {secret}"})


def _get(path, **query):
    return request("get", f"/dhara/api/v1/{path}", query, _client())


def _post(path, body=None):
    return request("post", f"/dhara/api/v1/{path}", json.dumps(body or {}), _client(), content_type="application/json")


def _change_all(verb, status):
    def call():
        change = _post(f"tasks/{verb}", {"status": status})().json()
        while change["more"]:
            change = _post(f"changes/{change['id']}/continue")().json()

    return call


def _task_with_steps(count):
    result = tasks.stepped.enqueue(count)
    run_all(replay=False)
    return result.id


def _fill_queues(count):
    enqueue_many(plain.using(queue_name=f"queue-{i}").bind(i) for i in range(count))


def post_dataclasses(count):
    return _post("tasks", {"type": tasks.book.module_path, "payload": {"lines": new_lines(count)}})


def post_tasks(count):
    return _post("tasks/bulk", {"tasks": [{"type": plain.module_path, "payload": {"value": i}} for i in range(count)]})


def get_tasks(count):
    new_tasks(count)
    return _get("tasks", limit=count)


def get_steps(count):
    return _get(f"tasks/{_task_with_steps(count)}/steps", limit=count)


def get_schedules(count):
    calls.set_schedules(count)()
    return _get("schedules", limit=count)


def get_queues(count):
    _fill_queues(count)
    return _get("queues")


def post_cancel(count):
    new_tasks(count)
    return _change_all("cancel", "PENDING")


def post_retry(count):
    new_tasks(count, "DEAD")
    return _change_all("retry", "DEAD")


def show_tasks(count):
    new_tasks(count)
    return request("get", "/admin/dhara/task/", {"state": "PENDING"})


def show_steps(count):
    return request("get", f"/admin/dhara/task/{_task_with_steps(count)}/change/")


def show_batch(count):
    return request("get", f"/admin/dhara/task/{calls.make_batch(count)().id}/change/")


def show_schedules(count):
    calls.set_schedules(count)()
    return request("get", "/admin/dhara/schedule/")


def show_queues(count):
    _fill_queues(count)
    return request("get", "/admin/dhara/queue/")


def show_limits(count):
    new_tasks(count, function=tasks.limited)
    return request("get", "/admin/dhara/limit/")


def _act(action, ids, state):
    post = request("post", "/admin/dhara/task/", {"action": action, "_selected_action": ids, "confirmed": "yes"})

    def call():
        post()
        if not tasks.own_rows().filter(id=ids[-1], state=state).exists():
            raise RuntimeError(f"The action {action} has not changed the tasks.")

    return call


def cancel_selected(count):
    return _act("cancel", new_tasks(count), "CANCELED")


def retry_selected(count):
    return _act("retry", new_tasks(count, "DEAD"), "PENDING")
