"""Builds the signals that a worker sends after the database has accepted an outcome.

The public functions named `..._signals` return the calls that send them, which the signal thread runs. Signals that
have no receivers are skipped.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from dis import opname
from functools import partial
from types import FrameType
from typing import Any, ClassVar
from uuid import UUID
from weakref import WeakSet

from django.dispatch import Signal
from django.utils import timezone

from django_dhara import signals
from django_dhara.access import redaction
from django_dhara.compat import TaskError, task_enqueued, task_finished
from django_dhara.conf import Options
from django_dhara.database import notify
from django_dhara.database.sql import Execute
from django_dhara.encoding.calls import stored_result_of
from django_dhara.encoding.payload import SLOT_KEY
from django_dhara.errors import TaskTimeout
from django_dhara.lifecycle import RescuedTask
from django_dhara.lifecycle.insert import StartedTask
from django_dhara.limits.breakers import BreakerState
from django_dhara.limits.keys import split_key
from django_dhara.models import Task
from django_dhara.results import append_canceled_error, read_results
from django_dhara.run.context import build_run_result
from django_dhara.run.state import Run
from django_dhara.signals import call_while_handling, calls_user_code, has_active_receivers, send_signal
from django_dhara.states import EXPECTED, QUEUED, Discarded, Failed, Outcome, Snoozed, State, TimedOut
from django_dhara.steps.running.steps import FOREVER
from django_dhara.tasks.backends import Backend
from django_dhara.telemetry import counters, log_events, log_lines, log_receivers, tracing
from django_dhara.telemetry.floods import Failure, Floods, log_report, send_report

Call = Callable[[], Any]

#: The maximum number of chained exceptions whose frames are cleared.
MAX_CHAINED_EXCEPTIONS = 100
#: At most this many exceptions keep their frames' local variables while they wait to be passed to signal receivers.
MAX_WITH_LOCALS = 10
#: The error of a task that a rescue has made DEAD.
_WORKER_LOST = "django_dhara.errors.WorkerLost"


class HeldException:
    """Holds the exception of a run until the signal receivers have been called.

    The traceback's frames refer to the function's local variables and to the run. The run does not refer back to the
    exception, which avoids a reference cycle, so both are freed promptly. The control loop must not call `forget`,
    because freeing the local variables can run user code.
    """

    __slots__ = ("__weakref__", "exception")
    _with_locals: ClassVar[WeakSet[HeldException]] = WeakSet()

    def __init__(self, exception: BaseException) -> None:
        self.exception: BaseException | None = exception
        if len(self._with_locals) < MAX_WITH_LOCALS:
            self._with_locals.add(self)
        elif not isinstance(exception, TaskTimeout):  # it would lose the place where it happened
            clear_locals(exception)

    def forget(self) -> None:
        """Drop the exception and clear its frames.

        An exception raised in a `sync_to_async` thread is referenced by its own traceback, so it would not be freed
        unless the frames are cleared.
        """
        exception, self.exception = self.exception, None
        self._with_locals.discard(self)
        if exception is not None:
            clear_locals(exception)


def clear_locals(exception: BaseException) -> None:
    """Clear the local variables in the tracebacks of an exception and its causes. Keep file names and line numbers."""
    chain = [exception]
    with suppress(BaseException):  # reading an exception's attributes can run user code
        for error in chain:  # the list grows as causes are found
            if isinstance(error, TaskTimeout):  # the function that timed out may still be running
                error.__traceback__ = None
            traceback = error.__traceback__
            while traceback is not None:
                _clear_frame(traceback.tb_frame)
                traceback = traceback.tb_next
            group = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
            causes = [cause for cause in (error.__cause__, error.__context__, *group) if cause is not None]
            chain += [cause for cause in causes if cause not in chain][: MAX_CHAINED_EXCEPTIONS - len(chain)]


def _clear_frame(frame: FrameType) -> None:
    """Clear a frame, unless it is still running or belongs to a suspended generator.

    Before Python 3.13, clearing a generator's frame closes the generator.
    """
    if frame.f_lasti < 0 or opname[frame.f_code.co_code[frame.f_lasti]] != "YIELD_VALUE":
        with suppress(RuntimeError):
            frame.clear()


def settled_run_signals(
    run: Run, outcome: Outcome, state: State, raised: HeldException | None = None, floods: Floods | None = None
) -> list[Call]:
    """Return the calls for a run whose task is now in `state`.

    Args:
        raised: the run's exception, if it is held separately from the run.
        floods: the worker's floods. Without them, every failure is reported.
    """
    calls = _build_signal_calls(run, outcome, state, raised or run, floods)
    return [partial(_call_with_log_fields, call, run, outcome, state) for call in calls]


def _build_signal_calls(
    run: Run, outcome: Outcome, state: State, source: Run | HeldException, floods: Floods | None
) -> list[Call]:
    if state is State.COMPLETED:  # by far the most common case
        if not has_active_receivers(task_finished, logging.INFO):
            return []
        return [partial(_send_finished_signals, run, outcome, state, source)]
    calls: list[Call] = []
    if (
        isinstance(outcome, Failed | TimedOut | Discarded)
        and state is not State.CANCELED
        and has_active_receivers(signals.attempt_failed, logging.INFO)
    ):
        send = partial(_send_failure_signals, run, outcome, state, source)
        calls.append(partial(_count_and_call, floods, log_lines.RUNS_FAILED, send))
    if state is State.DEAD and (
        has_active_receivers(task_finished, logging.ERROR) or calls_user_code(signals.task_dead)
    ):
        send = partial(_send_finished_signals, run, outcome, state, source)
        calls.append(partial(_count_and_call, floods, log_lines.TASKS_DEAD, send))
    elif state is State.CANCELED and has_active_receivers(signals.task_canceled, logging.INFO):
        calls.append(partial(_send_finished_signals, run, outcome, state, source))
    return calls


def _call_with_log_fields(call: Call, run: Run, outcome: Outcome, state: State) -> None:
    token = signals.current_log_fields.set(run_log_fields(run, outcome, state))
    scope_token = tracing.error_scope.set(run.error_scope)
    try:
        call()
    finally:
        tracing.error_scope.reset(scope_token)
        signals.current_log_fields.reset(token)


def _count_and_call(floods: Floods | None, event: log_events.Event, send: Call) -> None:
    """Send the signals for the failure that the current log fields describe, and mark it if it is part of a flood."""
    fields = signals.current_log_fields.get()
    if floods and not (event is log_lines.TASKS_DEAD and signals.is_failure_expected()):
        error = fields.get("error_class", _WORKER_LOST), fields.get("fingerprint", _WORKER_LOST)
        is_counted = floods.add(Failure(event, fields["function"], *error), str(fields["task_id"]))
        signals.current_log_fields.set({**fields, "_is_counted": is_counted})  # the caller resets the variable
    send()


def run_log_fields(run: Run, outcome: Outcome, state: State) -> dict[str, Any]:
    """Return the fields that are added to every log event about the end of a run."""
    error = getattr(outcome, "error", None)
    return {
        "task_id": run.claim.id,
        "function": run.claim.function,
        "queue": run.claim.queue,
        "attempt": run.claim.attempt,
        "worker_id": run.worker,
        "duration": 0.0 if run.seconds is None else round(run.seconds, 6),
        "outcome": "cancel" if state is State.CANCELED else outcome.verb,
        "state": state.value,
        "_has_slot": SLOT_KEY in (run.claim.metadata or ""),
        **({"error_class": error.class_path, "fingerprint": error.fingerprint} if error else {}),
        **({"_error_message": error.message} if error and state is State.DEAD else {}),
        **(_step_fields(outcome) if isinstance(outcome, Snoozed) and state in QUEUED else {}),
    }


def _step_fields(outcome: Snoozed) -> dict[str, Any]:
    if outcome.step is None:
        return {}
    return {"step": outcome.step, "_wait_seconds": outcome.delay if outcome.delay < FOREVER else None}


def _send_failure_signals(
    run: Run, outcome: Failed | TimedOut | Discarded, state: State, source: Run | HeldException
) -> None:
    task_result, delay = _build_final_result(run, outcome, state), getattr(outcome, "delay", None)
    delay = delay if state in QUEUED else None
    _send_with_exception(signals.attempt_failed, run, source, task_result=task_result, error=outcome.error, delay=delay)
    if state in QUEUED:
        send_signal(signals.task_retried, run.backend, task_result=task_result, delay=delay)


def _send_finished_signals(run: Run, outcome: Outcome, state: State, source: Run | HeldException) -> None:
    task_result = _build_final_result(run, outcome, state)
    if state is State.COMPLETED:
        send_signal(task_finished, run.backend, task_result=task_result)
    elif state is State.CANCELED:
        send_signal(signals.task_canceled, run.backend, task_result=task_result)
    else:
        # The order matters. `task_dead` must pass the exception to an error tracker before Django's `task_finished`
        # receiver logs it, so that the tracker reports the exception only once.
        _send_with_exception(signals.task_dead, run, source, task_result=task_result)
        _send_with_exception(task_finished, run, source, task_result=task_result)


def _send_with_exception(signal: Signal, run: Run, source: Run | HeldException, **kwargs: Any) -> None:
    """Send the signal from inside an `except` block, because Django's receiver logs the current exception."""
    exception = source.exception
    if exception is None:
        send_signal(signal, run.backend, **kwargs)
    else:
        call_while_handling(exception, send_signal, signal, run.backend, **kwargs)


