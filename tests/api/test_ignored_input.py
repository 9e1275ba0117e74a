"""A request that changes something honors or refuses all input that could narrow, end or delay the change."""

from io import BytesIO

import pytest

from django_dhara.api.problems import MAX_ERRORS
from django_dhara.models import Override, Task
from tests.support.api import BASE, problem, rows
from tests.support.api_calls import CALLS, NEW, call, scene  # noqa: F401 - a fixture
from tests.support.api_routes import ROUTES, fields_of

pytestmark = pytest.mark.thorough

CHANGING = [name for name in ROUTES if CALLS[name][0] != "GET"]
KEY = {"Idempotency-Key": "order-42"}


def parameters_of(operation):
    return {parameter["name"] for parameter in operation["parameters"]}


NAMES = {name for _, operation in ROUTES.values() for name in (*parameters_of(operation), *fields_of(operation))}
#: No route takes any of these.
GUESSES = {"id": "x", "ids[]": "x", "queues": "x", "runAt": "x", "state": "x", "dry-run": "", "cascade": "false"}
GUESSES |= {"delay": "60", "for": "1h", "resume_at": "2030-01-31T08:00:00Z", "preview": "yes"}
GUESSES |= {"resumeAt": "tomorrow", "duration": "long", "only": "shop.tasks.mail", "if_status": "PENDING"}
GUESSES |= {"queue_name": "x", "task_name": "x", "eta": "tomorrow", "mode": "dry-run"}


def refused(response):
    return {error["field"] for error in problem(response, 400)["errors"]}


@pytest.mark.parametrize("name", CHANGING)
def test_a_route_refuses_the_input_of_all_other_routes(api, scene, name):
    operation, (method, path, valid, *_), before = ROUTES[name][1], CALLS[name], rows()
    foreign = NAMES - parameters_of(operation) - {*fields_of(operation), "backend", "reason"}
    pairs, path = [*dict.fromkeys(foreign, "shop.x").items(), *GUESSES.items()], path.format(**scene)
    for start in range(0, len(pairs), MAX_ERRORS):
        sent = dict(pairs[start : start + MAX_ERRORS])
        assert refused(api(method, f"{path}?{'&'.join(map('='.join, sent.items()))}", valid)) == {*sent}
        assert refused(api(method, path, {**(valid or {}), **sent})) == {*sent}
    for data in '["an id"]', "until=60", '{"until": 60', "60":
        problem(api(method, path, data=data), 400)
    for header in "If-Match", "If-None-Match", "If-Unmodified-Since":
        problem(call(api, name, scene, **{header: "*"}), 400, header)
    assert rows() == before


@pytest.mark.parametrize("query", ["tenant=acme", "id=", "limit=0", "mail", "status=HELD&status=PENDING"])
def test_anything_could_be_a_filter_of_a_bulk_change(api, scene, query):
    problem(api.post(f"/tasks/cancel?{query}", {"status": "PENDING"}), 400, query.partition("=")[0])


def test_anything_could_be_the_key_of_a_limit(api, scene):
    problem(api.post(CALLS["resume_limit"][1].format(**scene), {"customer": "acme"}), 400, "customer")


def test_notes_and_repetitions_of_the_path_are_accepted(api, scene):
    assert api.post("/queues/mail/pause", {"queue": "mail", "by": "Ann", "until": None}).status_code == 200
    assert api.post(f"/tasks/{scene['dead']}/retry", {"id": str(scene["dead"]), "args": []}).status_code == 200
    assert api.post("/tasks?source=shop&_=1798881286", NEW).status_code == 201
    problem(api.post("/queues/mail/pause", {"type": "add"}), 400, "type")


@pytest.mark.parametrize("name", CHANGING)
def test_a_request_with_an_idempotency_key_is_refused_or_takes_effect_once(api, scene, name):
    before = rows()
    if (response := call(api, name, scene, **KEY)).status_code >= 300:
        problem(response, 400, "Idempotency-Key")
    else:
        before = rows()
        call(api, name, scene, **KEY)
    assert rows() == before


def test_the_header_is_the_idempotency_key_of_a_new_task(api):
    keyed = {**NEW, "idempotency_key": "order-42"}
    assert api.post("/tasks", NEW, **KEY).status_code == 201
    assert api.post("/tasks", NEW, **{"X-Idempotency-Key": "order-42"}).status_code == 200
    assert api.post("/tasks", keyed, **{"Idempotency-Key": '"order-42"'}).status_code == 200
    assert api.post("/tasks/bulk", {"tasks": [keyed]}, **KEY).status_code == 200
    assert api.post("/tasks", keyed, **{"Idempotency-Key": "other"}).status_code == 200
    for key in "x" * 300, "a\0b", '""':
        problem(api.post("/tasks", NEW, **{"Idempotency-Key": key}), 400)
    assert Task.objects.get().idempotency_key == "order-42"


def test_a_chunked_body_is_not_taken_for_an_empty_one(api):
    def pause(**environ):
        environ |= {"wsgi.input": BytesIO(b'{"until": 60}'), "CONTENT_TYPE": "application/json"}
        headers = {**api.headers, "Transfer-Encoding": "chunked"}
        return api.client.generic("POST", f"{BASE}/functions/{NEW['type']}/pause", headers=headers, **environ)

    assert "Content-Length" in problem(pause(), 400)["detail"]
    assert pause(**{"wsgi.input_terminated": True}).status_code == 200
    assert Override.objects.get().paused_until
