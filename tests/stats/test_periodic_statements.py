"""Under an old snapshot, a periodic statement reads no more as dead rows pile up, or else it runs less often.

A real worker runs on the virtual clock, at two sizes of the table. Each statement of the package is either measured
there, or is named in `NOT_MEASURED`.
"""

import re
from collections import defaultdict
from pathlib import Path
from statistics import median_low

import psycopg
import pytest
from django.db import connection

import django_dhara
from django_dhara.compat import task_backends
from django_dhara.database import link_sql, sql
from django_dhara.health import checks as health
from django_dhara.maintenance import surveyor
from django_dhara.metrics.queue import QueueFamilies, Scrape
from django_dhara.models import Task
from django_dhara.stats import overview_data, survey
from django_dhara.stats.aggregates import RANGES
from django_dhara.worker.settle import held_tasks
from tests.app import limited
from tests.support.plans import aging_sql, run, without_statistics  # noqa: F401
from tests.support.rows import OTHER_WORKER, a_task, ago, ahead
from tests.support.stepped.world import by_hand, row, world  # noqa: F401

pytestmark = [pytest.mark.postgresql, pytest.mark.thorough]

#: These usually start at a saved position, and now and then at the beginning. Their usual cost must not grow.
POSITIONED = {"claim", "room", "take"}
#: These read all dead entries of an index. The key says why that is tolerable.
GROWING = {
    "the pause after a scan for limited tasks grows with its duration": """
        held_lanes lines""",
    "the dead rows are those of dhara_limit, where a worker leaves only one a minute for each limit": """
        declare_limits limits stats_limited""",
    "the pause after a sweep grows with its duration": """
        expire has_held sweep_links sweep_waiters""",
    "the pause after a scrape grows with its duration, and only one process checks for alerts": """
        stats_awaiting stats_collected stats_held_lanes stats_in_line stats_lasting stats_later stats_limits
        stats_lines""",
}
#: The statements that this test does not run at both sizes, by the reason.
NOT_MEASURED = {
    "runs for a task, a step, a message or an event": """
        break_cycle can_checkpoint change_breakers check_log_lock checkpoint contents cycle due ended_upstreams
        failing_for failures fence find_owners find_relatives first_dead give_up group_ends merge touch
        group_members has_written hash_parts link linked_set lock_all lock_one missing new_keys next_probes pin
        publish read_back replace report resolve return_token rewind_keys send start step_arguments step_available
        step_budgets step_failed step_insert step_link step_links step_read step_unlink step_update store_logs
        store_warnings take_keys take_places throttle throttle_streak token trim_logs twins unique_start wait
        release_keys wait_again wait_for_earlier wait_parts wait_upstreams wake wake_answered
        collect left_out result return_tokens step_pause wait_over""",
    "runs for a request or a command": """
        admin_known admin_states answer cancel compare_again compare_backends compare_counts compare_shapes
        compare_steps compare_tables copy count_conflict current_waits dead_letters dead_samples dead_upstreams doctor
        failed_upstreams failure_handlers find_resolved flow flow_edges flow_linked flow_nearest flow_others
        flow_outside forget_queue held import imported_schedules imported_tasks key_owners known_queue
        make_probes_due migrating now override pause pause_limit pause_schedule probe_candidates remove_schedule
        remove_slots replay reset resume resume_limit resume_schedule returnable revive revived_ahead run_now
        run_schedule schedule search search_keyed served skip_sleep spread stacks stats_first_in_lines
        stats_limit_keys stats_line_depths stats_next_slots stats_slots step_marker
        still_linked tally_linked tally_members tally_task topics try_now undo_import unlink upstreams watch_client
        affected_waiters repeated_parts running_lines same_pause
        ended_job job_dependents job_members job_needs mark_job old_schedules tally_late {verb}""",
    "runs when a process starts, stops or reconnects": """
        citus connection_limits define draining former_schedules is_full merge_schedules other_source owned pooler
        probe reclaim register rename_schedule schedule_owner server slots stopped zone_change""",
    "runs only if another statement has found work or a problem": """
        advance_prune_cursor alert_add alert_error alert_schedule delete_{{noun}}s due_schedules hold_again
        keep_mail oldest_of_keys prune_cursor rescue spare stats_breakers stats_error_tasks stats_errors
        stats_failing_keys stats_paused_keys store_summary sweep_messages tick {{verb}}""",
    "reads neither tasks nor links": """
        alert_turn beat breakers group heartbeat_turn memory oldest_snapshot prune_surveys stats_breaker_keys
        record_origin slots_to_keep""",
    "runs only in a project that collects calls, and its pause grows with its duration": """
        collected_calls collected_exchange collected_groups""",
    "reads only the newest 100 tasks": """
        newest_lines""",
    "is measured under the names that its template yields": """
        prune_{table} {noun}_owners""",
    "is the complete scan, whose pause grows with its duration": """
        survey""",
}

