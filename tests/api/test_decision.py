"""Every route against every scope, queue restriction and permission. A refused request changes no table."""

from itertools import product
from types import SimpleNamespace
from uuid import uuid4

import pytest
from django.contrib import admin
from django.contrib.auth.models import User
from django.db import connection, transaction

from django_dhara import Limit, Unique, every, models, on, publish, schedules, task
from django_dhara.access import tokens
from django_dhara.admin.tokens import _SCOPE_PERMISSIONS, TokenForm
from django_dhara.api import decision
from django_dhara.api.openapi import document
from django_dhara.events import topics
from django_dhara.models import Schedule, Task
from django_dhara.states import State
from tests.app.steps import echo
from tests.app.tasks import add
from tests.support.api import Api, a_secret, a_session, problem, rows
from tests.support.api_calls import CALLS, WRITES, call, csrf, in_a_thread, scene  # noqa: F401 - a fixture
from tests.support.api_routes import ROUTES
from tests.support.effort import some
from tests.support.rows import a_task

pytestmark = pytest.mark.thorough

#: The queues that the calls in `CALLS` touch, and one that they do not.
OWN, FOREIGN = ("default", "mail", "paused"), ("other",)
#: The call succeeds, but neither shows nor changes any row of the `scene` fixture.
EMPTY = "empty"

#: For each route, the expected status for a token limited to `OWN` and for one limited to `FOREIGN`. None means
#: success.
DECISIONS = {
    **dict.fromkeys(("enqueue_task", "enqueue_tasks", "set_schedule", "publish_event"), (None, 403)),
    **dict.fromkeys(("get_task", "list_logs", "cancel_task", "retry_task", "correct_task"), (None, 404)),
    **dict.fromkeys(("list_steps", "send_message", "send_keyed_message"), (None, 404)),
    **dict.fromkeys(("skip_sleep", "retry_from_step"), (None, 404)),
    **dict.fromkeys(("get_flow", "cancel_flow", "retry_flow", "delete_flow"), (None, 404)),
    **dict.fromkeys(("get_schedule", "remove_schedule", "run_schedule"), (None, 404)),
    **dict.fromkeys(("pause_schedule", "resume_schedule", "pause_queue", "resume_queue"), (None, 404)),
    **dict.fromkeys(("list_tasks", "cancel_tasks", "retry_tasks", "run_tasks_now", "list_schedules"), (None, EMPTY)),
    **dict.fromkeys(("list_topics", "list_events", "list_queues", "list_workers", "get_stats"), (None, EMPTY)),
    # The bulk change in the `scene` fixture was started by another caller.
    **dict.fromkeys(("get_change", "continue_change", "stop_change"), (404, 404)),
    **dict.fromkeys(("list_limits", "get_limit", "set_limit", "reset_limit", "try_breaker"), (403, 403)),
    **dict.fromkeys(("pause_limit", "resume_limit", "pause_function", "resume_function"), (403, 403)),
    **dict.fromkeys(("openapi", "docs"), (None, None)),
}


@pytest.fixture
def site(scene, monkeypatch):
    """The `scene` fixture, plus an event and a worker."""
    monkeypatch.setattr(topics, "_subscribers", {})
    on("test.sold")(echo)
    publish("test.sold")
    a_worker(queues=["default"])
    return scene


def a_worker(**columns):
    given = {"name": "tests.app.worker", "backend": "default", "host": "host", "pid": 1, "version": "1"}
    return models.Worker.objects.create(id=uuid4(), concurrency=1, lease_seconds=30, **given, **columns)


def tried(caller, name, site):
    """Returns the response to a call and the tables that it changed, then rolls the changes back."""
    with transaction.atomic():
        before = rows()
        response = call(caller, name, site)
        changed = {table for table, found in rows().items() if found != before[table]}
        transaction.set_rollback(True)
    return response, changed


def test_every_route_has_a_decision():
    assert set(DECISIONS) == set(ROUTES) | {"openapi", "docs"}


