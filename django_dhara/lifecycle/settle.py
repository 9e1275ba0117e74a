"""The statements that record the outcome of a run.

Each statement checks the lease number, and changes nothing if the run has lost its lease.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from time import monotonic
from typing import Any, NamedTuple
from uuid import UUID

from django_dhara.database.direct import DirectStatement
from django_dhara.database.sql import Execute, array
from django_dhara.encoding import stored_options
from django_dhara.errors import LeaseLost
from django_dhara.lifecycle.followers import FOLLOWERS_PLACEHOLDER, with_followers
from django_dhara.lifecycle.held import WAITING_STATE
from django_dhara.lifecycle.own_runs import lock_runs_sql
from django_dhara.lifecycle.resolve import IS_COPY, resolve_originals
from django_dhara.lifecycle.suspicion import metadata_after_run_sql
from django_dhara.lifecycle.wake import IS_FLAGGED, WITHOUT_FLAG
from django_dhara.models import MAX_COUNT
from django_dhara.states import (
    EXPECTED,
    REQUESTED,
    STORED_AS_NULL,
    CalledOff,
    Completed,
    Discarded,
    Error,
    Failed,
    HandedBack,
    Interrupted,
    Outcome,
    State,
    TimedOut,
)


class Ending(NamedTuple):
    """The outcome of one run, ready to be written to the database ("settled").

    `seconds` is how long the function ran, or None if it was not started. `ended` is when it ended, by the worker's
    monotonic clock, or None for the current time. During an outage, the outcome is settled long after the run ended.
    """

    id: UUID
    lease: int
    outcome: Outcome
    seconds: float | None
    ended: float | None = None

    def minimal(self) -> Ending:
        """Return a copy without the result or error details, which the database may have rejected.

        Without this fallback, the task would run again even though its work is done.
        """
        match self.outcome:
            case Completed(result="null", warning=None):
                return self
            case Completed():
                return self._replace(outcome=Completed("null", f"{STORED_AS_NULL}the database refused it"))
            case Failed() | TimedOut() | Discarded() | Interrupted():
                error = Error("builtins.Exception", "could not be stored", "", "unstorable")
                return self._replace(outcome=replace(self.outcome, error=error))
            case _:
                return self


class SettleResult(NamedTuple):
    """The result of settling one run: the new state of the task, or None if it was not settled.

    `refused` means that the run has lost its lease. If `state` is None and `refused` is false, another transaction has
    the row locked, and the caller should try again.
    """

    state: State | None
    refused: bool = False


#: SQL for the task's new metadata. For a completed run, the `fingerprint` column is reused to pass the result's type
#: information, if any.
_METADATA = f"""CASE WHEN held.is_woken THEN {WITHOUT_FLAG}
    WHEN held.verb = 'complete' AND held.fingerprint IS NOT NULL
    THEN {stored_options.with_option_sql("task.metadata", stored_options.RESULT_TYPE, "held.fingerprint::jsonb")}
    ELSE task.metadata END"""

_IS_OWN = "AND task.worker_id = %(worker)s"
_DECIDING_COLUMNS = "id, metadata, cancel_requested_at, failures, interrupted, max_attempts"

#: `next` is the new state. The statement decides it while the row is locked, since the task may have been canceled
#: after the claim. A canceled task is COMPLETED if its run succeeded, and otherwise CANCELED. A task that was
#: interrupted or returned unstarted keeps its `run_at`, which preserves its position in the queue. If an outcome has
#: limit keys or a reason, they are passed in `message`. A failure without a delay uses no attempt.
_SETTLE = f"""/* dhara:settle */
WITH ending AS MATERIALIZED (
    SELECT *, 'RUNNING' AS state FROM unnest(
        %(id)s::uuid[], %(lease)s::bigint[], %(verb)s::text[], %(seconds)s::float8[], %(ago)s::float8[],
        %(delay)s::float8[], %(result)s::text[]::jsonb[], %(class)s::text[], %(message)s::text[], %(traceback)s::text[],
        %(fingerprint)s::text[]) WITH ORDINALITY
    AS ending(id, lease, verb, seconds, ago, delay, result, class, message, traceback, fingerprint, nr)
),
held AS MATERIALIZED (
    SELECT ending.*, statement_timestamp() - make_interval(secs => ending.ago) AS ended_at,
           ending.verb IN ('fail', 'time out', 'discard') AS failed,
           ending.verb = 'discard' OR (ending.verb IN ('fail', 'time out') AND ending.delay IS NOT NULL) AS is_counted,
           ending.verb IN ('fail', 'time out', 'discard', 'snooze') AND {IS_FLAGGED} AS is_woken,
           ending.verb IN ('hold', 'snooze') AND ending.message IS NOT NULL AS has_line,
           CASE WHEN ending.verb = 'complete' THEN 'COMPLETED'
                WHEN task.cancel_requested_at IS NOT NULL OR ending.verb = 'call off' THEN 'CANCELED'
                WHEN ending.verb = 'discard' THEN 'DEAD'
                WHEN ending.verb IN ('fail', 'time out') AND task.failures + 1 >= task.max_attempts
                    THEN 'DEAD'
                WHEN ending.verb = 'interrupt' AND task.interrupted + 1 >= %(max_interrupted)s THEN 'DEAD'
                ELSE 'PENDING' END AS next
    FROM {lock_runs_sql("ending", columns=_DECIDING_COLUMNS, condition=_IS_OWN)}
),
settled AS (
    UPDATE dhara_task AS task
    SET state = CASE WHEN held.next <> 'PENDING' THEN held.next
                     WHEN NOT held.has_line THEN {WAITING_STATE}
                     WHEN held.verb = 'snooze' AND held.message = '' THEN 'PENDING' ELSE 'HELD' END,
        line = CASE WHEN NOT held.has_line THEN task.line WHEN held.verb = 'snooze' THEN nullif(held.message, '')
                    ELSE coalesce(nullif(held.message, ''), task.line, '') END,
        reason = CASE WHEN held.verb IN ('call off', 'complete') THEN held.message END,
        lease_until = NULL,
        worker_id = CASE WHEN held.next <> 'PENDING' THEN task.worker_id END,
        finished_at = CASE WHEN held.next <> 'PENDING' THEN held.ended_at END,
        metadata = {metadata_after_run_sql(_METADATA)},
        run_at = CASE WHEN held.next = 'PENDING' AND held.is_woken THEN statement_timestamp()
                      WHEN held.next = 'PENDING' AND held.delay IS NOT NULL
                      THEN statement_timestamp() + make_interval(secs => held.delay) ELSE task.run_at END,
        failures = least(task.failures + held.is_counted::int, {MAX_COUNT}),
        interrupted = least(task.interrupted + (held.verb = 'interrupt')::int, {MAX_COUNT}),
        lost = least(task.lost + (held.verb = 'rescue')::int, {MAX_COUNT}),
        snoozed = least(task.snoozed + (held.verb = 'snooze')::int, {MAX_COUNT}),
        result = coalesce(held.result, task.result),
        error_class = CASE WHEN held.failed OR held.next = 'DEAD' OR held.verb = 'rescue' THEN held.class
                           ELSE task.error_class END,
        error_fingerprint = CASE WHEN held.failed OR held.next = 'DEAD' OR held.verb = 'rescue' THEN held.fingerprint
                                 ELSE task.error_fingerprint END,
        attempted_at = CASE WHEN held.seconds IS NOT NULL
                            THEN held.ended_at - make_interval(secs => held.seconds)
                            WHEN task.started_at <> task.attempted_at THEN task.attempted_at END,
        started_at = CASE WHEN task.started_at IS DISTINCT FROM task.attempted_at THEN task.started_at
                          ELSE held.ended_at - make_interval(secs => held.seconds) END
    FROM held WHERE task.id = ANY (ARRAY[held.id]) AND task.lease = held.lease AND task.state = held.state
    RETURNING task.id, task.lease, task.state, task.attempted_at, held.ended_at, {IS_COPY} AS is_copy,
              task.failures + task.lost + (NOT held.is_counted AND held.verb <> 'rescue')::int AS number,
              held.nr, held.failed, held.verb, held.class, held.message, held.traceback, %(worker)s::uuid AS worker_id
),
history AS (
    INSERT INTO dhara_attempt (task_id, lease, number, worker_id, started_at, ended_at, ended, error_class, message,
                               traceback)
    SELECT id, lease, number, worker_id, coalesce(attempted_at, ended_at), ended_at,
           CASE verb WHEN 'time out' THEN 'TIMED_OUT' WHEN 'interrupt' THEN 'INTERRUPTED'
                     WHEN 'rescue' THEN 'LOST' ELSE 'FAILED' END,
           class, coalesce(message, ''), coalesce(traceback, '')
    FROM settled WHERE failed OR verb = 'rescue' OR (verb = 'interrupt' AND state = 'DEAD')
)
{FOLLOWERS_PLACEHOLDER}
SELECT nr, state, is_copy FROM settled
"""
#: A cheaper version of `_SETTLE` for the common case in which all runs have succeeded.
_COMPLETE = f"""/* dhara:settle */
WITH ending AS MATERIALIZED (
    SELECT id, lease, result, nr, 'RUNNING' AS state,
           statement_timestamp() - ago * interval '1 microsecond' AS ended_at,
           statement_timestamp() - (ago + duration) * interval '1 microsecond' AS began_at
    FROM unnest(%(id)s::uuid[], %(lease)s::bigint[], %(duration)s::bigint[], %(ago)s::bigint[], %(result)s::text[])
         WITH ORDINALITY AS ending(id, lease, duration, ago, result, nr)
),
held AS MATERIALIZED (SELECT ending.* FROM {lock_runs_sql("ending", condition=_IS_OWN)}),
settled AS (
    UPDATE dhara_task AS task
    SET state = 'COMPLETED', lease_until = NULL, finished_at = held.ended_at, attempted_at = held.began_at,
        result = CASE held.result WHEN 'null' THEN 'null' ELSE held.result::jsonb END,
        started_at = CASE WHEN task.started_at IS DISTINCT FROM task.attempted_at THEN task.started_at
                          ELSE held.began_at END
    FROM held WHERE task.id = ANY (ARRAY[held.id]) AND task.lease = held.lease AND task.state = held.state
    RETURNING task.id, task.state, held.nr, {IS_COPY} AS is_copy
)
{FOLLOWERS_PLACEHOLDER}
SELECT nr, state, is_copy FROM settled
"""


def settle(execute: Execute, worker: UUID, endings: Sequence[Ending], *, max_interrupted: int) -> list[SettleResult]:
    """Write the outcomes of many runs, and return the results in the order of `endings`.

    Each task becomes completed, pending, held, dead or canceled. The same statement counts the failure, interruption or
    snooze.

    Args:
        max_interrupted: the number of interruptions that makes a task DEAD.
    """
    statement, parameters = _statement_for_successes(endings) or _statement_for_any_outcomes(endings)
    statement, followers = with_followers(statement, "SELECT id, state FROM settled")
    rows = execute(statement, parameters | followers | {"worker": worker, "max_interrupted": max_interrupted})
    results: list[SettleResult | None] = [None] * len(endings)
    for number, state, _ in rows:
        results[number - 1] = _SETTLED[state]
    resolve_originals(execute, [endings[number - 1].id for number, _, is_copy in rows if is_copy])
    if len(rows) < len(endings):
        return _resolve_unsettled(execute, worker, endings, results)
    return [result for result in results if result is not None]


def _statement_for_successes(endings: Sequence[Ending]) -> tuple[str, dict[str, Any]] | None:
    """Return the fast statement and its parameters, or None if any run did not return a plain JSON value."""
    now = monotonic()
    ids, leases, outcomes, durations, ends = zip(*endings, strict=True)
    if (
        {*map(type, outcomes)} != {Completed}
        or None in durations
        or any(outcome.warning or outcome.type_note for outcome in outcomes)
    ):
        return None
    return _COMPLETE, {
        "id": array(ids),
        "lease": array(leases),
        "duration": array([round(seconds * 1e6) for seconds in durations]),
        "ago": array([0 if end is None else round((now - end) * 1e6) for end in ends]),
        "result": array([outcome.result for outcome in outcomes]),
    }


def _statement_for_any_outcomes(endings: Sequence[Ending]) -> tuple[str, dict[str, Any]]:
    now = monotonic()
    columns = zip(*[_ending_to_row(ending, now) for ending in endings], strict=True)
    return _SETTLE, dict(zip(_COLUMNS, map(array, columns), strict=True))


_SETTLED = {state.value: SettleResult(state) for state in State}
_COLUMNS = ("id", "lease", "verb", "seconds", "ago", "delay", "result", "class", "message", "traceback", "fingerprint")


def _ending_to_row(ending: Ending, now: float) -> tuple[Any, ...]:
    outcome, seconds_ago = ending.outcome, 0.0 if ending.ended is None else now - ending.ended
    if isinstance(outcome, Completed):  # fast path for the most common outcome
        times = None if ending.seconds is None else f"{ending.seconds:f}", f"{seconds_ago:f}"  # faster than `repr()`
        return (
            ending.id,
            ending.lease,
            "complete",
            *times,
            None,
            outcome.result,
            None,
            outcome.reason,
            None,
            outcome.type_note,
        )
    error: Error | None = None
    delay: float | None = None
    match outcome:
        case Failed() | TimedOut():
            error, delay = outcome.error, None if outcome.keeps_attempt else outcome.delay
            if outcome.is_requested or error.fingerprint.startswith(EXPECTED):
                error = replace(error, fingerprint=error.fingerprint + REQUESTED)
        case Interrupted(is_counted=False):
            return ending.id, ending.lease, HandedBack.verb, ending.seconds, seconds_ago, *[None] * 6
        case Discarded() | Interrupted():
            error = outcome.error
        case CalledOff(reason=message) | HandedBack(line=str(message)):
            verb = "hold" if isinstance(outcome, HandedBack) else outcome.verb
            return ending.id, ending.lease, verb, ending.seconds, seconds_ago, None, None, None, message, None, None
        case HandedBack():
            delay = outcome.delay or None
        case _:
            verb, delay, line = outcome.verb, outcome.delay, outcome.limit_keys
            return ending.id, ending.lease, verb, ending.seconds, seconds_ago, delay, None, None, line, None, None
    error_columns = (error.class_path, error.message, error.traceback, error.fingerprint) if error else (None,) * 4
    return ending.id, ending.lease, outcome.verb, ending.seconds, seconds_ago, delay, None, *error_columns


#: Completes a single task. Django's connections plan each statement anew, so this one is as simple as possible. The
#: state is compared as an expression, so that the planner uses the primary key and not the index of running tasks.
_COMPLETE_ONE = """/* dhara:settle */
UPDATE dhara_task AS task
SET state = 'COMPLETED', lease_until = NULL, result = %(result)s, finished_at = statement_timestamp(),
    attempted_at = statement_timestamp() - %(duration)s::interval,
    started_at = CASE WHEN started_at IS DISTINCT FROM attempted_at THEN started_at
                      ELSE statement_timestamp() - %(duration)s::interval END
