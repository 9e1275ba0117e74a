"""/livez, /readyz and the checks of `dhara_health`: each answer gives a reason, and only /livez is public."""

import json
from importlib.util import find_spec
from runpy import run_path

import pytest
from django.contrib.auth.models import Permission, User
from django.core.handlers.base import BaseHandler
from django.db import OperationalError, connection, connections
from django.test import Client
from django.urls import include, path

from django_dhara import probes
from django_dhara.access import tokens
from django_dhara.conf import project
from django_dhara.database import sql
from django_dhara.health import checks as health
from django_dhara.health.checks import WorkerFilter
from tests.support.rows import a_task
from tests.support.worker_rows import worker_row

pytestmark = [pytest.mark.oldest, pytest.mark.usefixtures("frozen_clock")]

urlpatterns = [path("dhara/", include("django_dhara.probes"))]
TOKEN = "a-secret-of-the-operators"


@pytest.fixture(autouse=True)
def _site(settings, monkeypatch):
    settings.ROOT_URLCONF = __name__
    settings.DHARA = {"OBSERVE_TOKEN": TOKEN}
    monkeypatch.setattr(probes, "_cache", probes.ProbeCache())


def ready(query="", **headers):
    return Client().get(f"/dhara/readyz{query}", headers={"Authorization": f"Bearer {TOKEN}", **headers})


def reasons(findings):
    return [finding.reason for finding in findings if not finding.is_good]


# ---------------------------------------------------------------------------------------------------------------- open


def test_livez_needs_no_credentials_or_database(settings):
    settings.DHARA = {}
    response = Client().get("/dhara/livez")  # without the db fixture, pytest-django fails on any query
    assert (response.status_code, response.json()["status"]) == (200, "ok")
    assert response["Cache-Control"] == "no-store"


def test_livez_needs_no_database_even_with_atomic_requests(settings, monkeypatch):
    monkeypatch.setitem(connections["default"].settings_dict, "ATOMIC_REQUESTS", True)
    assert Client().get("/dhara/livez").status_code == 200


@pytest.mark.parametrize("query", ["worker=%00", "queue=a%0Ab", f"worker={'x' * 301}"])
def test_an_invalid_worker_or_queue_name_is_400(db, query):
    response = ready(f"?{query}")
    assert (response.status_code, response.json()["title"]) == (400, "Invalid value")
    assert query.partition("=")[0] in response.json()["detail"]


@pytest.mark.parametrize("method", ["post", "put", "delete"])
def test_probes_refuse_write_methods(method):
    assert getattr(Client(), method)("/dhara/livez").status_code == 405


# -------------------------------------------------------------------------------------------------------------- closed


def test_readyz_is_closed_by_default(settings, db):
    settings.DHARA = {}
    response = ready()
    assert response.status_code == 401
    assert response["Content-Type"] == "application/problem+json"
    assert response["WWW-Authenticate"].startswith("Bearer")
    assert "checks" not in response.json()


@pytest.mark.parametrize("value", ["", "Bearer", "Bearer ", "Bearer wrong", f"Basic {TOKEN}", f"Bearer {TOKEN}x", "é"])
def test_a_wrong_token_is_401(value, db):
    assert Client().get("/dhara/readyz", headers={"Authorization": value}).status_code == 401


def test_the_observe_token_grants_access_to_readyz(db):
    assert ready().status_code == 200


def test_an_api_token_with_the_read_scope_grants_access(settings, db):
    settings.DHARA = {}
    row, reads = tokens.create("prometheus", ["read"])
    _, enqueues = tokens.create("shop", ["enqueue"])
    assert ready(Authorization=f"Bearer {reads}").status_code == 200
    assert ready(Authorization=f"Bearer {enqueues}").status_code == 401
    tokens.revoke(row.pk)
    assert ready(Authorization=f"Bearer {reads}").status_code == 401


def test_api_tokens_are_refused_during_a_database_outage(settings, db, monkeypatch):
    def refuse(secret):
        raise OperationalError

    settings.DHARA = {}
    monkeypatch.setattr(tokens, "find", refuse)
    assert ready(Authorization="Bearer dht_").status_code == 401