@pytest.mark.parametrize("name", CALLS)
def test_a_token_may_do_what_its_scopes_and_queues_allow(site, name):
    """Tries the required scope with each list of queues, all other scopes together, and a sample of the other pairs."""
    needed = tuple(CALLS[name][3].split())
    others = tuple(scope for scope in tokens.SCOPES if scope != needed[-1])
    statuses = dict(zip(((), OWN, FOREIGN), (None, *DECISIONS[name]), strict=True))
    rest = product([*zip(others), others, tokens.SCOPES], statuses)
    for scopes, queues in [*product([needed], statuses), (others, ()), *some(rest, 1)]:
        response, changed = tried(Api(a_secret(*scopes, queues=queues)), name, site)
        is_allowed = {*needed} <= {*scopes} or name in ("openapi", "docs")  # any token may read the schema
        expected, case = statuses[queues] if is_allowed else 403, (scopes, queues, response.content)
        if expected is None:
            assert (response.status_code in (200, 201), bool(changed)) == (True, name in WRITES), case
        elif expected is EMPTY:
            assert (response.status_code, changed - {"BulkChange"}) == (200, set()), case
            for text in (b"tests.app", b"test.sold", b'"name":"default"', b'"name":"paused"'):
                assert text not in response.content, case
        else:
            problem(response, expected)
            assert not changed, case


#: `add_task` can stand in for these, so the route does not declare them; see tests/access/test_starts.py.
TO_RUN = {"set_schedule": ("view_task", "enqueue_task")}


@pytest.mark.parametrize("name", CALLS)
def test_a_user_needs_each_of_the_permissions(site, name):
    needed = set(CALLS[name][4])
    everything = {permission for each in CALLS.values() for permission in each[4]}
    for missing in needed:
        client = a_session(*(everything - {missing}))
        response, changed = tried(Api(client=client, **csrf(client)), name, site)
        problem(response, 403)
        assert not changed
    client = a_session(*needed, *TO_RUN.get(name, ()))
    response, changed = tried(Api(client=client, **csrf(client)), name, site)
    assert (response.status_code in (200, 201), bool(changed)) == (True, name in WRITES)


@pytest.mark.parametrize("name", WRITES)
def test_no_route_changes_anything_without_the_decision(site, name, monkeypatch):
    monkeypatch.setattr(decision, "allows", lambda caller, subject: False)
    response, changed = tried(Api(a_secret(queues=OWN)), name, site)
    assert response.status_code in (403, 404, 503)
    assert changed <= ({"BulkChange"} if name in ("cancel_tasks", "retry_tasks", "run_tasks_now") else set())


#: Routes that have a button in the admin, each with its model and the admin's permission check.
BUTTONS = {
    "run_schedule": (Schedule, lambda page, request: page.offers(request, "run")),
    "pause_schedule": (Schedule, lambda page, request: page.offers(request, "pause")),
    "resume_schedule": (Schedule, lambda page, request: page.offers(request, "resume")),
    "remove_schedule": (Schedule, lambda page, request: page.offers(request, "remove")),
    "set_schedule": (Schedule, lambda page, request: page.has_add_permission(request)),
    "correct_task": (Task, lambda page, request: page.may_run(request)),
    "send_message": (Task, lambda page, request: page.offers(request, "send")),
    "pause_queue": (models.Queue, lambda page, request: page.offers(request, "pause")),
    "resume_queue": (models.Queue, lambda page, request: page.offers(request, "pause")),
    "set_limit": (models.Limit, lambda page, request: page.offers(request, "number")),
    "reset_limit": (models.Limit, lambda page, request: page.offers(request, "reset")),
    "pause_limit": (models.Limit, lambda page, request: page.offers(request, "pause")),
    "resume_limit": (models.Limit, lambda page, request: page.offers(request, "resume")),
    "try_breaker": (models.Limit, lambda page, request: page.offers(request, "try_now")),
    "pause_function": (models.Limit, lambda page, request: page.offers(request, "pause")),
    "resume_function": (models.Limit, lambda page, request: page.offers(request, "resume")),
}


@pytest.mark.parametrize("name", BUTTONS)
def test_the_api_asks_for_no_fewer_permissions_than_the_admin(db, name):
    [(session,)] = [
        operation["security"][1].values()
        for methods in document("/")["paths"].values()
        for operation in methods.values()
        if operation["operationId"] == name
    ]
    a_session(*(permission.removeprefix("dhara.") for permission in session), *TO_RUN.get(name, ()))
    model, may = BUTTONS[name]
    assert may(admin.site.get_model_admin(model), SimpleNamespace(user=User.objects.get()))


def test_a_user_cannot_make_a_token_that_may_do_more_than_the_user():
    for name, (*_, scopes, permissions) in CALLS.items():
        missing = set(permissions).difference(*(_SCOPE_PERMISSIONS[scope] for scope in scopes.split()))
        form = TokenForm(tokens.SCOPES, {"name": "ci", "scopes": scopes.split()}, may_correct=False)
        assert missing == (set() if form.is_valid() else {"enqueue_task"}), name


