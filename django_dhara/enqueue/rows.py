"""Validates calls and turns them into rows, before any SQL runs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields
from operator import attrgetter

from django_dhara.compat import DjangoTask
from django_dhara.conf import Options
from django_dhara.encoding import private
from django_dhara.encoding.payload import Encoded
from django_dhara.errors import PayloadError, PayloadTooLarge
from django_dhara.flows import inputs
from django_dhara.tasks import Call, Task, hooks
from django_dhara.tasks.arguments import bind_arguments
from django_dhara.tasks.backends import Backend
from django_dhara.tasks.instances import check_instances
from django_dhara.tasks.options import CALL_OPTIONS
from django_dhara.tasks.rows import Row, RowBuilder

_shared_options = attrgetter(*{field.name for field in fields(Task)} - CALL_OPTIONS - {"_named"})


def build_row(backend: Backend, call: Call, *, has_caller: bool = True) -> Row:
    """Validate a call and return its row. If `has_caller` is False, hooks add no metadata.

    Raises:
        InvalidTask, ArgumentsError, PayloadError: the call cannot be enqueued.
    """
    return _encode_and_build(call, _make_builder(backend, call, has_caller=has_caller), backend.settings)


def build_rows(backend: Backend, calls: Sequence[Call]) -> list[Row]:
    """Like `build_row`, but for many calls. Work that does not depend on the arguments is done once per task."""
    builders: dict[object, RowBuilder] = {}
    keys: dict[int, object] = {}
    rows, options = [], backend.settings
    for call in calls:
        if (task_key := keys.get(id(call.task))) is None:
            task_key = keys[id(call.task)] = _builder_key(call.task, options)
        if (builder := builders.get(key := (task_key, call._bound_in))) is None:  # noqa: SLF001
            builder = builders[key] = _make_builder(backend, call)
        rows.append(_encode_and_build(call, builder, options))
    return rows


def _builder_key(task: DjangoTask, options: Options) -> object:
    """Copies that differ only in `CALL_OPTIONS` share a builder, unless the project's hooks could tell them apart."""
    return id(task) if options.hooks or type(task) is not Task else tuple(map(id, _shared_options(task)))


def _make_builder(backend: Backend, call: Call, *, has_caller: bool = True) -> RowBuilder:
    backend.validate_task(call.task)
    with hooks.as_captured(call._bound_in, call.task, backend.settings):  # noqa: SLF001
        return RowBuilder(call.task, backend.settings, has_caller=has_caller)


def _encode_and_build(call: Call, builder: RowBuilder, options: Options) -> Row:
    encoded = encode_arguments(call, options)
    stored = private.add(encoded, call.private) if call.private else encoded
    return builder.build(stored, encoded.inputs, task=call.task)


def encode_arguments(call: Call, options: Options) -> Encoded:
    """Validate and encode the arguments of a call.

    Raises:
        ArgumentsError, PayloadError: the call cannot be enqueued.
    """
    bind_arguments(call.task, call.args, call.kwargs)
    try:
        encoded = inputs.encode(call, options)
    except PayloadError as error:
        error.add_note(f"This call of {call.task.module_path} was not enqueued.")
        if isinstance(error, PayloadTooLarge):
            error.add_note("The option MAX_PAYLOAD_BYTES limits the size of arguments.")
        raise
    if encoded.types:
        check_instances(encoded.types, call.task.backend)
    return encoded
