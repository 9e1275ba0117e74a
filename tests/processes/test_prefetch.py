"""Prefetching: a worker claims many short tasks at once, but does not keep them waiting behind a long one."""

import re

import pytest

from django_dhara.worker.claim.prefetch import MixedClaimSizer, Prefetch
from tests.support.polling import NEVER, until

pytestmark = pytest.mark.thorough

_FILL = """
INSERT INTO dhara_task (id, backend, queue, function, payload, run_at)
SELECT gen_random_uuid(), 'default', 'default', 'tests.app.tasks.' || CASE WHEN n = ANY (%s) THEN 'nap' ELSE 'add' END,
       jsonb_build_object('args', CASE WHEN n = ANY (%s) THEN '["long", 600]' ELSE '[1, 2]' END::jsonb,
                          'kwargs', '{}'::jsonb),
       now() - interval '1 hour' + n * interval '1 millisecond'
FROM generate_series(1, 1000) AS n
"""
_LONG, _SHORT = "function = 'tests.app.tasks.nap'", "function = 'tests.app.tasks.add'"


def test_no_short_task_waits_for_a_long_one_among_them(crew, database):
    database.rows(_FILL, [500], [500])
    crew.start("--concurrency", "4")
    until(lambda: database.value(f"SELECT count(*) FROM dhara_task WHERE {_SHORT} AND state = 'COMPLETED'") == 999)
    assert database.rows(f"SELECT state FROM dhara_task WHERE {_LONG}") == [("RUNNING",)]
    assert database.value("SELECT sum(failures + lost + interrupted) FROM dhara_task") == 0


def test_prefetched_tasks_go_to_another_worker_when_all_slots_are_busy(crew, database):
    database.rows(_FILL, [500, 501], [500, 501])
    crew.start("--concurrency", "2")
    until(lambda: database.effects("long") == 2)
    crew.start("--concurrency", "2")
    until(lambda: database.value(f"SELECT count(*) FROM dhara_task WHERE {_SHORT} AND state = 'COMPLETED'") == 998)
    assert database.rows(f"SELECT DISTINCT state FROM dhara_task WHERE {_LONG}") == [("RUNNING",)]


def test_after_many_brief_functions_long_ones_still_get_all_threads(crew, database):
    database.rows(_FILL, [], [])
    crew.start("--concurrency", "8")
    until(lambda: database.states() == {"COMPLETED"})
    long = [database.add("nap", "side by side", NEVER) for _ in range(8)]
    until(lambda: database.effects("side by side") == 8)
    assert database.states(*long) == ["RUNNING"] * 8


def test_an_idle_worker_claims_only_as_much_of_a_burst_as_it_can_start(crew, database):
    database.rows(_FILL, [], [])
    crew.start("--concurrency", "2", DHARA_POLL_SECONDS=0.05)
    until(lambda: database.states() == {"COMPLETED"})
    claims = (
        "SELECT max(query_start) FROM pg_stat_activity WHERE datname = current_database() AND query ~ '^/. dhara:claim'"
    )
    for _ in range(2):  # a claim that began after the last run has found nothing
        now = database.value("SELECT now()")
        until(lambda now=now: (database.value(claims) or now) > now)
    database.rows(_FILL, [*range(1, 1001)], [*range(1, 1001)])
    until(lambda: database.effects("long") == 2)
    assert database.value(f"SELECT count(*) FROM dhara_task WHERE {_LONG} AND lease > 0") == 2


def test_coroutines_that_keep_the_event_loop_busy_are_not_claimed_again_and_again(crew, database):
    for _ in range(30):
        database.add("ablock", "busy", 0.2)
    worker = crew.run("dhara_worker", "--burst")
    assert (worker.ends(), database.states()) == (0, {"COMPLETED"})
    assert database.value("SELECT sum(lease) FROM dhara_task") <= 3 * 30
    assert sum(map(int, re.findall(r"settled (\d+) run", worker.log))) == 30


