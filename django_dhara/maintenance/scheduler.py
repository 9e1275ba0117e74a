"""Enqueues recurring tasks when they are due. Every worker does this between claims, so no leader is needed."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any

from django_dhara.conf import Options
from django_dhara.database.sql import Execute
from django_dhara.encoding import payload
from django_dhara.errors import DharaError
from django_dhara.limits.keys import line_of
from django_dhara.run.announcements import announce_new_tasks
from django_dhara.schedules import define, renames, tick, zone_change
from django_dhara.schedules.tick import DueSchedule
from django_dhara.tasks import Task, registry
from django_dhara.telemetry import log_lines
from django_dhara.worker.service import Service

if TYPE_CHECKING:
    from django_dhara.backend import DharaBackend

#: The maximum number of schedules per statement. The worker claims tasks between batches.
BATCH = 500
#: How often to poll for changed schedules. This does not delay the schedules that are already loaded, because the
#: worker wakes up when the next one is due.
SCHEDULE_POLL_SECONDS = 10.0
#: How long to pause if none of the due schedules could be advanced, for example because another transaction has locked
#: them.
LOCKED_SECONDS = 0.5
#: How long to wait before checking again whether another thread has computed a schedule's limit keys.
COMPUTING_SECONDS = 0.05


class Scheduler(Service):
    """Saves the schedules declared in code, and enqueues a task for each slot (scheduled time) that is due.

    Args:
        run_on_signal_thread: a callback that runs user code on another thread.
    """

    def __init__(self, backend: DharaBackend, options: Options, run_on_signal_thread: Callable[..., None]) -> None:
        self._backend, self._options, self._run_on_signal_thread = backend, options, run_on_signal_thread
        #: The table's file when the schedules were saved. `flush` replaces it, whereas removing a schedule does not.
        self._file: int | None = None
        #: The paths of functions that this process has not imported. Their schedules are left to other workers.
        self._unknown: set[str] = set()
        #: The limit keys of due schedules whose `per` is a callable; None until they are computed.
        self._limit_keys: dict[DueSchedule, str | None] = {}

    def tick(self, execute: Execute) -> None:
        """Enqueue the tasks for one batch of due schedules. If more are due, the next batch follows immediately."""
        self._unknown = {path for path in self._unknown if registry.known(path) is None}
        now, due_at, file = tick.next_due_time(execute, self._backend.alias, self._unknown)
        if file != self._file:
            self._save_declared_schedules(execute)
            self._file = file
            now, due_at, _ = tick.next_due_time(execute, self._backend.alias, self._unknown)
        wait = SCHEDULE_POLL_SECONDS if due_at is None else (due_at - now).total_seconds()
        if wait <= 0:
            wait = self._enqueue_due_slots(execute, now)
            self.is_waiting = wait < LOCKED_SECONDS
        else:
            self._limit_keys, self.is_waiting = {}, False
            # Apply task renames even when no schedule is due. Otherwise a renamed schedule could still fire under its
            # old name, because the row with the old name is not paused.
            renames.apply_renames(execute, self._backend.alias)
        self.due_at = monotonic() + min(wait, SCHEDULE_POLL_SECONDS)

    def _save_declared_schedules(self, execute: Execute) -> None:
        try:
            define.write_declared(execute, self._backend.alias)
        except DharaError as error:
            log_lines.SCHEDULE_REFUSED.log(reason=error)
        zone_change.move_slots(execute, self._backend.alias)

    def _enqueue_due_slots(self, execute: Execute, now: datetime) -> float:
        """Enqueue the tasks for one batch of due schedules, and return the seconds until the next attempt."""
        alias = self._backend.alias
        schedules = tick.due_schedules(execute, alias, now, limit=BATCH, unknown=self._unknown)
        known_schedules = [schedule for schedule in schedules if registry.known(schedule.function) is not None]
        paths = {schedule.function for schedule in schedules} - {schedule.function for schedule in known_schedules}
        self._unknown |= paths  # until an import shows that this worker can run them
        self._run_on_signal_thread(*(partial(_try_import_function, path) for path in paths))
        current_schedules = renames.exclude_renamed(execute, alias, known_schedules)
        ready_schedules = self._get_ready_schedules(current_schedules)
        started_tasks, has_advanced = tick.start_due_slots(execute, alias, self._options, now, ready_schedules)
        if started_tasks:
            self._run_on_signal_thread(*announce_new_tasks(execute, self._backend, self._options, started_tasks))
        if has_advanced or not schedules or len(known_schedules) < len(schedules):
            return 0.0
        return COMPUTING_SECONDS if len(ready_schedules) < len(current_schedules) else LOCKED_SECONDS

    def _get_ready_schedules(self, schedules: list[DueSchedule]) -> dict[DueSchedule, str | None]:
        """Return the schedules that can be enqueued now, each mapped to its precomputed limit keys or None.

        If a limit's `per` is a callable, it is user code and must not run on the control loop. Another thread calls it,
        and the schedule stays due until the result is available.
        """
        ready_schedules: dict[DueSchedule, str | None] = {}
        for schedule in schedules:
            task: Any = registry.known(schedule.function)
            if not any(callable(limit.per) for limit in getattr(task, "limits", ())):
                ready_schedules[schedule] = None
            elif self._limit_keys.get(schedule) is not None:
                ready_schedules[schedule] = self._limit_keys[schedule]
            elif schedule not in self._limit_keys:
                self._limit_keys[schedule] = None
                self._run_on_signal_thread(partial(_compute_limit_keys, self._limit_keys, task, schedule))
        return ready_schedules


def _compute_limit_keys(limit_keys: dict[DueSchedule, str | None], task: Task, schedule: DueSchedule) -> None:
    try:
        call = payload.read(schedule.payload)
        limit_keys[schedule] = line_of(task, call.args, call.kwargs, types=call.types)
    except BaseException:  # noqa: BLE001 - the run calls `per` again, and records the error on the task
        limit_keys[schedule] = ""


def _try_import_function(path: str) -> None:
    with suppress(Exception):  # a worker that can import the function will run the schedule
        registry.resolve(path)
