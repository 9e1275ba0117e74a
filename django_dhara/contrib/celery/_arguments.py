"""Determines which arguments a task accepts, and converts arguments to and from their stored form."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from inspect import Parameter, Signature
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django_dhara.compat import TaskResultDoesNotExist, signature
from django_dhara.contrib.celery import _lookup, _metadata, _order, _values
from django_dhara.encoding import calls, classes, typed
from django_dhara.encoding.notes import MARK
from django_dhara.errors import Discard, PayloadError, PayloadTypeError
from django_dhara.flows import inputs

if TYPE_CHECKING:
    from django_dhara.contrib.celery.app.task import Task
    from django_dhara.results import TaskResult

#: Django reserves the parameter name `context`, so a function's own `context` argument is stored under another name.
_STORED_NAMES, _RECEIVED_NAMES = {"context": "context__"}, {"context__": "context"}
_ANY_SIGNATURE = signature(lambda *args, **kwargs: None)


def accepted_signature(task: Task) -> Signature:
    """Return the signature that calls are checked against.

    If the task's function is decorated, the wrapper's signature is used, since the decorator may supply some arguments.
    """
    checks_arguments = task.app.strict_typing if task.typing is None else task.typing
    try:
        return signature(task.__wrapped__, follow_wrapped=False) if checks_arguments else _ANY_SIGNATURE
    except (AttributeError, ValueError):  # raised for class-based tasks and builtins
        return _ANY_SIGNATURE


def worker_signature(task: Task) -> Signature:
    """Return the signature of the wrapper function that workers call."""
    default_kind = Parameter.POSITIONAL_OR_KEYWORD
    accepted = accepted_signature(task)
    parameters = [Parameter("context", default_kind)]
    for name, parameter in accepted.parameters.items():
        parameters.append(parameter.replace(name=_STORED_NAMES.get(name, name), kind=max(parameter.kind, default_kind)))
    return accepted.replace(parameters=parameters)


def encode(task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[list[Any], dict[str, Any]]:
    if not (isinstance(args, (list, tuple)) and issubclass(type(kwargs), Mapping)):
        raise TypeError(
            f"{task.name}: args must be a list or a tuple, and kwargs must be a dict. "
            f"Got args={args!r}, kwargs={kwargs!r}."
        )
    encoded_kwargs = {_STORED_NAMES.get(key, key): _encode_argument(task, value, key) for key, value in kwargs.items()}
    return [_encode_argument(task, value, f"args[{index}]") for index, value in enumerate(args)], encoded_kwargs


def _encode_argument(task: Task, value: Any, name: str) -> Any:
    """Encode a value as Celery's JSON would. If it has no such form, leave it to the type notes of the native task."""
    try:
        return _values.encode(value, f"{task.name}: {name}")
    except PayloadTypeError:
        # A model instance would be loaded before tenant-schemas-celery has entered the tenant's schema.
        if hasattr(task, "tenant_databases") or not (
            classes.kind_of(type(value)) or typed.to_plain(value) is not value
        ):
            raise
    return _values.escape_tags(value)


def as_received(task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[list[Any], dict[str, Any]]:
    """Return the arguments of an eager call as a worker would pass them."""
    stored = encode(task, args, kwargs)
    try:
        json.dumps(stored)
    except TypeError:  # some arguments need type notes
        encoded = calls.encode_call(task.native, *stored, max_bytes=2**31)
        stored = calls.restore_call(task.native, encoded.args, encoded.kwargs, encoded.types, load=True)
    return decode(*stored)


def build_order_note(task: Task, args: list[Any], kwargs: dict[str, Any]) -> list[Any]:
    """Return the data needed to undo the changes that `jsonb` makes to the encoded arguments; see `_order`.

    Positional arguments are listed in reverse order. That way, their entries keep the same positions when the result of
    an earlier step is prepended to the arguments.
    """
    if len(kwargs) > 1 and not any(
        parameter.kind == parameter.VAR_KEYWORD for parameter in accepted_signature(task).parameters.values()
    ):
        kwargs = _order.in_jsonb_order(kwargs)  # without **kwargs, the order of keyword arguments is irrelevant
    return _order.build_note([kwargs, *reversed(args)])


def decode(
    args: Sequence[Any], kwargs: Mapping[str, Any], metadata: Mapping[str, Any] | None = None
) -> tuple[list[Any], dict[str, Any]]:
    """Decode the stored arguments of a task, and return the args and kwargs to pass to its function."""
    note = (metadata or {}).get(_metadata.ORDER)
    restored_kwargs, *reversed_args = _order.apply_note([dict(kwargs), *reversed(args)], note)
    decoded_kwargs = {_RECEIVED_NAMES.get(key, key): _lookup.decode(value) for key, value in restored_kwargs.items()}
    return _lookup.decode(reversed_args[::-1]), decoded_kwargs


def decode_from_result(result: TaskResult) -> tuple[list[Any], dict[str, Any]]:
    args = with_input(UUID(result.id), result.args, has_started=result.started_at is not None)
    return decode(args, result.kwargs, _metadata.get_metadata(result))


def with_input(task: UUID, args: Sequence[Any], *, has_started: bool) -> Sequence[Any]:
    """Return the stored arguments of a task, with the result of the previous step in place of its placeholder.

    If that result is unavailable, a task that has started gets None. For any other task, it is left out.
    """
    first = args
    while first and isinstance(first, list):
        first = first[0]
    if not (isinstance(first, dict) and first.keys() == {MARK}):
        return args
    with suppress(Discard, PayloadError, TaskResultDoesNotExist, ValueError):  # the step has no result
        if (value := load_input(task, args[0])) != args[0]:
            _lookup.decode(value)  # the step may have gone on in a new row, which has not succeeded
            return [value, *args[1:]]
    return [None, *args[1:]] if has_started else args[1:]


def load_input(task: UUID, placeholder: Any) -> Any:
    """Return the encoded result of the previous step, or the results of the previous group."""
    values = {
        id_: result and SimpleNamespace(return_value=_lookup.stored_value(result))
        for id_, result in _lookup.get_backend().read_inputs(task).items()
    }
    return inputs.filled([placeholder], values, "values")[0]
