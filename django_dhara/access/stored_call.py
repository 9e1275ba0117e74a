"""The arguments of an existing task or schedule, matched with the parameters that its function has today."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import MISSING, fields, is_dataclass
from functools import partial
from inspect import Parameter
from itertools import takewhile
from typing import Any, NamedTuple

from django.utils.translation import gettext as _

from django_dhara.access import redaction
from django_dhara.access.kept_fields import find_converted_twice, keep_details
from django_dhara.compat import InvalidTask
from django_dhara.encoding import payload, stored_options
from django_dhara.encoding.annotations import Annotation, annotations_of
from django_dhara.encoding.calls import restore_call_if_possible
from django_dhara.encoding.from_json import convert_edited
from django_dhara.encoding.json_reader import convert_value
from django_dhara.encoding.jsonb import compact
from django_dhara.encoding.notes import MARK
from django_dhara.encoding.restore import restore
from django_dhara.errors import ArgumentsError, DharaError, PayloadError
from django_dhara.tasks import Call, parameters, positions, sensitive
from django_dhara.tasks.routing import OtherShardError

#: An argument that is longer than this as JSON is not put into a form.
MAX_EDITED_LENGTH = 50_000
#: The value of a parameter that is not passed, so that the function uses its default.
OMITTED: Any = Parameter.empty
_BY_NAME = Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY
_CONTAINERS: dict[Any, tuple[type, ...]] = {Parameter.VAR_POSITIONAL: (list, tuple), Parameter.VAR_KEYWORD: (dict,)}


class InvalidEdit(ArgumentsError):
    """A stored call cannot be changed in this way. The message quotes no stored value, so anyone may see it."""

    def __init__(self, detail: str, parameter: str = "") -> None:
        super().__init__(f"{parameter}: {detail}" if parameter else detail)
        self.detail, self.parameter = detail, parameter


class StoredArgument(NamedTuple):
    """The stored value of one parameter. For `*args` and `**kwargs`, the value and the note are lists or dicts."""

    value: Any
    #: The value's type note; see `encoding/notes.py`.
    note: Any
    is_redacted: bool
    #: The value after redaction, or MISSING if it is not shown at all.
    shown: Any = None

    @property
    def is_result(self) -> bool:
        """Whether the value is, or contains, the result of another task."""
        return f'{{"{MARK}":' in compact(self.value)

    @property
    def is_hidden(self) -> bool:
        """Whether the value stays on the server."""
        return self.is_redacted or self.is_result or len(compact(self.value)) > MAX_EDITED_LENGTH

    def restore(self, parameter: Parameter, annotation: Annotation) -> Any:
        """Return the value with its original types, or raise InvalidEdit."""
        value, note = self.value, self.note
        try:
            if not (note and parameter.kind in parameters.VARIADIC):
                return restore(value, note, annotation, load=False)
            if isinstance(value, list):
                return [restore(*pair, annotation, load=False) for pair in zip(value, note, strict=True)]
            return {name: restore(item, note.get(name), annotation, load=False) for name, item in value.items()}
        except PayloadError:  # its message might quote a hidden value
            message = _("The current value no longer fits this parameter. Enter a new one.")
            raise InvalidEdit(message, parameter.name) from None


class StoredCall:
    """A stored call.

    Args:
        function: the name under which the call is stored, which may be an alias of `task`.
        text: the payload.
        keeps_results: whether the results of other tasks count as arguments. Only the same task can keep them.
        metadata: the task's metadata, which tells whether its positional arguments have moved.

    Raises:
        PayloadError: the payload is invalid.
    """

    def __init__(
        self, task: Any, function: str, text: str, *, keeps_results: bool = False, metadata: Any = None
    ) -> None:
        self.encoded = encoded = payload.read(text)
        layout = stored_options.layout(metadata)
        #: The parameters whose positional arguments cannot be told apart any more, and have to be given again.
        self.unplaced = (unplaced := _find_unplaced(task, encoded, layout)) or []
        args = encoded.args if unplaced is None else []
        self.task, self.positional_count = task, len(args or self.unplaced)
        values, unmatched = _by_parameter(task, args, encoded.kwargs)
        types = encoded.types or payload.Types([], {})
        notes = _by_parameter(task, types.args[: len(args)], types.kwargs)[0]
        self._shown = _shown_values(task, function, encoded, layout)
        self._parameters = {parameter.name: parameter for parameter in parameters.parameters_of(task)}
        arguments = {
            name: StoredArgument(value, notes.get(name), _differ(value, shown := self._shown.get(name, MISSING)), shown)
            for name, value in values.items()
        }
        self.arguments = {name: each for name, each in arguments.items() if keeps_results or not each.is_result}
        #: The parameters that received the result of another task. A new call cannot refer to that result.
        self.results = [name for name in values if name not in self.arguments]
        #: The number of arguments for which the function no longer has a parameter.
        self.unmatched = unmatched + max(len(encoded.args) - self.positional_count, 0)

    def to_call(self) -> Call:
        """Return the call, with the original types if they still fit."""
        args, kwargs = restore_call_if_possible(self.task, self.encoded.args, self.encoded.kwargs, self.encoded.types)
        return Call(self.task, tuple(args), kwargs)

    def check_names(self, names: Iterable[str]) -> None:
        for name in names:
            if name not in self._parameters:
                known = ", ".join(str(Parameter(each.name, each.kind)) for each in self._parameters.values())
                raise InvalidEdit(f"{self.task.module_path}({known}) has no parameter {name!r:.100}.")

    def restore(self, name: str) -> Any:
        return self.arguments[name].restore(self._parameters[name], annotations_of(self.task).of_parameter(name))

    def convert(self, name: str, value: Any) -> Any:
        """Convert a new JSON value to the type of its parameter, or raise InvalidEdit."""
        annotation, stored = annotations_of(self.task).of_parameter(name), self.arguments.get(name)
        if stored and stored.is_redacted and _drops_hidden_part(value, stored.value, stored.shown):
            remedy = "Give those parts too, or use revive() in Python."
            raise InvalidEdit(f"A value replaces the whole argument, parts of which are not shown. {remedy}", name)
        given = value
        if stored and stored.is_redacted and not redaction.is_redacting():
            value = sensitive.restore_secrets(value, stored.value, stored.shown)
        try:
            return convert_argument(value, self._parameters[name], annotation, stored, needs_all_fields=True)
        except PayloadError as error:
            detail = str(error).removeprefix(f"{name}: ") if value == given else "The value does not fit."
            raise InvalidEdit(detail, name) from None

    def check_kept_fields(self, given: Call, converted: Call) -> None:
        """Raise PayloadError if converting a call that replaces this one has changed fields that were sent back."""
        old, new = (_by_parameter(self.task, [*call.args], {**call.kwargs})[0] for call in (given, converted))
        positions = {
            name: f"args[{n}]" for n, name in enumerate(parameters.positional_names(self.task)[: len(given.args)])
        }
        for name, value in old.items():
            annotation, root = annotations_of(self.task).of_parameter(name), positions.get(name, f"kwargs.{name}")
            _check_kept_fields(value, new[name], self._parameters[name], annotation, self.arguments.get(name), root)

    def is_as_shown(self, name: str, value: Any) -> bool:
        """Return whether a value is the redacted form of an argument, which a client has sent back."""
        stored = self.arguments.get(name)
        return bool(stored and stored.is_redacted and not _differ(value, self._shown.get(name, MISSING)))

    def check_hidden_values(self, new: StoredCall, kept: Collection[str]) -> None:
        """Raise InvalidEdit if the new call reveals a redacted value, or replaces one with its placeholder."""
        for name in self.revealed_by(new.encoded, kept):
            raise InvalidEdit(
                _("These changes would reveal the hidden value, so it cannot be kept. Enter it again."), name
            )
        for name in (self.arguments.keys() & new.arguments.keys()).difference(kept):
            if has_placeholder(new.arguments[name].value, self.arguments[name].value, self._shown.get(name)):
                raise InvalidEdit(_("This contains the placeholder of a hidden value. Enter the real value."), name)

    def describe_error(self, error: Exception, kept: Iterable[str], *, hides_all: bool = False) -> str:
        """Describe why an edited call was rejected, without the error's message if it might quote a hidden value."""
        is_secret = any(hides_all or self.arguments[name].is_redacted for name in kept)
        if is_secret and not isinstance(error, OtherShardError):
            return _("The function does not accept these arguments (%s).") % type(error).__name__
        return describe_error(error)

    def revealed_by(self, new_call: payload.Encoded, kept: Collection[str]) -> list[str]:
        """Return the redacted arguments among `kept` that `REDACT` would hide differently in the new call.

        A project's rule can depend on the other arguments, or on whether an argument is passed by position.
        """
        shown = _shown_values(self.task, self.task.module_path, new_call)
        redacted = (name for name in kept if self.arguments[name].is_redacted and name in shown)
        return sorted(name for name in redacted if _differ(shown[name], self._shown.get(name, MISSING)))


