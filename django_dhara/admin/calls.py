"""Shows a task as a call, such as `ship(order_id=26)`. The arguments are shortened and redacted."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, NamedTuple
from uuid import UUID

from django.db import DatabaseError
from django.db.models import Case, Func, IntegerField, Q, Sum, When, Window
from django.db.models.fields.json import KeyTextTransform
from django.db.models.lookups import LessThanOrEqual
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_dhara.access import redaction
from django_dhara.access.columns import displayed_text
from django_dhara.access.stored_secrets import LAYOUT
from django_dhara.admin import databases, links
from django_dhara.admin.task_page import json_tree
from django_dhara.admin.text import NAME_LENGTH, format_name, visible
from django_dhara.encoding import stored_options
from django_dhara.encoding.masking import Secrets
from django_dhara.encoding.notes import MARK
from django_dhara.encoding.objects import Reference, find_references
from django_dhara.encoding.payload import OPTIONS_KEY
from django_dhara.humanize import truncate_name
from django_dhara.models import Task
from django_dhara.operate.handlers import FailureHandlers
from django_dhara.tasks import parameters, registry
from django_dhara.tasks.sensitive import find_secrets
from django_dhara.telemetry import log_lines

#: The number of characters to show of one value, and of all arguments together.
MAX_VALUE_LENGTH, MAX_ARGUMENTS_LENGTH = 40, 100
#: The number of model instances that are shown by name for one task.
MAX_OBJECTS = 20
#: The number of bytes of arguments that one page reads, starting with the smallest, and the timeout for reading them.
MAX_BYTES, TIMEOUT_SECONDS = 1_000_000, 0.5

#: An estimate of a payload's size that does not read the payload. Only its stored size is known.
_ESTIMATED_SIZE = Func(
    "payload",
    template="pg_column_size(%(expressions)s)::bigint"
    " * CASE WHEN pg_column_compression(%(expressions)s) IS NULL THEN 1 ELSE 20 END",
    output_field=IntegerField(),
)

#: An argument's name, or None if the name is unknown, and its JSON value.
Argument = tuple[str | None, Any]


class ShownCall(NamedTuple):
    """A task's function and its arguments. Only a user who may view tasks may see the arguments."""

    function: str
    #: None if the arguments are hidden, erased, too large or invalid.
    arguments: list[Argument] | None = None
    #: The first model instances among the arguments, except for those that are hidden.
    objects: tuple[Reference, ...] = ()
    #: For masking other texts of the task. None if its arguments could not be read.
    secrets: Secrets | None = None

    def __str__(self) -> str:
        return f"{self.name}({self.arguments_text})"

    @property
    def name(self) -> str:
        """The function's name without its module."""
        return truncate_name(self.function.rpartition(".")[2] or self.function, NAME_LENGTH)

    @property
    def module(self) -> SafeString:
        return format_name(self.function.rpartition(".")[0], NAME_LENGTH)

    @property
    def arguments_text(self) -> str:
        return ", ".join(label + value for label, value in self._shortened())

    @property
    def html(self) -> SafeString:
        arguments = format_html_join(", ", "{}<bdi>{}</bdi>", self._shortened())
        return format_html(
            '<bdi class="dhara-call" dir="ltr" title="{}">{}'
            '<bdi class="dhara-call-arguments" dir="ltr">({})</bdi></bdi>',
            visible(self.function),
            format_name(self.name),
            arguments,
        )

    def link(self, site: str, task_id: object) -> SafeString | str:
        """Return the call as a link to the task's page, if the admin site has such pages."""
        return links.link_or_text(links.admin_url(site, "task_change", task_id), self.html)

    def _shortened(self) -> Iterator[tuple[str, str]]:
        """Yield a label such as "order_id=" and a value for as many arguments as there is room for."""
        if self.arguments is None:
            yield "", "…"
        length = 0
        for name, value in self.arguments or ():
            label, text = "" if name is None else f"{truncate_name(name, MAX_VALUE_LENGTH)}=", shorten(value)
            length += len(label) + len(text) + 2
            if length > MAX_ARGUMENTS_LENGTH:
                yield "", "…"
                return
            yield label, text


