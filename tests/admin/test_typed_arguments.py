"""The admin and the API show typed arguments in their stored form, and never their type notes."""

import json
from datetime import date, timedelta
from decimal import Decimal
from uuid import UUID, uuid4

import pytest

from django_dhara import Topic, cancel, cron, on, publish, revive, schedules
from django_dhara.database import sql
from django_dhara.encoding.payload import TYPED_MARK
from django_dhara.events import topics
from django_dhara.models import Task
from django_dhara.operate.transitions import copy_all
from django_dhara.testing import run_all
from tests.app.models import Parcel
from tests.app.typed import Color, Line, describe, echo, untyped
from tests.support.admin import a_client, shown
from tests.support.api import Api, a_secret

pytestmark = [pytest.mark.thorough, pytest.mark.oldest, pytest.mark.django_db]

VALUE = {"private-day": date(2026, 5, 1), "price": Decimal("9.90")}
PLAIN = {"args": [], "kwargs": {"value": {"private-day": "2026-05-01", "price": "9.90"}}}
HIDDEN = {"args": [], "kwargs": {"value": "…"}}


@pytest.fixture
def client():
    return a_client("view_task", "view_schedule", "view_event")


def redact(function, payload):
    assert payload == PLAIN
    return payload | HIDDEN


@pytest.mark.parametrize("is_redacting", [False, True])
def test_no_page_or_response_shows_type_notes(client, settings, monkeypatch, is_redacting):
    monkeypatch.setattr(topics, "_subscribers", {})
    monkeypatch.setattr(topics, "_retained_topics", {})
    settings.DHARA = {"REDACT": f"{__name__}.redact"} if is_redacting else {}
    on(topic := Topic("priced", keep=timedelta(days=1)))(untyped)
    [result] = publish(topic, value=VALUE)
    schedule = schedules.set("nightly", cron("@daily"), untyped.bind(value=VALUE))
    task_page = f"/admin/dhara/task/{result.id}/change/"
    documents = client.get(task_page).context["data"].documents
    assert json.loads(documents[0].body) == (HIDDEN if is_redacting else PLAIN)
    for page in task_page, f"/admin/dhara/schedule/{schedule.pk}/change/", "/admin/dhara/event/default:priced/change/":
        text = shown(client.get(page))
        assert ("private-day" in text, "9.90" in text) == (not is_redacting, not is_redacting), page
        assert TYPED_MARK not in text
        assert "decimal" not in text
    api = Api(a_secret())
    responses = api.get(f"/tasks/{result.id}").json(), api.get("/schedules/nightly").json()
    [event] = api.get("/events?topic=priced").json()["events"]
    assert [each["payload"] for each in (*responses, event)] == [HIDDEN if is_redacting else PLAIN] * 3


@pytest.mark.parametrize(
    ("options", "metadata"),
    [({}, None), ({"metadata": {"a": 1}}, {"a": 1}), ({"max_lost": 2, "keep": 60}, {"dhara.options": {"max_lost": 2}})],
)
def test_the_note_of_a_result_is_not_shown_as_metadata(client, options, metadata):
    result = echo.using(**options).enqueue(Line(Decimal(1)))
    run_all()
    found = Api(a_secret()).get(f"/tasks/{result.id}").json()
    assert (found["result"], found["metadata"]) == ({"price": "1", "sizes": []}, metadata)
    assert "result_type" not in shown(client.get(f"/admin/dhara/task/{result.id}/change/"))


def test_search_finds_typed_arguments_by_their_stored_text(client):
    parcel, id_ = Parcel.objects.create(), uuid4()
    expected = {
        f"payload.value:{id_}": echo.enqueue(value=id_),
        f"payload.0:{parcel.pk}": echo.enqueue(parcel),
        "payload.value:2026-05-01": echo.enqueue(value=date(2026, 5, 1)),
        "payload.value.price:9.90": echo.enqueue(value=Line(Decimal("9.90"))),
        "payload.value:red": echo.enqueue(value=Color.RED),
    }
    for query, result in expected.items():
        found = client.get("/admin/dhara/task/", {"q": query}).context["cl"].result_list
        assert [str(row.pk) for row in found] == [result.id], query


def test_copied_and_revived_tasks_keep_their_types():
    result = describe.enqueue(Line(Decimal(1)))
    cancel(result.id)
    copy_all(sql.on("default"), {UUID(result.id): uuid4()})
    revive(result.id)
    run_all()
    assert [describe.get_result(row.pk).args for row in Task.objects.filter(state="COMPLETED")] == [result.args] * 2
