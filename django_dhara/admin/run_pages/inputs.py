"""Chooses the form field for a parameter from its annotation, and converts between its text and a JSON value."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from inspect import Parameter
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin
from uuid import UUID

from django import forms
from django.core.exceptions import ValidationError
from django.db.models import Model
from django.utils import timezone
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.compat import get_annotations
from django_dhara.encoding.annotations import Annotation
from django_dhara.encoding.typed import to_plain

#: Text that is longer than this is edited in a box with several lines.
MAX_LINE_LENGTH = 80

_HINTS: dict[Any, Any] = {
    str: "",
    int: gettext_lazy("A whole number."),
    float: gettext_lazy("A number, such as 9.5."),
    Decimal: gettext_lazy("A number, such as 9.90."),
    UUID: gettext_lazy("A UUID."),
    date: gettext_lazy("A date, such as 2030-01-31."),
    time: gettext_lazy("A time, such as 08:30."),
    datetime: gettext_lazy("A date and time, such as 2030-01-31 08:30."),
    timedelta: gettext_lazy("A duration, such as 1h30m, or a number of seconds."),
}
#: The classes whose values are typed as they are, without the quotes of JSON.
TEXT_CLASSES = frozenset(_HINTS)


class Input:
    """A field in which any JSON value can be entered. Text that is not JSON is taken as a string."""

    #: Whether the annotation allows None.
    is_optional = False

    @property
    def hint(self) -> str:
        return _('Text, a number, true, false, or JSON such as [1, 2] or {"size": 3}.')

    def widget(self, text: str, default: str) -> forms.Widget:
        """Return a widget for the initial `text`. `default` describes what an empty field stands for."""
        attributes = {"placeholder": default, "autocomplete": "off", "spellcheck": "false"}
        if "\n" in text or "\r" in text or len(text) > MAX_LINE_LENGTH:
            return forms.Textarea({**attributes, "rows": min(text.count("\n") + 3, 15)})
        return forms.TextInput(attributes)

    def describe(self, default: Any) -> str:
        return str(default) or _("empty")

    def to_text(self, value: Any) -> str:
        if isinstance(value, str) and value.strip() == value != "" and _is_plain_text(value):
            return value
        text = json.dumps(value, ensure_ascii=False)
        return text if len(text) <= MAX_LINE_LENGTH else json.dumps(value, ensure_ascii=False, indent=2)

    def to_json(self, text: str) -> Any:
        """Convert the text, which is not empty, or raise `ValidationError`."""
        return text.strip() if _is_plain_text(text.strip()) else parse_json(text)


class TextInput(Input):
    """A field for a string, or for a value that `from_json` reads from a string, such as a number or a date."""

    def __init__(self, cls: type) -> None:
        self.cls = cls

    @property
    def hint(self) -> str:
        if issubclass(self.cls, Model):
            return _("The id of the %s.") % self.cls._meta.verbose_name  # noqa: SLF001 - a documented API
        if self.cls is datetime:
            zone = _("Without an offset, the time zone is %s.") % timezone.get_current_timezone_name()
            return f"{_HINTS[datetime]} {zone}"
        return str(_HINTS[self.cls])

    @property
    def _words(self) -> dict[str, Any]:
        """The texts that stand for something else in a string field. In quotes, they stand for themselves."""
        words: dict[str, Any] = {'""': "", **(dict.fromkeys(("None", "null")) if self.is_optional else {})}
        return words | {json.dumps(word): word for word in words} if self.cls is str else {}

    def to_text(self, value: Any) -> str:
        if isinstance(value, str) and value in self._words:
            return json.dumps(value)
        return "" if value is None else value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)

    def to_json(self, text: str) -> Any:
        if self.cls is str:
            return text if "\n" in text else self._words.get(text.strip(), text.strip())
        if self.is_optional and text.strip() in ("None", "null"):
            return None
        return parse_json(text) if text.lstrip().startswith("[") else text.strip()  # a composite key is a list


class ChoiceInput(Input):
    """A field for a bool, an enum or a `Literal`."""

    def __init__(self, labels: Iterable[tuple[Any, Any]]) -> None:
        self.choices = [*labels]
        self.labels = {self.to_text(to_plain(value)): label for value, label in self.choices}

    def describe(self, default: Any) -> str:
        return str(next((label for value, label in self.choices if value == default), default))

    @property
    def hint(self) -> str:
        return ""

    def widget(self, text: str, default: str) -> forms.Widget:
        labels = {"": default or "---------", **self.labels, **({"null": _("None")} if self.is_optional else {})}
        return forms.Select(choices=[*{**labels, text: labels.get(text, text)}.items()])


class ListInput(Input):
    """A field for a list or a set. It also accepts items that are separated by commas."""

    def __init__(self, item: Input) -> None:
        self.item = item

    @property
    def hint(self) -> str:
        return _("Values separated by commas, or a JSON list.")

    def to_json(self, text: str) -> Any:
        if text.lstrip().startswith(("[", "{")) or text.strip() == "null":
            return parse_json(text)
        return [self.item.to_json(item) for item in self.split(text) if item.strip()]

    def split(self, text: str) -> list[str]:
        return text.replace("\n", ",").split(",")


class WordsInput(ListInput):
    """A field for `*args`. It accepts words as on a command line, since that is what a management command takes."""

    @property
    def hint(self) -> str:
        return _("Further arguments, separated by spaces, or a JSON list.")

    def split(self, text: str) -> list[str]:
        try:
            return shlex.split(text)
        except ValueError:
            raise ValidationError(_("A closing quote is missing.")) from None


class ObjectInput(Input):
    """A field for a dictionary, a dataclass or `**kwargs`."""

    def __init__(self, keys: Iterable[str] = ()) -> None:
        self.keys = [*keys]

    @property
    def hint(self) -> str:
        if self.keys:
            return _("A JSON object with these keys: %s.") % ", ".join(self.keys)
        return _('A JSON object, such as {"language": "de"}.')

    def to_json(self, text: str) -> Any:
        return parse_json(text)


def choose_input(parameter: Parameter, annotation: Annotation) -> Input:
    """Return the kind of field for a parameter. The annotation must be one that can be evaluated."""
    if parameter.kind is Parameter.VAR_KEYWORD:
        return ObjectInput()
    field = _input_for(annotation.value)
    if parameter.kind is Parameter.VAR_POSITIONAL:
        return WordsInput(TextInput(str) if annotation.value is Any else field)
    return field


def _input_for(hint: Any) -> Input:
    members = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
    others = [member for member in members if member is not NoneType]
    field = _input_for_member(others[0]) if len(others) == 1 else Input()
    field.is_optional = len(others) < len(members)
    return field


def _input_for_member(hint: Any) -> Input:
    cls = get_origin(hint) or hint
    if cls is Literal:
        return ChoiceInput((value, str(value)) for value in get_args(hint))
    if not isinstance(cls, type):
        return _input_for(hint.__supertype__) if hasattr(hint, "__supertype__") else Input()
    if cls is bool:
        return ChoiceInput([(True, _("Yes")), (False, _("No"))])
    if issubclass(cls, Enum) and not issubclass(cls, Flag):
        return ChoiceInput((member, getattr(member, "label", member.name)) for member in cls)
    if cls in TEXT_CLASSES or (issubclass(cls, Model) and hasattr(cls, "_meta")):
        return TextInput(cls)
    return _input_for_container(cls, get_args(hint))


def _input_for_container(cls: type, items: tuple[Any, ...]) -> Input:
    if issubclass(cls, Mapping) or hasattr(cls, "__dataclass_fields__") or hasattr(cls, "__pydantic_fields__"):
        fields = getattr(cls, "__dataclass_fields__", getattr(cls, "__pydantic_fields__", None))
        return ObjectInput(get_annotations(cls) if fields is None else fields)  # a TypedDict has only annotations
    if issubclass(cls, Iterable) and not issubclass(cls, str | bytes | Enum):
        return ListInput(_input_for(items[0]) if len({*items} - {...}) == 1 else Input())
    return Input()


def _is_plain_text(text: str) -> bool:
    """Return whether the text is neither JSON nor an attempt at it."""
    try:
        parse_json(text)
    except ValidationError:
        return not text.startswith(("[", "{", '"'))
    return False


def parse_json(text: str) -> Any:
    """Parse the JSON in a form field, or raise `ValidationError`."""
    if (word := text.strip()) in ("True", "False", "None"):  # the admin shows calls as Python
        return {"True": True, "False": False, "None": None}[word]
    try:
        return json.loads(text, parse_constant=_reject_constant)
    except RecursionError:
        raise ValidationError(_("The JSON is nested too deeply.")) from None
    except ValueError as error:
        raise ValidationError(_("Not valid JSON: %s. Put text in double quotes.") % error) from None


def _reject_constant(name: str) -> None:
    raise ValueError(name)
