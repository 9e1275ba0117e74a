"""Sends text that PostgreSQL or a parser rejects to every parameter and field of the API, and to the admin's URLs."""

import re
from pathlib import Path
from urllib.parse import quote, urlencode
from uuid import uuid4

import pytest
from django.contrib import admin
from django.urls import URLPattern

import django_dhara
from django_dhara.api import body, filters, problems
from django_dhara.models import Event, Limit, Queue, Schedule, Task, Token
from tests.support.admin import a_client
from tests.support.api import problem, rows
from tests.support.api_calls import CALLS, NEW, scene  # noqa: F401 - a fixture
from tests.support.api_routes import ROUTES, fields_of

pytestmark = pytest.mark.thorough

TEXTS = [
    "a\0b",
    filters.encode_cursor("a\0b"),
    filters.encode_cursor(f"2030-01-01T00:00+23:00 {uuid4()}"),
    "9999999999 days",
]


def requests_of(name, text, ids):
    """The valid call of a route, with the text in each of its parameters and fields in turn."""
    (template, operation), (_, path, valid, *_) = ROUTES[name], CALLS[name]
    path, _, query = path.format(**ids).partition("?")
    for parameter in operation["parameters"]:
        if parameter["in"] == "path":
            yield template.replace(f"{{{parameter['name']}}}", quote(text)), valid
        else:
            yield f"{path}?{query}&{urlencode({parameter['name']: text})}", valid
    for field in fields_of(operation):
        for value in (text, [text], {text: text}):
            yield path, {**(valid or {}), field: value}


@pytest.mark.parametrize("name", ROUTES)
def test_no_text_in_any_parameter_or_field_is_a_server_error(api, scene, name):
    for text in TEXTS:
        before = rows() if "\0" in text else None
        for path, sent in requests_of(name, text, scene):
            response = api(CALLS[name][0], path, sent)
            assert response.status_code < 500, (path, sent)
            if before:
                assert (response.status_code in (400, 404), rows()) == (True, before), (path, sent)


@pytest.mark.parametrize("name", ROUTES)
def test_no_endpoint_ignores_input_that_could_change_what_it_does(api, scene, name):
    operation, (method, path, valid, *_) = ROUTES[name][1], CALLS[name]
    path, before = path.format(**scene), rows()
    url = f"{path}{'&' if '?' in path else '?'}"
    parameters = [parameter["name"] for parameter in operation["parameters"] if parameter["in"] == "query"]
    if parameters:
        problem(api(method, f"{url}unused=1", valid), 400, "unused")
    for parameter in {"backend", "queue", "type", "key"} & {*parameters}:
        problem(api(method, f"{url}{parameter}=other&{parameter}=default", valid), 400, parameter)
    if method != "GET":
        for field in "from_step", *(valid or {}).keys() - {"tasks"}:
            problem(api(method, f"{url}{field}=other", valid), 400, field)
        for field in "from_step", *parameters:
            problem(api(method, path, {**(valid or {}), field: "other"}), 400)
    assert rows() == before
    # Released versions ignored this input, and did what was meant.
    harmless = "backend=default" if "backend" in parameters else "" if parameters else "backend=default&_=1"
    body = valid if "requestBody" in operation or method == "GET" else {"reason": "a duplicate", "backend": "default"}
    assert api(method, url + harmless, body).status_code < 300


def test_input_in_the_wrong_place_is_accepted_if_it_makes_no_difference(api, scene):
    body = {"retrying": False, "created_after": "2030-01-31T08:00:00Z", "status": "PENDING"}
    assert api("POST", "/tasks/cancel?retrying=false&created_after=2030-01-31T08:00:00Z", body).status_code == 200
    assert api("POST", "/queues/mail/pause", {"backend": None, "dry_run": False, "type": "manual"}).status_code == 200
    assert api("POST", "/tasks/cancel?retrying=False", body).status_code == 200


def test_a_field_of_a_bulk_enqueue_is_not_ignored_in_the_url(api, scene):
    problem(api("POST", "/tasks/bulk?queue=other", {"tasks": [{"type": "tests.app.tasks.add"}]}), 400, "queue")