TAG = re.compile(r"/\* dhara:([\w{}]+) \*/")
BUFFERS = b"SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE starts_with(relname, 'dhara_')"
#: Tasks that had an expiry, and waited for another task, for a limit, and for a retry.
AGE_HELD_TASKS = """
INSERT INTO dhara_task (id, backend, function, queue, payload, run_at, expires_at, state, awaits, line, reason)
SELECT gen_random_uuid(), 'default', '{task.function}', 'default', '{{"args": [], "kwargs": {{}}}}',
       now() - interval '1 hour', now() - interval '1 minute', 'HELD', 'succeeded', '{task.line}', 'aging'
FROM generate_series(1, {number});
INSERT INTO dhara_link (upstream_id, owner_id, kind)
SELECT gen_random_uuid(), id, 'AFTER' FROM dhara_task WHERE reason = 'aging';
UPDATE dhara_link SET status = {completed} WHERE owner_id IN (SELECT id FROM dhara_task WHERE reason = 'aging');
UPDATE dhara_task SET awaits = NULL WHERE reason = 'aging';
UPDATE dhara_task SET state = 'RUNNING', lease = 1, worker_id = '{worker}', lease_until = now(), started_at = now()
WHERE reason = 'aging';
UPDATE dhara_task SET state = 'HELD', failures = 3 WHERE reason = 'aging';
UPDATE dhara_task SET state = 'COMPLETED', lease_until = NULL, finished_at = now() - interval '1 hour', reason = NULL
WHERE reason = 'aging'
"""


def names_in(table):
    return {name for names in table.values() for name in names.split()}


@pytest.fixture
def old_snapshot(world, without_statistics, monkeypatch):
    monkeypatch.setattr(survey, "MIN_DEAD_ROWS", 0)
    monkeypatch.setattr(surveyor, "take_turn", lambda *args: False)
    run("SET enable_seqscan = off")  # as in a worker's session, or on a table of a real size
    with psycopg.connect(**connection.get_connection_params()) as holder:
        holder.execute("SELECT pg_current_xact_id()")
        yield


def make_survey():
    execute = sql.on("default")
    survey.store(execute, survey.scan(execute, None)[0], 600)


def name_of(statement):
    if '"awaits" IS NULL) ORDER BY' in statement:  # the ORM's count of the same tasks
        return "stats_in_line"
    return tag[1] if (tag := TAG.search(statement)) else statement


def measure(world, patch):
    """Return a dictionary that collects the buffers that each statement reads, by the statement's name."""
    costs, original = defaultdict(list), world.database._execute

    def count(raw):
        return int(raw.pgconn.exec_(BUFFERS).get_value(0, 0))

    def execute(raw, statement, run_statement):
        if "dhara" not in statement:
            return original(raw, statement, run_statement)
        with raw.transaction():  # between transactions, the server may reset the counters
            before = count(raw)
            result = original(raw, statement, run_statement)
            costs[name_of(statement)].append(count(raw) - before)
        if name_of(statement) == "claim":
            world.scheduler.sleep(0.05)  # if scans took no time, each claim would make a complete one
        return result

    patch.setattr(world.database, "_execute", execute)
    return costs


def do_periodic_work(world):
    backend = task_backends["default"]
    for _ in range(5):
        limited.sync.enqueue(1), limited.refund.enqueue(1, 1)
        a_task(run_at=ahead(600), expires_at=ago(1))
        world.run(13)
    assert overview_data.overview("default", None, RANGES["1h"]).slow == []
    list(Scrape([backend]).families())
    health.run_health_checks(sql.on, [backend], health.WorkerFilter("", ""))


