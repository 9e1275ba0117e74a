"""A replay of several batches reads each event a few times, and notices what happens between its batches."""

from datetime import timedelta

import pytest
from django.db import connection

from django_dhara import Unique, task
from django_dhara.database import sql
from django_dhara.events import topics
from django_dhara.events.topics import Topic, replay
from django_dhara.models import Event, Task

pytestmark = pytest.mark.django_db(transaction=True)

DAY = timedelta(days=1)
PRICED = Topic("test.long", keep=DAY)
#: Pairs of events share their time, so that a batch can end between them.
FILL = """
INSERT INTO dhara_event (id, backend, topic, payload, tasks, published_at, kept_until)
SELECT gen_random_uuid(), 'default', 'test.long',
    jsonb_build_object('args', '[]'::jsonb, 'kwargs', jsonb_build_object('product', mod(n, %(keys)s), 'price', n)),
    '{}', now() - interval '2 hours' + n / 2 * interval '1 s', now() + interval '1 day'
FROM generate_series(1, %(count)s) AS n"""
ROWS_READ = "SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_user_tables WHERE relname ~ '_(event|unique)$'"


@task
def record(product, price): ...


@task(unique=Unique("product", replace=True))
def show(product, price): ...


def execute(statement, **parameters):
    return sql.on("default")(statement, parameters)


def rows_read():
    execute("SELECT pg_stat_force_next_flush()")
    return execute(ROWS_READ)[0][0]


@pytest.fixture
def unchanged_statistics():
    """Once autovacuum has analyzed a few hundred keys, PostgreSQL rightly prefers their few pages to the index."""
    execute("ALTER TABLE dhara_unique SET (autovacuum_enabled = off)")
    yield
    execute("ALTER TABLE dhara_unique RESET (autovacuum_enabled)")


@pytest.mark.usefixtures("unchanged_statistics")
@pytest.mark.parametrize("subscriber", [record, show], ids=["plain", "replace"])
def test_ten_times_the_events_read_at_most_fifteen_times_the_rows(subscriber, monkeypatch):
    monkeypatch.setattr(topics, "BATCH", 50)
    counts = []
    for count in 50, 500:
        execute("TRUNCATE dhara_event, dhara_unique")
        execute(FILL, count=count, keys=count)
        before = rows_read()
        assert replay(PRICED, subscriber, since=DAY) == count
        counts.append(rows_read() - before)
    assert counts[1] <= 15 * counts[0]


def test_a_topic_can_be_given_by_name():
    execute(FILL, count=2, keys=2)
    assert replay("test.long", record, since=DAY) == 2
    with pytest.raises(ValueError, match=r"'test\.lnog'.*keep"):
        replay("test.lnog", record, since=DAY)
    with pytest.raises(TypeError, match="subscriber must be a task"):
        replay(PRICED, "record", since=DAY)


@pytest.mark.parametrize("source", ["publisher", "late commit", "other replay"])
def test_old_events_do_not_replace_one_that_is_delivered_during_the_replay(monkeypatch, request, source):
    def publish(calls):
        topics.write_event(PRICED.name, calls, {"product": 0, "price": 99}, alias="default", keep=DAY)

    def publish_without_commit():
        other.set_autocommit(False)
        with other.cursor() as cursor:
            cursor.execute(FILL + " RETURNING id", {"count": 1, "keys": 1})
            delivered = "UPDATE dhara_event SET published_at = now(), tasks = jsonb_build_object(%s::text, id)"
            cursor.execute(f"{delivered} WHERE id = %s", [show.module_path, *cursor.fetchone()])

    def replay_pass(*arguments):
        for count in real(*arguments):
            if actions:
                actions.pop(0)()
            yield count

    other, real = connection.copy(), topics._replay_pass
    request.addfinalizer(other.close)
    actions = {
        "publisher": [lambda: publish([show.bind(product=0, price=99)])],
        "late commit": [publish_without_commit, str, str, lambda: (other.commit(), show.enqueue(product=0, price=99))],
        "other replay": [lambda: replay(PRICED, show, since=3600)],
    }[source]
    execute(FILL, count=12, keys=1)
    if source == "other replay":
        publish([])
    monkeypatch.setattr(topics, "BATCH", 2)
    monkeypatch.setattr(topics, "_replay_pass", replay_pass)
    replay(PRICED, show, since=DAY)
    assert Task.objects.latest("id").payload["kwargs"]["price"] == 99
    assert not Event.objects.filter(tasks={}).exists()
