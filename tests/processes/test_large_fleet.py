"""A hundred workers share twenty server connections through PgBouncer."""

import re
import signal
import threading
from contextlib import contextmanager

import psycopg
import pytest

from django_dhara.conf import OPTIONS
from example_project.localdb.place import PROJECT
from tests.support.polling import TIMEOUT, until
from tests.support.processes import DEFAULTS

# Starting the workers takes all cores for minutes, which would make the waits of other tests run out.
pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(1200)]

WORKERS, WAVE, TASKS_PER_SECOND = 100, 10, 40
#: Other tests shorten these times. This one uses the defaults of a real project.
TIMES = {name: OPTIONS[name.removeprefix("DHARA_").lower()].default for name in DEFAULTS}
LEASE = TIMES["DHARA_LEASE_SECONDS"]
ENQUEUE = """
    INSERT INTO dhara_task (id, backend, queue, function, payload)
    SELECT gen_random_uuid(), 'default', 'default', 'tests.app.tasks.nap',
           jsonb_build_object('args', jsonb_build_array(%s::text, %s::float8), 'kwargs', '{}'::jsonb)
    FROM generate_series(1, %s)
"""
ALIVE = "SELECT count(*) FROM dhara_worker WHERE stopped_at IS NULL"
UNFINISHED = "SELECT count(*) FROM dhara_task WHERE state <> 'COMPLETED' AND payload -> 'args' ->> 0 = %s"
SESSIONS = (
    "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend'"
)


def use_the_sizes_of_the_example(pooler):
    """Give PgBouncer the pool size and the number of clients in deploy/pgbouncer/pgbouncer.ini."""
    example, own = (PROJECT / "deploy/pgbouncer/pgbouncer.ini").read_text(), pooler.configuration
    for name in "default_pool_size", "max_client_conn":
        own = re.sub(f"{name} = .*", re.search(f"{name} = .*", example)[0], own)
    pooler.use(own)


@contextmanager
def steady_load(database):
    """Enqueue tasks of two seconds each. Yields the number of the server's sessions in each second."""
    sessions, is_over = [], threading.Event()

    def enqueue():
        with psycopg.connect(**database.parameters, autocommit=True) as connection:
            while not is_over.wait(1):
                connection.execute(ENQUEUE, ["short", 2, TASKS_PER_SECOND])
                sessions.append(connection.execute(SESSIONS).fetchone()[0])

    thread = threading.Thread(target=enqueue)
    thread.start()
    try:
        yield sessions
    finally:
        is_over.set()
        thread.join()


def test_a_hundred_workers_lose_no_lease_and_restart_without_using_an_attempt(crew, database, pooler):
    use_the_sizes_of_the_example(pooler)

    def start_wave(alive):
        wave = [crew.run("dhara_worker", **TIMES, **pooler.env) for _ in range(WAVE)]
        until(lambda: database.value(ALIVE) == alive, within=2 * TIMEOUT)
        return wave

    waves = [start_wave(alive) for alive in range(WAVE, WORKERS + 1, WAVE)]
    with steady_load(database) as sessions:
        # These tasks outlast a lease, so they are lost unless their workers renew in time.
        database.rows(ENQUEUE, "long", LEASE * 1.5, 300)
        until(lambda: database.value(UNFINISHED, "long") == 0, within=2 * TIMEOUT)
        for wave in waves:
            for worker in wave:
                worker.signal(signal.SIGTERM)
            assert [worker.ends() for worker in wave] == [0] * WAVE
            start_wave(WORKERS)
    until(lambda: database.value(UNFINISHED, "short") == 0)

    [(tasks, attempts_used)] = database.rows("SELECT count(*), sum(failures + lost + interrupted) FROM dhara_task")
    assert (attempts_used, database.effects()) == (0, 2 * tasks)  # each run marks its start and its end
    were_busy = [re.search(r"is draining: [1-9]", worker.log) for wave in waves for worker in wave]
    assert any(were_busy), "no worker was stopped while it ran tasks"
    assert max(sessions) <= 20 + 5  # the pool, and the test's own connections
    assert not any("has lost the database" in worker.log for wave in waves for worker in wave)