def find_growth(world, *, has_survey):
    """Return the names of all statements that have run, and the two costs of those that have grown."""
    costs = []
    waiting = row(limited.sync.using(run_after=world.time.replace(year=2030)).enqueue(1))
    by_hand.using(after=[by_hand.enqueue()]).enqueue(), by_hand.using(run_after=waiting.run_at).enqueue()
    for number in (300, 4_000):
        run(aging_sql(number))
        run(AGE_HELD_TASKS.format(number=number, task=waiting, worker=OTHER_WORKER, completed=link_sql.COMPLETED))
        if has_survey:
            make_survey()
        if not world.workers:
            world.start(schedule=True), world.start("--exclude-queues=default")  # the second one stays idle
        world.run(surveyor.IDLE_SECONDS + 1, step=5)
        with pytest.MonkeyPatch.context() as patch:
            found = measure(world, patch)
            do_periodic_work(world)
            world.run(0.1)  # a claim may still be asleep
        costs.append({name: (median_low if name in POSITIONED else max)(each) for name, each in found.items()})
    small, large = costs
    measured = small.keys() & large.keys()
    return measured, {name: (small[name], large[name]) for name in measured if large[name] > 3 * small[name] + 30}


def test_no_periodic_statement_reads_all_dead_rows(world, old_snapshot):
    measured, growing = find_growth(world, has_survey=True)
    sources = Path(django_dhara.__file__).parent.rglob("*.py")
    tags = {tag for path in sources for tag in TAG.findall(path.read_text(encoding="utf-8"))}
    assert {name: costs for name, costs in growing.items() if name not in names_in(GROWING)} == {}
    assert tags - measured - names_in(NOT_MEASURED) == set(), "Run these in this test, or say why that is not needed."
    assert (names_in(NOT_MEASURED) | names_in(GROWING)) - tags == set(), "These statements no longer exist."
    assert measured >= POSITIONED


@pytest.mark.slow
def test_without_a_survey_the_measurement_finds_growth(world, old_snapshot):
    assert {"claim", "meet", "stats_waiting", "stats_overdue"} <= find_growth(world, has_survey=False)[1].keys()


def slow_down(world, monkeypatch, name, seconds):
    """Make a statement take this long. Return a list that collects the times at which it starts."""
    times, original = [], world.database._execute

    def execute(raw, statement, run_statement):
        if name_of(statement) == name:
            times.append(world.now)
            (world.scheduler.sleep if world.scheduler.process else world.run)(seconds)
        return original(raw, statement, run_statement)

    monkeypatch.setattr(world.database, "_execute", execute)
    return times


def start_worker(world, *, has_survey):
    if has_survey:
        make_survey()
    world.start()
    world.run(surveyor.IDLE_SECONDS + 1, step=5)


PAUSES = pytest.mark.parametrize(
    ("has_survey", "seconds", "pause"), [(True, 0.2, 20), (True, 0.01, 5), (True, 0.9, 60), (False, 0.2, 5)]
)


@PAUSES
def test_a_slow_sweep_runs_less_often_under_a_survey(world, old_snapshot, monkeypatch, has_survey, seconds, pause):
    start_worker(world, has_survey=has_survey)
    times = slow_down(world, monkeypatch, "has_held", seconds)
    world.run_until(lambda: len(times) == 2)
    assert times[1] - times[0] == pytest.approx(pause, abs=1)


@PAUSES
def test_a_slow_scrape_is_cached_longer_under_a_survey(world, old_snapshot, monkeypatch, has_survey, seconds, pause):
    start_worker(world, has_survey=has_survey)
    times = slow_down(world, monkeypatch, "stats_later", seconds)
    collector = QueueFamilies(lambda: [task_backends["default"]], lambda: world.now)
    for wait, scrapes in (0, 1), (pause - 1, 1), (2, 2):
        world.run(wait, step=1)
        collector.collect()
        assert len(times) == scrapes


def test_a_slow_sweep_does_not_pause_while_it_has_more_to_do(world, old_snapshot, monkeypatch):
    monkeypatch.setattr(held_tasks, "BATCH", 1)
    start_worker(world, has_survey=True)
    slow_down(world, monkeypatch, "has_held", 0.5)
    for _ in range(3):
        a_task(run_at=ahead(600), expires_at=ago(1))
    world.run(10)
    assert not Task.objects.pending().exists()
