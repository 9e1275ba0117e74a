"""The admin's pages of events: topics, subscribers, what came of each event, and the replay."""

from datetime import timedelta
from unittest.mock import Mock

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.admin.utils import quote
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_dhara import publish
from django_dhara.admin import databases
from django_dhara.admin.event_pages import changes, event_data
from django_dhara.events import topics
from django_dhara.events.topics import Topic
from django_dhara.models import Event, Task
from django_dhara.states import State
from django_dhara.tasks import registry
from tests.app.tasks import add, count
from tests.support.admin import a_client, is_not_pressed, messages, shown
from tests.support.rows import a_task, ago

pytestmark = pytest.mark.thorough

LIST = "/admin/dhara/event/"
KEPT = Topic("order.placed", keep=timedelta(days=30))
NASTY = '<script>alert("x")</script>'


@pytest.fixture(autouse=True)
def subscribed(monkeypatch):
    """The subscribers of each topic, for this test only."""
    found = {"order.placed": {count.module_path: count}}
    monkeypatch.setattr(topics, "_subscribers", found)
    return found


@pytest.fixture
def client(db):
    return a_client("view_event", "view_task", "replay_event")


def page_of(topic, verb="change"):
    return f"{LIST}{quote(f'default:{topic}')}/{verb}/"


def test_the_list_has_topics_with_events_and_those_with_subscribers(client, subscribed):
    subscribed["never.published"] = {add.module_path: add}
    for _ in range(3):
        publish("order.placed", name="x")
    publish("nobody.listens")
    Event.objects.filter(topic="nobody.listens").update(published_at=ago(200_000))
    rows = client.get(LIST).context["rows"]
    assert [(row["day"], len(row["subscribers"])) for row in rows] == [("0", 1), ("0", 0), ("3", 1)]
    body = shown(client.get(LIST))
    assert "never.published tests.app.tasks.add – 0" in body
    assert "nobody.listens ! No subscribers 2 d 7 h ago 0" in body


def test_the_topic_page_shows_subscribers_and_the_tasks_of_each_event(client):
    for number, state in enumerate((State.COMPLETED, State.DEAD)):
        [result] = publish(KEPT, name=f"order {number}")
        ended = {"finished_at": ago(0), "lease": 1}
        Task.objects.filter(pk=result.id).update(state=state, **ended)
    Event.objects.filter(payload__kwargs__name="order 0").update(published_at=ago(100))
    publish(KEPT, name="order 2")
    Task.objects.filter(state=State.PENDING).delete()
    body = shown(client.get(page_of("order.placed")))
    assert "tests.app.tasks.count queue default" in body
    places = [body.index(part) for part in ("deleted count", "✕ Dead count", "✓ Completed count")]
    assert places == sorted(places)
    assert '"name": "order 0"' in body
    assert f'href="/admin/dhara/task/{result.id}/change/"' in client.get(page_of("order.placed")).content.decode()


def test_a_topic_that_nobody_subscribes_to_says_so(client):
    publish("nobody.listens")
    body = shown(client.get(page_of("nobody.listens")))
    assert "This topic has no subscribers, so its events start no tasks." in body


def test_user_text_is_escaped(client):
    publish(Topic(NASTY, keep=timedelta(days=1)), name=NASTY)
    for address in LIST, page_of(NASTY):
        body = client.get(address).content.decode()
        assert NASTY not in body
        assert "&lt;script&gt;alert" in body


def redact(function, payload):
    """Only one of the subscribers says what is private."""
    if function == add.module_path:
        payload["kwargs"] = {"a": "…"}
    return payload


def test_arguments_are_redacted_for_all_subscribers(client, subscribed, settings):
    publish(KEPT, name="secret")
    publish(Topic("nobody.listens", keep=timedelta(days=1)), name="secret")
    settings.DHARA = {"REDACT": "tests.admin.test_events.redact"}
    assert "secret" in shown(client.get(page_of("order.placed")))
    subscribed["order.placed"][add.module_path] = add
    assert "secret" not in shown(client.get(page_of("order.placed")))
    assert "secret" not in shown(client.get(page_of("nobody.listens")))


