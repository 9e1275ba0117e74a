"""Applying the newer migrations to a million rows, while workers of table format 2 keep running."""

from contextlib import contextmanager
from threading import Event, Thread
from time import monotonic, sleep

import pytest

from tests.support.polling import TIMEOUT, until
from tests.support.processes import Database
from tests.upgrades import versions

# These tests measure how long a migration blocks other sessions, so nothing else may run at the same time.
pytestmark = [
    pytest.mark.slow,
    pytest.mark.alone,
    pytest.mark.parametrize("release", [versions.SECOND], ids=["format 2"]),
]

ROWS = 1_000_000
#: The longest acceptable delay of an enqueue, in seconds.
MOMENT = 0.5
FILL = f"""
INSERT INTO dhara_task (id, backend, queue, function, payload, state, run_at, finished_at, lease)
SELECT gen_random_uuid(), 'default', 'queue ' || n % 7, 'tests.app.tasks.add', '{{"args": [1], "kwargs": {{}}}}',
       (ARRAY['PENDING', 'COMPLETED', 'DEAD', 'CANCELED'])[n % 4 + 1],
       now() + CASE WHEN n % 4 = 0 THEN interval '1 day' ELSE interval '-1 day' END,
       CASE WHEN n % 4 > 0 THEN now() END, 1
FROM generate_series(1, {ROWS}) AS n
"""
HELD = """
SELECT pid, mode, granted FROM pg_locks
WHERE relation = ANY(ARRAY(SELECT oid FROM pg_class WHERE relname LIKE 'dhara\\_%%' AND oid < %s))
  AND mode IN ('AccessExclusiveLock', 'ExclusiveLock', 'ShareRowExclusiveLock', 'ShareLock')
"""


class Watch:
    """Polls every few milliseconds for locks that block writes, on the tables and indexes that exist at its start."""

    def __init__(self, parameters):
        self._database = Database(**parameters)
        self._newest = self._database.value("SELECT max(oid::bigint) + 1 FROM pg_class")
        self._end, self._thread = Event(), Thread(target=self._look, daemon=True)
        #: The longest continuous time for which such a lock was held or awaited, and the number of polls.
        self.longest, self.looks = 0.0, 0

    def _look(self):
        since = None
        while not self._end.is_set():
            held = self._database.rows(HELD, self._newest)
            now = monotonic()
            since = (since or now) if held else None
            self.longest = max(self.longest, now - since) if since else self.longest
            self.looks += 1
            sleep(0.002)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *args):
        self._end.set()
        self._thread.join()
        self._database.close()


@pytest.fixture
def filled(both, make_tables, database):
    """A million rows in the tables of the previous version."""
    make_tables("previous")
    database.rows(FILL)
    database.rows("VACUUM ANALYZE dhara_task")
    assert database.value("SELECT count(*) FROM dhara_task") == ROWS
    return database


@contextmanager
def traffic(database):
    """Enqueue continuously in a thread, and yield a list of the durations in seconds."""
    other, took, end = Database(**database.parameters), [], Event()

    def enqueue():
        while not end.is_set():
            begun = monotonic()
            other.add("add", 1)
            took.append(monotonic() - begun)
            sleep(0.005)

    thread = Thread(target=enqueue)
    thread.start()
    yield took
    end.set()
    thread.join()
    other.close()


def test_new_migrations_do_not_block_writes_on_a_million_rows(filled, both, crews):  # C14
    database = filled
    worker = crews["previous"].start()
    done = "SELECT count(*) FROM dhara_task WHERE queue = 'default' AND state = 'COMPLETED'"
    with traffic(database) as took, Watch(database.parameters) as watch:
        until(lambda: database.value(done) > 10)
        before = len(took)
        migrate = crews["present"].run("dhara_migrate")
        assert migrate.ends(within=2 * TIMEOUT) == 0, migrate.log
        during = took[before:]
        finished = database.value(done)
        crews["present"].start()
        until(lambda: database.value(done) > finished + 10)
    newest = database.value("SELECT max(name) FROM django_migrations WHERE app = 'dhara'")
    assert newest == versions.newest_migration(both[1].folder)
    print(f"{watch.looks} looks, longest lock {watch.longest:.3f} s")
    print(f"{len(during)} enqueues meanwhile, longest {max(during):.3f} s")
    assert watch.looks > 50
    assert len(during) > 20
    assert watch.longest < MOMENT
    assert max(during) < MOMENT
    assert worker.stop() == 0
    assert database.value("SELECT count(*) FROM dhara_task WHERE failures + lost > 0") == 0


def test_the_lock_monitor_detects_a_blocking_index_build(filled):
    """Show that the test above would catch a bad migration: indexing a million rows takes longer than MOMENT."""
    with traffic(filled) as took, Watch(filled.parameters) as watch:
        before = len(took)
        filled.rows("CREATE INDEX some_index ON dhara_task (md5(function || queue || id::text))")
    assert watch.longest > MOMENT
    assert max(took[before:]) > MOMENT
