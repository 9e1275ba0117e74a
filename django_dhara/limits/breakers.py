"""The state of a `Breaker`'s keys, and how the outcomes of runs change it.

A key is *closed* (tasks start as usual), *open* (only probes start) or *recovering* (closed, but with a growing number
of permits). Only a key that has failed has a row, so successes write nothing. Workers change a row with optimistic
locking, which also tells exactly one of them that the key has opened or closed.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from datetime import UTC, datetime, timedelta
from hashlib import blake2b
from typing import Any, NamedTuple
from uuid import UUID

import psycopg

from django_dhara.database.sql import Execute, FrequentStatement, array
from django_dhara.durations import jitter
from django_dhara.states import Error
from django_dhara.telemetry import log_lines

#: The number of tasks that must fail in a row for a key to open, and of probes that must pass for it to close.
THRESHOLD = 5
#: The number of probes that must fail in a row before the breaker gives up on any task.
FAILED_PROBES = 3
#: The pause between probes is this share of the time for which the key has been open, within these bounds.
PAUSE_SHARE, MIN_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 0.1, 1.0, 600.0
#: A running probe holds up the next one for as long as the key had been open, but at least this long, and at most for
#: the longest pause. This limits how many threads hang.
MIN_HANG_SECONDS = 30.0
#: A recovering key starts with two permits. A success doubles them, at most once per `STEP`, up to `MAX_PERMITS`. The
#: recovery also ends if no step follows for `IDLE`, or for three times the duration of the last step's run.
STEP, MAX_PERMITS, IDLE = timedelta(seconds=1), 1024, timedelta(minutes=5)
#: How long a row is kept after its last change: while the key is failing, and otherwise.
KEEP_FAILING, KEEP_HEALTHY = timedelta(days=7), timedelta(hours=2)


class RunResult(NamedTuple):
    """What one run says about a key. Some runs say nothing, such as those that raise another error."""

    task_id: UUID
    #: Unix time on the database's clock.
    claimed_at: float
    is_probe: bool
    has_succeeded: bool
    has_ended_task: bool
    #: Whether the run has stored a step and then begun to wait. That step may or may not have called the service.
    has_progressed: bool = False
    #: Whether the function has raised `Snooze`, and not because of an error that counts for this breaker.
    has_snoozed: bool = False
    #: The run's error, if it counts for this breaker.
    error: Error | None = None
    #: The run's lease number, if no other task of the key can overtake this one. Each of its failures then counts.
    fifo_lease: int | None = None


class BreakerState(NamedTuple):
    """A row of `dhara_breaker`; the model `BreakerKey` describes the fields. The default stands for a missing row."""

    version: int = 0
    streak: tuple[str, ...] = ()
    failing_since: datetime | None = None
    error_classes: tuple[str, ...] = ()
    fingerprint: str = ""
    task_id: str | None = None
    opened_at: datetime | None = None
    closed_at: datetime | None = None
    due_at: datetime | None = None
    passed_probes: int = 0
    failed_probes: int = 0
    permits: int | None = None
    recovers_until: datetime | None = None

    @property
    def error_class(self) -> str:
        return self.error_classes[0] if self.error_classes else ""

    def permits_at(self, now: datetime) -> int | None:
        """Return how many tasks may run at once, or None unless the key is recovering."""
        return self.permits if self.recovers_until and now < self.recovers_until else None

    def open_seconds(self, now: datetime) -> float:
        return (now - self.opened_at).total_seconds() if self.opened_at else 0.0

    def pause_seconds(self, now: datetime) -> float:
        return min(max(self.open_seconds(now) * PAUSE_SHARE, MIN_PAUSE_SECONDS), MAX_PAUSE_SECONDS)

    def next_probe(self, last_claim: datetime | None, *, is_running: bool, lane: str = "") -> datetime:
        """Return when an open key allows its next probe.

        A probe's outcome moves `due_at`. A later claim under the key is therefore a probe that is running or was lost.

        Args:
            lane: identifies the waiting tasks. For each probe, each lane draws a delay of up to 0.1 s, so all have the
                same chance to be first, whatever their priority.
        """
        assert self.due_at is not None
        due_at = self.due_at
        if last_claim and last_claim >= due_at:
            hang = min(max(self.open_seconds(last_claim), MIN_HANG_SECONDS), MAX_PAUSE_SECONDS)
            due_at = last_claim + timedelta(seconds=hang if is_running else self.pause_seconds(last_claim))
        draw = int.from_bytes(blake2b(f"{lane} {due_at}".encode(), digest_size=2).digest()) / 2**16 if lane else 0.0
        return due_at + timedelta(seconds=0.1 * draw)

    def is_probe(self, run: RunResult) -> bool:
        """Return whether the run is a probe of the current outage."""
        return run.is_probe and self.opened_at is not None and run.claimed_at > self.opened_at.timestamp()

    def confirms_outage(self, run: RunResult) -> bool:
        """Return whether the breaker may give up on tasks, now that this state includes the run."""
        return self.is_probe(run) and run.error is not None and self.failed_probes >= FAILED_PROBES

    def after(self, run: RunResult, now: datetime) -> BreakerState:
        """Return the state after a run has ended. A run from before the key opened or closed changes neither."""
        if self.opened_at:
            return self._after_probe(run, now) if self.is_probe(run) else self._with_class(run.error)
        if self.closed_at and run.claimed_at < self.closed_at.timestamp():
            return self
        if self._proves_service(run) or run.has_snoozed:
            return self._step(run, now)._replace(streak=(), failing_since=None)
        if run.has_progressed:
            return self._step(run, now)
        return self._after_failure(run, now) if run.error else self

    def _proves_service(self, run: RunResult) -> bool:
        """Progress is a success if the task has just failed, since it has then got past the step that failed."""
        return run.has_succeeded or (run.has_progressed and str(run.task_id) in f"{self.streak} {self.task_id}")

    def _after_probe(self, run: RunResult, now: datetime) -> BreakerState:
        has_passed = not run.error and (run.has_progressed or run.has_snoozed)
        passed = 0 if run.error else self.passed_probes + has_passed
        if self._proves_service(run) or passed >= THRESHOLD:
            closed = self._with_permits(2, run, now)._replace(opened_at=None, closed_at=now)
            return closed._replace(streak=(), failing_since=None, passed_probes=0, failed_probes=0)
        failed = self._count_failed_probe(run) if run.error else 0 if has_passed else self.failed_probes
        # A task that has moved on without an answer, such as a canceled one, has probably not met a broken service.
        has_moved_on = has_passed or (run.has_ended_task and not run.error)
        pause = max(0.0 if has_moved_on else self.pause_seconds(now) * jitter.uniform(0.9, 1), MIN_PAUSE_SECONDS)
        due_at = now + timedelta(seconds=pause)
        return self._with_error(run)._replace(due_at=due_at, passed_probes=passed, failed_probes=failed)

    def _count_failed_probe(self, run: RunResult) -> int:
        """After a long time without probes, a full count starts again.

        A partial count goes on, because every probe is late if workers run only now and then.
        """
        is_late = self.due_at is not None and run.claimed_at > self.due_at.timestamp() + MAX_PAUSE_SECONDS
        return 1 if is_late and self.failed_probes >= FAILED_PROBES else min(self.failed_probes + 1, FAILED_PROBES)

    def _after_failure(self, run: RunResult, now: datetime) -> BreakerState:
        if (entry := f"{run.task_id} {run.fifo_lease or ''}".strip()) in self.streak:
            return self._with_class(run.error)
        state = self._with_error(run)._replace(streak=(*self.streak, entry), failing_since=self.failing_since or now)
        if len(state.streak) < THRESHOLD:
            return state
        first_probe = now + timedelta(seconds=MIN_PAUSE_SECONDS)
        return state._replace(opened_at=now, due_at=first_probe, permits=None, recovers_until=None)

    def _step(self, run: RunResult, now: datetime) -> BreakerState:
        permits = self.permits_at(now)
        if permits is None:
            return self._replace(permits=None)
        if self.due_at and run.claimed_at >= (self.due_at - STEP).timestamp() and now >= self.due_at:
            return self._with_permits(2 * permits, run, now)
        return self

    def _with_permits(self, permits: int, run: RunResult, now: datetime) -> BreakerState:
        until = now + max(IDLE, 3 * timedelta(seconds=now.timestamp() - run.claimed_at))
        return self._replace(
            permits=permits if permits <= MAX_PERMITS else None, due_at=now + STEP, recovers_until=until
        )

    def _with_error(self, run: RunResult) -> BreakerState:
        if run.error is None:
            return self
        classes = (*dict.fromkeys([run.error.class_path, *self.error_classes]),)[:10]
        return self._replace(error_classes=classes, fingerprint=run.error.fingerprint, task_id=str(run.task_id))

    def _with_class(self, error: Error | None) -> BreakerState:
        classes = (*dict.fromkeys([*self.error_classes, error.class_path]),)[:10] if error else self.error_classes
        return self._replace(error_classes=classes)


_READ = FrequentStatement("""/* dhara:breakers */
SELECT to_json(statement_timestamp())::text, (
    SELECT json_object_agg(asked.key, known) FROM unnest(%(key)s::text[]) AS asked(key)
    CROSS JOIN LATERAL (SELECT * FROM dhara_breaker WHERE key = asked.key AND backend = %(backend)s OFFSET 0) AS known
)::text
""")


def read(execute: Execute, backend: str, keys: Collection[str]) -> tuple[datetime, dict[str, BreakerState]]:
    """Return the database's time, and the state of those keys that have a row."""
    try:
        [[now, rows]] = execute(_READ, {"backend": backend, "key": array([*keys])})
    except psycopg.errors.InsufficientPrivilege as error:
        log_lines.BREAKER_UNUSABLE.log_throttled("", reason=error)
        return datetime.now(UTC), {}
    states = {key: _to_state(row) for key, row in json.loads(rows or "{}").items()}
    return datetime.fromisoformat(json.loads(now)), states