def _build_final_result(run: Run, outcome: Outcome, state: State) -> Any:
    error = getattr(outcome, "error", None)
    errors = [TaskError(exception_class_path=error.class_path, traceback=error.traceback)] if error else []
    if state is State.CANCELED:
        append_canceled_error(errors)
    finished_at = timezone.now() if state not in QUEUED else None
    value = stored_result_of(outcome)
    return build_run_result(
        run, state, *errors, finished_at=finished_at, return_value=value, reason=getattr(outcome, "reason", None)
    )


class FailureReport:
    """A failed run that may yet be announced with `task_failing`. Its methods are for the signal thread."""

    def __init__(
        self, run: Run, outcome: Failed | TimedOut | Discarded, state: State, raised: HeldException | None
    ) -> None:
        self.run, self.outcome, self._state, self._raised = run, outcome, state, raised
        self._exception = None if raised is None else raised.exception
        #: A timeout loses its traceback together with its local variables.
        self._traceback = None if self._exception is None else _TRACEBACK.__get__(self._exception)

    def send(self, log: Callable[..., None] = log_receivers.log_task_failing, breaker: str = "") -> None:
        call: Call = partial(self._announce, log, breaker)
        if self._exception is not None:
            call = partial(call_while_handling, BaseException.with_traceback(self._exception, self._traceback), call)
        _call_with_log_fields(call, self.run, self.outcome, self._state)

    def _announce(self, log: Callable[..., None], breaker: str) -> None:
        """As for a dead task, the log comes last. Sentry would drop an exception that it has seen in a log record."""
        fields = signals.current_log_fields.get()
        signals.current_log_fields.set({**fields, "_breaker": breaker})  # the caller resets the variable
        result = _build_final_result(self.run, self.outcome, self._state)
        error, delay = self.outcome.error, getattr(self.outcome, "delay", None)
        if self._state in QUEUED:
            send_signal(signals.task_failing, self.run.backend, task_result=result, error=error, delay=delay)
        log(result, error, delay)

    def clear_locals(self) -> None:
        if self._raised:
            self._raised.forget()

    def forget(self) -> None:
        self.clear_locals()
        self._exception = self._traceback = None