@pytest.mark.parametrize(
    ("networks", "address", "status"),
    [
        ("10.0.0.0/8, ::1/128", "10.2.3.4", 200),
        ("10.0.0.0/8, ::1/128", "::1", 200),
        ("10.0.0.0/8", "::ffff:10.0.0.5", 200),
        ("::ffff:10.0.0.0/104", "::ffff:10.0.0.5", 200),
        ("10.0.0.0/8", "::ffff:11.0.0.5", 401),
        ("10.0.0.0/8", "11.0.0.1", 401),
        ("", "127.0.0.1", 401),
        ("0.0.0.0/0", "", 401),
    ],
)
def test_allowed_networks_are_matched_against_the_remote_address(networks, address, status, settings, db):
    settings.DHARA = {"OBSERVE_NETWORKS": networks}
    response = Client().get("/dhara/readyz", REMOTE_ADDR=address, headers={"X-Forwarded-For": "10.1.1.1"})
    assert response.status_code == status


def test_a_user_who_may_view_workers_has_access(settings, db):
    settings.DHARA = {}
    client = Client()
    user = User.objects.create_user("ops")
    client.force_login(user)
    assert client.get("/dhara/readyz").status_code == 401
    user.user_permissions.add(Permission.objects.get(codename="view_worker"))
    assert client.get("/dhara/readyz").status_code == 200


@pytest.mark.parametrize("given", ["short", "has a space in it, and is long", "ünlesbar-für-einen-kopf", 7])
def test_a_weak_or_malformed_observe_token_is_reported_and_ignored(given, settings):
    settings.DHARA = {"OBSERVE_TOKEN": given}
    [problem] = project.find_problems()
    assert str(given) not in problem.message
    assert project.read_with_fallbacks().observe_token == ""


@pytest.mark.parametrize("given", ["10.0.0.1/8", "localhost", "10.0.0.0/8; ::1", "256.0.0.0/8"])
def test_invalid_networks_are_reported_and_ignored(given, settings):
    settings.DHARA = {"OBSERVE_NETWORKS": given}
    [problem] = project.find_problems()
    assert "networks" in problem.message
    assert project.read_with_fallbacks().observe_networks == ""


def test_tokens_are_compared_in_constant_time():
    assert tokens.compare_digest.__module__ in ("_operator", "_hashlib", "hmac")


# --------------------------------------------------------------------------------------------------------------- ready


def test_readyz_lists_its_checks(db):
    assert [(check["name"], check["status"]) for check in ready().json()["checks"]] == [
        ("database", "ok"),
        ("migrations", "ok"),
    ]


def test_a_database_that_does_not_answer_is_503_with_the_reason(db, monkeypatch):
    def refuse(*args):
        raise connection.Database.OperationalError("no\nroute")

    monkeypatch.setattr(health, "_run_checks_on_database", refuse)
    response = ready()
    assert (response.status_code, response["Content-Type"]) == (503, "application/problem+json")
    assert response.json()["detail"] == "database 'default' is not responding: no route"


def test_missing_migrations_are_503_and_named(db):
    sql.on("default")("DELETE FROM django_migrations WHERE app = 'dhara' AND name = '0001_initial'", {})
    response = ready()
    assert response.status_code == 503
    assert "missing: 0001_initial; run `manage.py migrate --database default`" in response.json()["detail"]


def test_without_a_backend_of_ours_it_is_not_ready(settings, db):
    settings.TASKS = {"default": {"BACKEND": "django_dhara.testing.backends.ManualBackend"}}
    assert "no DharaBackend" in ready().json()["detail"]


def test_readyz_checks_workers_only_on_request(db):
    assert ready().status_code == 200
    assert "there is no worker for backend default" in ready("?worker").json()["detail"]
    worker_row(name="w1", queues=["email"])
    for query in ("?worker=w1", "?queue=email"):
        assert ready(query).status_code == 200, query
    for query in ("?worker=w2", "?queue=photos", "?worker=w1&queue=photos"):
        assert ready(query).status_code == 503, query


