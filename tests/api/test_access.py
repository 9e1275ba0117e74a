"""Access to the API. Tokens are limited by scopes and queues, and users by permissions and CSRF protection."""

import logging
import re
from datetime import timedelta
from uuid import uuid4

import pytest
from django.contrib.auth.models import User
from django.core.cache import cache
from django.core.handlers.base import BaseHandler
from django.db import connection, connections
from django.db.models.functions import Now
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.urls import get_resolver
from django.views.debug import ExceptionReporter

from django_dhara.access import tokens
from django_dhara.api import page, service, urls
from django_dhara.api.openapi import document
from django_dhara.models import Token
from tests.support.api import BASE, Api, a_secret, a_session, problem, rows
from tests.support.api_calls import (
    CALLS,
    NEW,
    WRITES,
    call,
    csrf,
    scene,  # noqa: F401
)
from tests.support.api_routes import ROUTES

pytestmark = [pytest.mark.thorough, pytest.mark.oldest]


def test_every_address_is_in_the_table():
    found = [pattern for pattern in get_resolver().url_patterns if str(pattern.pattern) == "dhara/"]
    [api] = found[0].url_patterns
    *routes, nothing = api.url_patterns
    names = {pattern.name for pattern in routes} - {"docs_file"}
    assert str(nothing.pattern) == ""
    assert set(ROUTES) | {"openapi", "docs"} == set(CALLS)
    assert names <= set(CALLS)


def test_the_description_is_generated_once_and_each_caller_gets_a_copy(monkeypatch):
    document(f"{BASE}/")["paths"].clear()
    monkeypatch.setattr(service.api, "get_openapi_schema", lambda **named: pytest.fail("it is generated again"))
    assert document(f"{BASE}/")["paths"]


@pytest.mark.parametrize("name", CALLS)
def test_without_credentials_there_is_only_401(scene, name):
    before = rows()
    response = call(Api(), name, scene)
    assert problem(response, 401)
    assert response["WWW-Authenticate"].startswith("Bearer")
    assert rows() == before


