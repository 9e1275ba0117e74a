"""The API creates schedules and events just as user code does, and names each invalid value."""

import json
from datetime import UTC, datetime
from uuid import uuid4

import pytest

from django_dhara import cron, every, publish, schedules
from django_dhara.events import topics
from django_dhara.events.topics import on
from django_dhara.models import Event, Schedule, Slot, Task
from tests.app.tasks import add, count
from tests.support.api import Api, a_secret, problem, rows
from tests.support.api_schedules import ADD, NEW, put
from tests.support.rows import a_task, ago

pytestmark = [pytest.mark.thorough, pytest.mark.oldest]


# Schedules


def test_put_keeps_a_slot_that_is_due(api):
    put(api, cron="0 3 * * *")
    Schedule.objects.update(next_slot=ago(30), due_at=ago(30))
    slot = schedules.get("report").next_slot
    put(api, cron="0 3 * * *", tz="Asia/Tokyo")
    assert Schedule.objects.values_list("time_zone", "next_slot").get() == ("Asia/Tokyo", slot)


@pytest.mark.quick
def test_put_creates_a_schedule_like_schedules_set(api):
    answer = put(
        api, "shop/7 report", cron=" 0 3  * * MON ", tz="europe/berlin", queue="mail", priority=7, jitter="5m",
        start="2030-01-31T08:00:00Z", end="2031-01-31T08:00:00+02:00", overlap="Allow", missed=3,
    )  # fmt: skip
    assert answer.status_code == 200, answer.content
    told, row = answer.json(), schedules.get("shop/7 report")
    assert api.get("/schedules/shop/7%20report").json() == told
    assert (row.cron, row.time_zone, row.jitter_seconds, row.source) == ("0 3 * * MON", "Europe/Berlin", 300, "PROGRAM")
    assert (row.makes_up, row.may_overlap, row.options) == (3, True, {"queue_name": "mail", "priority": 7})
    assert (told["status"], told["queue"], told["priority"], told["type"]) == ("ACTIVE", "mail", 7, ADD)
    assert told["payload"] == {"args": [], "kwargs": {"a": 1}}
    assert told["next"][:2] == ["2030-02-04T02:00:00+00:00", "2030-02-11T02:00:00+00:00"]
    assert (told["last_task"], told["troubles"]) == (None, [])
    assert not Task.objects.exists()


@pytest.mark.quick
@pytest.mark.parametrize("given", [300, 300.0, "300s", "5m", "5 Min", "PT5M", "00:05:00"])
def test_a_duration_is_accepted_in_several_formats(api, given):
    assert put(api, every=given).json()["every"] == 300


@pytest.mark.quick
@pytest.mark.parametrize("times", [{"cron": "0 3 * * *"}, {"every": 3600}])
def test_jitter_is_measured_against_the_slots_of_the_schedule(api, times):
    assert put(api, **times, jitter=300).json()["jitter"] == 300
    problem(put(api, **times, jitter=86_400), 400, "jitter")


@pytest.mark.quick
@pytest.mark.parametrize("verb", ["run", "pause", "resume"])
def test_a_name_may_end_in_a_verb(api, verb):
    path = f"/schedules/nightly/{verb}"
    assert put(api, f"nightly/{verb}", every=60).json()["name"] == api.get(path).json()["name"] == f"nightly/{verb}"
    assert api.post(f"{path}/{verb}").json()["name"] == f"nightly/{verb}"
    problem(api.post(path), 404)  # there is no schedule `nightly`
    assert set(api("PATCH", path)["Allow"].split(", ")) == {"GET", "PUT", "DELETE", "POST"}
    assert api.delete(path).json()["changed"] is True


@pytest.mark.quick
def test_a_cron_line_is_stored_in_plain_syntax_and_a_misleading_one_has_a_warning(api):
    answer = put(api, cron="CRON_TZ=europe/berlin 0 22-6 * * ? # nights").json()
    assert (answer["cron"], answer["tz"], answer["warnings"]) == ("0 22-23,0-6 * * *", "Europe/Berlin", [])
    [warning] = put(api, cron="*/90 * * * *").json()["warnings"]
    assert "every(minutes=90)" in warning


@pytest.mark.quick
def test_setting_it_again_changes_it_and_keeps_the_next_slot(api):
    before = put(api, every=3600).json()
    after = put(api, every=3600, payload={"a": 2}).json()
    assert (after["next_slot"], after["payload"]["kwargs"]) == (before["next_slot"], {"a": 2})
    assert Schedule.objects.count() == 1


