"""The arguments of a request are converted to the annotated types, unless it opts out."""

from datetime import date, timedelta
from decimal import Decimal
from unittest import mock

import pytest

from django_dhara import Limit, Topic, cron, on, schedules, task
from django_dhara.encoding.typed import Converter
from django_dhara.events import topics
from django_dhara.models import Schedule, Task
from django_dhara.testing import run_all
from tests.app.models import Parcel
from tests.app.typed import Line, untyped
from tests.support.api import Api, a_secret, problem

pytestmark = pytest.mark.oldest

DAY = date(2026, 5, 1)
#: The text of a date is not a valid argument for `per`.
BY_YEAR = Limit(5, per=lambda day, **others: day.year)


@task
def ship(day: date, parcel: Parcel | None = None, lines: tuple[Line, ...] = (), size: tuple[int, int] = (1, 1)):
    return repr((day, parcel and parcel.owner, [line.price for line in lines]))


@task(limits=BY_YEAR)
def count(day: date):
    return day.year


@task
def log(day: str):
    return day


def a_call(function=ship, **fields):
    return {"type": function.module_path, "payload": {"day": "2026-5-1"}} | fields


def test_a_request_is_converted_unless_it_opts_out(api):
    parcel = Parcel.objects.create(owner="Ada")
    arguments = {"day": "2026-5-1", "parcel": str(parcel.pk), "lines": [{"price": 9.9}]}
    typed = api.post("/tasks", a_call(payload=arguments)).json()
    plain = api.post("/tasks", a_call(typed=False)).json()
    stored = arguments | {"day": "2026-05-01", "lines": [{"price": "9.9", "sizes": []}]}
    assert typed["payload"] == api.get(f"/tasks/{typed['id']}").json()["payload"] == {"args": [], "kwargs": stored}
    run_all()
    assert ship.get_result(typed["id"]).return_value == repr((DAY, "Ada", [Decimal("9.9")]))
    assert ship.get_result(plain["id"]).return_value == repr(("2026-5-1", None, []))


def test_an_error_names_the_field(api):
    bad = a_call(payload={"day": "2026-05-01", "lines": [{"price": "cheap"}]})
    assert 'not "cheap"' in problem(api.post("/tasks", bad), 400, "payload.lines[0].price")["detail"]
    problem(
        api.post("/tasks/bulk", {"tasks": [a_call(), a_call(payload={"args": [1]})]}), 400, "tasks[1].payload.args[0]"
    )
    assert not Task.objects.exists()
    assert api.post("/tasks/bulk", {"tasks": [a_call(), a_call(count)]}).status_code == 201


def test_each_invalid_argument_is_reported(api):
    bad = a_call(payload={"args": ["soon"], "kwargs": {"size": [1, 2], "lines": [{"price": "cheap"}]}})
    errors = api.post("/tasks/bulk", {"tasks": [bad]}).json()["errors"]
    fields = ["tasks[0].payload.args[0]", "tasks[0].payload.kwargs.lines[0].price"]
    assert [error["field"] for error in errors] == fields


def test_a_list_becomes_the_annotated_tuple(api):
    answer = api.post("/tasks", a_call(payload={"day": "2026-05-01", "size": [2, 3]}))
    assert ship.get_result(answer.json()["id"]).kwargs["size"] == (2, 3)


def test_idempotency_keys_compare_the_stored_form(api):
    ship.using(idempotency_key="k").enqueue(day=DAY)
    assert api.post("/tasks", a_call(idempotency_key="k")).status_code == 200
    conflict = problem(api.post("/tasks", a_call(idempotency_key="k", payload={"day": "2026-5-2"})), 409)
    assert conflict["existing"]["payload"] == {"args": [], "kwargs": {"day": "2026-05-01"}}
    assert conflict["given"]["payload"] == {"args": [], "kwargs": {"day": "2026-05-02"}}


def test_each_subscriber_converts_an_event_by_its_own_annotations(commits, api, monkeypatch):
    monkeypatch.setattr(topics, "_subscribers", {})
    monkeypatch.setattr(topics, "_retained_topics", {})
    topic = Topic("test.typed", keep=timedelta(days=1))
    on(topic)(count), on(topic)(log)
    event = {"topic": topic.name, "payload": {"day": "2026-05-01"}, "typed": True}
    refused = problem(api.post("/events", event | {"payload": {"day": "soon"}}), 400, "payload.day")
    assert count.module_path in refused["detail"]
    assert api.post("/events", event).status_code == 201
    assert topics.replay(topic, ship, since=60) == 1
    found = [each.get_result(Task.objects.get(function=each.module_path).pk).kwargs for each in (count, log, ship)]
    assert found == [{"day": DAY}, {"day": "2026-05-01"}, {"day": DAY}]


