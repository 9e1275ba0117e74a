"""The arguments of an existing task or schedule, matched with the parameters that its function has today."""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import MISSING
from inspect import Parameter
from typing import Any, NamedTuple

from django_dhara.access import redaction
from django_dhara.encoding import payload
from django_dhara.encoding.jsonb import compact
from django_dhara.tasks import parameters
from django_dhara.tasks.after import MARK

#: An argument that is longer than this as JSON is not put into a form.
MAX_EDITED_LENGTH = 50_000


class StoredArgument(NamedTuple):
    """The stored value of one parameter. For `*args` and `**kwargs`, the value and the note are lists or dicts."""

    value: Any
    #: The value's type note; see `encoding/typed.py`.
    note: Any
    is_redacted: bool

    @property
    def is_hidden(self) -> bool:
        """Whether the value stays on the server."""
        return self.is_redacted or len(compact(self.value)) > MAX_EDITED_LENGTH


class StoredCall:
    """A stored call.

    Args:
        function: the name under which the call is stored, which may be an alias of `task`.
        text: the payload.

    Raises:
        PayloadError: the payload is invalid.
    """

    def __init__(self, task: Any, function: str, text: str) -> None:
        encoded = payload.read(text)
        self.task, self.positional_count = task, len(encoded.args)
        values, unmatched = _by_parameter(task, encoded.args, encoded.kwargs)
        notes, _ = _by_parameter(task, *(encoded.types or ([], {})))
        self._shown = _shown_values(task, function, encoded)
        self.arguments = {
            name: StoredArgument(value, notes.get(name), _differ(value, self._shown.get(name, MISSING)))
            for name, value in values.items()
            if f'{{"{MARK}":' not in compact(value)
        }
        #: The parameters that received the result of another task. A new call cannot refer to that result.
        self.results = [name for name in values if name not in self.arguments]
        #: The number of arguments for which the function no longer has a parameter.
        self.unmatched = unmatched

    def revealed_by(self, new_call: payload.Encoded, kept: set[str]) -> list[str]:
        """Return the redacted arguments among `kept` that `REDACT` would hide differently in the new call.

        A project's rule can depend on the other arguments, or on whether an argument is passed by position.
        """
        shown = _shown_values(self.task, self.task.module_path, new_call)
        redacted = (name for name in kept if self.arguments[name].is_redacted and name in shown)
        return sorted(name for name in redacted if _differ(shown[name], self._shown.get(name, MISSING)))


def hidden_parameters(task: Any, call: payload.Encoded) -> set[str] | None:
    """Return the parameters whose arguments `REDACT` hides in a call, or None if it shows none of them at all."""
    shown, values = _shown_values(task, task.module_path, call), _by_parameter(task, call.args, call.kwargs)[0]
    return {name for name in values if _differ(values[name], shown.get(name, MISSING))} if shown else None


def _by_parameter(task: Any, args: list[Any], kwargs: dict[str, Any]) -> tuple[dict[str, Any], int]:
    """Return the arguments by the name of their parameter, and the number of arguments that have no parameter."""
    names = parameters.positional_names(task)
    by_kind = defaultdict(list)
    for parameter in parameters.parameters_of(task):
        by_kind[parameter.kind].append(parameter.name)
    keywords = {*by_kind[Parameter.POSITIONAL_OR_KEYWORD], *by_kind[Parameter.KEYWORD_ONLY]}
    values = {name: value for name, value in kwargs.items() if name in keywords} | dict(zip(names, args, strict=False))
    other_keywords = {name: value for name, value in kwargs.items() if name not in keywords}
    unmatched = 0
    for kind, rest in (Parameter.VAR_POSITIONAL, args[len(names) :]), (Parameter.VAR_KEYWORD, other_keywords):
        if rest and by_kind[kind]:
            values[by_kind[kind][0]] = rest
        else:
            unmatched += len(rest)
    return values, unmatched


def _shown_values(task: Any, function: str, call: payload.Encoded) -> dict[str, Any]:
    """Return the arguments that the admin shows for a call, after redaction."""
    shown = redaction.redact_arguments(function, compact({"args": call.args, "kwargs": call.kwargs}))
    match json.loads(shown.text or "null"):
        case {"args": list(args), "kwargs": dict(kwargs)}:
            # If REDACT has added or removed positional arguments, none of them can be matched with its parameter.
            return _by_parameter(task, args if len(args) == len(call.args) else [], kwargs)[0]
    return {}


def _differ(first: Any, second: Any) -> bool:
    return second is MISSING or json.dumps(first, sort_keys=True) != json.dumps(second, sort_keys=True)
