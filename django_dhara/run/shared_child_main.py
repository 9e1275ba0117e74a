"""Runs many coroutines at once in a child process, with the worker's own executor. See `shared_child.py`."""

from __future__ import annotations

import asyncio
import itertools
import sys
from asyncio import CancelledError
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any
from uuid import UUID

from django.urls import get_script_prefix, set_script_prefix

from django_dhara.checkpoints import lease_lost_error
from django_dhara.compat import task_backends
from django_dhara.conf import Options
from django_dhara.errors import LeaseLost, TaskTimeout
from django_dhara.lifecycle import Claim
from django_dhara.run import child_process, cutoff, forks, output, stacks
from django_dhara.run.async_executor import BLOCKED_SECONDS, AsyncExecutor
from django_dhara.run.state import Run, Stop
from django_dhara.telemetry.task_log import Line
from django_dhara.telemetry.task_warnings import TaskWarning

Key = tuple[UUID, int]


class SharedRuns:
    """The coroutines of this child, and their `Reporter`.

    Args:
        send: sends a message to the worker.
        is_sending: whether the current thread is in the middle of a message.
    """

    def __init__(self, send: Callable[..., None], is_sending: Callable[[], bool]) -> None:
        self._send, self._is_sending = send, is_sending
        self._script_prefix = get_script_prefix()
        self._executor: AsyncExecutor | None = None
        self.runs: dict[Key, Run] = {}
        self._checkpoint_numbers = itertools.count()
        self._checkpoint_replies: dict[int, Future[bool]] = {}

    def dispatch(self, kind: str, *values: Any) -> None:
        """Handle a message from the worker."""
        if kind == "run":
            self._start(*values)
        elif kind == "answer":
            self._checkpoint_replies.pop(values[0]).set_result(values[1])
        elif run := self.runs.get(values[0]):
            assert self._executor is not None
            if kind == "stack":
                self._executor.show_stack(run, partial(self._send_stack, run))
            else:
                self._apply_state(self._executor, run, *values[1:])

    def _start(self, claim: tuple[Any, ...], worker: UUID, alias: str, options: Options, lease_ends: float) -> None:
        if self._executor is None:
            set_script_prefix(self._script_prefix)
            bound = options.async_connection_bound
            # No run may wait here, because the worker already counts the time toward its timeout.
            self._executor = AsyncExecutor(
                sys.maxsize, self._on_done, lambda _: forks.exit_process(1), bound, paces=False
            )
            self._executor.call_soon(self._tick)
        run = Run(Claim(*claim), worker, type(task_backends[alias]), alias, options, self, lease_ends)
        run.effects.on_change = partial(self._send, "effects", run.key)
        self.runs[run.key] = run
        self._executor.submit(run)

    def _tick(self) -> None:
        """Show the worker that no function is blocking the event loop."""
        asyncio.get_running_loop().call_later(BLOCKED_SECONDS / 5, self._tick)
        output.check()
        if self.runs:  # an idle child may be exiting, and a send to the closed connection would kill it
            self._send("tick")

    def _apply_state(self, executor: AsyncExecutor, run: Run, reasons: frozenset[Stop], at_risk: bool) -> None:
        was_stopping = run.canceled or run.abandoned
        run.stop_reasons, run.at_risk = reasons, at_risk
        stop = None if was_stopping and not run.abandoned else executor.stop  # a cleanup goes on while there is time
        if run.cutoff is None and (error := _cutoff_error(run)):
            cutoff.cut_off(run, error, stop)
            stacks.run_in_thread(partial(self._confirm_cutoff, run))
        elif run.canceled and not was_stopping:
            executor.stop(run)

    def _confirm_cutoff(self, run: Run) -> None:
        cutoff.wait_until_aborted(run)
        self._send("cut off", run.key)

    def _send_stack(self, run: Run, answer: dict[str, str]) -> None:
        if "stack" in answer:
            self._send("stack", run.key, answer["stack"])

    def _on_done(self, run: Run) -> None:
        output.flush()
        del self.runs[run.key]
        self._send("ended", run.key, *child_process.build_report(run))

    # ------------------------------------------------------------------------------------------ the runs' `Reporter`

    def start(self, run: Run) -> bool:
        """Always return True, because the worker has already recorded the start."""
        return True

    def progress(self, run: Run, text: str) -> None:
        self._send("progress", run.key, text)

    def log(self, run: Run, line: Line) -> None:
        if not self._is_sending():
            self._send("log", run.key, *line)

    def warn(self, run: Run, warning: TaskWarning) -> None:
        self._send("warning", run.key, warning)

    def checkpoint(self, run: Run, text: str) -> None:
        number, is_stored = next(self._checkpoint_numbers), Future[bool]()
        self._checkpoint_replies[number] = is_stored
        self._send("checkpoint", run.key, number, text)
        if not is_stored.result():
            raise lease_lost_error(run)


def _cutoff_error(run: Run) -> BaseException | None:
    if Stop.TIMED_OUT in run.stop_reasons:
        return TaskTimeout(f"the run of task {run.claim.id} has exceeded its timeout of {run.timeout:g} s")
    if Stop.INTERRUPTED in run.stop_reasons:
        return CancelledError("the worker is stopping")
    return LeaseLost(f"this run of task {run.claim.id} has lost its lease, and must stop") if run.lost else None