@pytest.mark.parametrize("name", CALLS)
def test_every_statement_has_the_time_limit_of_the_api(site, settings, name):
    settings.DHARA = {"API_STATEMENT_SECONDS": 0.9}
    caller, limits = Api(a_secret()), {}

    def note_limit(execute, statement, *more):
        if "dhara_" in statement and "dhara_token" not in statement:
            [limits[statement]] = connection.connection.execute("SHOW statement_timeout").fetchone()
        return execute(statement, *more)

    with connection.execute_wrapper(note_limit):
        assert call(caller, name, site).status_code in (200, 201)
    assert limits or name in ("openapi", "docs")
    assert {statement: limit for statement, limit in limits.items() if limit != "900ms"} == {}


# Keys that are shared by all queues


@task(queue_name="billing", unique=Unique("account", replace=True))
def payout(account, amount=0):
    return amount


@task(queue_name="billing")
def invoice(number):
    return number


@task(queue_name="mail", unique=Unique("account", replace=True))
def remind(account, text=""):
    return text


@task(unique=Unique("account"), limits=Limit(5, per="text"))
def once(account, text=""):
    return text


PAYOUT = {"type": payout.module_path, "payload": {"account": 7, "amount": 999}, "queue": "mail"}
REMIND = {"type": remind.module_path, "payload": {"account": 7, "text": "from the token"}}
PLAIN = {"type": add.module_path, "payload": {"a": 1}, "queue": "mail"}


@pytest.fixture
def mail(db):
    return Api(a_secret(queues=["mail"]))


def assert_refused(caller, method, path, body, status, field=None):
    before = rows()
    found = problem(caller(method, path, body), status, field)
    assert rows() == before
    return found


@pytest.mark.parametrize("is_first", [True, False])
def test_a_token_cannot_enqueue_another_queues_unique_function_in_its_own_queue(frozen_clock, mail, is_first):
    if not is_first:
        payout.enqueue(7, 10)
    assert_refused(mail, "POST", "/tasks", PAYOUT, 403, "type")
    assert_refused(mail, "POST", "/tasks/bulk", {"tasks": [PLAIN, PAYOUT]}, 403, "tasks[1].type")
    assert_refused(mail, "PUT", "/schedules/payout", {**PAYOUT, "every": 60}, 403, "type")
    assert Api(a_secret(queues=["mail", "billing"])).post("/tasks", PAYOUT).status_code == (201 if is_first else 200)


def test_a_schedule_of_a_unique_function_of_another_queue_cannot_be_run_by_hand(mail):
    schedules.set("payout", every(hours=1), payout.using(queue_name="mail").bind(7))
    assert_refused(mail, "POST", "/schedules/payout/run", None, 403, "name")


def test_a_unique_task_in_another_queue_is_not_replaced(frozen_clock, mail, monkeypatch):
    monkeypatch.setattr(topics, "_subscribers", {})
    on("test.due")(remind)
    remind.using(queue_name="billing").enqueue(7, "from the site")
    assert_refused(mail, "POST", "/tasks", REMIND, 409, "type")
    assert_refused(mail, "POST", "/tasks/bulk", {"tasks": [PLAIN, REMIND]}, 409, "tasks[1].type")
    assert_refused(mail, "POST", "/events", {"topic": "test.due", "payload": REMIND["payload"]}, 409, "topic")


def test_the_payload_of_a_unique_duplicate_is_shown_only_to_readers(frozen_clock, api):
    body = {"type": once.module_path, "payload": {"account": 7}}
    once.enqueue(7, "secret text")
    sender = Api(a_secret("enqueue"))
    for response in (sender.post("/tasks", body), sender.post("/tasks/bulk", {"tasks": [body]})):
        assert (response.status_code, b"secret" in response.content) == (200, False)
    assert api.post("/tasks", body).json()["payload"]["args"] == [7, "secret text"]


def test_an_idempotency_key_of_a_function_in_another_queue_cannot_be_taken(mail):
    body = {"type": invoice.module_path, "payload": {"number": 1}, "queue": "mail"}
    assert_refused(mail, "POST", "/tasks", {**body, "idempotency_key": "invoice-1"}, 403, "idempotency_key")
    assert mail.post("/tasks", body).status_code == 201
    assert mail.post("/tasks", {**PLAIN, "idempotency_key": "add-1"}).status_code == 201


@pytest.mark.parametrize("argument", [1, 2])
def test_a_key_used_in_another_queue_fails_the_bulk_request_without_naming_the_task(mail, argument):
    theirs = add.using(queue_name="billing", idempotency_key="k").enqueue(a=argument)
    bulk = {"tasks": [PLAIN, {**PLAIN, "idempotency_key": "k"}]}
    assert theirs.id not in str(assert_refused(mail, "POST", "/tasks/bulk", bulk, 409, "tasks[1].idempotency_key"))