def describe_error(error: Exception) -> str:
    return str(error) if isinstance(error, DharaError | InvalidTask) else f"{type(error).__name__}: {error}"


def convert_argument(
    value: Any,
    parameter: Parameter,
    annotation: Annotation,
    stored: StoredArgument | None,
    *,
    needs_all_fields: bool = False,
) -> Any:
    """Convert a JSON value to the annotated type, or raise PayloadError."""
    converted = _convert(parameter, annotation, stored, value)
    _check_kept_fields(value, converted, parameter, annotation, stored, parameter.name)
    if needs_all_fields:  # before `keep_details()`, which would make the answer depend on hidden values
        stored_text = compact(stored and stored.value)
        if missing := ", ".join(sorted({each for each in _defaulted(converted, value) if f'"{each}":' in stored_text})):
            raise InvalidEdit(
                f"A value replaces the whole argument, so give these fields too: {missing}.", parameter.name
            )
    with suppress(InvalidEdit):  # the old value no longer fits, so it has nothing to keep
        return keep_details(converted, stored.restore(parameter, annotation)) if stored and stored.note else converted
    return converted


def _check_kept_fields(
    given: Any, converted: Any, parameter: Parameter, annotation: Annotation, stored: StoredArgument | None, root: str
) -> None:
    if stored is None or not stored.note:
        return
    convert = partial(_convert, parameter, annotation, None)
    if names := find_converted_twice(given, converted, stored.value, stored.shown, convert, annotation):
        raise PayloadError(
            f"{root}: the class would convert these fields a second time: {', '.join(names)}; enter the values that "
            "they had before the class converted them"
        )


