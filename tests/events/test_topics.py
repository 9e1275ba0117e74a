"""Events: each subscriber gets each event once, with the transaction that publishes it."""

from datetime import UTC, datetime, timedelta
from threading import Thread
from types import FunctionType
from uuid import uuid4

import pytest
from django.db import connection, transaction
from django.db.transaction import TransactionManagementError
from django.utils import translation

from django_dhara import Unique, cancel, on, publish, task
from django_dhara.compat import InvalidTask
from django_dhara.database import sql
from django_dhara.errors import ArgumentsError
from django_dhara.events import topics
from django_dhara.events.topics import Topic, replay
from django_dhara.lifecycle import Ending, settle_in_transaction
from django_dhara.maintenance.pruner import prune_events
from django_dhara.models import Event, Task
from django_dhara.states import Completed, State
from django_dhara.tasks import registry
from django_dhara.testing import run_all
from tests.app.tasks import add, fail
from tests.app.tenancy import Tenant, tasks_with_hook
from tests.support.rows import WORKER, a_task, ago
from tests.support.verbs import rescue, settle

KEPT = Topic("test.kept", keep=timedelta(days=7))
SEEN = []


@on("test.placed")
def reserve(order_id):
    return order_id


@on("test.placed")
@task(queue_name="mail", priority=5)
def thank(order_id):
    return order_id


@task
def newcomer(order_id):
    return order_id


@task(max_attempts=3)
def tell(result):
    SEEN.append((result.id, result.state, [error.exception_class_path for error in result.errors], result.args))


@task(takes_context=True)
async def atell(context, result):
    SEEN.append((result.id, result.state))


@pytest.fixture
def execute(db):
    """Run SQL in the test's own transaction. This is faster, and no other connection needs to see the rows."""
    return sql.on("default")


@pytest.fixture
def follows(monkeypatch):
    """Subscribes a task to the end of another, for one test."""
    monkeypatch.setattr(registry, "followers", {})
    SEEN.clear()
    return lambda what, when, who=tell: on(what, when)(who)


def rows():
    return {row.function.rpartition(".")[2]: row for row in Task.objects.all()}


def test_each_subscriber_gets_a_task(db):
    results = publish("test.placed", order_id=7)
    assert {*rows()} == {"reserve", "thank"}
    assert (rows()["thank"].queue, rows()["thank"].priority) == ("mail", 5)
    assert all(row.payload == {"args": [], "kwargs": {"order_id": 7}} for row in rows().values())
    [event] = Event.objects.all()
    assert event.tasks == {row.function: str(row.id) for row in rows().values()}
    assert {result.id for result in results} == {*event.tasks.values()}
    assert event.payload is None


def test_keep_also_applies_when_publishing_by_the_topics_name(db):
    publish(KEPT.name, order_id=1)
    assert Event.objects.get().payload == {"args": [], "kwargs": {"order_id": 1}}


def test_a_follower_of_another_backend_does_not_stop_the_settle(execute, follows, monkeypatch):
    """A system check reports this misconfiguration instead."""
    follows(add, "ended")
    monkeypatch.setattr(type(tell), "get_backend", lambda task: object())
    row = a_task(State.RUNNING)
    assert settle("complete", execute, row).state is State.COMPLETED


@pytest.mark.quick
def test_an_event_is_rolled_back_with_its_transaction(db):
    with transaction.atomic():
        publish("test.placed", order_id=7)
        transaction.set_rollback(True)
    assert not rows()
    assert not Event.objects.exists()


def test_an_event_without_subscribers_is_recorded_without_an_error(db):
    assert list(publish("test.nobody", a=1)) == []
    assert Event.objects.get().tasks == {}


def test_arguments_that_a_subscriber_does_not_take_publish_nothing(db):
    with pytest.raises(ArgumentsError, match="reserve"):
        publish("test.placed", order=7)
    assert not rows()
    assert not Event.objects.exists()


def test_publish_fails_if_a_task_module_cannot_be_imported(db, monkeypatch):
    """Its subscribers would miss the event, and nobody would notice."""
    monkeypatch.setattr(registry, "_import_error", "SyntaxError: shop/tasks.py")
    with pytest.raises(ImportError, match="SyntaxError"):
        publish("test.placed", order_id=7)


# ------------------------------------------------------------------------------------------------------------- replay


def test_a_new_subscriber_gets_kept_events_once(commits):
    for number in range(3):
        publish(KEPT, order_id=number)
    Event.objects.filter(payload__kwargs__order_id=0).update(published_at=ago(7200))
    assert replay(KEPT, newcomer, since=3600, patience=timedelta(minutes=10)) == 2
    assert replay(KEPT, newcomer, since=timedelta(hours=1)) == 0
    assert sorted(row.payload["kwargs"]["order_id"] for row in Task.objects.filter(function=newcomer.module_path)) == [
        1,
        2,
    ]
    assert replay(KEPT, newcomer, since=datetime(2020, 1, 1, tzinfo=UTC)) == 1


def test_when_has_no_effect_on_a_topic(monkeypatch):
    monkeypatch.setattr(topics, "_subscribers", {})
    with pytest.warns(UserWarning, match="runs for every event"):
        on("test.sold", "dead")(newcomer)