@pytest.mark.parametrize("model", [Event, Schedule, Queue, Limit])
@pytest.mark.parametrize("key", ["default:a%00b", "a%00b:name", "a%2500b:name", "1%00", "1@a%00b"])
def test_nul_in_an_address_of_the_admin_finds_nothing(db, model, key):
    client, page = a_client(superuser=True), admin.site.get_model_admin(model)
    routes = [str(each.pattern) for each in page.get_urls() if isinstance(each, URLPattern)]
    addresses = [
        page.changelist_url + route.replace("<path:object_id>", key) for route in routes if "object_id" in route
    ]
    assert addresses
    for address in addresses:
        for response in (client.get(address), client.post(address, {"confirmed": "1"})):
            assert response.status_code in (302, 400, 403, 404, 405), address
    assert client.get(page.changelist_url, {"q": "a\0b"}).status_code in (200, 302)


@pytest.mark.parametrize("id_", [1, "0198c5f2-0000-7000-8000-000000000000"])
def test_too_many_ids_in_after_are_refused_with_one_error(api, settings, id_):
    settings.DHARA = {"API_MAX_BODY_BYTES": 20_000_000}
    item = {**NEW, "after": [id_] * 300_000}
    for path, sent, field in (("/tasks", item, "after"), ("/tasks/bulk", {"tasks": [item]}, "tasks[0].after")):
        [error] = problem(api.post(path, sent), 400, field)["errors"]
        assert "at most 10,000 ids, not 300,000" in error["message"]


def test_a_problem_lists_a_limited_number_of_errors(api):
    assert len(problem(api.post("/tasks", {**NEW, "after": [1] * body.MAX_AFTER}), 400, "after[0]")["errors"]) == 1
    unknown = dict.fromkeys(map(str, range(100_000)), 0)
    assert len(body.trim_unknown_fields(unknown, ())) == problems.MAX_ERRORS
    for path, sent in (("/tasks", NEW | unknown), ("/tasks/bulk", {"tasks": [{}] * 1000})):
        assert len(problem(api.post(path, sent), 400)["errors"]) == problems.MAX_ERRORS
    problem(api.post("/tasks/bulk", {"tasks": [{}] * 300_000}), 413, "tasks")


def test_ids_in_the_forms_of_the_admin_have_no_thousand_separator(db, settings):
    settings.USE_THOUSAND_SEPARATOR = True
    client = a_client(superuser=True)
    Schedule.objects.create(
        id=1234, backend="default", name="report", source="ADMIN", function=NEW["type"], every_seconds=60,
        payload={"args": [1], "kwargs": {}}, revision=5678,
    )  # fmt: skip
    Token.objects.create(id=1234, name="ci", hint="dht_", digest=b"1", scopes=["read"], queues=[])
    for page in ("", "1234/change/", "1234/edit/"):
        text = client.get(f"/admin/dhara/schedule/{page}").content.decode()
        assert ("1234" in text, re.search("1,234|5,678", text)) == (True, None)
    for model, action in (("schedule", "run"), ("schedule", "remove"), ("token", "revoke")):
        address = f"/admin/dhara/{model}/"
        question = client.post(address, {"action": action, "_selected_action": "1234"}).content.decode()
        selected = re.findall(r'name="_selected_action" value="([^"]*)"', question)
        answer = client.post(address, {"action": action, "_selected_action": selected, "confirmed": "1"})
        assert answer.status_code == 302
    assert (Task.objects.count(), Schedule.objects.count(), Token.objects.filter(revoked_at=None).count()) == (1, 0, 0)


def test_every_template_writes_selected_ids_without_localizing_them():
    templates = Path(django_dhara.__file__).parent.glob("templates/**/*.html")
    found = [tag for each in templates for tag in re.findall(r"{% for id in ids %}.*?({{.*?}})", each.read_text())]
    assert set(found) == {"{{ id|unlocalize }}"}
