"""Turns a request into the definition of a schedule."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import NamedTuple

from django_dhara.access import redaction
from django_dhara.access.stored_call import has_placeholder
from django_dhara.api import enqueue, schedule_schemas, serializers
from django_dhara.api.access import Caller
from django_dhara.api.problems import Problem
from django_dhara.api.schemas import NewTask
from django_dhara.encoding import payload
from django_dhara.encoding.notes import has_types
from django_dhara.errors import ArgumentsError, PayloadError, ScheduleError
from django_dhara.schedules.define import Definition, build_definition
from django_dhara.tasks import registry
from django_dhara.tasks.backends import backend_of
from django_dhara.tasks.recurrence import Recurrence, cron, every
from django_dhara.tasks.sensitive import restore_secrets


class CurrentCall(NamedTuple):
    """The function and arguments of the existing schedule that a request is about to replace."""

    function: str
    #: The payload as JSON text. `stored` includes the type information, and `plain` does not.
    stored: str
    plain: str


def build(
    name: str, item: schedule_schemas.NewSchedule, caller: Caller, current: CurrentCall | None, backend: str
) -> Definition:
    """Build a schedule definition from a request.

    Args:
        current: the existing schedule's function and arguments.
        backend: the alias of the backend that stores the schedule.

    Raises:
        Problem: a field is invalid, or the caller does not have access to the queue.
    """
    stored_payload = _read_stored(current, item) if current else None
    was_typed = bool(stored_payload and has_types(stored_payload.types))
    is_typed = was_typed if item.typed is None else item.typed
    # Reuse the stored arguments only if the function stays the same. A different function might have different
    # redaction rules, which could expose values that are currently hidden.
    is_same_function = current and current.function in registry.names_of(enqueue.get_registered_task(item.type))
    shown = serializers.redacted_payload(current.function, current.plain) if current else None
    if stored_payload and is_same_function and item.payload in (None, shown):
        if is_typed == was_typed:
            return _build_with_stored_arguments(name, item, caller, stored_payload, backend)
        if item.payload is None:
            raise Problem("invalid", "To change `typed`, you must also send `payload`.", field="typed")
    if item.payload is None:
        detail = "`payload` is required, because no schedule with this name exists for this function."
        raise Problem("invalid", detail, field="payload")
    stored, sent = stored_payload and {"args": stored_payload.args, "kwargs": stored_payload.kwargs}, item.payload
    values = restore_secrets(sent, stored, shown) if is_same_function and not redaction.is_redacting() else sent
    if stored and has_placeholder(values, stored, shown):
        detail = "This contains the placeholder of a hidden value. Send the real value, or null to keep all arguments."
        raise Problem("invalid", detail, field="payload")
    previous = stored_payload if is_same_function and was_typed else None
    item = item.model_copy(update={"typed": is_typed or item.typed, "payload": values})
    with nullcontext() if values == sent else _without_quotes("The arguments do not match the function."):
        return _build(name, item, caller, previous, backend)


@contextmanager
def _without_quotes(detail: str) -> Iterator[None]:
    """Replace an error about the arguments, because it may quote stored values that are hidden from the caller."""
    try:
        yield
    except Problem as problem:
        if problem.field.startswith("payload"):
            raise Problem("invalid", detail, field="payload") from None
        raise


def _read_stored(current: CurrentCall, item: schedule_schemas.NewSchedule) -> payload.Encoded | None:
    """Return the stored arguments, or None if they are invalid but the request replaces them anyway."""
    try:
        return payload.read(current.stored)
    except PayloadError as error:
        if item.payload is None or payload.TYPED_MARK in current.stored:
            raise Problem("invalid", f"The existing schedule is not valid: {error}.", field="payload") from None
    return None


def _build_with_stored_arguments(
    name: str, item: schedule_schemas.NewSchedule, caller: Caller, stored_payload: payload.Encoded, backend: str
) -> Definition:
    overrides = {
        "payload": {"args": stored_payload.args, "kwargs": stored_payload.kwargs},
        "typed": has_types(stored_payload.types),
    }
    with _without_quotes("The stored arguments do not match the function. Send new arguments."):
        return _build(name, item.model_copy(update=overrides), caller, stored_payload, backend)._replace(
            payload=stored_payload.text
        )


def _build(
    name: str, item: schedule_schemas.NewSchedule, caller: Caller, previous: payload.Encoded | None, backend: str
) -> Definition:
    fields = item.model_dump(include={"type", "payload", "typed", "queue", "priority"})
    task = NewTask.model_validate({**fields, "backend": backend})
    [call], recurrence = enqueue.route([enqueue.build_call(task, caller, previous)]), _build_recurrence(item)
    try:
        return build_definition(
            name, "PROGRAM", recurrence, call, max_bytes=backend_of(call.task).settings.max_payload_bytes
        )
    except (ArgumentsError, PayloadError) as error:
        raise enqueue.payload_problem(error, task.payload) from None
    except ScheduleError as error:
        raise Problem("invalid", str(error), field="type") from None


def _build_recurrence(item: schedule_schemas.NewSchedule) -> Recurrence:
    """Build the requested recurrence. Options are added one by one, so that an error can name the invalid field."""
    if item.start and item.end and item.end < item.start:
        raise Problem("invalid", "end is before start.", field="end")
    factory = _recurrence_factory(item)
    recurrence = _call_for_field("every" if item.cron is None else "cron", factory)
    for field in ("missed", "overlap", "start", "end", "jitter"):
        if (value := getattr(item, field)) is not None:
            factory = partial(factory, **{field: value})
            recurrence = _call_for_field(field, factory)
    return recurrence


def _recurrence_factory(item: schedule_schemas.NewSchedule) -> Callable[..., Recurrence]:
    """Return `cron()` or `every()` as a partial, bound to the request's cron expression or interval."""
    if (item.cron is None) == (item.every is None):
        raise Problem("invalid", "Set either cron or every, but not both.", field="cron")
    if item.cron is None:
        if item.tz is not None:
            raise Problem("invalid", "A time zone can only be used with cron.", field="tz")
        return partial(every, seconds=item.every or 0)
    _call_for_field("tz", lambda: cron("@daily", tz=item.tz))
    return partial(cron, item.cron, tz=item.tz)


def _call_for_field(field: str, factory: Callable[[], Recurrence]) -> Recurrence:
    try:
        return factory()
    except (ScheduleError, OverflowError) as error:
        mentions_python_api = "every(" in str(error) or "jitter=" in str(error)
        hint = ' In this API, use the "every" and "jitter" fields, in seconds.' if mentions_python_api else ""
        raise Problem("invalid", f"{error}{hint}", field=field) from None