@pytest.mark.parametrize("page", ["list", "page"])
def test_the_number_of_queries_does_not_depend_on_the_number_of_events(client, page):
    def more(number):
        for each in range(number):
            publish(KEPT, name="x")
            publish(f"{number}.{each}")

    def cost():
        with CaptureQueriesContext(connection) as captured:
            assert client.get(LIST if page == "list" else page_of("order.placed")).status_code == 200
        return len(captured)

    more(1)
    cost()
    before = cost()
    more(9)
    assert cost() == before <= 20


@pytest.mark.parametrize("use_tz", [True, False])
def test_pages_work_with_and_without_time_zones(client, settings, use_tz):
    settings.USE_TZ, settings.TIME_ZONE = use_tz, "Asia/Tokyo"
    publish(KEPT, name="x")
    for address in LIST, page_of("order.placed"):
        assert client.get(address).status_code == 200


def test_a_module_that_cannot_be_imported_is_named_and_the_events_are_shown(client, monkeypatch):
    publish("order.placed", name="x")
    monkeypatch.setattr(registry, "_import_error", "SyntaxError: odd")
    for address in LIST, page_of("order.placed"):
        body = shown(client.get(address))
        assert "a module failed to import" in body
        assert "SyntaxError: odd" in body
        assert "! No subscribers" not in body


# Replay


@pytest.fixture
def late(subscribed, transactional_db):
    """Two kept events, an old one, and a subscriber that is new."""
    for _ in range(3):
        publish(KEPT, name="x")
    Event.objects.filter(pk=Event.objects.first().pk).update(published_at=ago(7200))
    subscribed["order.placed"][add.module_path] = add.using()
    subscribed["order.placed"]["tests.app.tasks.enqueue_another"] = registry.resolve("tests.app.tasks.enqueue_another")
    Task.objects.all().delete()
    return {"subscriber": "tests.app.tasks.enqueue_another", "hours": "1"}


def test_a_new_subscriber_gets_the_events_that_it_has_not_had(late, client):
    address = page_of("order.placed", "replay")
    assert "Send 2 events?" in shown(client.post(address, late))
    assert not Task.objects.exists()
    late["confirmed"] = "yes"
    assert messages(client.post(address, late, follow=True)) == ["2 events sent."]
    assert messages(client.post(address, late, follow=True)) == [
        "No events were sent. This subscriber lacks only older ones, so choose a longer time range."
    ]
    assert {task.function for task in Task.objects.all()} == {late["subscriber"]}
    assert Task.objects.count() == 2
    assert LogEntry.objects.get().change_message == "Sent 2 events to tests.app.tasks.enqueue_another."