def only_frees_memory(call: Call) -> bool:
    return getattr(call, "__func__", None) in (HeldException.forget, FailureReport.forget, FailureReport.clear_locals)


#: Reads an exception's traceback without calling any code of its class.
_TRACEBACK = vars(BaseException)["__traceback__"]


def rescued_task_signals(
    backend: type, database: str, rescued: list[RescuedTask], floods: Floods | None = None
) -> list[Call]:
    """Return the calls for tasks that the reaper rescued. Finished tasks are read from the alias `database`."""
    return [partial(_send_rescued_with_fields, backend, database, task, floods) for task in rescued]


def _send_rescued_with_fields(backend: type, database: str, task: RescuedTask, floods: Floods | None) -> None:
    log_fields = {"task_id": task.id, "function": task.function, "queue": task.queue, "state": task.state.value}
    token = signals.current_log_fields.set({**log_fields, "outcome": "lost"})
    try:
        send = partial(_send_rescued_signals, backend, database, task)
        _count_and_call(floods if task.state is State.DEAD else None, log_lines.TASKS_DEAD, send)
    finally:
        signals.current_log_fields.reset(token)


def _send_rescued_signals(backend: type, database: str, task: RescuedTask) -> None:
    if has_active_receivers(signals.task_rescued, logging.WARNING):
        kwargs = {"task_id": str(task.id), "function": task.function, "queue": task.queue, "state": task.state}
        send_signal(signals.task_rescued, backend, **kwargs)
    active_signals = [
        signal for signal, level in _FINAL_STATE_SIGNALS.get(task.state, ()) if has_active_receivers(signal, level)
    ]
    if active_signals:
        _send_for_stored_tasks(backend, database, active_signals, id=task.id)


