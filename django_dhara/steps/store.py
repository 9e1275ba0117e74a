"""Stores the steps of a run in PostgreSQL, on the connection of the task's function."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django.db import connections, transaction

from django_dhara.database import sql
from django_dhara.database.transactions import is_test
from django_dhara.errors import LeaseLost
from django_dhara.lifecycle.claim import MUST_NOT_START
from django_dhara.limits import batch_tokens
from django_dhara.models import PAUSED
from django_dhara.states import StepKind, StepState
from django_dhara.steps import calls as called_tasks
from django_dhara.steps.records import CalledTask, Record
from django_dhara.tasks import registry
from django_dhara.tasks.backends import Backend

if TYPE_CHECKING:
    from django_dhara.results import TaskResult
    from django_dhara.tasks import Call
    from django_dhara.tasks.limits import Rate

_SELECT = """/* dhara:step_read */
SELECT kind, name, state, value, types, tasks, date_part('epoch', deadline - statement_timestamp()), coalesce(lease, 0)
FROM dhara_step WHERE task_id = %(task)s"""
_LOAD = f"{_SELECT} AND NOT (kind = 'MESSAGE' AND state = 'SENT' AND lease IS NULL)"
_READ = f"{_SELECT} AND kind = %(kind)s AND name = %(name)s"

#: SQL for whether the queue, the function, a limit or a limit key of the row `task` is paused.
_IS_PAUSED = f"""{MUST_NOT_START["is_paused"]}
    OR EXISTS (SELECT FROM dhara_queue WHERE backend = %(backend)s AND name = task.queue AND paused_at IS NOT NULL)
    OR EXISTS (SELECT FROM unnest(string_to_array(task.line, E'\\n')) AS key CROSS JOIN LATERAL (
        SELECT FROM dhara_override WHERE backend = %(backend)s AND NOT is_function AND name = split_part(key, E'\\t', 1)
        AND value IN ('', split_part(key, E'\\t', 2)) AND {PAUSED} OFFSET 0) AS pause)"""
_CHECK_PAUSE = f"/* dhara:step_pause */ SELECT 1 FROM dhara_task AS task WHERE id = %(task)s AND ({_IS_PAUSED})"

#: Every write selects from this CTE, which is empty unless the run still owns its task.
#:
#: The lock lasts until the commit. It is weak enough not to delay a renewal, a cancellation or a rescue, but claims
#: skip the row. So the next run cannot start, and load the steps, while a step of this run is about to commit. If the
#: worker freezes before it commits, the timeout ends its session, so that the task can be claimed again.
_OWNED = """owned AS MATERIALIZED (
    SELECT id, lease, queue, function, line,
           CASE WHEN %(idle_timeout)s::text IS NOT NULL
                THEN set_config('idle_in_transaction_session_timeout', %(idle_timeout)s::text, true) END
    FROM dhara_task WHERE id = %(task)s AND lease = %(lease)s AND worker_id = %(worker)s AND state || '' = 'RUNNING'
    FOR KEY SHARE
)"""
_RESULT = f"SELECT EXISTS (SELECT FROM changed), {_IS_PAUSED} FROM owned AS task"
_INSERT = f"""/* dhara:step_insert */
WITH {_OWNED}, changed AS (
    INSERT INTO dhara_step (task_id, lease, kind, name, state, value, types, tasks, deadline, started_at, ended_at)
    SELECT id, lease, %(kind)s, %(name)s, %(state)s::text, %(value)s, %(types)s, %(tasks)s,
           statement_timestamp() + %(seconds_left)s::interval, statement_timestamp() - %(seconds)s::interval,
           CASE WHEN %(state)s::text <> 'OPEN' THEN statement_timestamp() END
    FROM owned ON CONFLICT DO NOTHING RETURNING 1
)
{_RESULT}"""
#: A sender changes the same row under the same condition, so a message and a timeout cannot both take effect. Comparing
#: the value ensures that a cursor only moves from the position that this run has read.
_UPDATE = f"""/* dhara:step_update */
WITH {_OWNED}, changed AS (
    UPDATE dhara_step
    SET state = %(state)s::text, value = %(value)s, types = %(types)s, lease = owned.lease, wakes = false,
        ended_at = CASE WHEN %(state)s::text <> 'OPEN' THEN coalesce(ended_at, statement_timestamp()) END
    FROM owned WHERE task_id = %(task)s AND kind = %(kind)s AND name = %(name)s
                     AND state || '' = %(old_state)s AND value IS NOT DISTINCT FROM %(old_value)s
    RETURNING 1
)
{_RESULT}"""
#: This waits if the row is locked. Skipping it could make a task DEAD only because its lease was being renewed.
_RESET_BUDGETS = """/* dhara:step_budgets */
UPDATE dhara_task SET failures = 0, lost = 0, interrupted = 0
WHERE id = %(task)s AND lease = %(lease)s AND state || '' = 'RUNNING' RETURNING 1"""


class DatabaseSteps:
    """A `StepStore` for the run `lease` of a task."""

    def __init__(self, backend: Backend, task: UUID, lease: int, worker: UUID) -> None:
        self._backend, self._task, self._database = backend, task, backend.settings.database
        self._execute = sql.on(self._database)
        self._run: dict[str, Any] = {"task": task, "lease": lease, "worker": worker}
        self._run |= {"backend": backend.alias, "renames": registry.renames_as_json()}
        self.is_paused = False

    def atomic(self) -> AbstractContextManager[object]:
        return transaction.atomic(using=self._database)

    def load(self) -> list[Record]:
        return _to_records(self._execute(_LOAD, self._run))

    def read(self, kind: StepKind, name: str) -> Record | None:
        rows = self._execute(_READ, {"task": self._task, "kind": kind.value, "name": name})
        return _to_records(rows)[0] if rows else None

    def insert(self, record: Record, *, seconds: float = 0.0) -> bool:
        seconds_left = None if record.seconds_left is None else f"{record.seconds_left:f} s"
        return self._write(_INSERT, record, tasks=record.tasks, seconds_left=seconds_left, seconds=f"{seconds:f} s")

    def update(self, old: Record, new: Record) -> bool:
        return self._write(_UPDATE, new, old_state=old.state.value, old_value=old.value)

    def _write(self, statement: str, record: Record, **parameters: Any) -> bool:
        parameters |= {"kind": record.kind.value, "name": record.name, "state": record.state.value}
        parameters |= {"value": record.value, "types": record.types, "idle_timeout": self._idle_timeout()}
        if not (rows := self._execute(statement, self._run | parameters)):
            raise LeaseLost(f"this run of task {self._task} has lost its lease; {record.name!r} was not stored")
        [[is_changed, self.is_paused]] = rows
        return bool(is_changed)

    def _idle_timeout(self) -> str | None:
        """Return the timeout for a step's own transaction. In a TestCase it would apply to the rest of the test."""
        is_own_transaction = len(blocks := connections[self._database].atomic_blocks) == 1 and not is_test(blocks[0])
        return f"{self._backend.settings.lease_seconds * 1000:.0f}" if is_own_transaction else None

    def start_calls(self, name: str, calls: Sequence[Call]) -> list[str]:
        return called_tasks.start(self._backend, self._task, name, calls)

    def read_calls(self, name: str, ids: Sequence[str]) -> list[TaskResult | str] | None:
        return called_tasks.read(self._database, self._task, name, ids)

    def read_arguments(self, name: str, ids: Sequence[str]) -> list[CalledTask | None]:
        return called_tasks.read_arguments(self._database, ids)

    def release_calls(self, name: str) -> None:
        called_tasks.release(self._database, self._task, name)

    def reset_budgets(self) -> bool:
        return bool(self._execute(_RESET_BUDGETS, self._run))

    def check_pause(self) -> None:
        self.is_paused = bool(self._execute(_CHECK_PAUSE, self._run))

    def take_tokens(self, rate: Rate, key: str, most: int, *, prepaid: int) -> batch_tokens.Grant:
        return batch_tokens.take(self._execute, self._backend.alias, rate, key, most, prepaid=prepaid)

    def return_tokens(self, key: str, count: int) -> None:
        batch_tokens.give_back(self._execute, self._backend.alias, key, count)


def _to_records(rows: Sequence[tuple[Any, ...]]) -> list[Record]:
    kinds, states = {kind.value: kind for kind in StepKind}, {state.value: state for state in StepState}
    return [Record(kinds[row[0]], row[1], states[row[2]], *row[3:]) for row in rows]