def load_calls(alias: str, ids: Iterable[UUID | str]) -> dict[UUID, ShownCall]:
    """Return the calls of these tasks with one query. Tasks that no longer exist are left out."""
    tasks = Task.objects.using(alias).filter(id__in=(ids := list(ids)))
    if not ids:
        return {}
    size_so_far = Window(Sum(_ESTIMATED_SIZE), order_by=(_ESTIMATED_SIZE, "id"))
    text = Case(
        When(Q((f"metadata__{OPTIONS_KEY}__{stored_options.IS_ERASED}", True)), then=None),
        When(LessThanOrEqual(size_so_far, MAX_BYTES), then=displayed_text("payload")),
    )
    notes = Case(When(LessThanOrEqual(size_so_far, MAX_BYTES), then=KeyTextTransform("types", "payload")))
    try:
        with databases.time_limit(alias, TIMEOUT_SECONDS):
            rows = list(tasks.values_list("id", "function", text, notes, LAYOUT))
    except (databases.TooSlow, DatabaseError):  # one damaged row must not break the whole list
        log_lines.ARGUMENTS_NOT_READ.log_throttled(alias, exc_info=True)
        return {id_: ShownCall(function) for id_, function in tasks.values_list("id", "function")}
    return {id_: _redact(*row) for id_, *row in rows}


def load_call(task: Any) -> ShownCall:
    """Return the call of a task that an admin page has looked up, and that therefore has a `database` attribute."""
    return load_calls(task.database, [task.pk]).get(task.pk) or ShownCall(task.function)


def show_handlers(alias: str, handlers: FailureHandlers) -> FailureHandlers:
    """Return the failure handlers with their calls, as HTML, in place of their functions."""
    calls = load_calls(alias, (task.id for task in handlers.tasks))
    tasks = [task._replace(function=calls.get(task.id, ShownCall(task.function)).html) for task in handlers.tasks]
    return handlers._replace(tasks=tasks)


def _redact(function: str, text: str | None, notes: str | None, layout: str | None) -> ShownCall:
    shown = redaction.redact_arguments(function, text, layout).text if text else ""
    objects = _find_objects(shown, notes)
    if objects and shown is not text:
        stored = set(_find_objects(text or "", notes))
        objects = [reference for reference in objects if reference in stored]
    secrets = find_secrets(registry.find(function), text or "", layout)
    return ShownCall(function, name_arguments(function, shown, text or ""), tuple(objects), secrets)


def _find_objects(text: str, notes: str | None) -> list[Reference]:
    parts, types = (_split_payload(text), _split_payload(notes)) if notes and '"model"' in notes else (None, None)
    return list(islice(find_references(*parts, types), MAX_OBJECTS)) if parts and types else []


def name_arguments(function: str, shown: str, stored: str) -> list[Argument] | None:
    """Return each argument with its name, in the order of the parameters. Return None if the payload is invalid.

    Args:
        shown, stored: the payload as JSON text, after and before redaction.
    """
    parts = _split_payload(shown)
    if parts is None:
        return None
    args, kwargs = parts
    task = registry.find(function)
    # If REDACT has added or removed positional arguments, their positions no longer tell their names.
    is_aligned = shown is stored or len(args) == len((_split_payload(stored) or ([], {}))[0])
    names = iter(parameters.positional_names(task) if is_aligned else ())
    order = {parameter.name: number for number, parameter in enumerate(parameters.parameters_of(task) if task else ())}
    keywords = sorted(kwargs.items(), key=lambda item: order.get(item[0], len(order)))
    return [*((next(names, None), value) for value in args), *keywords]


def _split_payload(text: str) -> tuple[list[Any], dict[str, Any]] | None:
    try:
        payload = json_tree.parse(text)
    except ValueError:
        return None
    match payload:
        case {"args": list(args), "kwargs": dict(kwargs)}:
            return args, kwargs
    return None


def describe_path(function: str, reference: Reference) -> str:
    """Return the name of the argument that holds an instance, such as `order` or `lines.0.product`."""
    _section, first, *rest = reference.path
    names = parameters.positional_names(registry.find(function))
    name = names[first] if isinstance(first, int) and first < len(names) else first
    return ".".join(map(str, [name, *rest]))


def shorten(value: Any) -> str:
    """Return the beginning of a JSON value, written as in Python. The time does not depend on the size of the value."""
    text = "".join(islice(filter(None, _pieces(value)), MAX_VALUE_LENGTH + 1))
    if len(text) > MAX_VALUE_LENGTH:
        text = text[:MAX_VALUE_LENGTH] + "…" + {'"': '"', "[": "]", "{": "}"}.get(text[0], "")
    return visible(text)


def _pieces(value: Any) -> Iterator[str]:
    if isinstance(value, dict) and value.keys() == {MARK}:
        yield f"<{_('result')}>"
    elif isinstance(value, dict):
        yield "{"
        for number, (key, item) in enumerate(value.items()):
            yield f"{', ' if number else ''}{next(_pieces(key))}: "
            yield from _pieces(item)
        yield "}"
    elif isinstance(value, list):
        yield "["
        for number, item in enumerate(value):
            yield ", " if number else ""
            yield from _pieces(item)
        yield "]"
    elif type(value) is str:  # `json_tree.parse()` returns numbers as a subclass of str
        yield json.dumps(value[: MAX_VALUE_LENGTH + 1], ensure_ascii=False)
    else:
        yield str(value)
