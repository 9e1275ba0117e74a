"""Translates a stored task into the state and result that Celery would report."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import suppress
from itertools import takewhile
from traceback import format_exception_only
from typing import TYPE_CHECKING, Any, NamedTuple

from django_dhara.access.redaction import is_redacting
from django_dhara.contrib.celery import _graph, _lookup, _metadata, _notes, _options, _order, _state, _values, states
from django_dhara.contrib.celery.exceptions import TaskError, TaskRevokedError
from django_dhara.encoding import payload
from django_dhara.errors import ChildDied, Discard, PayloadError, TaskInterrupted, TaskTimeout, WorkerLost
from django_dhara.lifecycle.current import current_run
from django_dhara.states import EXPIRED, State

if TYPE_CHECKING:
    from django_dhara.contrib.celery.app.task import Task
    from django_dhara.results import TaskResult

#: The `reason` stored on a task that was canceled because its function raised `Ignore`.
IGNORED_REASON = "The function raised Ignore."
#: The errors with which a worker itself can end a task.
WORKER_ERRORS = (ChildDied, Discard, PayloadError, SystemExit, TaskInterrupted, TaskTimeout, WorkerLost)
_LOST_PROCESS = ("django_dhara.errors.ChildDied", "django_dhara.errors.WorkerLost")


class Status(NamedTuple):
    state: str
    value: Any = None
    traceback: str | None = None
    #: The task that this status was derived from.
    source: TaskResult | None = None
    #: For a chord whose header has not ended yet: a member that has failed.
    dead_member: TaskResult | None = None


class MissingValue(NamedTuple):
    """Marks a successful task whose result could not be stored or restored.

    Reading `result` raises an exception, but reading `state` still works.
    """

    error: PayloadError


def get_status(result: TaskResult) -> Status:
    successors = list(_lookup.iter_successors(result))
    source = next((successor for successor in successors if successor.state != State.COMPLETED), None)
    if source is None:
        return Status(states.SUCCESS, _decode_result(result), source=[result, *successors][-1])
    status = _status_of_step(source)
    is_silent = status.state in (states.PENDING, states.STARTED) and status.value is None
    if is_silent and source is not result and not _retry_cause(source) and (earlier := _reported_status(result)):
        return status._replace(state=earlier.state, value=earlier.value)  # it was reported before `replace()`
    return status


def _status_of_step(source: TaskResult) -> Status:
    """Return the status of a task that has not completed, and that may be waiting for a dead one."""
    if source.state == State.HELD and (dead_upstream := _graph.find_dead_upstream(source.id)):
        if _graph.has_runnable_upstream(source.id):
            return Status(states.PENDING, source=source, dead_member=dead_upstream)
        source = dead_upstream
    return _status_of_row(source)


def _status_of_row(source: TaskResult) -> Status:
    if source.state == State.CANCELED:
        return (source.reason == IGNORED_REASON and _reported_status(source)) or revoked_status(source)
    if _lookup.has_started(source):
        return _reported_status(source, states.STARTED) or Status(states.STARTED, source=source)
    if source.state != State.DEAD and _count_redeliveries(source) and (reported := _reported_status(source)):
        return reported
    if source.errors:
        state = states.FAILURE if source.state == State.DEAD else states.RETRY
        return Status(state, rebuild_exception(source), source.errors[-1].traceback, source)
    if cause := _retry_cause(source):
        path, args = cause
        error = _build_exception(path, [_values.decode(args)]) or TaskError(path)
        return Status(states.RETRY, error, "".join(format_exception_only(error)), source)  # the frames were not stored
    return Status(states.PENDING, source=source)


def _retry_cause(source: TaskResult) -> Any:
    """For a retry in a new row, return the class and the `args` of the error that has caused it."""
    return _metadata.get_section(_metadata.get_metadata(source), _metadata.FLOW).get("retry_of")


def revoked_status(source: TaskResult) -> Status:
    reason = "expired" if source.reason == EXPIRED else source.reason or "revoked"
    return Status(states.REVOKED, TaskRevokedError(reason), source=source)


def _reported_status(source: TaskResult, default: str | None = None) -> Status | None:
    """Return the status that the function last reported with `update_state`, unless that was before a retry."""
    request = _state.running.get(_metadata.get_celery_id(source))
    progress = (request and request.dhara and _notes.get_progress(request.dhara)) or source.progress
    is_uncounted = source.state in (State.CANCELED, State.HELD, State.PENDING)  # `attempts` lacks the current one
    earlier_attempts = range(source.attempts + is_uncounted - _count_redeliveries(source))
    if not isinstance(progress, dict) or progress.get("attempt") in earlier_attempts:
        progress = {}
    state = progress.get("state") or default
    meta = _order.apply_note(progress.get("meta"), progress.get("order"))
    return Status(state, _lookup.decode(meta), source=source) if state else None


def _count_redeliveries(source: TaskResult) -> int:
    """Count the runs since the last retry that have lost their process. In Celery, the state outlives such a run."""
    classes = (error.exception_class_path for error in reversed(source.errors))
    return len([*takewhile(_LOST_PROCESS.__contains__, classes)])


def _decode_result(result: TaskResult) -> Any:
    try:
        return _lookup.decode(_lookup.stored_value(result))
    except PayloadError as error:
        return MissingValue(error)


def build_error_note(error: BaseException) -> dict[str, Any] | None:
    """Return the data needed to restore the exception's `args`, or None if `args` contains only the message."""
    if _hides_arguments():  # the exception's `args` may contain task arguments that its message omits
        return None
    with suppress(Exception):  # a custom `__str__` or `__repr__` may raise; the message is stored separately
        text = str(error)
        is_plain = (
            text == text.strip() and not hasattr(error, "__notes__") and all(type(arg) is str for arg in error.args)
        )
        if not (is_plain and error.args == ((text,) if text else ())):
            args = [*map(_encode_or_repr, error.args)]
            return {"error": type(error).__qualname__, "args": args, "order": _order.build_note(args)}
    return None