# Rows that move during a request


def meanwhile(marker, action):
    """Run `action` on another connection, just before the first statement that contains `marker`."""
    done = []

    def before(execute, statement, *more):
        if marker in statement and not done:
            done.append(in_a_thread(action))
        return execute(statement, *more)

    return connection.execute_wrapper(before)


@pytest.mark.parametrize(
    ("state", "marker", "method", "path", "body", "status"),
    [
        (State.PENDING, "FOR NO KEY UPDATE", "DELETE", "/tasks/{}", None, 404),
        (State.DEAD, "dhara:revive", "POST", "/tasks/{}/retry", None, 404),
        (State.PENDING, "FOR NO KEY UPDATE", "POST", "/tasks/cancel", {"status": "PENDING"}, 503),
        (State.PENDING, "/* dhara:flow */", "POST", "/tasks/{}/flow/cancel", None, 403),
        (State.PENDING, "payload_text", "GET", "/tasks/{}", None, 404),
    ],
)
def test_a_task_that_is_moved_to_another_queue_meanwhile_is_refused(commits, state, marker, method, path, body, status):
    own, caller = a_task(state, queue="mail"), Api(a_secret(queues=["mail"]))
    with meanwhile(marker, lambda: Task.objects.update(queue="billing")):
        problem(caller(method, path.format(own.id), body), status)
    assert Task.objects.values_list("queue", "state").get() == ("billing", state)


@pytest.mark.parametrize(("method", "verb"), [("POST", "/pause"), ("POST", "/run"), ("DELETE", ""), ("PUT", "")])
def test_a_schedule_is_locked_from_the_decision_until_the_change(commits, method, verb):
    caller, body = Api(a_secret(queues=["mail"])), {**PLAIN, "every": 60}
    caller("PUT", "/schedules/report", body)
    unlocked = []

    def look():
        with transaction.atomic():
            unlocked.append(list(Schedule.objects.select_for_update(skip_locked=True)))

    with meanwhile("/* dhara:", look):
        assert caller(method, f"/schedules/report{verb}", body if method == "PUT" else None).status_code == 200
    assert unlocked == [[]]


def test_a_unique_call_and_an_event_do_not_wait_for_a_lock_beyond_the_time_limit(commits, settings, monkeypatch):
    monkeypatch.setattr(topics, "_subscribers", {})
    on("test.due")(remind)
    settings.DHARA = {"API_STATEMENT_SECONDS": 0.1}
    caller = Api(a_secret())
    with transaction.atomic():
        remind.enqueue(7)
        models.Token.objects.update(name="locked")
        problem(in_a_thread(lambda: caller.post("/tasks", REMIND)), 503)
        problem(in_a_thread(lambda: caller.post("/events", {"topic": "test.due", "payload": {"account": 7}})), 503)
    assert (Task.objects.count(), models.Event.objects.count()) == (1, 0)


# What a token sees of other queues


def test_a_worker_shows_only_the_queues_of_the_token(mail):
    a_worker(queues=["mail", "billing"], exclude_queues=["payroll"])
    [worker] = mail.get("/workers").json()["workers"]
    assert (worker["queues"], worker["exclude_queues"]) == (["mail"], [])


def test_an_error_lists_no_other_queues(mail, settings):
    settings.TASKS = {"default": {**settings.TASKS["default"], "QUEUES": ["default", "billing"]}}
    assert "billing" not in problem(mail.post("/queues/mail/pause"), 404)["detail"]


@task(queue_name="mail", aliases=["tests.api.old_digest"])
def digest():
    pass


def test_a_schedule_is_in_the_queue_that_its_function_has_now(mail):
    schedules.set("renamed", every(hours=1), digest.bind())
    Schedule.objects.update(function="tests.api.old_digest")
    schedules.set("billing", every(hours=1), invoice.bind(1))
    assert [each["name"] for each in mail.get("/schedules").json()["schedules"]] == ["renamed"]
    assert mail.get("/schedules/renamed").json()["queue"] == "mail"
    assert_refused(mail, "POST", "/schedules/billing/run", None, 404)


def test_canceling_a_task_cancels_those_that_need_its_success_in_any_queue(commits):
    own = echo.using(queue_name="mail").enqueue()
    later = echo.using(queue_name="billing", after=own).enqueue()
    assert Api(a_secret(queues=["mail"])).delete(f"/tasks/{own.id}").json()["answer"] == "canceled"
    assert Task.objects.get(id=later.id).state == State.CANCELED