def test_replay_works_with_atomic_requests(late, client, monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    told = messages(client.post(page_of("order.placed", "replay"), {**late, "confirmed": "yes"}, follow=True))
    assert told == ["2 events sent."]


def test_too_many_events_are_refused(late, client, monkeypatch):
    monkeypatch.setattr(changes, "MAX_REPLAYED", 1)
    told = messages(client.post(page_of("order.placed", "replay"), {**late, "confirmed": "yes"}, follow=True))
    assert told[0].startswith("No events were sent, because there are more than 1 to send.")
    assert not Task.objects.exists()


def test_slow_event_reads_show_a_message(late, client, monkeypatch):
    def slow(*args):
        raise databases.TooSlow

    for name in ("count_missing_events", "topic_rows", "events"):
        monkeypatch.setattr(event_data, name, slow)
    answers = [client.post(page_of("order.placed", "replay"), late), client.get(page_of("order.placed"))]
    assert [answer.status_code for answer in answers] == [302, 302]
    body = shown(client.get(LIST))
    assert body.count("The events for topic order.placed took too long to load.") == 2
    assert "The events took too long to load." in body


def test_replay_times_out_on_an_open_transaction(late, client, other_session, monkeypatch):
    monkeypatch.setattr(changes, "REPLAY_TIMEOUT_SECONDS", 0.0)
    with other_session.cursor() as cursor:
        cursor.execute("BEGIN; SELECT pg_current_xact_id()")
        publish("nobody.listens")
        told = messages(client.post(page_of("order.placed", "replay"), {**late, "confirmed": "yes"}, follow=True))
        cursor.execute("ROLLBACK")
    assert told[0].startswith("No events were sent, because a long-running transaction")
    assert not Task.objects.exists()


def test_replay_reports_mismatched_arguments(late, client):
    late["subscriber"] = add.module_path
    told = messages(client.post(page_of("order.placed", "replay"), {**late, "confirmed": "yes"}, follow=True))
    assert told[0].startswith("0 events sent. The replay has stopped at an error: ArgumentsError: tests.app.tasks.add")
    assert not LogEntry.objects.exists()


def test_a_replay_that_fails_midway_reports_and_logs_what_it_has_sent(late, client, monkeypatch):
    monkeypatch.setattr("django_dhara.events.topics.BATCH", 1)
    last = Event.objects.latest("published_at")
    Event.objects.filter(pk=last.pk).update(payload={"args": [], "kwargs": {"unknown": 1}})
    late |= {"confirmed": "yes", "hours": "24"}
    [told] = messages(client.post(page_of("order.placed", "replay"), late, follow=True))
    assert told.startswith("2 events sent. The replay has stopped at an error: ArgumentsError")
    assert f"The event {last.pk} was published at" in told
    assert LogEntry.objects.get().change_message.endswith("Then it failed with ArgumentsError.")
    assert Task.objects.count() == 2


def test_a_replay_does_not_show_the_text_of_a_projects_error(late, client, monkeypatch, caplog):
    monkeypatch.setattr(topics, "_deliver", Mock(side_effect=ValueError("password=hunter2")))
    told = messages(client.post(page_of("order.placed", "replay"), {**late, "confirmed": "yes"}, follow=True))
    assert told[0].startswith("0 events sent. The replay has stopped at an error: ValueError. Fix that")
    assert "Could not replay all events of order.placed: ValueError at " in caplog.text
    assert "hunter2" not in caplog.text


def test_a_subscriber_that_has_all_events_is_told_so(late, client):
    late |= {"confirmed": "yes", "hours": "24"}
    client.post(page_of("order.placed", "replay"), late, follow=True)
    told = messages(client.post(page_of("order.placed", "replay"), late, follow=True))
    assert told == ["No events were sent, because this subscriber lacks none of the stored events."]


def test_a_replay_needs_its_permission_a_post_and_a_subscriber(client, db):
    publish(KEPT, name="x")
    address = page_of("order.placed", "replay")
    other = a_client("view_event")
    assert other.post(address).status_code == 403
    assert address not in other.get(page_of("order.placed")).content.decode()
    assert address in client.get(page_of("order.placed")).content.decode()
    assert is_not_pressed(client, address, page_of("order.placed"))
    told = messages(client.post(address, {"subscriber": "os.system", "hours": "1"}, follow=True))
    assert told[-1] == "Choose a subscriber and a time range."


def test_a_task_is_linked_only_for_those_who_may_see_tasks(db):
    publish("order.placed", name="x")
    a_task()
    assert "/admin/dhara/task/" not in a_client("view_event").get(page_of("order.placed")).content.decode()


# The page of a task


def test_a_task_names_its_event(client):
    [result] = publish("order.placed", name="x")
    publish("order.placed", name="y")
    response = client.get(f"/admin/dhara/task/{result.id}/change/")
    assert "Event order.placed" in shown(response)
    assert f'href="{page_of("order.placed")}"' in response.content.decode()
    other = add.enqueue(1)
    assert "order.placed" not in shown(client.get(f"/admin/dhara/task/{other.id}/change/"))


def test_a_follower_names_the_task_that_triggered_it(client):
    ended = a_task(State.DEAD)
    task = a_task(parent_id=ended.pk, payload={"args": [], "kwargs": {}, "ended": str(ended.pk)})
    assert "Triggered by add(a=1)" in shown(client.get(f"/admin/dhara/task/{task.pk}/change/"))


def test_an_event_without_stored_arguments_is_shown_with_redaction(client, subscribed, settings):
    publish(KEPT, name="secret")
    Event.objects.update(payload=None)
    settings.DHARA = {"REDACT": "tests.admin.test_events.redact"}
    assert client.get(page_of("order.placed")).status_code == 200