def describe_retry(error: BaseException, *, is_private: bool) -> list[Any]:
    """Return the class and the `args` of the error that has caused a retry, for the metadata of its new row."""
    path = f"{type(error).__module__}.{type(error).__qualname__}"
    with suppress(Exception):  # they may be too large, or a custom `__repr__` may raise
        args = [] if is_private or _hides_arguments() else [*map(_encode_or_repr, error.args)]
        payload.encode_value(args, "args", max_bytes=4096)
        return [path, args]
    return [path, []]


def _hides_arguments() -> bool:
    return is_redacting() or bool((run := current_run.get()) and run.secrets)


def _encode_or_repr(value: object) -> Any:
    try:
        return _values.encode(value, "args")
    except PayloadError:
        return repr(value)


def rebuild_exception(result: TaskResult) -> Exception:
    """Rebuild a task's last exception from its class and arguments. For safety, the class path is never imported."""
    error, note = result.errors[-1], _notes.get_note(result)
    class_name = error.exception_class_path.removeprefix("builtins.")
    message = f"\n{error.traceback}".rpartition(f"\n{class_name}")[2].removeprefix(": ").strip()
    candidate_args = [[message] if message else []]
    if error.exception_class_path.endswith(f".{note.get('error')}") and isinstance(note.get("args"), list):
        candidate_args.insert(0, _values.decode(_order.apply_note(note["args"], note.get("order"))))
    return _build_exception(error.exception_class_path, candidate_args) or TaskError(f"{class_name}: {message}")


def _build_exception(class_path: str, candidate_args: list[Any]) -> Exception | None:
    exception_class = _find_imported_object(class_path)
    for args in candidate_args if isinstance(exception_class, type) and issubclass(exception_class, Exception) else ():
        with suppress(Exception):  # the constructor may need different arguments
            exception: Exception = exception_class(*args)
            return exception
    return None


def is_unreported_failure(result: TaskResult) -> bool:
    """Return whether `task_failure` has yet to be sent for a dead task."""
    if isinstance(result.progress, dict | None):
        return not _notes.get_note(result).get("reported")
    cls = _find_imported_object(result.errors[-1].exception_class_path)  # the run had no room for a note
    return isinstance(cls, type) and issubclass(cls, WORKER_ERRORS)


def _find_imported_object(path: str) -> Any:
    parts, obj = path.split("."), None
    for count, name in enumerate(parts, 1):
        obj = sys.modules.get(".".join(parts[:count])) or getattr(obj, name, None)
    return obj


def count_crashes(task: Task | None, errors: Sequence[Any], failures: int) -> int:
    """Count the failures in which a child process has died. With `reject_on_worker_lost`, they are not retries."""
    if not (failures and task and _options.get_option(task, "reject_on_worker_lost")):
        return 0
    classes = [each.exception_class_path for each in errors]
    failed_classes = [each for each in classes if each != "django_dhara.errors.WorkerLost"]
    return failed_classes[-failures:].count("django_dhara.errors.ChildDied")