@pytest.mark.parametrize("path", ["/nothing", "/tasks/1", "/", "/tasks/../admin"])
@pytest.mark.parametrize("method", ["GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "ODD"])
def test_without_credentials_any_path_and_method_is_401(db, path, method):
    problem(Api()(method, path), 401)


@pytest.mark.parametrize("name", WRITES)
@pytest.mark.parametrize("how", ["none", "wrong", "foreign origin"])
def test_a_session_changes_nothing_without_its_csrf_token(scene, name, how):
    client = a_session(*CALLS[name][4])
    headers = {}
    if how != "none":
        headers = csrf(client)
        headers |= {"X-CSRFToken": "b" * 32} if how == "wrong" else {"Origin": "https://elsewhere.example"}
    before = rows()
    problem(call(Api(client=client, **headers), name, scene), 403)
    assert rows() == before


def test_a_form_of_another_site_is_not_even_read(scene):
    client = a_session("add_task")
    response = client.post(f"{BASE}/tasks", {"csrfmiddlewaretoken": "a" * 32, "type": "x"})
    problem(response, 415)


@pytest.mark.parametrize("name", WRITES)
def test_a_token_needs_no_csrf_token(scene, name):
    assert call(Api(a_secret(*CALLS[name][3].split())), name, scene).status_code in (200, 201)


def test_a_wrong_token_is_not_replaced_by_a_good_session(scene):
    client = a_session("view_task")
    assert Api(client=client).get("/tasks").status_code == 200
    problem(Api("dht_" + "x" * 43, client=client).get("/tasks"), 401)


def test_an_inactive_user_is_401(scene):
    client = a_session("view_task")
    User.objects.update(is_active=False)
    problem(Api(client=client).get("/tasks"), 401)


# Tokens


def test_only_the_hash_of_a_token_is_stored(db):
    row, secret = tokens.create("ci", ["read"])
    assert re.fullmatch(r"dht_[A-Za-z0-9_-]{43}", secret)
    with connection.cursor() as cursor:
        cursor.execute("SELECT row_to_json(dhara_token)::text FROM dhara_token")
        [[stored]] = cursor.fetchall()
    assert secret not in stored
    assert row.hint == secret[:7]
    assert secret not in repr(row) + str(row) + repr(vars(row))
    assert tokens.find(tokens.Secret(secret)) == row


@pytest.mark.parametrize(
    "secret",
    [
        "",
        "dht_",
        "dht_" + "x" * 43,
        "dht_" + "x" * 10_000,
        "dht_\0" + "x" * 42,
        "dht_é" + "x" * 42,
        "DHT_" + "x" * 43,
        "' OR 1=1",
    ],
    ids=lambda secret: secret[:8],
)
def test_a_text_that_is_no_token_is_401(db, secret):
    problem(Api(client=None, Authorization=f"Bearer {secret}").get("/tasks"), 401)


@pytest.mark.parametrize("header", ["Bearer", "Basic dXNlcjpwYXNz", "dht_x", "Bearer  ", "bearer\tx"])
def test_a_malformed_authorization_header_is_401(db, header):
    problem(Api(Authorization=header).get("/tasks"), 401)


def test_the_bearer_scheme_is_case_insensitive(db):
    assert Api(Authorization=f"bEARER {a_secret()}").get("/tasks").status_code == 200


def test_a_token_that_was_revoked_or_has_expired_is_401(db):
    row, secret = tokens.create("ci", ["read"], expires_at=Now() + timedelta(hours=1))
    assert Api(secret).get("/tasks").status_code == 200
    Token.objects.update(expires_at=Now() - timedelta(seconds=1))
    problem(Api(secret).get("/tasks"), 401)
    Token.objects.update(expires_at=None)
    assert tokens.revoke(row.pk) is True
    assert tokens.revoke(row.pk) is False
    problem(Api(secret).get("/tasks"), 401)


def test_the_use_of_a_token_is_noted_once_a_minute(db):
    caller = Api(a_secret())

    def writes():
        with CaptureQueriesContext(connection) as asked:
            assert caller.get("/queues").status_code == 200
        return sum("UPDATE" in query["sql"] for query in asked.captured_queries)

    assert [writes(), writes(), writes()] == [1, 0, 0]
    Token.objects.update(used_at=Now() - timedelta(seconds=61))
    assert [writes(), writes()] == [1, 0]


def test_malformed_scopes_or_queues_allow_nothing(db):
    _, secret = tokens.create("ci", ["read", "enqueue"])
    Token.objects.update(queues={"mail": 1})
    assert Api(secret).get("/tasks").json()["tasks"] == []
    problem(Api(secret).post("/tasks", NEW), 403)
    Token.objects.update(scopes="read")
    problem(Api(secret).get("/tasks"), 403)


@pytest.mark.parametrize(
    ("name", "scopes", "queues"),
    [("", ["read"], []), ("a\nb", ["read"], []), ("a", [], []), ("a", ["all"], []), ("a", ["read"], ["a,b"])],
)
def test_an_invalid_token_is_not_created(db, name, scopes, queues):
    with pytest.raises(ValueError, match=r"must|has"):
        tokens.create(name, scopes, queues=queues)
    assert Token.objects.count() == 0


# Failures


def test_too_many_wrong_tokens_are_429_until_the_minute_is_over(db, settings):
    settings.DHARA = {"API_FAILURES_PER_MINUTE": 3}
    wrong = Api("dht_" + "x" * 43)
    for _ in range(3):
        problem(wrong.get("/tasks"), 401)
    response = wrong.get("/tasks")
    assert problem(response, 429)
    assert response["Retry-After"] == "60"
    problem(wrong.client.get(f"{BASE}/tasks", headers=wrong.headers, REMOTE_ADDR="10.0.0.9"), 401)
    cache.clear()
    problem(wrong.get("/tasks"), 401)


@pytest.mark.parametrize("kind", ["revoked", "expired", "unknown"])
def test_invalid_tokens_do_not_lock_out_the_valid_ones_of_their_address(db, kind):
    row, secret = tokens.create("old", ["read"])
    changes = {"revoked": {"revoked_at": Now()}, "expired": {"expires_at": Now()}, "unknown": {"digest": b"other"}}
    Token.objects.filter(pk=row.pk).update(**changes[kind])
    assert {Api(secret).get("/queues").status_code for _ in range(25)} <= {401, 429}
    assert Api(a_secret()).get("/queues").status_code == 200
    assert Api(client=a_session("view_task")).get("/tasks").status_code == 200


def test_valid_or_missing_tokens_do_not_count_as_failures(db, settings):
    settings.DHARA = {"API_FAILURES_PER_MINUTE": 2}
    caller = Api(a_secret())
    for _ in range(5):
        assert caller.get("/queues").status_code == 200
        problem(Api().get("/queues"), 401)
    assert caller.get("/queues").status_code == 200


class NoCache:
    def __getattr__(self, name):
        raise ConnectionError("the cache is away")


def test_authentication_works_during_a_cache_outage(db, monkeypatch):
    monkeypatch.setattr("django_dhara.api.access.cache", NoCache())
    assert Api(a_secret()).get("/queues").status_code == 200
    problem(Api("dht_" + "x" * 43).get("/queues"), 401)


# Logging and leaks


#: The log record of each write operation, except those that enqueue, which are logged as `task.enqueued`.
LOGGED = {
    "cancel_task": ("api.changed", {"verb": "cancel", "answer": "canceled", "task_id": "pending"}),
    "retry_task": ("api.changed", {"verb": "revive", "answer": "revived", "task_id": "dead"}),
    "correct_task": ("api.changed", {"verb": "correct", "answer": "revived", "task_id": "dead"}),
    "skip_sleep": ("api.changed", {"verb": "skip_sleep", "task_id": "pending"}),
    "retry_from_step": ("api.changed", {"verb": "retry_from", "task_id": "dead"}),
    "send_message": ("api.changed", {"verb": "send", "answer": "sent", "task_id": "pending"}),
    "send_keyed_message": ("api.changed", {"verb": "send", "answer": "sent", "task_id": "pending"}),
    "cancel_tasks": ("api.bulk_begun", {"verb": "cancel"}),
    "retry_tasks": ("api.bulk_begun", {"verb": "revive"}),
    "run_tasks_now": ("api.bulk_begun", {"verb": "run_now"}),
    "continue_change": None,
    "stop_change": ("api.bulk_stopped", {"change_id": "change"}),
    "pause_queue": ("api.queue_changed", {"verb": "pause", "queue": "mail"}),
    "resume_queue": ("api.queue_changed", {"verb": "resume", "queue": "paused"}),
    "pause_schedule": ("api.schedule_changed", {"verb": "pause", "schedule": "report"}),
    "resume_schedule": ("api.schedule_changed", {"verb": "resume", "schedule": "paused"}),
    "cancel_flow": ("api.changed", {"verb": "cancel", "task_id": "pending"}),
    "retry_flow": ("api.changed", {"verb": "revive", "task_id": "dead"}),
    "delete_flow": ("api.changed", {"verb": "delete", "task_id": "dead"}),
    "set_limit": ("api.limit_changed", {"verb": "set", "what": "limit pdf"}),
    "reset_limit": ("api.limit_changed", {"verb": "reset", "what": "limit ledger"}),
    "pause_limit": ("api.limit_changed", {"verb": "pause", "what": "limit pdf"}),
    "resume_limit": ("api.limit_changed", {"verb": "resume", "what": "limit ledger"}),
    "try_breaker": ("api.limit_changed", {"verb": "try", "what": "limit crm-api"}),
    "pause_function": ("api.limit_changed", {"verb": "pause", "what": "function tests.app.tasks.add"}),
    "resume_function": ("api.limit_changed", {"verb": "resume", "what": "function tests.app.limited.render"}),
    "run_schedule": ("api.schedule_changed", {"verb": "run", "schedule": "report"}),
    "remove_schedule": ("api.schedule_changed", {"verb": "remove", "schedule": "report"}),
}


@pytest.mark.parametrize("name", LOGGED)
def test_who_changed_what_is_logged(scene, caplog, name):
    caplog.set_level(logging.INFO, "django_dhara.api")
    assert call(Api(a_secret(*CALLS[name][3].split())), name, scene).status_code == 200
    told = [record for record in caplog.records if record.name == "django_dhara.api"]
    if LOGGED[name] is None:
        assert told == []
        return
    event, fields = LOGGED[name]
    [record] = told
    assert (record.dhara_event, record.levelname) == (event, "INFO")
    assert record.dhara_caller.startswith("token ")
    found = {field: getattr(record, f"dhara_{field}") for field in fields}
    assert found == {field: str(scene.get(value, value)) for field, value in fields.items()}


def test_every_change_has_its_line_in_the_log():
    assert set(LOGGED) == {name for name in WRITES if CALLS[name][3].startswith(("operate", "send"))}


def test_no_token_gets_into_logs_answers_or_reports(db, caplog, monkeypatch, rf, settings):
    settings.DHARA = {"API_FAILURES_PER_MINUTE": 0}
    caplog.set_level(logging.DEBUG)
    secret = a_secret()
    seen = []
    for method, path, body, *_ in CALLS.values():
        for text in (secret, secret[:-1] + "-", "dht_" + "x" * 43):
            seen.append(
                Api(text)(method, path.format(pending=uuid4(), dead=uuid4(), change=uuid4()), body).content.decode()
            )

    def fails():
        raise RuntimeError("away")

    monkeypatch.setattr("django_dhara.access.tokens.alias", fails)
    with pytest.raises(RuntimeError, match="away") as raised:
        Api(secret, client=Client()).get("/tasks")
    request = rf.get("/dhara/api/v1/tasks", headers={"Authorization": f"Bearer {secret}"})
    ours = raised.tb  # skip this test's own frames, which contain the secret
    while not ours.tb_frame.f_globals["__name__"].startswith("django_dhara"):
        ours = ours.tb_next
    report = ExceptionReporter(request, raised.type, raised.value, ours)
    seen += [report.get_traceback_text(), report.get_traceback_html()]
    for text in [caplog.text, *seen]:
        assert secret[:20] not in text


def test_the_page_of_an_error_under_debug_hides_the_header(db, settings, rf):
    settings.DEBUG = True
    request = rf.get("/", headers={"Authorization": "Bearer dht_secret"})
    for text in (ExceptionReporter(request, ValueError, ValueError(), None).get_traceback_html(),
                 ExceptionReporter(request, ValueError, ValueError(), None).get_traceback_text()):  # fmt: skip
        assert "HTTP_AUTHORIZATION" in text
        assert "dht_secret" not in text


# Problems


@pytest.mark.parametrize("method", ["PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "ODD"])
def test_an_unsupported_method_is_405_with_an_allow_header(api, method):
    response = api(method, "/tasks")
    problem(response, 405)
    assert set(response["Allow"].split(", ")) == {"GET", "POST"}


def test_an_unexpected_error_is_logged_and_not_disclosed(api, monkeypatch, caplog):
    def fails(*args, **kwargs):
        raise RuntimeError("with the password hunter2 in it")

    monkeypatch.setattr("django_dhara.api.filters.page", fails)
    response = api.get("/tasks")
    assert "hunter2" not in response.content.decode()
    problem(response, 500)
    assert "hunter2" in caplog.text


def test_an_unexpected_error_is_not_disclosed_under_debug(api, monkeypatch, settings):
    settings.DEBUG = True

    def fails(*args, **kwargs):
        raise RuntimeError("hunter2")

    monkeypatch.setattr("django_dhara.api.filters.page", fails)
    assert "hunter2" not in api.get("/tasks").content.decode()


def test_responses_have_private_cache_and_nosniff_headers(api):
    for response in (api.get("/tasks"), api.get("/nothing"), Api().get("/tasks")):
        assert response["Cache-Control"] == "private, no-cache"
        assert response["X-Content-Type-Options"] == "nosniff"


# The OpenAPI document


def test_the_description_may_be_opened_to_everybody(db, settings):
    settings.DHARA = {"API_DOCS_OPEN": True}
    assert Api().get("/openapi.json").json()["openapi"] == "3.1.0"
    assert Api().get("/docs").status_code == 200
    problem(Api().get("/tasks"), 401)


def test_the_description_names_the_cookie_of_this_site(settings):
    settings.SESSION_COOKIE_NAME = "shop_session"
    assert document("/")["components"]["securitySchemes"]["session"]["name"] == "shop_session"


def test_the_page_and_its_files_need_no_static_files(api, settings):
    """A manifest storage raises an error for any file that has not been collected."""
    backend = "django.contrib.staticfiles.storage.ManifestStaticFilesStorage"
    settings.STORAGES = {**settings.STORAGES, "staticfiles": {"BACKEND": backend}}
    assert not settings.DEBUG
    assert "ninja" not in settings.INSTALLED_APPS
    sources = re.findall(r'<(?:script|link)[^>]* (?:src|href)="([^"]+)"', api.get("/docs").content.decode())
    assert sources == [f"docs/{name}" for name in page.FILES]
    for source in sources:
        response = Api().get(f"/{source}")
        assert response.status_code == 200
        assert response["Content-Type"].startswith("text/css" if source.endswith(".css") else "text/javascript")
        assert Api(**{"If-None-Match": response["ETag"]}).get(f"/{source}").status_code == 304


def test_no_other_file_is_served(api):
    problem(api.get("/docs/redoc.standalone.js"), 404)


def test_a_browser_that_may_not_read_the_schema_is_asked_for_a_token(db):
    for client, status, words in (None, 401, "/admin/login/?next="), (a_session(), 403, "dhara.view_task"):
        response = Api(client=client, Accept="text/html,*/*;q=0.8").get("/docs")
        assert (response.status_code, response["Content-Type"]) == (status, "text/html; charset=utf-8")
        assert 'id="token-form"' in response.text
        assert words in response.text
        problem(Api(client=client, Accept="*/*").get("/docs"), status)
        problem(Api(client=client, Accept="text/html").get("/openapi.json"), status)


def test_only_a_complete_request_body_is_given_as_an_example():
    """An empty selection would match all tasks."""
    models = document("/")["components"]["schemas"]
    examples = {name: model["examples"][0] for name, model in models.items() if "examples" in model}
    assert examples["NewTask"] == {"type": "shop.tasks.send_receipt", "payload": {"order_id": 42}}
    assert all(example and {*models[name]["required"]} <= {*example} for name, example in examples.items())


def test_no_view_runs_in_the_transaction_of_a_request(monkeypatch):
    """A response may only report changes that are already committed."""
    for alias in connections:
        monkeypatch.setitem(connections.settings[alias], "ATOMIC_REQUESTS", True)
    views = [pattern.callback for pattern in urls.urlpatterns[0].url_patterns]
    assert views
    assert [BaseHandler().make_view_atomic(view) for view in views] == views
