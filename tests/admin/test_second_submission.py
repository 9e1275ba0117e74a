"""A form that is sent twice takes effect once, and the second answer says what the first one did."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from threading import Event as Flag

import pytest
from django.apps import apps
from django.contrib import admin
from django.contrib.admin.models import LogEntry
from django.contrib.admin.utils import quote
from django.db import connection, connections
from django.test import Client
from psycopg import IsolationLevel

from django_dhara import cancel, chain, every, limits, pause, publish, schedules
from django_dhara.access import tokens
from django_dhara.admin import audit, registration, task_action
from django_dhara.admin.task_list.operations import VERBS
from django_dhara.events import topics
from django_dhara.limits import rules
from django_dhara.models import Schedule, Submission, Task
from django_dhara.operate import bulk
from django_dhara.search import parse
from django_dhara.states import State
from django_dhara.tasks import registry
from example_project.shop.models import Product
from tests.app.jobs import part
from tests.app.limited import PDF, render
from tests.app.tasks import add
from tests.support import admin_limits
from tests.support.admin import LIST, a_client, a_worker, group_of, messages, page_of, shown
from tests.support.breakers import CRM, an_open_key, push_order
from tests.support.html_forms import Press, find_press, presses
from tests.support.limits import here
from tests.support.polling import until
from tests.support.rows import a_task, ago, ahead
from tests.support.waits import a_step, a_waiting_task

pytestmark = [pytest.mark.thorough, pytest.mark.django_db]

ROOT = "/admin/dhara/"
REPEATED = "You have already sent this form, so it was not repeated. The result was: "
RUN = f"{LIST}run/?function={add.module_path}"
ARGUMENTS = {"snooze": "1d", "change_priority": "5", "change_queue": "mail"}


@pytest.fixture
def client(db):
    return a_client(superuser=True)


def on(page, label, **values):
    """A scenario: `page()` sets the stage, and returns the address of the page with the button."""
    return lambda client: with_values(find_press(client.get(page()), label), values)


def with_values(press, values):
    return press._replace(data=press.data | values)


def in_list(address, action, row, **values):
    def scenario(client):
        selection = {"action": action, "_selected_action": [str(row().pk)], **values}
        return with_values(find_press(client.get(address), "Go"), selection)

    return scenario


def a_task_for(verb):
    if verb in ("retry", "copy", "delete_finished", "continue"):
        return a_task(State.DEAD, error_class="x.E", error_fingerprint="f00")
    return a_task(run_at=ahead(60))


def a_failed_step():
    a_step(task := a_task(State.DEAD), "ship", state="FAILED", value='"OSError: down"')
    return page_of(task)


def a_flow(*, is_canceled):
    result = chain(part.bind(), part.bind())
    if is_canceled:
        cancel(result)
    return f"{LIST}{result.id}/flow/"


def a_schedule(**columns):
    schedules.set("report", every(hours=1), add.bind(1))
    Schedule.objects.update(source="ADMIN", **columns)
    return Schedule.objects.get()


def schedule_page(view="change", **columns):
    return lambda: f"{ROOT}schedule/{a_schedule(**columns).pk}/{view}/"


def limit_page(view="change", prepare=lambda: None):
    def page():
        rules.declare(here, "default", {PDF.name: rules.DeclaredLimit(rules.Rule(2), [render.module_path])})
        prepare()
        return admin_limits.page_of(PDF.name, view)

    return page


def a_breaker_page():
    push_order.enqueue()
    an_open_key()
    return admin_limits.page_of(CRM.name)


def a_topic_page():
    publish(topics.Topic("order.placed", keep=timedelta(days=1)), name="x")
    path = "tests.app.tasks.enqueue_another"
    topics._subscribers["order.placed"] = {path: registry.resolve(path)}
    return f"{ROOT}event/{quote('default:order.placed')}/change/"


def a_bulk_change_page():
    a_task(State.DEAD)
    return f"{ROOT}bulkchange/{bulk.create('default', 'revive', parse('state:dead')).pk}/change/"


def continue_one(client):
    token = find_press(client.get(page_of(task := a_task(State.DEAD))), "Retry").data
    return Press("", f"{LIST}{task.pk}/continue/", token)


def after(prepare, address):
    return lambda: (prepare(), address)[1]


QUEUE = f"{ROOT}queue/{quote('default:default')}/change/"
NEW_SCHEDULE = {"name": "mine", "function": add.module_path, "cron": "0 3 * * *"}
NEW_SCHEDULE |= {"arguments_of": add.module_path, "argument-a": "1"}
SCENARIOS = {
    **{
        f"task {name}": on(lambda name=name: page_of(a_task_for(name)), str(verb.button))
        for name, verb in VERBS.items()
    },
    **{f"task list {name}": in_list(LIST, name, lambda name=name: a_task_for(name)) for name in (*VERBS, "continue")},
    "task list of all matches": in_list(LIST, "cancel", a_task, select_across="1"),
    "task list from a group": on(lambda: group_of(a_task_for("retry")), "Delete all"),
    "task continue": continue_one,
    "task retry_from": on(a_failed_step, "Retry from here"),
    "task skip_sleep": on(lambda: page_of(a_waiting_task("nap", "SLEEP", 600)), "Skip sleep"),
    "task flow_cancel": on(lambda: a_flow(is_canceled=False), "Cancel flow"),
    "task flow_retry": on(lambda: a_flow(is_canceled=True), "Retry flow"),
    "task flow_delete_finished": on(lambda: a_flow(is_canceled=True), "Delete flow"),
    "task run": on(lambda: RUN, "Run", **{"argument-a": "1"}),
    "task edit": on(lambda: f"{LIST}{a_task(State.COMPLETED).pk}/edit/", "Run again"),
    "task correct": on(lambda: f"{LIST}{a_task(State.DEAD).pk}/correct/", "Correct", **{"argument-a": "2"}),
    "task send": on(lambda: f"{LIST}{a_waiting_task('paid', 'MESSAGE', 600).pk}/send/", "Send"),
    "task stack": on(lambda: page_of(a_task(State.RUNNING)), "Show stack"),
    "bulkchange stop": on(a_bulk_change_page, "Stop"),
    "queue pause": on(after(a_task, QUEUE), "Pause"),
    "queue resume": on(after(lambda: pause("default"), QUEUE), "Resume"),
    "worker drain": on(lambda: f"{ROOT}worker/{a_worker().pk}/change/", "Drain"),
    "worker stacks": on(lambda: f"{ROOT}worker/{a_worker().pk}/change/", "Show stacks"),
    "worker list drain": in_list(f"{ROOT}worker/", "drain", a_worker),
    "schedule add": on(lambda: f"{ROOT}schedule/add/", "Save", **NEW_SCHEDULE),
    "schedule edit": on(schedule_page("edit"), "Save", name="renamed"),
    "schedule run": on(schedule_page(), "Run now"),
    "schedule pause": on(schedule_page(), "Pause"),
    "schedule resume": on(schedule_page(paused_at=ago(5)), "Resume"),
    "schedule remove": on(schedule_page(), "Delete"),
    **{f"schedule list {name}": in_list(f"{ROOT}schedule/", name, a_schedule) for name in ("run", "pause", "remove")},
    "schedule list resume": in_list(f"{ROOT}schedule/", "resume", lambda: a_schedule(paused_at=ago(5))),
    "event replay": on(a_topic_page, "Send"),
    "limit number": on(limit_page("number"), "Save", number="7"),
    "limit reset": on(limit_page(prepare=lambda: limits.set(PDF, 7)), "Reset"),
    "limit pause": on(limit_page("pause"), "Pause", until="2h"),
    "limit resume": on(limit_page(prepare=lambda: limits.pause(PDF)), "Resume"),
    "limit try_now": on(a_breaker_page, "Try now"),
    "limit pause_function": on(lambda: f"{ROOT}limit/pause/", "Pause", function=f"default:{add.module_path}"),
    "limit resume_function": on(after(lambda: limits.pause(add), f"{ROOT}limit/"), "Resume"),
    "token add": on(lambda: f"{ROOT}token/add/", "Create token", name="ci", scopes="read"),
    "token list revoke": in_list(f"{ROOT}token/", "revoke", lambda: tokens.create("ci", ["read"])[0]),
}


def stored():
    models = [*apps.get_app_config("dhara").get_models(), LogEntry]
    return {model: sorted(map(repr, model.objects.values_list())) for model in models if model._meta.managed}


def model_admins():
    return {model._meta.model_name: admin.site.get_model_admin(model) for model in registration.PAGES}


def test_each_action_has_a_scenario(client):
    actions, request = set(), client.get(ROOT).wsgi_request
    for name, pages in model_admins().items():
        actions |= {f"{name} {key}" for key in pages.routed_actions}
        actions |= {f"{name} list {key}" for key in pages.list_actions}
        actions |= {f"{name} add"} if pages.has_add_permission(request) else set()
        assert {
            *(pages.actions or ())
        } <= pages.list_actions.keys()  # Django's own kind of action would have no protection
    assert actions - SCENARIOS.keys() == {"bulkchange step"}  # which is meant to be repeated


def test_no_other_route_changes_anything_on_a_post(client):
    task, tried = a_task(State.DEAD), 0
    before = stored()
    for model, pages in registration.PAGES.items():
        name = model._meta.model_name
        own = {f"{name}_{key}" for key in model_admins()[name].routed_actions}
        routes = [route for key, route in pages.routes.items() if key not in own]
        for route in [*routes, *(f"<id>/{view}/" for view in ("change", "delete", "history"))]:
            parts = [(str(task.pk) if "id>" in part else "1") if "<" in part else part for part in route.split("/")]
            client.post(f"{ROOT}{name}/{'/'.join(parts)}", {"confirmed": "yes", "post": "yes"})
            tried += 1
    assert (tried > 30, stored()) == (True, before)


def confirmed(client, press, name):
    """Return the press that makes the change, its response, and what was stored before."""
    before, response = stored(), press.send(client)
    if "dhara-confirmation" not in response.text:
        return press, response, before
    assert stored() == before
    argument = {"argument": ARGUMENTS[key]} if (key := name.split()[-1]) in ARGUMENTS else {}
    press = with_values(find_press(response, "Yes"), argument)
    return press, press.send(client), before


@pytest.mark.parametrize("name", SCENARIOS)
def test_a_second_submission_has_no_effect_and_repeats_the_first_answer(transactional_db, client, monkeypatch, name):
    monkeypatch.setattr(topics, "_subscribers", {})
    press, first, before = confirmed(client, SCENARIOS[name](client), name)
    once = stored()
    assert once[LogEntry] != before[LogEntry], messages(first) or shown(first)
    [message] = messages(second := press.send(client))
    assert stored() == once
    if name == "token add":
        assert "The token ci was created" in message
        assert first.context["secret"] not in second.text + repr(once)
    else:
        assert (message, second.redirect_chain) == (REPEATED + messages(first)[0], first.redirect_chain)


def test_a_confirmation_that_is_shown_again_by_the_back_button_is_the_same_submission(client):
    asking = SCENARIOS["schedule list run"](client)
    for _ in range(2):
        response = find_press(asking.send(client), "Yes").send(client)
    assert (Task.objects.count(), messages(response)) == (1, [f"{REPEATED}1 task enqueued."])


def test_other_values_another_page_or_another_user_make_a_new_submission(client):
    press = SCENARIOS["task run"](client)
    press.send(client)
    press.send(client, **{"argument-a": "2"})
    SCENARIOS["task run"](client).send(client)
    press.send(a_client(superuser=True))
    assert Task.objects.count() == 4


def test_a_submission_that_changed_nothing_is_not_recorded_and_can_be_sent_again(client):
    press = SCENARIOS["queue pause"](client)
    pause("default")
    assert messages(press.send(client)) == ["Queue default was already paused."]
    assert (Submission.objects.count(), LogEntry.objects.count()) == (0, 0)
    SCENARIOS["queue resume"](client).send(client)
    assert "is paused" in messages(press.send(client))[0]


def test_old_submissions_are_deleted_by_the_next_one(transactional_db, client):
    for age in (8, 6, 0):
        SCENARIOS["task run"](client).send(client)
        Submission.objects.filter(created_at__gt=ago(3600)).update(created_at=ago(age * 86_400))
    assert Submission.objects.count() == 2


@pytest.mark.quick
def test_a_request_that_arrives_during_the_first_waits_for_its_result(transactional_db, client, monkeypatch):
    assert send_at_once(client, monkeypatch) == [f"{REPEATED}Schedule mine was saved."]


def test_under_repeatable_read_it_only_learns_that_it_is_the_second(transactional_db, client, monkeypatch, request):
    monkeypatch.setitem(connection.settings_dict["OPTIONS"], "isolation_level", IsolationLevel.REPEATABLE_READ)
    connection.close(), request.addfinalizer(connection.close)
    assert send_at_once(client, monkeypatch) == ["You have already sent this form. Reload this page to see the result."]


def send_at_once(client, monkeypatch):
    press, has_begun, write = SCENARIOS["schedule add"](client), Flag(), audit.write

    def write_when_the_second_waits(*args):
        has_begun.set()
        with connection.cursor() as cursor:
            waiting = "SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))"
            until(lambda: cursor.execute(waiting).rowcount)
        write(*args)

    def send():
        (own := Client()).cookies["sessionid"] = client.cookies["sessionid"].value
        try:
            return press.send(own, follow=False).status_code
        finally:
            connections.close_all()

    monkeypatch.setattr(audit, "write", write_when_the_second_waits)
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(send)
        until(has_begun.is_set)
        told = messages(press.send(client))
    assert (first.result(), Schedule.objects.count()) == (302, 1)
    return told


@pytest.mark.parametrize("name", ["task run", "event replay"])
def test_a_form_can_be_sent_again_after_a_crash(transactional_db, client, monkeypatch, name):
    monkeypatch.setattr(topics, "_subscribers", {})
    press = SCENARIOS[name](client)
    press = find_press(press.send(client), "Yes") if name == "event replay" else press
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr("django_dhara.admin.databases.time_limit", lambda *args: 1 / 0)
        press.send(client)
    press.send(client)
    assert Task.objects.count() == 1


def test_an_action_for_a_projects_model_is_not_repeated(client, monkeypatch):
    monkeypatch.setattr(admin.site.get_model_admin(Product), "actions", [task_action(part, permissions=["view"])])
    product = Product.objects.create(name="a", price=1)
    [press] = [each for each in presses(client.get("/admin/shop/product/")) if "action" in each.data]
    first, second = (messages(press.send(client, action="part", _selected_action=product.pk)) for _ in range(2))
    assert (Task.objects.count(), second) == (1, [REPEATED + first[0]])
    assert '<a href="' in second[0]


def test_a_projects_action_may_call_several_of_ours(client, monkeypatch):
    def both(*args):
        task_action(part)(*args), task_action(part)(*args)

    monkeypatch.setattr(admin.site.get_model_admin(Product), "actions", [both])
    product = Product.objects.create(name="a", price=1)
    press = find_press(client.get("/admin/shop/product/"), "Log out")._replace(address="/admin/shop/product/")
    for _ in range(2):
        press.send(client, action="both", _selected_action=product.pk)
    assert Task.objects.count() == 2


@pytest.mark.parametrize(
    ("page", "is_kept"),
    [(lambda: RUN, True), (lambda: f"{ROOT}token/add/", True), (lambda: f"{LIST}{a_task('DEAD').pk}/edit/", False)],
)
def test_the_browser_keeps_only_forms_without_stored_data_for_the_back_button(client, page, is_kept):
    assert ("no-store" not in client.get(page())["Cache-Control"]) == is_kept
