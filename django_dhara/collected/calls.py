"""Validates a call of `collect()`, and finds its group. No SQL runs here."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from hashlib import blake2b
from typing import Any

from django_dhara import locales
from django_dhara.collected.values import comparable
from django_dhara.compat import InvalidTask
from django_dhara.conf import Options
from django_dhara.database.sql import chunks
from django_dhara.durations import to_seconds
from django_dhara.encoding import stored_options
from django_dhara.encoding.calls import encode_call
from django_dhara.encoding.payload import Encoded
from django_dhara.errors import ArgumentsError, PayloadError, PayloadTooLarge
from django_dhara.tasks import Task, hooks, scopes
from django_dhara.tasks.arguments import bind_arguments
from django_dhara.tasks.backends import Backend
from django_dhara.tasks.collect import Collect
from django_dhara.tasks.definition import copy_task
from django_dhara.tasks.instances import check_instances
from django_dhara.tasks.parameters import parameters_of, positional_names
from django_dhara.tasks.rows import Row, RowBuilder

#: These options describe one task, whereas a collected call shares its task with others.
_ONE_TASK_OPTIONS = ("idempotency_key", "run_after", "delay", "after", "when", "expires")


@dataclass(frozen=True, slots=True)
class NewCall:
    """A valid call that is about to be stored."""

    #: The task that the call would become if its list were empty.
    row: Row
    group_key: str
    size: int
    is_distinct: bool
    wait: timedelta
    #: The number of values and the payload of each part. A list that is too long for one task has several parts.
    parts: list[tuple[int, str]]


def prepare_call(backend: Backend, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> NewCall:
    """Validate and encode a call; see `Task.collect()` for the errors."""
    option, options = _get_option(task), backend.settings
    backend.validate_task(task)
    bind_arguments(task, tuple(args), kwargs)
    named = dict(zip(positional_names(task), args, strict=False), **kwargs)
    if not isinstance(values := named.get(option.argument), list | tuple):
        raise ArgumentsError(f"{task.module_path}: {option.argument} must be a list, not {type(values).__name__}.")
    try:
        others = _encode(task, named | {option.argument: []}, options)
        lists = chunks(list(values), option.size)
        parts = [part for each in lists for part in _encode_parts(task, named, option.argument, each, options)]
    except PayloadError as error:
        error.add_note(f"No value of this call of {task.module_path} was collected.")
        raise
    row, locale = _build_row(task, option, others, options)
    key = _hash_group(row, option, _without_defaults(task, named))
    if locale is not None:  # the task has the language and time zone of its oldest call
        row.metadata = stored_options.merged(row.metadata, {locales.KEY: locale})
    return NewCall(row, key, option.size, option.distinct, timedelta(seconds=to_seconds(option.wait)), parts)


def _get_option(task: Task) -> Collect:
    if task.collection is None:
        raise InvalidTask(f'{task.module_path} collects no calls. Declare it with @task(collect=Collect("...")).')
    for name in _ONE_TASK_OPTIONS:
        if getattr(task, name):
            raise InvalidTask(
                f"{task.module_path}: collect() cannot use {name.replace('delay', 'run_after')}, because the call "
                "shares its task with others. Call enqueue() instead."
            )
    return task.collection


def _encode(task: Task, arguments: Mapping[str, Any], options: Options) -> Encoded:
    encoded = encode_call(task, (), arguments, max_bytes=options.max_payload_bytes)
    if encoded.types:
        check_instances(encoded.types, task.backend)
    return encoded


def _encode_parts(
    task: Task, arguments: dict[str, Any], name: str, values: Sequence[Any], options: Options
) -> Iterator[tuple[int, str]]:
    try:
        yield len(values), _encode(task, arguments | {name: values}, options).text
    except PayloadTooLarge as error:
        if len(values) == 1:
            error.add_note("The option MAX_PAYLOAD_BYTES limits the size of one value with the other arguments.")
            raise
    else:
        return
    for half in chunks(values, (len(values) + 1) // 2):
        yield from _encode_parts(task, arguments, name, half, options)


def _build_row(task: Task, option: Collect, others: Encoded, options: Options) -> tuple[Row, Any]:
    """Return the row and the caller's locale. Other entries of hooks, such as a user, would not hold for all calls."""
    metadata = hooks.collect_metadata(task, hooks.active(options), scopes.warn_of_missing_entry)
    inherited = scopes.inherited_entries(metadata, options)
    locale = inherited.pop(locales.KEY, None)
    scoped: Any = copy_task(task, metadata={**inherited, **(task.metadata or {})}) if inherited else task
    builder = RowBuilder(scoped, options, has_caller=False)
    row = builder.build(others)
    row.metadata = stored_options.with_options(row.metadata, {stored_options.COLLECTED: option.argument})
    return row, locale


def _without_defaults(task: Task, arguments: dict[str, Any]) -> list[str]:
    """Return the names of the arguments that differ from their defaults."""
    defaults = {each.name: each.default for each in parameters_of(task)}
    return [name for name, value in arguments.items() if name not in defaults or not _is_same(value, defaults[name])]


def _is_same(value: object, default: object) -> bool:
    return value is default or (type(value) is type(default) and bool(value == default))


def _hash_group(row: Row, option: Collect, names: list[str]) -> str:
    encoded, task = row.encoded, row.task
    types = encoded.types.kwargs if encoded.types else {}
    arguments = {name: comparable(encoded.kwargs[name], types.get(name)) for name in {*names, option.argument}}
    options = task.backend, task.queue_name, int(task.priority), row.max_attempts, row.timeout, row.line
    shared = row.function, arguments, options, json.loads(row.metadata or "{}"), option.size, option.distinct
    return blake2b(json.dumps(shared, sort_keys=True).encode(), digest_size=16).hexdigest()