def _convert(parameter: Parameter, annotation: Annotation, stored: StoredArgument | None, value: Any) -> Any:
    name = parameter.name
    if parameter.kind is Parameter.VAR_POSITIONAL and isinstance(value, list):
        return [convert_value(item, annotation, f"{name}[{index}]") for index, item in enumerate(value)]
    if parameter.kind is Parameter.VAR_KEYWORD and isinstance(value, dict):
        return {key: convert_value(item, annotation, f"{name}.{key}") for key, item in value.items()}
    if parameter.kind in parameters.VARIADIC:
        return value  # `arrange()` refuses it
    if stored and stored.note:
        return convert_edited(value, stored.value, stored.note, annotation, name, is_hidden=stored.is_redacted)
    return convert_value(value, annotation, name)


def arrange(task: Any, values: Mapping[str, Any], positional_count: int) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return `args` and `kwargs`. Only the first arguments, and those that have to be, are passed by position.

    `REDACT` can tell the two forms apart, so an edited call keeps its number of positional arguments.
    """
    values = {name: value for name, value in values.items() if value is not OMITTED}
    declared = parameters.parameters_of(task)
    for each in declared:
        if each.name in values and not isinstance(values[each.name], _CONTAINERS.get(each.kind, object)):
            raise InvalidEdit(f"The value for {each} must be a {_CONTAINERS[each.kind][0].__name__}.", each.name)
    rest = {each.kind: values.pop(each.name, ()) for each in declared if each.kind in parameters.VARIADIC}
    for each in declared:
        if each.kind in _BY_NAME and each.name in rest.get(Parameter.VAR_KEYWORD, ()):
            raise InvalidEdit(f"{each.name!r} is a parameter of its own, so it would get multiple values.")
    more_args = rest.get(Parameter.VAR_POSITIONAL, ())
    positional = [each for each in declared if each.kind in parameters.POSITIONAL]
    ends = (
        end
        for end, each in enumerate(positional, 1)
        if more_args or (each.name in values and (end <= positional_count or each.kind is Parameter.POSITIONAL_ONLY))
    )
    args = [values.pop(each.name, each.default) for each in positional[: max(ends, default=0)]]
    return (*args, *more_args), {**dict(rest.get(Parameter.VAR_KEYWORD, ())), **values}


def hidden_parameters(task: Any, call: payload.Encoded) -> set[str] | None:
    """Return the parameters whose arguments `REDACT` hides in a call, or None if it shows none of them at all."""
    shown, values = _shown_values(task, task.module_path, call), _by_parameter(task, call.args, call.kwargs)[0]
    return {name for name in values if _differ(values[name], shown.get(name, MISSING))} if shown else None


def _by_parameter(task: Any, args: list[Any], kwargs: dict[str, Any]) -> tuple[dict[str, Any], int]:
    """Return the arguments by the name of their parameter, and the number of arguments that have no parameter."""
    names, unmatched = parameters.positional_names(task), 0
    by_kind = defaultdict(list)
    for parameter in parameters.parameters_of(task):
        by_kind[parameter.kind].append(parameter.name)
    keywords = {*by_kind[Parameter.POSITIONAL_OR_KEYWORD], *by_kind[Parameter.KEYWORD_ONLY]}
    values = {name: value for name, value in kwargs.items() if name in keywords} | dict(zip(names, args, strict=False))
    other_keywords = {name: value for name, value in kwargs.items() if name not in keywords}
    for kind, rest in (Parameter.VAR_POSITIONAL, args[len(names) :]), (Parameter.VAR_KEYWORD, other_keywords):
        if rest and by_kind[kind]:
            values[by_kind[kind][0]] = rest
        else:
            unmatched += len(rest)
    return values, unmatched


def _find_unplaced(task: Any, call: payload.Encoded, layout: str | None = None) -> list[str] | None:
    """Return the parameters that are left for positional arguments that have moved or are too many, or else None."""
    names, kinds = parameters.positional_names(task), {each.name: each.kind for each in parameters.parameters_of(task)}
    left = [*takewhile(lambda name: kinds[name] is Parameter.POSITIONAL_ONLY or name not in call.kwargs, names)]
    if positions.describe_move(task, layout, len(call.args)):
        return left + [name for name, kind in kinds.items() if kind is Parameter.VAR_POSITIONAL]
    takes_more = Parameter.VAR_POSITIONAL in kinds.values() and len(left) == len(names)
    return None if takes_more or len(call.args) <= len(left) else left


def _shown_values(task: Any, function: str, call: payload.Encoded, layout: str | None = None) -> dict[str, Any]:
    """Return the arguments that the admin shows for a call, after redaction."""
    shown = redaction.redact_arguments(function, compact({"args": call.args, "kwargs": call.kwargs}), layout)
    match json.loads(shown.text or "null"):
        case {"args": list(args), "kwargs": dict(kwargs)}:
            # If REDACT has added or removed positional arguments, none of them can be matched with its parameter.
            is_matched = len(args) == len(call.args) and _find_unplaced(task, call) is None
            return _by_parameter(task, args if is_matched else [], kwargs)[0]
    return {}


def _defaulted(value: Any, given: Any) -> Iterator[str]:
    """Yield the fields of dataclasses and pydantic models, at any depth, that the JSON `given` has left out."""
    pairs: Iterable[tuple[Any, Any]] = ()
    if getattr(value, "__pydantic_root_model__", False):
        pairs = [(value.root, given)]
    elif isinstance(given, dict) and (is_dataclass(value) or hasattr(value, "model_fields_set")):
        aliases = {name: str(each.validation_alias) for name, each in getattr(type(value), "model_fields", {}).items()}
        names = [each.name for each in fields(value) if each.init] if is_dataclass(value) else aliases
        yield from (name for name in names if name not in given and name not in getattr(value, "model_fields_set", ()))
        pairs = [(getattr(value, name), given.get(name, given.get(aliases.get(name)))) for name in names]
    elif isinstance(given, dict | list) and isinstance(value, dict | list | tuple | set | frozenset):
        pairs = zip(*(each.values() if isinstance(each, dict) else each for each in (value, given)), strict=False)
    for pair in pairs:
        yield from _defaulted(*pair)


def _drops_hidden_part(new: Any, stored: Any, shown: Any) -> bool:
    """Whether a new value lacks a key or an item that `REDACT` has removed, so that its sender cannot know of it."""
    if not isinstance(shown, str | dict | list) and new == shown != stored:  # text is left to `check_hidden_values`
        return True
    values = [dict(enumerate(each)) if isinstance(each, list) else each for each in (new, stored, shown)]
    if not all(isinstance(each, dict) for each in values):
        return False
    new, stored, shown = values
    return any(
        _drops_hidden_part(new.get(key), item, shown[key]) if key in shown else key not in new
        for key, item in stored.items()
    )


def has_placeholder(new: Any, stored: Any, shown: Any) -> bool:
    """Return whether a new JSON value contains a text that `REDACT` has shown in place of a stored one."""
    return not ({*_strings_in(shown)} - {*_strings_in(stored)}).isdisjoint(_strings_in(new))


def _strings_in(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    for item in value.values() if isinstance(value, dict) else value if isinstance(value, list) else ():
        yield from _strings_in(item)


def _differ(first: Any, second: Any) -> bool:
    return second is MISSING or json.dumps(first, sort_keys=True) != json.dumps(second, sort_keys=True)
