"""The pruner, which deletes old tasks and records."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from math import inf
from time import monotonic
from uuid import UUID

from django_dhara.conf import Options
from django_dhara.database.sql import Execute, can_use_table
from django_dhara.durations import jitter
from django_dhara.pruning import prune_cursor, retention
from django_dhara.pruning.cleanup import LOGS, STEPS, Orphans
from django_dhara.pruning.old_tasks import prune_batch
from django_dhara.pruning.remove import RemovalResult
from django_dhara.states import State
from django_dhara.stats import aggregates
from django_dhara.stats.rollup import roll_up
from django_dhara.unique import keys as unique_keys
from django_dhara.worker.service import Service

#: One scan of the pruner, as a pair: a function that prunes one batch, and the `since` value for its first call. The
#: function takes `execute`, `limit` and `since`.
Scan = tuple[Callable[..., RemovalResult], float]


class Pruner(Service):
    """Deletes old finished tasks, bulk changes and worker records, and rolls up statistics.

    The work is done in batches that take only milliseconds each.
    """

    #: The maximum number of rows that one statement deletes.
    BATCH = 1000
    #: The maximum time that an exiting process spends on the pruning jobs that it has never completed.
    FINISH_SECONDS = 1.0

    def __init__(self, alias: str, backend: str, options: Options) -> None:
        self.due_at = monotonic() + options.prune_seconds
        self._task_jobs = get_task_jobs(alias, backend, options, is_worker=True).values()
        self._jobs: list[Callable[[Execute], int]] = [*self._task_jobs, *get_record_pruning_jobs(options)]
        #: The pruning jobs that this process has not completed yet. They are run at exit, because a burst worker may
        #: stop before any of them is due.
        self._unfinished = list(self._jobs)
        self._pause = options.prune_seconds / len(self._jobs)

    def tick(self, execute: Execute) -> None:
        """Delete one batch. If more rows remain, schedule the next batch soon."""
        if self._jobs[0](execute) < self.BATCH:
            self._unfinished = [job for job in self._unfinished if job is not self._jobs[0]]
            self._jobs.append(self._jobs.pop(0))
            self.due_at = monotonic() + self._pause
        else:
            self.due_at = monotonic() + 0.05

    def finish(self, execute: Execute) -> None:
        """Run the jobs that were never completed, in random order and one batch at a time, until time runs out."""
        deadline = monotonic() + self.FINISH_SECONDS
        for task_job in self._task_jobs:
            task_job.grace_seconds = 0.0
        jitter.shuffle(self._unfinished)
        while self._unfinished:
            self._unfinished = [
                job for job in self._unfinished if monotonic() < deadline and job(execute) >= self.BATCH
            ]


class TaskPruningJob:
    """Prunes tasks that reached the given final state more than `seconds` seconds ago.

    Tasks that other tasks still need cannot be deleted, and stay at the front of the index. To avoid rereading them in
    every batch, each batch begins where the previous one ended.

    Args:
        is_worker: False for the `dhara_prune` command, which allows no grace period for callers of `wait()`.
    """

    #: In a line of subtasks, each task is needed until the one before it is deleted, so a scan finds only the first.
    #: The job follows the line by id before it continues to scan, and takes this many steps in each call.
    LINE_STEPS = 20

    def __init__(
        self, alias: str, backend: str, options: Options, state: State, seconds: float, *, is_worker: bool = False
    ) -> None:
        self._backend, self._state, self._seconds = backend, state, seconds
        self.grace_seconds = retention.GRACE_SECONDS if is_worker else 0.0
        keyed_seconds = options.retain_keyed_seconds
        self._sections = retention.keep_sections(backend, state, older_than=seconds, keyed_older_than=keyed_seconds)
        self._prune = partial(
            prune_batch, alias=alias, backend=backend, state=state, older_than=seconds, keyed_older_than=keyed_seconds
        )
        #: The scans that have not finished yet in this round of pruning.
        self._scans: list[Scan] = []
        #: How many tasks have been deleted and discarded so far.
        self.deleted = self.discarded = 0
        self.peers = {state: self}
        self._freed: list[tuple[UUID, str]] = []

    def __call__(self, execute: Execute) -> int:
        """Prune one batch. Returns `Pruner.BATCH` if there may be more, and 0 at the end of a round."""
        if self._freed:
            return self._follow_lines(execute)
        self._scans = self._scans or self._plan(execute)
        if not self._scans:
            return Pruner.BATCH
        prune_next, since = self._scans[0]
        result = prune_next(execute, limit=Pruner.BATCH, since=since)
        self._record(result, self)
        has_advanced = result.deleted or result.discarded or result.last_ended > since
        has_more = result.found >= Pruner.BATCH and has_advanced
        self._scans[:1] = [(prune_next, result.last_ended)] if has_more else []
        return Pruner.BATCH if self._scans or self._freed else 0

    def _plan(self, execute: Execute) -> list[Scan]:
        """Return the scans for the next round of pruning.

        An empty list means that the pruner's cursor was advanced. The caller should then call this method again.
        """
        scans: list[Scan] = [
            (partial(retention.prune_batch, section=section), -inf)
            for section in self._sections_after_grace()
            if retention.has_tasks(execute, section)
        ]
        if not scans:
            return [(self._prune, -inf)]
        cursor = prune_cursor.read(execute, self._backend, self._state)
        if prune_cursor.advance(execute, self._backend, self._state, cursor, older_than=self._seconds):
            return []
        if cursor.left_behind:
            scans.append((partial(self._prune, among=cursor.left_behind), -inf))
        return [*scans, (self._prune, cursor.passed_until)]

    def prune_among(self, execute: Execute, ids: list[str]) -> Iterator[RemovalResult]:
        """Prune those of these tasks that a round of scans would prune."""
        by_keep = [partial(retention.prune_batch, section=section) for section in self._sections_after_grace()]
        for prune in (self._prune, *by_keep):
            yield (result := prune(execute, limit=len(ids), among=ids))
            if result.found == len(ids):
                return

    def _sections_after_grace(self) -> list[retention.Section]:
        return [section._replace(older_than=max(section.older_than, self.grace_seconds)) for section in self._sections]

    def _follow_lines(self, execute: Execute) -> int:
        count = 0
        for _ in range(self.LINE_STEPS):
            if count >= Pruner.BATCH:
                break
            freed, self._freed = self._freed, []
            count += len(freed)
            for state, job in self.peers.items():
                ids = [str(id_) for id_, ended_as in freed if ended_as == state]
                for result in job.prune_among(execute, ids) if ids else ():
                    self._record(result, job)
        return Pruner.BATCH if self._scans or self._freed else 0

    def _record(self, result: RemovalResult, job: TaskPruningJob) -> None:
        job.deleted += len(result.deleted)
        job.discarded += len(result.discarded)
        self._freed += result.freed


def get_task_jobs(alias: str, backend: str, options: Options, *, is_worker: bool) -> dict[State, TaskPruningJob]:
    """Return the job for each final state. Each can call the others, since a line can mix the states."""
    jobs: dict[State, TaskPruningJob] = {}
    for state, seconds in get_retention_periods(options):
        jobs[state] = TaskPruningJob(alias, backend, options, state, seconds, is_worker=is_worker)
        jobs[state].peers = jobs
    return jobs


def get_retention_periods(options: Options) -> Iterable[tuple[State, float]]:
    """Yield each final state with the number of seconds for which tasks in that state are kept."""
    yield State.COMPLETED, options.retain_completed_seconds
    yield State.CANCELED, options.retain_canceled_seconds
    yield State.DEAD, options.retain_dead_seconds


def get_record_pruning_jobs(options: Options, *, is_thorough: bool = False) -> list[Callable[[Execute], int]]:
    """Return the jobs that prune everything except tasks. Each job deletes one batch per call and returns the count."""
    bulk_changes = partial(prune_bulk_changes, options=options)
    orphans = [Orphans(table, Pruner.BATCH, is_thorough=is_thorough) for table in (STEPS, LOGS)]
    return [roll_up, summarize, prune_records, bulk_changes, prune_events, prune_keys, prune_limits, *orphans]


def summarize(execute: Execute) -> int:
    """Sum up the statistics of one past period. Returns `Pruner.BATCH` if there may be more."""
    return Pruner.BATCH if aggregates.summarize_period(execute) else 0


_DAY = 86_400
#: How long to keep two kinds of rows: per-minute statistics that were not rolled up (they are displayed for at most a
#: week), and commands that have a response.
STATISTICS_SECONDS, COMMAND_SECONDS = 8 * _DAY, 7 * _DAY
#: How long to keep commands that have no response, and the rows of stopped or lost workers. A lost worker that
#: reconnects later recreates its row. Its old commands are deleted so that it does not execute a drain command that is
#: days old.
STALE_SECONDS = _DAY
_COMMAND_KEPT_UNTIL = f"""created_at + make_interval(
    secs => CASE WHEN answered_at IS NULL THEN {STALE_SECONDS} ELSE {COMMAND_SECONDS} END)"""

_PRUNE_BY_TIME = """/* dhara:prune_{table} */
WITH gone AS (
    DELETE FROM {table} WHERE {key} = ANY (ARRAY(
        SELECT {key} FROM {table} WHERE {time} < statement_timestamp() - make_interval(secs => %(seconds)s)
        ORDER BY {time} LIMIT %(limit)s FOR UPDATE SKIP LOCKED))
    RETURNING 1
)
SELECT count(*) FROM gone
"""


def _prune_by_time(execute: Execute, table: str, key: str, time: str, seconds: float = 0.0) -> int:
    """Delete one batch of the rows in which the SQL expression `time` is more than `seconds` ago. Return the count."""
    statement = _PRUNE_BY_TIME.format(table=table, key=key, time=time)
    [[count]] = execute(statement, {"seconds": seconds, "limit": Pruner.BATCH})
    return int(count)


def prune_records(execute: Execute) -> int:
    """Delete old statistics, worker rows, commands and turns, one batch per table. Return the largest count."""
    counts = [
        _prune_by_time(execute, "dhara_minute", "id", "minute", STATISTICS_SECONDS),
        _prune_by_time(execute, "dhara_worker", "id", "heartbeat_at", STALE_SECONDS),
        _prune_by_time(execute, "dhara_command", "id", _COMMAND_KEPT_UNTIL),
    ]
    if can_use_table(execute, "dhara_heartbeat", "DELETE"):
        counts.append(_prune_by_time(execute, "dhara_heartbeat", "id", "requested_at", STALE_SECONDS))
    return max(counts)


def prune_bulk_changes(execute: Execute, *, options: Options) -> int:
    """Delete one batch of bulk changes and return the count.

    After its last step, a bulk change is kept for the longest retention period of finished tasks, and for at least a
    day. This protects a change that is still running, or whose result is about to be read.
    """
    max_retention = max(seconds for _state, seconds in get_retention_periods(options))
    return _prune_by_time(execute, "dhara_bulk_change", "id", "changed_at", max(max_retention, STALE_SECONDS))


def prune_events(execute: Execute) -> int:
    """Delete one batch of expired events and return the count."""
    return _prune_by_time(execute, "dhara_event", "id", "kept_until")


def prune_keys(execute: Execute) -> int:
    """Delete a batch of unique-task keys and a batch of their start records. Return the larger count."""
    keys = unique_keys.prune(execute, limit=Pruner.BATCH)
    return max(keys, _prune_by_time(execute, "dhara_unique_start", "key", "kept_until"))


#: An SQL expression for when an override stops having any effect. It is NULL if the override sets a maximum or is an
#: indefinite pause.
_OBSOLETE_SINCE = "CASE WHEN number IS NOT NULL THEN NULL WHEN paused_at IS NULL THEN '-infinity' ELSE paused_until END"
#: A breaker needs the pauses that have ended during its outage, so that it does not count their time.
_UNLESS_IN_OUTAGE = f"""CASE WHEN paused_until > (SELECT min(opened_at) FROM dhara_breaker) THEN NULL
    ELSE {_OBSOLETE_SINCE} END"""


def prune_limits(execute: Execute) -> int:
    """Delete one batch each of unused limit keys, limits that were removed from the code, and obsolete overrides.

    Return the largest of the counts.
    """
    tables = {"dhara_limit_key": "kept_until", "dhara_limit": "kept_until", "dhara_override": _OBSOLETE_SINCE}
    if can_use_table(execute, "dhara_breaker", "DELETE"):
        tables |= {"dhara_breaker": "kept_until", "dhara_override": _UNLESS_IN_OUTAGE}
    return max(_prune_by_time(execute, table, "ctid", time_sql) for table, time_sql in tables.items())