def _to_state(row: dict[str, Any]) -> BreakerState:
    row |= {name: row[name] and datetime.fromisoformat(row[name]) for name in _TIMES}
    row |= {name: tuple(row[name]) for name in ("streak", "error_classes")}
    return BreakerState(**{name: row[name] for name in BreakerState._fields if row.get(name) is not None})


_TIMES = ("failing_since", "opened_at", "closed_at", "due_at", "recovers_until")
_COLUMNS = ", ".join(("key", "backend", "kept_until", *BreakerState._fields))
_WRITE = f"""/* dhara:change_breakers */
INSERT INTO dhara_breaker AS known ({_COLUMNS})
SELECT {_COLUMNS} FROM jsonb_populate_recordset(NULL::dhara_breaker, %(rows)s::jsonb) ORDER BY key
ON CONFLICT (key, backend) DO UPDATE
SET {", ".join(f"{name} = excluded.{name}" for name in (*BreakerState._fields, "kept_until"))}
WHERE known.version = excluded.version - 1
RETURNING key
"""


def write(execute: Execute, backend: str, states: Mapping[str, BreakerState], now: datetime) -> set[str] | None:
    """Store new states. Return the keys that were skipped because their rows have changed, or None without access."""
    rows = [
        state._asdict()
        | {"key": key, "backend": backend, "version": state.version + 1}
        | {"kept_until": now + (KEEP_FAILING if state.streak else KEEP_HEALTHY)}
        for key, state in states.items()
    ]
    try:
        written = execute(_WRITE, {"rows": json.dumps(rows, default=datetime.isoformat)}) if rows else ()
    except psycopg.errors.InsufficientPrivilege as error:
        log_lines.BREAKER_UNUSABLE.log_throttled("", reason=error)
        return None
    return states.keys() - {key for (key,) in written}


_TRY_NOW = """/* dhara:try_now */
UPDATE dhara_breaker SET due_at = statement_timestamp(), version = version + 1
WHERE backend = %(backend)s AND opened_at IS NOT NULL AND key = ANY (ARRAY(
    SELECT key FROM dhara_breaker
    WHERE backend = %(backend)s AND opened_at IS NOT NULL AND %(key)s IN (key, split_part(key, E'\\t', 1))
    ORDER BY key FOR NO KEY UPDATE))
RETURNING key
"""


def try_now(execute: Execute, backend: str, key: str) -> list[str]:
    """Allow a probe at once for this key, or for all keys if it is a breaker's name. Return those that are open."""
    return [key for (key,) in execute(_TRY_NOW, {"backend": backend, "key": key})]