def test_the_answer_is_cached_for_a_second(db, monkeypatch):
    class Clock:
        now = 100.0

        def __call__(self):
            return self.now

    clock = Clock()
    monkeypatch.setattr(probes, "monotonic", clock)
    recent, asked = probes.ProbeCache(), []
    for step, looks in ((0.0, 1), (0.9, 1), (0.2, 2)):
        clock.now += step
        recent.get(None, lambda: asked.append(1) or [])
        assert len(asked) == looks


def test_the_answer_cache_is_bounded():
    recent = probes.ProbeCache()
    for number in range(1000):
        recent.get(WorkerFilter(str(number)), list)
    assert len(recent._results) <= probes.MAX_CACHED_RESULTS


# ------------------------------------------------------------------------------------------------------------- workers


def look(**wanted):
    return health.run_health_checks(sql.on, health.get_valid_backends(), WorkerFilter(**wanted))


def test_a_worker_is_found_by_name_id_or_process(db):
    row = worker_row(name="w1", host="box", pid=7)
    for who in ("", "w1", str(row.pk), "box:7"):
        assert reasons(look(who=who)) == [], who
    assert reasons(look(who="box:8")) == ["there is no worker matching box:8 for backend default"]


def test_a_worker_without_a_heartbeat_for_its_lease_is_unhealthy(db):
    row = worker_row(name="w1", lease_seconds=30.0)
    silence(row, 29)
    assert reasons(look()) == []
    silence(row, 31)
    assert reasons(look()) == ["worker w1 has not sent a heartbeat for 31 s (limit 30 s)"]
    assert reasons(look(max_age=60.0)) == []


def test_a_stopped_worker_is_unhealthy(db):
    row = worker_row(name="w1")
    sql.on("default")("UPDATE dhara_worker SET stopped_at = now() WHERE id = %(id)s", {"id": row.pk})
    assert reasons(look(who="w1")) == ["worker w1 has stopped"]


def test_a_draining_worker_is_healthy(db):
    row = worker_row(name="w1")
    sql.on("default")("UPDATE dhara_worker SET draining_at = now() WHERE id = %(id)s", {"id": row.pk})
    assert reasons(look(who="w1")) == []


def test_one_healthy_matching_worker_is_enough(db):
    silence(worker_row(name="w1"), 1000)
    worker_row(name="w1")
    assert reasons(look(who="w1")) == []


def test_queues_that_a_worker_leaves_out_are_not_served(db):
    worker_row(queues=[], exclude_queues=["email"])
    assert reasons(look(queue="photos")) == []
    assert reasons(look(queue="email")) == ["there is no worker that serves queue 'email' for backend default"]


def test_unrescued_lost_tasks_are_reported(db):
    worker_row()
    row = a_task("RUNNING")
    set_lease(row, "-3 seconds")
    assert reasons(look()) == []
    set_lease(row, "-1 hour")
    assert reasons(look()) == [
        (
            "tasks with expired leases on backend 'default' are not being rescued; check that a worker or "
            "dhara_reaper is running"
        )
    ]


def silence(row, seconds):
    update = (
        "UPDATE dhara_worker SET heartbeat_at = statement_timestamp() - make_interval(secs => %(s)s) WHERE id = %(id)s"
    )
    sql.on("default")(update, {"id": row.pk, "s": seconds})


def set_lease(row, delta):
    update = "UPDATE dhara_task SET lease_until = statement_timestamp() + %(delta)s::interval WHERE id = %(id)s"
    sql.on("default")(update, {"id": row.pk, "delta": delta})


def test_findings_are_json():
    [finding] = health.run_health_checks(sql.on, [], None)
    assert json.loads(json.dumps(finding.as_dict()))["status"] == "failed"


@pytest.mark.parametrize("module", ["probes", "metrics.urls", "progress.urls"])
def test_no_probe_opens_a_transaction_on_a_second_database(module, monkeypatch):
    monkeypatch.setitem(connections.settings, "second", connections.settings["default"] | {"ATOMIC_REQUESTS": True})
    patterns = run_path(find_spec(f"django_dhara.{module}").origin)["urlpatterns"]
    assert {BaseHandler().make_view_atomic(each.callback) is each.callback for each in patterns} == {True}