BAD = {
    "no times": ({}, "cron"),
    "two times": ({"cron": "@daily", "every": 60}, "cron"),
    "no cron line": ({"cron": "at night"}, "cron"),
    "a cron line that never comes": ({"cron": "0 0 30 2 *"}, "cron"),
    "too short": ({"every": 0.5}, "every"),
    "too long": ({"every": 1e300}, "every"),
    "too many days": ({"every": "9999999999 days"}, "every"),
    "too many digits": ({"every": 10**400}, "every"),
    "too many days of jitter": ({"every": 60, "jitter": "9999999999 days"}, "jitter"),
    "a number without its unit": ({"every": "1 30m"}, "every"),
    "no length": ({"every": "soon"}, "every"),
    "true": ({"every": True}, "every"),
    "no zone": ({"cron": "@daily", "tz": "Mars/Base"}, "tz"),
    "a zone of an interval": ({"every": 60, "tz": "Europe/Berlin"}, "tz"),
    "a folder as zone": ({"cron": "@daily", "tz": "../etc"}, "tz"),
    "no word for overlap": ({"every": 60, "overlap": "maybe"}, "overlap"),
    "several missed slots without overlap": ({"every": 60, "overlap": "skip", "missed": 5}, "overlap"),
    "too many missed slots": ({"every": 60, "missed": 1001}, "missed"),
    "too much jitter": ({"every": 60, "jitter": 100_000}, "jitter"),
    "a time without offset": ({"every": 60, "start": "2030-01-01T00:00"}, "start"),
    "an end before the start": (
        {"every": 60, "start": "2030-01-02T00:00Z", "end": "2030-01-01T00:00Z"},
        "end",
    ),
    "no function": ({"every": 60, "type": "shop.tasks.gone"}, "type"),
    "arguments that do not fit": ({"every": 60, "payload": {"z": 1}}, "payload"),
    "no such field": ({"every": 60, "timezone": "UTC"}, "timezone"),
    "a queue that cannot be": ({"every": 60, "queue": "a,b"}, "queue"),
    "a priority that cannot be": ({"every": 60, "priority": 10**9}, "priority"),
}


@pytest.mark.parametrize(("fields", "field"), BAD.values(), ids=BAD)
def test_a_bad_value_is_named_and_changes_nothing(api, fields, field):
    before = rows()
    assert field in problem(put(api, **fields), 400)["field"]
    assert rows() == before


@pytest.mark.parametrize("field", ["every", "jitter"])
def test_a_number_that_overflows_a_float_is_refused(api, field):
    body = json.dumps({**NEW, "every": 60, field: float("inf")}).replace("Infinity", "1e999")
    problem(api("PUT", "/schedules/report", data=body), 400, field)


def test_an_invalid_name_is_refused(api):
    problem(put(api, "x" * 256, every=60), 400, "name")
    problem(put(api, "a%00b", every=60), 400, "name")
    problem(api.get("/schedules/a%00b"), 404)


def test_a_schedule_belongs_to_the_backend_of_its_function(api):
    problem(put(api, "report?backend=other", every=60), 400, "backend")
    assert put(api, "report?backend=default", every=60).json()["backend"] == "default"


def test_a_schedule_from_the_admin_cannot_be_overwritten(api):
    schedules.set("report", every(hours=1), add.bind(1))
    Schedule.objects.update(source="ADMIN")
    assert "source: admin" in problem(put(api, every=60), 409, "name")["detail"]


def test_pause_resume_run_and_remove(api):
    put(api, every=3600)
    assert api.post("/schedules/report/pause").json()["changed"] is True
    assert api.post("/schedules/report/pause").json()["changed"] is False
    told = api.get("/schedules/report").json()
    assert (told["status"], told["next"]) == ("PAUSED", [])
    assert api.post("/schedules/report/resume").json()["changed"] is True
    started = api.post("/schedules/report/run").json()["task_id"]
    assert api.get("/schedules/report").json()["last_task"]["id"] == started == str(Task.objects.get().id)
    assert api.delete("/schedules/report").json() == {"name": "report", "backend": "default", "changed": True}
    for method, verb in (("GET", ""), ("DELETE", ""), ("POST", "/pause"), ("POST", "/run")):
        problem(api(method, f"/schedules/report{verb}"), 404)


