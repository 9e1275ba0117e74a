"""The admin and the HTTP API let the same users make a change."""

import pytest
from django.contrib import admin
from django.contrib.auth.models import User
from django.db import transaction

from django_dhara import cancel, task
from django_dhara.models import Schedule, Task
from django_dhara.states import State
from example_project.shop.models import Product
from tests.app.tasks import add
from tests.support.admin import LIST, a_client, shown
from tests.support.api import Api, problem, rows
from tests.support.api_calls import CALLS, CORRECTION, NEW, WRITES, scene  # noqa: F401 - a fixture
from tests.support.rows import a_task, ago

pytestmark = pytest.mark.thorough

REQUESTS = {name: CALLS[name] for name in WRITES}
REQUESTS["correct_from_step"] = ("POST", "/tasks/{dead}/correct", {**CORRECTION, "from_step": "ship"}, "", [])
SCHEDULE = {"name": "new", "cron": "@daily", "overlap": "skip", "missed": "1", "jitter": "0"}
RUN = f"task/run/?function={NEW['type']}", {"argument-a": "1"}
SEND = "task/{pending}/send/", {"name": "paid"}
#: The admin's form for each request of the API.
FORMS = {
    "enqueue_task": RUN,
    "enqueue_tasks": RUN,
    "cancel_task": ("task/{pending}/cancel/", {}),
    "retry_task": ("task/{dead}/retry/", {}),
    "correct_task": ("task/{dead}/correct/", {"argument-a": "2"}),
    "correct_from_step": ("task/{dead}/correct/", {"argument-a": "2", "from_step": "ship"}),
    "cancel_tasks": ("task/", {"action": "cancel", "_selected_action": "{pending}"}),
    "run_tasks_now": ("task/", {"action": "run_now", "_selected_action": "{pending}"}),
    "retry_tasks": ("task/", {"action": "retry", "_selected_action": "{dead}"}),
    "continue_change": ("bulkchange/{change}/step/", {}),
    "stop_change": ("bulkchange/{change}/stop/", {}),
    "send_message": SEND,
    "send_keyed_message": SEND,
    "skip_sleep": ("task/{pending}/skip_sleep/", {"argument": "nap"}),
    "retry_from_step": ("task/{dead}/retry_from/", {"argument": "ship"}),
    "cancel_flow": ("task/{pending}/flow/cancel/", {}),
    "retry_flow": ("task/{dead}/flow/retry/", {}),
    "delete_flow": ("task/{dead}/flow/delete_finished/", {}),
    "set_limit": ("limit/default:pdf/number/", {"number": "7"}),
    "reset_limit": ("limit/default:ledger/reset/", {}),
    "pause_limit": ("limit/default:pdf/pause/", {}),
    "resume_limit": ("limit/default:ledger/resume/", {}),
    "try_breaker": ("limit/default:crm-api/try_now/", {}),
    "pause_function": ("limit/pause/", {"function": f"default:{NEW['type']}"}),
    "resume_function": ("limit/resume/", {"function": "default:tests.app.limited.render"}),
    "set_schedule": (
        "schedule/add/",
        {**SCHEDULE, "function": NEW["type"], "arguments_of": NEW["type"], "argument-a": "1"},
    ),
    "remove_schedule": ("schedule/{report}/remove/", {}),
    "pause_schedule": ("schedule/{report}/pause/", {}),
    "resume_schedule": ("schedule/{paused}/resume/", {}),
    "run_schedule": ("schedule/{report}/run/", {}),
    "pause_queue": ("queue/default:mail/pause/", {}),
    "resume_queue": ("queue/default:paused/resume/", {}),
}
#: The intended differences: what only the admin asks for, and what only the API asks for.
DIFFERENCES = {
    # `add_task` covers every function, and `enqueue_task` only those of ADMIN_FUNCTIONS.
    **dict.fromkeys(("enqueue_task", "enqueue_tasks"), ({"enqueue_task", "view_task"}, {"add_task"})),
    # A PUT may also replace a schedule. The API accepts `add_task` in place of the permissions to run by hand.
    "set_schedule": ({"enqueue_task", "view_task"}, {"change_schedule"}),
}


