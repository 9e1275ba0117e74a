"""Events over HTTP are kept as their topic declares, and a request changes no topic."""

import sys
from datetime import timedelta

import pytest

from django_dhara import Topic, on, publish, task
from django_dhara.events import topics
from django_dhara.events.topics import replay
from django_dhara.models import Event, Task
from django_dhara.tasks import registry
from tests.app.limited import mail
from tests.support.api import problem

pytestmark = pytest.mark.oldest

SOLD = {"topic": "test.sold", "payload": {"a": 1}}


@task
def hear(**arguments):
    return arguments


@task
def hear_later(**arguments):
    return arguments


@pytest.fixture(autouse=True)
def _one_subscriber(monkeypatch):
    monkeypatch.setattr(topics, "_subscribers", {})
    monkeypatch.setattr(topics, "_retained_topics", {})
    on("test.sold")(hear)


def kept():
    """Returns the number of days for which each event's arguments are kept."""
    events = Event.objects.order_by("published_at")
    return [event.payload and round((event.kept_until - event.published_at) / timedelta(days=1)) for event in events]


def test_an_event_is_kept_for_at_least_as_long_as_its_topic_declares(commits, api):
    topic = Topic("test.sold", keep=timedelta(days=30))
    for more in ({}, {"keep": "2d"}, {"keep": "60d"}):
        assert api.post("/events", SOLD | more).status_code == 201
    publish("test.sold", a=1)
    assert kept() == [30, 30, 60, 30]
    assert replay(topic, hear_later, since=timedelta(hours=1)) == 4


def test_keep_applies_to_one_event(api):
    api.post("/events", {**SOLD, "keep": "9d"})
    api.post("/events", SOLD)
    publish("test.sold", a=1)
    assert kept() == [9, None, None]


def test_an_event_is_stored_in_the_backend_of_its_topic(api, settings):
    settings.TASKS = {**settings.TASKS, "archive": settings.TASKS["default"]}
    Topic("test.sold", keep=timedelta(days=30), backend="archive")
    problem(api.post("/events", {**SOLD, "backend": "default"}), 400, "backend")
    assert api.post("/events", SOLD).json()["backend"] == "archive"
    assert [each["backend"] for each in api.get("/events?topic=test.sold").json()["events"]] == ["archive"]


@pytest.fixture
def _app_with_topics(tmp_path, monkeypatch, settings):
    """An installed app whose `topics` module has not been imported."""
    (tmp_path / "bakery").mkdir()
    (tmp_path / "bakery" / "__init__.py").touch()
    (tmp_path / "bakery" / "topics.py").write_text(
        "from datetime import timedelta\nfrom django_dhara import Topic\n"
        "SOLD = Topic('test.sold', timedelta(days=30))\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "bakery"]
    monkeypatch.setattr(registry, "_discovered", False)
    yield
    for name in ("bakery", "bakery.topics"):
        sys.modules.pop(name, None)


@pytest.mark.usefixtures("_app_with_topics")
@pytest.mark.parametrize("is_http", [True, False])
def test_the_first_event_of_a_process_finds_its_topic_in_the_topics_module(api, is_http):
    if is_http:
        api.post("/events", SOLD)
    else:
        publish("test.sold", a=1)
    assert kept() == [30]


def test_an_argument_may_have_any_name(commits, api):
    topic, arguments = Topic("test.sold", keep=timedelta(days=1)), {"self": 1, "topic": 2}
    publish("test.sold", **arguments)
    assert api.post("/events", {"topic": "test.sold", "payload": arguments}).status_code == 201
    replay(topic, hear_later, since=timedelta(hours=1))
    assert [row.payload["kwargs"] for row in Task.objects.all()] == [arguments] * 4


def test_arguments_that_break_the_key_of_a_limit_are_a_bad_request(api):
    on("test.signed_up")(mail)
    problem(api.post("/events", {"topic": "test.signed_up", "payload": {"address": 7}}), 400, "payload")