#: The signals to send when a task ends outside of a run, and the level at which each is logged.
_FINAL_STATE_SIGNALS = {
    State.DEAD: ((signals.task_dead, logging.ERROR), (task_finished, logging.ERROR)),
    State.CANCELED: ((signals.task_canceled, logging.INFO),),
}


def announce_breaker(
    backend: type, alias: str, key: str, state: BreakerState, open_seconds: float, report: FailureReport | None
) -> None:
    """Announce that a key has opened or closed. With a `report` of the failure that has opened it, that is an error."""
    fields = {**breaker_log_fields(key), "error_class": state.error_class, "task_id": state.task_id}
    if report:
        report.send(lambda *_: log_report(log_lines.BREAKER_OPENED, **fields, exc_info=sys.exception()), key)
    elif state.opened_at:
        replace(log_lines.BREAKER_OPENED, level=logging.WARNING).log(**fields)
    else:
        log_lines.BREAKER_CLOSED.log(**breaker_log_fields(key), seconds=open_seconds)
    name, value = split_key(key)
    arguments = {"name": name, "key": value or None, "error_class": state.error_class, "backend": alias}
    send_signal(signals.breaker_changed, backend, is_open=bool(state.opened_at), **arguments)


def breaker_log_fields(key: str) -> dict[str, Any]:
    name, value = split_key(key)
    return {"limit": f"{name} for {'a hidden key' if redaction.hides_key(name, value) else value}" if value else name}


def report_given_up(key: str, count: int, *, is_error: bool) -> None:
    """Report how many tasks a breaker has made DEAD. Call this on the signal thread."""
    if is_error:
        send_report(log_lines.BREAKER_GAVE_UP, **breaker_log_fields(key), count=count)
    else:
        replace(log_lines.BREAKER_GAVE_UP, level=logging.WARNING).log(**breaker_log_fields(key), count=count)


def announce_given_up(backend: type, database: str, ids: list[UUID]) -> None:
    """Send the signals for tasks that a breaker has made DEAD. Its own report stands for theirs."""
    token = signals.current_log_fields.set({"outcome": "give up", "state": "DEAD", "fingerprint": EXPECTED})
    try:
        if active_signals := [each for each in (signals.task_dead, task_finished) if calls_user_code(each)]:
            _send_for_stored_tasks(backend, database, active_signals, id__in=ids)
    finally:
        signals.current_log_fields.reset(token)


def announce_new_tasks(execute: Execute, backend: Backend, options: Options, tasks: list[StartedTask]) -> list[Call]:
    """Count the tasks that a worker has inserted, wake their queues, and return the calls that send their signals."""
    if options.notify:
        notify.send_on(execute, backend.alias, {task.queue for task in tasks})
    for task in tasks:
        counters.ENQUEUED.add(backend.alias, task.queue, task.function)
    return scheduled_task_signals(type(backend), options.database, tasks)


def scheduled_task_signals(backend: type, database: str, started: Sequence[StartedTask]) -> list[Call]:
    """Return the calls for tasks that have no caller."""
    active_signals = [
        signal for signal in (task_enqueued, signals.task_committed) if has_active_receivers(signal, logging.DEBUG)
    ]
    if not active_signals:
        return []
    return [partial(_send_for_stored_tasks, backend, database, active_signals, id__in=[task.id for task in started])]


def _send_for_stored_tasks(backend: type, database: str, active_signals: list[Signal], **lookups: Any) -> None:
    for _, task_result in read_results(Task.objects.using(database).filter(**lookups), imports=False):
        for signal in active_signals:
            send_signal(signal, backend, task_result=task_result)


def lost_lease_signals(run: Run) -> list[Call]:
    if not has_active_receivers(signals.lease_lost, logging.WARNING):
        return []
    claim = run.claim
    kwargs = {"task_id": str(claim.id), "function": claim.function, "queue": claim.queue, "lease": claim.lease}
    return [lambda: send_signal(signals.lease_lost, run.backend, **kwargs)]


def summary_signals(backend: type, worker: str, settled: int, failed: int) -> list[Call]:
    """Return the calls for a worker's periodic summary. `signals.summed_up` explains the arguments."""
    if not has_active_receivers(signals.summed_up, logging.INFO):
        return []
    return [partial(send_signal, signals.summed_up, backend, worker=worker, settled=settled, failed=failed)]
