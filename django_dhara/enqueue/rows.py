"""Validates calls and turns them into rows, before any SQL runs."""

from __future__ import annotations

from collections.abc import Sequence

from django_dhara import hooks
from django_dhara.conf import Options
from django_dhara.encoding import private
from django_dhara.errors import PayloadError, PayloadTooLarge
from django_dhara.flows import inputs
from django_dhara.tasks import Call
from django_dhara.tasks.arguments import bind_arguments
from django_dhara.tasks.backends import Backend
from django_dhara.tasks.instances import check_instances
from django_dhara.tasks.rows import Row, RowBuilder


def build_row(backend: Backend, call: Call, *, has_caller: bool = True) -> Row:
    """Validate a call and return its row. If `has_caller` is False, hooks add no metadata.

    Raises:
        InvalidTask, ArgumentsError, PayloadError: the call cannot be enqueued.
    """
    return _encode_and_build(call, _make_builder(backend, call, has_caller=has_caller), backend.settings)


def build_rows(backend: Backend, calls: Sequence[Call]) -> list[Row]:
    """Like `build_row`, but for many calls. Work that does not depend on the arguments is done once per task."""
    keys, options = [(id(call.task), call._bound_in) for call in calls], backend.settings  # noqa: SLF001
    builders = {key: _make_builder(backend, call) for key, call in dict(zip(keys, calls, strict=True)).items()}
    return [_encode_and_build(call, builders[key], options) for key, call in zip(keys, calls, strict=True)]


def _make_builder(backend: Backend, call: Call, *, has_caller: bool = True) -> RowBuilder:
    backend.validate_task(call.task)
    with hooks.as_captured(call._bound_in, call.task, backend.settings):  # noqa: SLF001
        return RowBuilder(call.task, backend.settings, has_caller=has_caller)


def _encode_and_build(call: Call, builder: RowBuilder, options: Options) -> Row:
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
    return builder.build(private.add(encoded, call.private) if call.private else encoded, encoded.inputs)