def test_a_schedule_that_the_code_declares_cannot_be_removed(api, monkeypatch):
    schedules.set(ADD, every(hours=1), add.bind(1))
    Schedule.objects.update(source="CODE")
    monkeypatch.setattr("django_dhara.api.schedules.is_declared", lambda backend, name: name == ADD)
    assert "pause it" in problem(api.delete(f"/schedules/{ADD}"), 409, "name")["detail"]
    monkeypatch.setattr("django_dhara.api.schedules.is_declared", lambda backend, name: False)
    assert api.delete(f"/schedules/{ADD}").json()["changed"] is True


def test_a_schedule_lists_its_problems(api):
    schedules.set("report", every(hours=1), add.bind(1))
    task = a_task("DEAD")
    Slot.objects.create(schedule_id=schedules.get("report").id, slot=ago(9), outcome="STARTED", task_id=task.id)
    Schedule.objects.update(due_at=ago(100), last_task_id=task.id, last_slot=ago(9))
    told = api.get("/schedules/report").json()
    assert (told["status"], told["last_task"]["status"]) == ("LATE", "DEAD")
    assert told["troubles"] == [
        "Schedule report is late. No worker is alive: start one.",
        "The last tasks of schedule report are dead. Fix the cause, and retry them.",
    ]


def test_the_list_has_pages_and_filters(api):
    for number in range(5):
        schedules.set(f"report {number}", every(hours=1), (count if number == 4 else add).bind("x"))
    schedules.pause("report 0")
    found, cursor = [], ""
    while cursor is not None:
        page = api.get(f"/schedules?limit=2{cursor and f'&cursor={cursor}'}").json()
        found += [each["name"] for each in page["schedules"]]
        cursor = page["next"]
    assert found == [f"report {number}" for number in range(5)]
    for query, names in ((f"type={count.module_path}", ["report 4"]), ("status=PAUSED", ["report 0"])):
        assert [each["name"] for each in api.get(f"/schedules?{query}").json()["schedules"]] == names
    problem(api.get("/schedules?cursor=%FF"), 400, "cursor")
    problem(api.get("/schedules?state=PAUSED"), 400, "state")


def test_a_queue_restricted_token_is_limited_to_its_schedules(api):
    put(api, "mine", every=60, queue="mail")
    put(api, "theirs", every=60)
    Schedule.objects.create(
        backend="default", name="gone", source="CODE", function="shop.gone", payload={}, every_seconds=60
    )
    restricted = Api(a_secret(queues=["mail"]))
    assert [each["name"] for each in restricted.get("/schedules").json()["schedules"]] == ["mine"]
    before = rows()["Schedule"]
    for method, verb in (("GET", ""), ("DELETE", ""), ("POST", "/pause"), ("POST", "/run")):
        problem(restricted(method, f"/schedules/theirs{verb}"), 404)
    problem(put(restricted, "theirs", every=60, queue="mail"), 403, "name")
    problem(put(restricted, "new", every=60), 403, "queue")
    assert rows()["Schedule"] == before
    assert put(restricted, "new", every=60, queue="mail").status_code == 200
    default = Api(a_secret(queues=["default"]))
    assert [each["name"] for each in default.get("/schedules").json()["schedules"]] == ["theirs"]


def redact(function, payload):
    return {"args": [], "kwargs": {"a": f"hidden from readers of {function}"}}


def test_arguments_are_redacted(api, settings, subscribed):
    schedules.set("report", cron("@daily"), add.bind(a="secret"))
    publish("test.sold", a="secret")
    Event.objects.update(payload={"args": [], "kwargs": {"a": "secret"}})
    settings.DHARA = {"REDACT": f"{__name__}.redact"}
    for path in ("/schedules/report", "/events?topic=test.sold"):
        answer = api.get(path).content.decode()
        assert f"hidden from readers of {ADD}" in answer
        assert "secret" not in answer
    Event.objects.update(tasks={})
    assert "hidden from readers" in api.get("/events?topic=test.sold").content.decode()
    Event.objects.update(topic="order.lost")
    assert api.get("/events?topic=order.lost").json()["events"][0]["payload"] is None


def hide_b(function, payload):
    payload["kwargs"]["b"] = "…"
    return payload