WHERE task.id = %(id)s AND task.lease = %(lease)s AND task.worker_id = %(worker)s AND task.state || '' = 'RUNNING'
"""
#: Text instead of a boolean, because a `DirectStatement` can return nothing else.
_KIND = f"CASE WHEN {IS_COPY} THEN 'copy' ELSE 'task' END"


def settle_in_transaction(execute: Execute, worker: UUID, ending: Ending) -> State:
    """Mark a running task as completed, in the open transaction of `execute`'s connection.

    If another transaction has the task's row locked, this waits for it. Such locks are only held for a moment.

    Raises:
        LeaseLost: the run has lost its lease. The caller must roll back.
    """
    outcome = ending.outcome
    is_plain = isinstance(outcome, Completed) and not outcome.warning and not outcome.type_note
    complete = _complete_one if is_plain else _lock_and_settle
    if not complete(execute, worker, ending):
        raise LeaseLost(
            f"task {ending.id} no longer belongs to this run (lease {ending.lease}); its work is rolled back"
        )
    return State.COMPLETED


def _complete_one(execute: Execute, worker: UUID, ending: Ending) -> bool:
    assert isinstance(ending.outcome, Completed)
    statement = f"""WITH settled AS ({_COMPLETE_ONE} RETURNING id, state, {_KIND} AS kind) {FOLLOWERS_PLACEHOLDER}
