"""Advances flows after tasks have ended: updates their links, and releases or cancels the waiting tasks."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from time import monotonic
from uuid import UUID

from django_dhara.database.sql import Execute
from django_dhara.database.tuning import JIT_ROWS
from django_dhara.flows import links
from django_dhara.flows.cycles import parts_in_cycles
from django_dhara.flows.release import break_cycles, release
from django_dhara.flows.waits import wake_answered
from django_dhara.lifecycle.expire import DecidedTask

#: The maximum number of tasks per statement.
BATCH = 1000


class Advance:
    """Tracks the remaining work of updating links and releasing or canceling waiting tasks.

    The work is done one statement at a time, because a cancellation can spread to any number of tasks. The object is
    truthy while there is more to do.

    Args:
        ended: the ids of tasks and task sets that may have ended.
        waiters: the ids of waiting tasks whose dependencies may now be met.
        execute_large: if given, it runs the statements that have more than `JIT_ROWS` ids.
    """

    def __init__(
        self, ended: Iterable[UUID] = (), waiters: Iterable[UUID] = (), *, execute_large: Execute | None = None
    ) -> None:
        self._execute_large = execute_large
        self.ended, self.waiters = set(ended), set(waiters)
        #: The parents (task sets or tasks) of members and subtasks that have just succeeded. A success changes the
        #: parent's status only if none of its other members or subtasks is unfinished.
        self.progressed: set[UUID] = set()
        #: Suspended tasks whose wait may be over; see `flows/waits.py`.
        self.suspended: set[UUID] = set()
        #: The parts of canceled jobs that the sweep has found. The caller cancels them.
        self.late_parts: list[UUID] = []
        #: Tasks that were released or canceled but have not been returned by `run()` yet, for example because a later
        #: statement failed.
        self.decided: list[DecidedTask] = []

    def __bool__(self) -> bool:
        return self._has_statements or bool(self.decided)

    @property
    def _has_statements(self) -> bool:
        return bool(self.ended or self.progressed or self.waiters or self.suspended)

    def step(self, execute: Execute) -> list[DecidedTask]:
        """Run the next SQL statement. If it fails, the periodic sweep does the work later."""
        if self.waiters:
            decided_tasks = release(*self._pop_batch(execute, self.waiters))
            self.ended.update(task.id for task in decided_tasks if task.reason)
            return decided_tasks
        if self.suspended:
            return wake_answered(*self._pop_batch(execute, self.suspended))
        if self.ended:
            self.mark(*self._pop_batch(execute, self.ended))
        else:
            self.mark(*self._pop_batch(execute, self.progressed), if_done=True)
        return []

    def mark(self, execute: Execute, ids: list[UUID], *, just_ended: bool = True, if_done: bool = False) -> None:
        """Call `links.mark`, and queue the resulting work for the next steps."""
        owners, has_more = links.mark(execute, ids, just_ended=just_ended, if_done=if_done)
        self.ended.update(ids if has_more else ())
        for owner, kind, _, has_succeeded in owners:
            if kind == "PART":
                (self.progressed if has_succeeded else self.ended).add(owner)
            elif kind == "AFTER":
                self.waiters.add(owner)
            elif kind == "CALL":
                self.suspended.add(owner)

    def break_cycles(self, execute: Execute, ids: list[UUID]) -> None:
        """Cancel the subtasks in any dependency cycle reachable from these tasks, and queue the follow-up work."""
        if ids and (parts := parts_in_cycles(self._execute_for(execute, ids), ids)):
            canceled_tasks = break_cycles(self._execute_for(execute, parts), parts)
            self.decided += canceled_tasks
            self.ended.update(task.id for task in canceled_tasks)

    def run(self, execute: Execute, seconds: float = float("inf")) -> list[DecidedTask]:
        """Run statements until there is no work left or `seconds` have passed."""
        deadline = monotonic() + seconds
        while self._has_statements and monotonic() < deadline:
            self.decided += self.step(execute)
        decided_tasks, self.decided = self.decided, []
        return decided_tasks

    def _pop_batch(self, execute: Execute, ids: set[UUID]) -> tuple[Execute, list[UUID]]:
        batch = list(islice(ids, BATCH))
        ids.difference_update(batch)
        return self._execute_for(execute, batch), batch

    def _execute_for(self, execute: Execute, ids: list[UUID]) -> Execute:
        return self._execute_large if self._execute_large and len(ids) > JIT_ROWS else execute
