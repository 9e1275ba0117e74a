"""Chooses the form field for a parameter from its annotation, and converts between its text and a JSON value."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from functools import cached_property
from inspect import Parameter
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin
from uuid import UUID

from django import forms
from django.core.exceptions import ValidationError
from django.db.models import Model
from django.utils import timezone
from django.utils.formats import get_format
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.compat import get_annotations
from django_dhara.encoding import user_text
from django_dhara.encoding.annotations import Annotation
from django_dhara.encoding.typed import to_plain
from django_dhara.encoding.user_text import MAX_TEXT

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
_NUMBERS = (int, float, Decimal)
#: Text such as 09:00-11:00. With seconds or a T, it is taken to be ISO 8601.
_RANGE_OR_OFFSET = re.compile(r"((?:\S+ )?\d\d?:\d\d) ?-(\d\d(?::\d\d)?)")
_ONLY_NUMBERS = re.compile(r"[-+\d\s.,;]+")


class Input:
    """A field in which any JSON value can be entered. Text that is not JSON is taken as a string."""

    #: Whether the annotation allows None.
    is_optional = False
    hint: Any = gettext_lazy('Text, a number, true, false, or JSON such as [1, 2] or {"size": 3}.')

    def widget(self, text: str, default: str) -> forms.Widget:
        """Return a widget for the initial `text`. `default` describes what an empty field stands for."""
        attributes = {"placeholder": default, "autocomplete": "off", "spellcheck": "false"}
        if "\n" in text or "\r" in text or len(text) > MAX_LINE_LENGTH:
            return forms.Textarea({**attributes, "rows": min(text.count("\n") + 3, 15)})
        return forms.TextInput(attributes)

    def means_none(self, text: str) -> bool:
        return self.is_optional and text in ("None", "null")

    def describe(self, default: Any) -> str:
        with suppress(TypeError, ValueError):  # a default can be any object
            text = "None" if default is None else self.to_text(to_plain(default))
            return text if isinstance(default, str) else re.sub(r"\n *", " ", text)
        return str(default)

    def to_text(self, value: Any) -> str:
        if (
            isinstance(value, str)
            and value.strip() == value != ""
            and _is_plain_text(value)
            and not re.fullmatch(r"-?[\d.,]+", value)
        ):
            return value
        text = json.dumps(value, ensure_ascii=False)
        return _clear_number(text) if len(text) <= MAX_LINE_LENGTH else json.dumps(value, ensure_ascii=False, indent=2)

    def to_json(self, text: str) -> Any:
        """Convert the text, which is not empty, or raise `ValidationError` or `UnclearText`."""
        if re.fullmatch(r"[1-9]\d*[eE]\d+", text := text.strip()):  # this may be a hash or a code
            raise user_text.either(text, f'"{text}"', text.lower().replace("e", "e+"))
        if _clear_number(text) != text:
            raise user_text.either(text, text.replace(".", ""), _clear_number(text))
        if re.fullmatch(r"-?[\d.,]+", text) and (number := user_text.read_number(text)) != text:
            raise user_text.either(text, f'"{text}"', _clear_number(number))
        return text if _is_plain_text(text) else parse_json(text)


def _clear_number(text: str) -> str:
    """Add a zero to a JSON number whose decimals look like a group of thousands in the active language."""
    return f"{text}0" if re.fullmatch(r"-?[1-9]\d?\d?\.\d{3}", text) and user_text.write_number(text) != text else text


class TextInput(Input):
    """A field for a string, or for a value that `from_json` reads from a string, such as a number or a date."""

    def __init__(self, cls: type) -> None:
        self.cls = cls

    @cached_property
    def hint(self) -> str:
        if issubclass(self.cls, Model):
            return _("The id of the %s.") % self.cls._meta.verbose_name  # noqa: SLF001 - a documented API
        if self.cls is datetime:
            zone = _("Without an offset, the time zone is %s.") % timezone.get_current_timezone_name()
            return f"{_HINTS[datetime]} {zone}"
        return str(_HINTS[self.cls])

    def describe(self, default: Any) -> str:
        return "None" if default is None else self.to_text(str(default)) if default != "" else _("empty")

    def to_text(self, value: Any) -> str:
        is_bare = isinstance(value, str) and not (self.cls is str and self._needs_quotes(value))
        text = "" if value is None else value if is_bare else json.dumps(value, ensure_ascii=False)
        return user_text.write_number(text) if self.cls in (*_NUMBERS, timedelta) else text

    def to_json(self, text: str) -> Any:
        if self.cls is str and "\n" in text:
            return text
        if self.means_none(text := text.strip()):
            return None
        if self.cls is str:
            return json.loads(text) if self._needs_quotes(text) else text
        return parse_json(text) if text.startswith(("[", '"')) else _delocalize(text, self.cls)  # a key may be a list

    def _needs_quotes(self, text: str) -> bool:
        """Return whether a string would be read as something else. Quotes around other strings are kept."""
        if not text.strip() or self.means_none(text) or (text != text.strip() and "\n" not in text):
            return True
        with suppress(ValueError):
            return text[0] == text[-1] == '"' and self._needs_quotes(json.loads(text))
        return False


def _delocalize(text: str, cls: type) -> str:
    """Return the text as JSON would have it. Invalid text is returned unchanged, and is rejected later."""
    if cls in (*_NUMBERS, timedelta):
        return user_text.read_number(text, is_whole=cls is int)
    if cls in (time, datetime) and (span := _RANGE_OR_OFFSET.fullmatch(text)):
        raise user_text.either(text, span[1], f"{span[1]}:00-{span[2]}")
    if cls not in (date, datetime) or "[" in text or len(text) > MAX_TEXT:
        return text
    try:
        moment = user_text.read_datetime(text)
    except user_text.UnclearText:
        raise
    except ValueError:
        return text
    return (moment if ":" in text or moment.time() != time() else moment.date()).isoformat()


class UnionInput(Input):
    """A field for a union of simple types. Text is read as JSON only if the union has that type."""

    def __init__(self, classes: Iterable[type]) -> None:
        self.classes = {*classes}

    def to_text(self, value: Any) -> str:
        if isinstance(value, str) and not value[:1].isalpha():
            return json.dumps(value, ensure_ascii=False)
        text = super().to_text(value)
        return text if str in self.classes else user_text.write_number(text)

    def to_json(self, text: str) -> Any:
        if (text := text.strip()).startswith('"') or self.means_none(text):
            return parse_json(text)
        if bool in self.classes and text.lower() in ("true", "false"):
            return text.lower() == "true"
        if str not in self.classes:
            text = self._delocalize(text, float, Decimal, timedelta, int)
        if self.classes & {int, timedelta} and re.fullmatch(r"0|-?[1-9][0-9]*", text):
            return parse_json(text)
        if self.classes & {float, timedelta} and re.match(r"-?\d", text) and not _is_plain_text(text):
            return super().to_json(text) if str in self.classes else parse_json(text)
        return text if str in self.classes else self._delocalize(text, datetime, date, time)

    def _delocalize(self, text: str, *preferred: type) -> str:
        return _delocalize(text, next((cls for cls in preferred if cls in self.classes), str))


class ChoiceInput(Input):
    """A field for a bool, an enum or a `Literal`."""

    hint = ""

    def __init__(self, labels: Iterable[tuple[Any, Any]]) -> None:
        self.choices = [*labels]
        self.labels = {self.to_text(to_plain(value)): label for value, label in self.choices}

    def describe(self, default: Any) -> str:
        return str(next((label for value, label in self.choices if value == default), default))

    def widget(self, text: str, default: str) -> forms.Widget:
        labels = {"": default or "---------", **self.labels, **({"null": _("None")} if self.is_optional else {})}
        return forms.Select(choices=[*{**labels, text: labels.get(text, text)}.items()])


class ListInput(Input):
    """A field for a list or a set. It also accepts items that are separated by commas."""

    hint = gettext_lazy("Values separated by commas, or a JSON list.")

    def __init__(self, item: Input) -> None:
        self.item = item

    def to_json(self, text: str) -> Any:
        if (
            re.match(r"""\s*([\[{]|\(['"]|\([^(),]*+,[^()]*+\)\s*+$)""", text)
            or text.strip() == "null"
            or self.means_none(text.strip())
        ):
            return parse_json(text)
        takes_text = type(self.item) in (Input, ChoiceInput, UnionInput) or self._item_classes == {str}
        return [
            str(item) if takes_text and isinstance(item, user_text.Quoted) else self.item.to_json(item)
            for item in self.split(text)
        ]

    @property
    def _item_classes(self) -> set[type]:
        return getattr(self.item, "classes", {getattr(self.item, "cls", object)})

    def split(self, text: str) -> list[str]:
        classes = self._item_classes
        if not classes.isdisjoint((float, Decimal, timedelta)):
            return user_text.split_numbers(text, is_whole=False)
        is_whole = type(self.item) is not Input or get_format("DECIMAL_SEPARATOR") != ","
        if classes != {str}:
            if classes == {int} or _ONLY_NUMBERS.fullmatch(text):
                return user_text.split_numbers(text, is_whole=is_whole)
            for part in filter(_ONLY_NUMBERS.fullmatch, user_text.unquoted_parts(text)):
                user_text.check_numbers(part, is_whole=is_whole)
        return user_text.split_texts(text)


class WordsInput(ListInput):
    """A field for `*args`. It accepts words as on a command line, since that is what a management command takes."""

    hint = gettext_lazy("Further arguments, separated by spaces, or a JSON list.")

    def split(self, text: str) -> list[str]:
        return user_text.split_words(text)


class ObjectInput(Input):
    """A field for a dictionary, a dataclass or `**kwargs`."""

    def __init__(self, keys: Iterable[str] = ()) -> None:
        self.keys = [*keys]

    @cached_property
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
    is_simple = all(member in (*TEXT_CLASSES, bool) for member in others)
    field = _input_for_member(others[0]) if len(others) == 1 else UnionInput(others) if is_simple else Input()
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
        user_text.read_json(text)
    except user_text.UnclearText:
        return False
    except (RecursionError, ValueError):
        return not text.startswith(("[", "{", '"'))
    return False


def parse_json(text: str) -> Any:
    """Parse the JSON in a form field, or raise `ValidationError`."""
    try:
        return user_text.read_json(text)
    except user_text.UnclearText as error:
        raise ValidationError(str(error)) from None
    except RecursionError:
        raise ValidationError(_("The JSON is nested too deeply.")) from None
    except ValueError as error:
        raise ValidationError(_("Not valid JSON: %s. Put text in double quotes.") % error) from None