@task(takes_context=True, unique=Unique("product", replace=True))
def set_price(context, product, price):
    return [product, price]


@pytest.mark.parametrize("has_run", [False, True])
def test_a_replay_does_not_replace_a_newer_event(commits, monkeypatch, has_run):
    for product, price in [("tea", "old"), ("coffee", "old"), ("coffee", "new")]:
        publish(KEPT, product=product, price=price)
    monkeypatch.setitem(topics._subscribers, KEPT.name, {set_price.module_path: set_price})
    publish(KEPT, product="tea", price="new")
    results = run_all() if has_run else []
    assert [replay(KEPT, set_price, since=3600) for _ in range(2)] == [2, 0]
    assert sorted(result.return_value for result in results + run_all()) == [["coffee", "new"], ["tea", "new"]]


@pytest.mark.quick
def test_a_replay_waits_for_a_publisher_that_has_not_committed(other_session, monkeypatch):
    publish(KEPT, order_id=1)
    looks = []
    with other_session.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute(
            "INSERT INTO dhara_event "
            "SELECT gen_random_uuid(), backend, topic, payload, published_at, kept_until, NULL, '{}' FROM dhara_event"
        )

        def commit_at_the_second_look(seconds):
            looks.append(seconds)
            if len(looks) == 2:
                cursor.execute("COMMIT")

        monkeypatch.setattr(topics, "sleep", commit_at_the_second_look)
        assert replay(KEPT, newcomer, since=timedelta(hours=1)) == 2
    assert len(looks) == 2


@pytest.mark.thorough
def test_a_replay_waits_for_a_publisher_in_another_thread(callers):
    [caller] = callers(1)
    publish(KEPT, order_id=1)
    with transaction.atomic():
        publish(KEPT, order_id=2)
        replayed = caller.start(replay, KEPT, newcomer, since=timedelta(hours=1))
        with pytest.raises(TimeoutError):
            replayed.result(10 * topics.POLL_SECONDS)
    assert (replayed.result(), replay(KEPT, newcomer, since=timedelta(hours=1))) == (2, 0)
    assert sorted(result.return_value for result in run_all()) == [1, 2]


def test_a_thousand_subscribers_take_as_many_statements_as_two(db, monkeypatch, django_assert_num_queries):
    monkeypatch.setattr(registry, "register", lambda task: None)
    monkeypatch.setattr(topics, "_subscribers", {})
    for number in range(1000):
        function = FunctionType(newcomer.func.__code__, globals())
        function.__qualname__ = f"subscriber_{number}"
        on("test.crowded")(function)
    with django_assert_num_queries(4):  # a savepoint around the tasks and the event
        publish("test.crowded", order_id=1)
    assert len(Event.objects.get().tasks) == Task.objects.values("function").distinct().count() == 1000


def test_a_replay_gives_up_when_a_transaction_does_not_end(other_session):
    publish(KEPT, order_id=1)
    with other_session.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute("SELECT pg_current_xact_id()")
        with pytest.raises(TimeoutError):
            replay(KEPT, newcomer, since=timedelta(hours=1), patience=0)
        cursor.execute("ROLLBACK")
    assert not rows()


def test_a_replay_inside_a_transaction_is_refused(db):
    with pytest.raises(TransactionManagementError):
        replay(KEPT, newcomer, since=timedelta(hours=1))