def version_of(id_):
    return Task.objects.get(pk=id_).finished_at.timestamp().hex()


@pytest.mark.parametrize("name", sorted(REQUESTS.keys() - {"publish_event"}))  # the admin cannot publish
def test_the_admin_and_the_api_ask_for_the_same_permissions(scene, name, monkeypatch):
    (method, path, body, _, documented), (address, form) = REQUESTS[name], FORMS[name]
    Schedule.objects.update(source="ADMIN")
    if name.endswith("_flow"):
        last = add.using(after=[scene["pending" if name == "cancel_flow" else "dead"]]).enqueue(1)
        cancel(last)
    a_task(queue="mail")
    client, before, ids = a_client(), rows(), scene | dict(Schedule.objects.values_list("name", "pk"))
    form = {field: value.format(**ids) for field, value in form.items()}
    form |= {"confirmed": "yes", "version": version_of(scene["dead"])}

    def needed_by(send):
        asked = set()

        def succeeds(without):
            def has_perm(user, permission, obj=None):
                asked.add(codename := permission.partition(".")[2])
                # In the admin, the permission to change would stand in for that to view.
                return codename != without and (codename in documented or not codename.startswith("change_"))

            monkeypatch.setattr(User, "has_perm", has_perm)
            with transaction.atomic():
                send()
                has_changed = rows() != before
                transaction.set_rollback(True)
            return has_changed

        assert succeeds(without=None)
        return {codename for codename in sorted(asked) if not succeeds(without=codename)}

    in_admin = needed_by(lambda: client.post(f"/admin/dhara/{address.format(**ids)}", form))
    in_api = needed_by(lambda: Api(client=client)(method, path.format(**ids), body))
    assert (in_admin - in_api, in_api - in_admin) == DIFFERENCES.get(name, (set(), set()))


@task
def discount(products: list[Product]): ...


@pytest.mark.parametrize("how", ["queryset", "object permission"])
@pytest.mark.parametrize("way", ["run", "edit", "correct", "schedule", "correct by API", "schedule by API"])
def test_a_user_cannot_choose_a_row_that_its_admin_hides(db, monkeypatch, way, how):
    own, hidden, stored = (Product.objects.create(name=name, price=1) for name in ("own", "hidden", "stored"))
    page = type(admin.site.get_model_admin(Product))
    if how == "queryset":
        monkeypatch.setattr(page, "get_queryset", lambda self, request: Product.objects.filter(name="own"))
    else:
        monkeypatch.setattr(page, "has_view_permission", lambda self, request, obj=None: obj in (None, own))
    client = a_client("view_task", "enqueue_task", "view_product", "add_schedule", "change_schedule")
    api, path, id_ = Api(client=client), discount.module_path, discount.enqueue([stored]).id
    Task.objects.update(state=State.CANCELED, finished_at=ago(1))

    def choose(*keys):
        if way == "correct by API":
            return api.post(f"/tasks/{id_}/correct", {"arguments": {"products": keys}})
        if way == "schedule by API":
            return api("PUT", "/schedules/new", {"type": path, "payload": {"args": [keys]}, "every": 60, "typed": True})
        address = {"run": f"{LIST}run/?function={path}", "schedule": "/admin/dhara/schedule/add/"}
        form = {**SCHEDULE, "function": path, "arguments_of": path, "version": version_of(id_)}
        return client.post(address.get(way, f"{LIST}{id_}/{way}/"), {**form, "argument-products": str([*keys])})

    before = rows()
    for key in hidden.pk, 0:
        response = choose(own.pk, key)
        text = problem(response, 400)["detail"] if "API" in way else shown(response)
        assert f"There is no product with the id {key}." in text
    assert rows() == before
    choose(own.pk, *[stored.pk] * way.startswith(("edit", "correct")))
    assert rows() != before


def test_a_user_who_may_not_view_a_model_cannot_choose_its_rows(db):
    form = {"argument-products": Product.objects.create(name="tea", price=1).pk}
    response = a_client("view_task", "enqueue_task").post(f"{LIST}run/?function={discount.module_path}", form)
    assert "You need permission to view products" in shown(response)
