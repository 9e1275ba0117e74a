"""Simulates a worker shutdown or a cancellation during a run. See `worker/runs.py` for the real behavior."""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from django_dhara.checkpoints import lease_lost_error
from django_dhara.run.context import Context
from django_dhara.run.state import Run
from django_dhara.run.stops import Stop


@dataclass(slots=True, eq=False)
class SimulatedRun(Run):
    """The state of a task run that is simulated in a test."""

    #: True if the simulated worker has stopped without waiting for the function.
    is_interrupted: bool = False
    #: A callback that raises CancelledError in the running `async def` function. It is set only while such a function
    #: runs, and can be called from any thread.
    cancel_coroutine: Callable[[], object] | None = None
    #: How much time `run_all()` has skipped so far.
    skipped_seconds: float = 0.0

    @property
    def age(self) -> float:
        return super(SimulatedRun, self).age + self.skipped_seconds  # bare super() fails in a dataclass with slots


class BufferedReporter:
    """Buffers a run's progress and checkpoints until the run ends.

    They cannot be written immediately, because the function may report them from any thread.
    """

    def __init__(self) -> None:
        self.progress_text: str | None = None
        self.has_checkpoint = False

    def start(self, run: Run) -> bool:
        return True

    def progress(self, run: Run, text: str) -> None:
        if not run.lost:
            self.progress_text = text

    def log(self, run: Run, line: object) -> None:
        """Do nothing. Tests read log records with `caplog` or `assertLogs()`."""

    def warn(self, run: Run, warning: object) -> None:
        """Do nothing. The warning is in `run.warnings`."""

    def checkpoint(self, run: Run, text: str) -> None:
        if run.lost:
            raise lease_lost_error(run)
        self.has_checkpoint = True


#: The runs in progress. There can be several, because runs can be nested with `InlineBackend`. A context variable would
#: not work here, because the runs must be visible in threads that the task's function starts.
_runs: list[SimulatedRun] = []


def simulate_shutdown(context: Context | None = None, /, *, interrupt: bool = False) -> None:
    """Act as if the worker had just received SIGTERM. Call this while a task runs, for example from a mock.

    `context.stopping` becomes true, and `run_all()` returns after this run.

    Args:
        context: a context from `make_context()`. By default, the task that is running is affected.
        interrupt: act as if `DRAIN_SECONDS` had passed, too. The function is stopped by a CancelledError, and its task
            returns to the queue without using an attempt.

    Raises:
        RuntimeError: no task is running, and no context was given.
    """
    run = _find_run(context, "simulate_shutdown")
    run.stop_reasons |= {Stop.DRAINING}
    if interrupt:
        run.is_interrupted = True
        run.stop_reasons |= {Stop.INTERRUPTED, Stop.LEASE_LOST}
        if run.cancel_coroutine is None:
            raise CancelledError("simulate_shutdown() has interrupted this run")
        run.cancel_coroutine()


def simulate_cancel(context: Context | None = None, /) -> None:
    """Act as if the running task had just been canceled. Call this while a task runs, for example from a mock.

    `context.canceled` becomes true, and an `async def` function gets a CancelledError. The task is COMPLETED if the
    function returns without having seen either, and otherwise CANCELED.

    Args:
        context: a context from `make_context()`, whose function gets no CancelledError. By default, the task that is
            running is affected.

    Raises:
        RuntimeError: no task is running, and no context was given.
    """
    run = _find_run(context, "simulate_cancel")
    if not run.claim.cancel_requested:  # a worker is notified only of the first cancellation request
        run.claim.cancel_requested = True
        run.stop_reasons |= {Stop.CANCELED}
        if run.cancel_coroutine is not None:
            run.cancel_coroutine()


@contextmanager
def running(run: SimulatedRun) -> Iterator[None]:
    """Make `run` the default target of `simulate_shutdown()` and `simulate_cancel()`."""
    _runs.append(run)
    try:
        yield
    finally:
        _runs.remove(run)


def _find_run(context: object, caller: str) -> SimulatedRun:
    if context is None:
        if not _runs:
            raise RuntimeError(
                f"{caller}() was called while no task was running. Call it during run_all(), for example from a mock "
                "that the task uses, or pass it a context from make_context()."
            )
        return _runs[-1]
    run = context._run if isinstance(context, Context) else None  # noqa: SLF001 - the context has no public setters
    if not isinstance(run, SimulatedRun):
        raise TypeError(
            f"{caller}() takes a context from make_context(), or no argument, not {type(context).__name__}. "
            f"As the side effect of a mock, use `lambda *args, **kwargs: {caller}()`."
        )
    return run