@pytest.mark.parametrize("typed", [None, True])
def test_a_placeholder_never_replaces_a_hidden_argument(api, settings, typed):
    settings.DHARA = {"REDACT": f"{__name__}.hide_b"}
    put(api, every=60, payload={"a": "1", "b": "secret"})
    shown = api.get("/schedules/report").json()["payload"]
    assert put(api, every=60, payload=shown).status_code == 200
    refused = put(api, every=60, payload={"a": "2", "b": "…"}, typed=typed)
    assert (refused.status_code, "placeholder of a hidden value" in refused.json()["detail"]) == (400, True)
    assert schedules.get("report").payload["kwargs"] == {"a": "1", "b": "secret"}
    assert put(api, every=60, payload={"a": "2", "b": "new"}).status_code == 200
    assert schedules.get("report").payload["kwargs"] == {"a": "2", "b": "new"}


def test_a_schedule_with_invalid_arguments_can_be_replaced_while_redacting(api, settings):
    settings.DHARA = {"REDACT": f"{__name__}.hide_b"}
    put(api, every=60)
    Schedule.objects.update(payload={"args": 1})
    assert put(api, every=60).status_code == 200


# Events


@pytest.fixture
def subscribed(monkeypatch):
    """Makes `add` the only subscriber, and subscribes it to test.sold."""
    monkeypatch.setattr(topics, "_subscribers", {})
    monkeypatch.setattr(topics, "_retained_topics", {})
    on("test.sold")(add)


def test_an_event_is_published_to_its_subscribers(api, subscribed):
    answer = api.post("/events", {"topic": "test.sold", "payload": {"a": 1}, "keep": "30d"})
    assert answer.status_code == 201, answer.content
    [task] = Task.objects.all()
    assert answer.json()["tasks"] == [{"id": str(task.id), "type": ADD}]
    [event] = api.get("/events?topic=test.sold").json()["events"]
    assert (event["payload"], event["tasks"]) == ({"args": [], "kwargs": {"a": 1}}, answer.json()["tasks"])
    assert (datetime.fromisoformat(event["kept_until"]) - datetime.now(UTC)).days == 29
    [topic] = api.get("/topics").json()["topics"]
    assert topic == {"name": "test.sold", "subscribers": [ADD], "published_at": event["published_at"]}


def test_an_event_without_subscribers_is_no_error(api):
    assert api.post("/events", {"topic": "order.lost"}).json()["tasks"] == []
    [topic] = [each for each in api.get("/topics").json()["topics"] if each["name"] == "order.lost"]
    assert topic["subscribers"] == []


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({"topic": "test.sold", "payload": {"z": 1}}, "payload"),
        ({"topic": "test.sold", "payload": {"a": "\ud800"}}, "payload.a"),
        ({"topic": ""}, "topic"),
        ({"topic": "test.sold", "payload": [1]}, "payload"),
        ({"topic": "test.sold", "keep": "11000d"}, "keep"),
        ({"topic": "test.sold", "keep": -1}, "keep"),
        ({"topic": "test.sold", "keep": "9999999999 days"}, "keep"),
        ({"topic": "test.sold", "backend": "none"}, "backend"),
    ],
)
def test_a_bad_event_is_named_and_changes_nothing(api, subscribed, body, field):
    before = rows()
    problem(api.post("/events", body), 400, field)
    assert rows() == before


def test_events_have_pages(api):
    for number in range(5):
        publish("order.lost", number=number)
    found, cursor = [], ""
    while cursor is not None:
        page = api.get(f"/events?topic=order.lost&limit=2{cursor and f'&cursor={cursor}'}").json()
        found += [each["id"] for each in page["events"]]
        cursor = page["next"]
    assert found == [str(id_) for id_ in Event.objects.order_by("-published_at", "-id").values_list("id", flat=True)]
    problem(api.get("/events?topic=order.lost&cursor=x"), 400, "cursor")
    problem(api.get("/events"), 400, "topic")


def test_a_queue_restricted_token_is_limited_to_its_subscribers(api, subscribed):
    publish("test.sold", a=1)
    publish("order.lost")
    restricted, default = Api(a_secret(queues=["mail"])), Api(a_secret(queues=["default"]))
    problem(restricted.post("/events", {"topic": "test.sold", "payload": {"a": 1}}), 403, "topic")
    assert (
        restricted.get("/topics").json()["topics"] == restricted.get("/events?topic=test.sold").json()["events"] == []
    )
    assert [each["name"] for each in default.get("/topics").json()["topics"]] == ["test.sold"]
    mail = "tests.app.tasks.by_django"
    Event.objects.filter(topic="test.sold").update(tasks={ADD: str(uuid4()), mail: str(uuid4())})
    for caller, functions in ((default, [ADD]), (restricted, [mail])):
        [event] = caller.get("/events?topic=test.sold").json()["events"]
        assert [each["type"] for each in event["tasks"]] == functions