SELECT kind FROM settled"""
    statement, followers = with_followers(statement, "SELECT id, state FROM settled")
    parameters = {
        "id": ending.id,
        "lease": ending.lease,
        "worker": worker,
        "result": ending.outcome.result,
        "duration": f"{ending.seconds or 0:f} s",
    }
    if followers:
        rows = execute(statement, parameters | followers)
    else:
        rows = execute(DirectStatement(f"{_COMPLETE_ONE} RETURNING {_KIND}"), parameters)
    resolve_originals(execute, [ending.id for (kind,) in rows if kind == "copy"])
    return bool(rows)


def _lock_and_settle(execute: Execute, worker: UUID, ending: Ending) -> bool:
    # `settle` skips locked rows, so take the lock first.
    previous_states = execute("SELECT state FROM dhara_task WHERE id = %(id)s FOR NO KEY UPDATE", {"id": ending.id})
    [result] = settle(execute, worker, [ending], max_interrupted=1)
    return result.state is State.COMPLETED and (State.RUNNING,) in previous_states


#: Finds runs that this worker has already settled, although it never received the database's response. Only the worker
#: or a rescue can end a run, and a rescue inserts a LOST attempt with the run's lease number. So if the task is not
#: running, still has that lease number, and has no LOST attempt for it, this worker must have settled the run. The
#: caller compares the lease numbers.
_READ_BACK = """/* dhara:read_back */
SELECT task.id, task.lease, task.state
FROM dhara_task AS task WHERE id = ANY (%(id)s::uuid[])
  AND NOT EXISTS (SELECT FROM dhara_attempt AS attempt
                  WHERE attempt.task_id = task.id AND attempt.lease = task.lease AND attempt.ended = 'LOST' OFFSET 0)
  AND coalesce(task.worker_id = %(worker)s, true)
"""


def _resolve_unsettled(
    execute: Execute, worker: UUID, endings: Sequence[Ending], results: Sequence[SettleResult | None]
) -> list[SettleResult]:
    """Determine why the settle statement updated no row for some of the runs.

    Either another transaction has the row locked, or an earlier statement has settled the run, or the run has lost its
    lease.
    """
    unsettled_endings = [ending for ending, result in zip(endings, results, strict=True) if result is None]
    parameters = {"id": [ending.id for ending in unsettled_endings], "worker": worker}
    stored_results = {
        (id_, lease): SettleResult(None if state == State.RUNNING else State(state))
        for id_, lease, state in execute(_READ_BACK, parameters)
    }
    return [
        result or stored_results.get((ending.id, ending.lease), SettleResult(None, refused=True))
        for ending, result in zip(endings, results, strict=True)
    ]
