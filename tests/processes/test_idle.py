"""Idle workers put little load on the database and the machine."""

from collections import Counter
from math import ceil

import psycopg
import pytest

from django_dhara.database.notify import FOLLOW_UP_CLAIM_SECONDS
from tests.support.polling import until

pytestmark = pytest.mark.thorough

#: The default settings. The test harness uses shorter intervals.
DEFAULTS = {"DHARA_SWEEP_SECONDS": 5, "DHARA_POLL_SECONDS": 1}
SECONDS, WORKERS = 6.0, 4
#: The seconds between two executions of each statement that an idle worker repeats, apart from its claim.
INTERVALS = dict.fromkeys(["has_held", "meet", "own_retention"], 5)
INTERVALS |= dict.fromkeys(["environment", "next_slot", "owned", "renew"], 10)


@pytest.fixture
def calls(database):
    """Count the statements that the server has run by their names, excluding the test's own."""
    try:
        database.rows("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
        database.rows("SELECT count(*) FROM pg_stat_statements")
    except psycopg.Error as error:
        pytest.skip(f"needs a server with pg_stat_statements: {error}")
    statement = (
        "SELECT coalesce(substring(query FROM 'dhara:([a-z_]+)'), query), sum(calls)::int FROM pg_stat_statements"
        " WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database())"
        " AND query NOT LIKE '%clock_timestamp()%' AND query NOT LIKE '%pg_stat_statements%' GROUP BY 1"
    )
    yield lambda: Counter(dict(database.rows(statement)))
    database.rows("DROP EXTENSION pg_stat_statements")


@pytest.mark.deadline
def test_idle_workers_use_few_queries_and_little_cpu(crew, database, calls):  # K09
    workers = [crew.start(**DEFAULTS) for _ in range(WORKERS)]
    until(lambda: len(database.sessions("dhara listen%")) == len(workers))
    task = database.add("count", "to begin with")
    until(lambda: database.states(task) == ["COMPLETED"])
    now = "SELECT extract(epoch FROM clock_timestamp())::float8"
    idle_from = database.value(now) + sum(FOLLOW_UP_CLAIM_SECONDS) + 1  # a notification causes several claims
    until(lambda: database.value(now) > idle_from)
    began, before, cpu = database.value(now), calls(), sum(worker.cpu_seconds for worker in workers)
    ends = database.value(now) + SECONDS
    until(lambda: database.value(now) > ends)
    counts, cpu = calls() - before, sum(worker.cpu_seconds for worker in workers) - cpu
    seconds = database.value(now) - began
    claims = counts.pop("claim")
    assert 0.5 * WORKERS * SECONDS < claims <= WORKERS * (seconds / 0.9 + 2)  # allow for jitter and the window's edges
    for name, interval in INTERVALS.items():
        assert counts.pop(name, 0) <= WORKERS * ceil(seconds / (0.9 * interval)), name
    assert counts.total() <= 2 * WORKERS, counts  # what is left of the start, and the statistics of the task
    assert cpu < 5 * 0.01 * WORKERS * seconds