def test_tasks_prefetched_by_a_killed_worker_still_run(crew, database):
    """Single-attempt tasks are prefetched behind one that kills its worker. They have not started, so they run."""
    database.add("seem_fast", False)
    worker = crew.start("--concurrency", "1")
    until(lambda: database.states() == {"COMPLETED"})
    database.rows(
        """
        INSERT INTO dhara_task (id, backend, queue, function, payload, max_attempts, priority)
        SELECT gen_random_uuid(), 'default', 'default',
               CASE n WHEN 1 THEN 'tests.app.faults.die_after_commit' ELSE 'tests.app.tasks.count' END,
               jsonb_build_object('args', ARRAY[n::text], 'kwargs', '{}'::jsonb), 1, CASE n WHEN 1 THEN 5 ELSE 0 END
        FROM generate_series(1, 30) AS n
        """
    )
    until(lambda: not worker.lives)
    assert database.value("SELECT count(*) FROM dhara_task WHERE state = 'RUNNING'") > 1
    crew.rescue(worker)
    crew.start()
    until(lambda: database.value("SELECT count(*) FROM dhara_task WHERE state IN ('PENDING', 'RUNNING')") == 0)
    assert database.states() == {"COMPLETED"}
    assert database.value("SELECT max(count) FROM (SELECT count(*) FROM app_effect GROUP BY task) AS runs") == 1


@pytest.mark.versions
def test_nothing_is_prefetched_until_run_times_are_known():
    pace = Prefetch(4, 500)
    assert (pace.free_capacity(0), pace.free_capacity(4)) == (4, 0)
    for _ in range(200):
        pace.record_duration(0.0001)
    assert pace.free_capacity(0) > 400
    pace.stalled()
    assert pace.free_capacity(0) == 4


def after_many(seconds, **options):
    pace = Prefetch(20, 1000, **options)
    for _ in range(1000):
        pace.record_duration(seconds)
    return pace


@pytest.mark.parametrize(
    ("seconds", "ahead"), [(0.00001, 1000), (0.0005, 400), (0.004, 500), (0.08, 25), (0.125, 8), (2, 0)]
)
def test_the_prefetch_size_depends_on_the_run_time(seconds, ahead):
    assert after_many(seconds).prefetch == pytest.approx(ahead, abs=1)


def test_child_processes_prefetch_more_than_threads_only_if_functions_are_short():
    assert after_many(0.024, in_children=True).prefetch > after_many(0.024).prefetch
    assert after_many(0.026, in_children=True).prefetch == after_many(0.026).prefetch


def test_a_few_slow_runs_do_not_shrink_a_large_prefetch():
    pace = after_many(0.00001)
    pace.record_claim(1000, 30_000)
    for seconds in (0.01, 0.01):
        pace.record_duration(seconds)
    assert pace.prefetch == 1000
    for _ in range(20):
        pace.record_duration(0.5)
    assert pace.prefetch < 60


def test_the_size_of_the_last_arguments_limits_the_prefetch():
    pace = after_many(0.00001)
    pace.record_claim(10, 10_000_000)
    pace.record_claim(0, 0)
    assert pace.prefetch == 32
    pace.record_claim(10, 1000)
    assert pace.prefetch == 1000


@pytest.mark.versions
def test_async_capacity_limits_a_claim_only_if_claims_contain_coroutines():
    mix = MixedClaimSizer()
    assert mix.mixed_claim_size(500, 100) == 100
    mix.record_claim(0, 100)
    assert mix.mixed_claim_size(500, 100) == 500
    mix.record_claim(50, 100)  # a quarter, averaged over the last two claims
    assert mix.mixed_claim_size(500, 100) == 400
    for _ in range(12):
        mix.record_claim(100, 100)
    assert mix.mixed_claim_size(500, 100) == 100
    mix.record_claim(0, 0)
    assert mix.mixed_claim_size(500, 100) == 100