@pytest.mark.quick
def test_two_replays_at_once_send_each_event_once(commits):
    for number in range(20):
        publish(KEPT, order_id=number)
    sent = []

    def run():
        sent.append(replay(KEPT, newcomer, since=timedelta(hours=1)))
        connection.close()

    threads = [Thread(target=run) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sum(sent) == Task.objects.count() == 20


def test_a_replay_continues_after_a_batch_that_another_replay_has_sent(commits, monkeypatch):
    """The replay waited for the lock, and then found nothing left in the batch."""
    publish(KEPT, order_id=1)
    passes, real = [[0]], topics._replay_pass
    monkeypatch.setattr(topics, "_replay_pass", lambda *given: passes.pop() if passes else real(*given))
    assert replay(KEPT, newcomer, since=timedelta(hours=1)) == 1


def test_expired_events_are_pruned(execute):
    publish(KEPT, order_id=1)
    publish("test.nobody")
    Event.objects.filter(topic="test.nobody").update(kept_until=ago(1))
    assert prune_events(execute) == 1
    assert Event.objects.get().topic == KEPT.name


# ----------------------------------------------------------------------------------------------------- ends of a task


def test_the_follower_of_a_dead_task_gets_its_result(db, follows):
    follows(fail, "dead")
    dead, fine = fail.using(max_attempts=1).enqueue(), add.enqueue(1)
    run_all(raise_errors=False)
    assert [(id_, state, errors) for id_, state, errors, _ in SEEN] == [(dead.id, State.DEAD, ["builtins.ValueError"])]
    row = Task.objects.get(function=tell.module_path)
    assert (str(row.parent_id), row.max_attempts, row.id.version) == (dead.id, 3, 7)
    assert fine.id not in {str(id_) for id_ in Task.objects.values_list("parent_id", flat=True)}


def test_an_async_function_can_be_a_follower(db, follows):
    follows(add, "succeeded", atell)
    done = add.enqueue(1)
    run_all()
    assert [(done.id, State.COMPLETED)] == SEEN


def complete_atomically(execute, row):
    settle_in_transaction(execute, WORKER, Ending(row.id, row.lease, Completed("1"), 1.0))


@pytest.mark.quick
@pytest.mark.parametrize(
    ("end", "state"),
    [
        (lambda execute, row: settle("complete", execute, row), "succeeded"),
        (complete_atomically, "succeeded"),
        (lambda execute, row: settle("discard", execute, row), "dead"),
        (rescue, "dead"),
        (lambda execute, row: cancel(str(row.id)), "canceled"),
    ],
    ids=["complete", "atomic", "discard", "rescue", "cancel"],
)
@pytest.mark.parametrize("when", ["succeeded", "dead", "canceled", "ended"])
def test_every_way_of_ending_a_task_starts_the_matching_followers(execute, follows, end, state, when):
    follows(add, when)
    is_waiting = state == "canceled"
    row = a_task(State.PENDING if is_waiting else State.RUNNING, max_attempts=1)
    if end is rescue:
        Task.objects.update(lease_until=ago(1))
    end(execute, row)
    followers = Task.objects.filter(function=tell.module_path)
    assert followers.count() == (when in (state, "ended"))
    assert all(follower.payload["ended"] == str(row.id) for follower in followers)


def test_followers_are_discovered_when_a_task_is_canceled(db, follows, monkeypatch):
    monkeypatch.setattr(registry, "_discovered", False)
    monkeypatch.setattr(registry.discovery, "import_modules", lambda: follows(add, "canceled"))
    cancel(add.enqueue(1))
    assert Task.objects.filter(function=tell.module_path).exists()


def test_retries_snoozes_and_cancel_requests_start_no_followers(execute, follows):
    follows(add, "ended")
    settle("fail", execute, a_task(State.RUNNING))
    settle("snooze", execute, a_task(State.RUNNING))
    cancel(str(a_task(State.RUNNING).id))
    assert Task.objects.count() == 3


def test_settling_a_task_twice_starts_its_follower_once(execute, follows):
    """The worker repeats the statement because the response to the first one was lost."""
    follows(add, "ended")
    row = a_task(State.RUNNING)
    settle("complete", execute, row)
    settle("complete", execute, row)
    assert Task.objects.filter(function=tell.module_path).count() == 1


@pytest.mark.parametrize(
    ("what", "when", "words"),
    [
        (add, "died", "must be one of succeeded"),
        (7, "dead", "a topic or a task"),
        (tell, "dead", "cannot subscribe to itself"),
    ],
)
def test_invalid_subscriptions_raise_helpful_errors(what, when, words):
    with pytest.raises(InvalidTask, match=words):
        on(what, when)(tell)


def test_a_topic_needs_a_name():
    for name in ("", "a\0b", "a" * 256):
        with pytest.raises(ValueError, match="topic"):
            Topic(name)


@task(name="stock.reserve", aliases=["stock.hold"])
def renamed_subscriber(**arguments): ...


def test_a_replay_skips_events_that_a_subscriber_received_under_an_earlier_name(commits):
    topic = Topic("renamed", keep=timedelta(days=1))
    publish(topic, order_id=1)
    Event.objects.update(tasks={"stock.hold": str(uuid4())})
    publish(topic, order_id=2)
    assert topics.replay(topic, renamed_subscriber, since=timedelta(days=1)) == 1
    assert Task.objects.get().payload["kwargs"] == {"order_id": 2}


@pytest.mark.thorough
def test_a_replay_has_the_context_of_each_publisher(transactional_db):
    for number, language in enumerate(["de", "en-us", "de"]):
        with translation.override(language):
            publish(KEPT, order_id=number)
    with translation.override("it"):
        replay(KEPT, newcomer, since=3600)
        newcomer.enqueue(order_id=3)
    languages = Task.objects.values_list("payload__kwargs__order_id", "metadata__dhara.locale__language")
    assert dict(languages) == {0: "de", 1: None, 2: "de", 3: "it"}


def test_a_hook_that_knows_only_real_tasks_does_not_prevent_an_event(db, settings, monkeypatch, caplog):
    settings.TASKS = tasks_with_hook()
    monkeypatch.setattr(Tenant, "metadata", lambda hook, task: {}[task.name])
    publish(KEPT, order_id=1)
    assert Event.objects.get().payload == {"args": [], "kwargs": {"order_id": 1}}
    assert "will call it again" in caplog.text


@task
def annotated_newcomer(order_id: dict[int, datetime | None]):
    return repr(order_id)


def test_a_replay_passes_the_arguments_as_an_enqueue_would(transactional_db):
    publish(KEPT, order_id={1: None})
    for subscriber, expected in (annotated_newcomer, "{1: None}"), (newcomer, {1: None}):
        replay(KEPT, subscriber, since=3600)
        assert [result.return_value for result in run_all()] == [expected]