def put(api, **fields):
    return api("PUT", "/schedules/nightly", {"type": ship.module_path, "cron": "@daily"} | fields)


def scheduled_arguments():
    return ship.get_backend().get_result(schedules.run_now("nightly")).kwargs


def test_a_schedule_stays_typed_until_a_request_says_otherwise(api):
    assert put(api, payload={"day": "2026-05-01"}, typed=False).json()["typed"] is False
    assert put(api, payload={"day": "2026-05-01"}, typed=True).json()["typed"] is True
    assert scheduled_arguments() == {"day": DAY}
    put(api, payload={"day": "2026-05-02"})
    assert scheduled_arguments() == {"day": date(2026, 5, 2)}
    problem(put(api, payload={"day": "soon"}), 400, "payload.day")
    put(api, payload={"day": "2026-05-02"}, typed=False)
    assert scheduled_arguments() == {"day": "2026-05-02"}


def mask(function, payload):
    return {"args": [], "kwargs": dict.fromkeys(payload["kwargs"], "…")}


@pytest.mark.parametrize("redact", [None, f"{__name__}.mask", "cannot.be_imported"])
def test_putting_what_get_returned_keeps_the_arguments(api, settings, redact):
    settings.DHARA = {"REDACT": redact} if redact else {}
    stored = schedules.set("nightly", cron("@hourly"), untyped.bind(value=DAY, note="text")).payload
    found = api.get("/schedules/nightly").json()
    for names in ("type", "payload"), ("type", "payload", "typed"):
        assert put(api, **{name: found[name] for name in names}).json()["cron"] != found["cron"]
        assert schedules.get("nightly").payload == stored


def test_arguments_are_kept_only_for_the_same_function_and_an_authorized_caller(api):
    problem(put(api, payload=None), 400, "payload")
    schedules.set("nightly", cron("@daily"), ship.bind(day=DAY))
    problem(put(api, payload=None, type=log.module_path), 400, "payload")
    problem(put(api, payload=None, typed=False), 400, "typed")
    problem(put(Api(a_secret("enqueue")), payload=None, typed=False), 403, "name")


def test_an_edit_that_would_turn_a_value_into_text_is_rejected(api):
    schedules.set("nightly", cron("@daily"), untyped.bind(value=DAY))
    problem(put(api, type=untyped.module_path, payload={"value": "2026-05-02"}), 400, "payload.value")
    put(api, type=untyped.module_path, payload={"value": "2026-05-01", "more": 1})
    assert scheduled_arguments() == {"value": DAY, "more": 1}


def test_unchanged_text_beside_a_typed_argument_stays_text(api):
    lines = [Line(Decimal(1))]
    schedules.set("nightly", cron("@daily"), ship.bind(day="2026-05-01", lines=lines))
    put(api, payload={"day": "2026-05-01", "lines": [{"price": "2"}]})
    assert scheduled_arguments() == {"day": "2026-05-01", "lines": (Line(Decimal(2)),)}


def test_an_error_does_not_quote_arguments_that_are_kept(api):
    schedules.set("nightly", cron("@daily"), untyped.bind(secret=DAY))
    Schedule.objects.update(function=ship.module_path)
    assert "do not match" in problem(put(api, payload=None), 400, "payload")["detail"]


def test_schedules_and_events_are_converted_too(api, monkeypatch):
    monkeypatch.setattr(topics, "_subscribers", {})
    on("dated")(ship)
    arguments = {"payload": {"day": "2026-5-1"}}
    api.post("/events", {"topic": "dated", **arguments})
    assert run_all()[0].kwargs == {"day": DAY}
    schedule = {"type": ship.module_path, "cron": "0 3 * * *", **arguments}
    assert api("PUT", "/schedules/daily", schedule | {"typed": False}).json()["typed"] is False
    assert api("PUT", "/schedules/daily", schedule | {"payload": None}).json()["typed"] is False
    assert api("PUT", "/schedules/daily", schedule).json()["typed"] is True


@pytest.mark.parametrize("day", ["2026-5-1", "soon"])
def test_an_unchanged_payload_stays_untyped(api, day):
    shown = put(api, payload={"day": day}, typed=False).json()["payload"]
    assert put(api, payload=shown).status_code == 200
    assert scheduled_arguments() == {"day": day}


def test_the_arguments_are_encoded_only_for_the_row_and_for_the_response(api):
    with mock.patch.object(Converter, "convert", autospec=True, side_effect=Converter.convert) as convert:
        assert api.post("/tasks", a_call()).status_code == 201
    assert convert.call_count == 2
