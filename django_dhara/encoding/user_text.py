"""Reads the text that people type into forms, flags and searches.

Each `read_*` function raises ValueError for invalid text, and `UnclearText` if it would have to guess. Numbers and
dates may be written as in JSON or in the active language. Django's form fields are not used, because they do guess: in
German, they read 1.234 as a fraction, and in any language, they read 1:30 as 90 seconds.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime, time, timedelta
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

from django.utils import dateparse, timezone
from django.utils.formats import get_format
from django.utils.translation import gettext as _

from django_dhara.encoding.jsonb import MAX_DEPTH
from django_dhara.encoding.payload import is_too_deep

#: The maximum length of the text for a date, a duration or a similar value. Longer text is not parsed.
MAX_TEXT = 200


class UnclearText(ValueError):
    """The text has no single meaning. The message is a sentence that says how to write it."""

    def __init__(self, text: str, remedy: str) -> None:
        super().__init__(_("The meaning of “%(text)s” is unclear. %(remedy)s") % {"text": text[:60], "remedy": remedy})


def either(text: str, first: object, second: object) -> UnclearText:
    return UnclearText(text, _("Write %(first)s or %(second)s.") % {"first": first, "second": second})


# Numbers


def read_number(text: str, *, is_whole: bool = False) -> str:
    """Return a number as Python writes it. Other text is returned unchanged, for the caller to accept or reject."""
    point, separator = get_format("DECIMAL_SEPARATOR"), get_format("THOUSAND_SEPARATOR")
    group = rf"[ \xa0\u2009\u202f{re.escape(f'.{separator}'.replace(point, ''))}]"
    match = re.fullmatch(rf"([-+]?)(\d+|[1-9]\d?\d?(?:{group}\d{{3}})+)(?:{re.escape(point)}(\d+))?", text)
    may_be_two_ids = re.search(r"\s", text) and not separator.isspace()
    if not match or (is_whole and (match[3] or may_be_two_ids)):
        return text
    number = match[1] + re.sub(r"\D", "", match[2]) + (f".{match[3]}" if match[3] else "")
    if number != text and not is_whole and re.fullmatch(r"[-+]?\d+\.\d+", text):
        raise either(text, number, write_number(text))
    return number


def write_number(text: str) -> str:
    """Undo `read_number()`."""
    return text.replace(".", get_format("DECIMAL_SEPARATOR")) if re.fullmatch(r"[-+]?\d+\.\d+", text) else text


# Durations

_UNITS = {
    name: Decimal(seconds)
    for seconds, names in {
        "0.001": "ms",
        "1": "s sec secs second seconds",
        "60": "m min mins minute minutes",
        "3600": "h hr hrs hour hours",
        "86400": "d day days",
        "604800": "w week weeks",
    }.items()
    for name in names.split()
}
_AMOUNT = r"(\d{1,15}+(?:[.,]\d{1,9}+)?)\s?([^\W\d]++),?\s*+"


def read_units(text: str) -> timedelta | None:
    """Read a duration with units, such as 1h30m or "3 h 20 min". Return None if the text has another form."""
    if not re.fullmatch(f"(?:{_AMOUNT})+", text):
        return None
    shown = {"s": _("%s s"), "m": _("%s min"), "h": _("%s h"), "d": _("%s d")}
    units = {(name % "").strip().lower(): _UNITS[unit] for unit, name in shown.items()} | _UNITS
    parts = re.findall(_AMOUNT, text)
    if any(unit.lower() not in units or unit == "M" for _amount, unit in parts):  # M often means months
        return None
    try:
        seconds = sum(_read_amount(amount, unit) * units[unit.lower()] for amount, unit in parts)
        return timedelta(microseconds=round(seconds * 10**6))
    except ArithmeticError:
        raise ValueError("the duration is invalid or too long") from None


def _read_amount(text: str, unit: str) -> Decimal:
    """Read the number before a unit. It has no groups of digits, so that it means the same in every language."""
    if re.fullmatch(r"[1-9]\d?\d?[.,]\d{3}", text):
        raise either(text + unit, re.sub(r"\D", "", text) + unit, write_number(f"{text}0".replace(",", ".")) + unit)
    return Decimal(text.replace(",", "."))


def read_duration(text: str) -> timedelta:
    """Read a duration with units, a number of seconds, or a duration as Python, Django or ISO 8601 writes it."""
    if len(text) > MAX_TEXT:
        raise ValueError("the text is too long")
    if (duration := read_units(text)) is not None:
        return duration
    if clock := re.fullmatch(r"(.*\s)?([-+]?)(\d+):(\d+)", text):
        start = (clock[1] or "") + clock[2]
        raise either(text, f"{start}{clock[3]}:{clock[4]}:00", f"{start}0:{clock[3]:0>2}:{clock[4]}")
    is_clear = re.fullmatch(r"-?\d+(\.\d+)?|-\d+ days?|[-+]?P.*\d.*|[^:]*:[^:]*:.*", text)
    if not is_clear or (duration := dateparse.parse_duration(text)) is None:
        raise ValueError("the text is not a duration")
    return duration


# Dates and times

_OFFSET = r"(?:\s*(?:Z|[-+]\d\d(?::?\d\d(?::?\d\d(?:\.\d+)?)?)?))?"
#: Python also accepts 08.30 and 08:30.5, as fractions of a second, and 08-10, as an hour with an offset.
_CLOCK = r"(?:\d\d?:\d\d?(?::\d\d?(?:[.,]\d+)?)?|\d{4}(?:\d\d(?:[.,]\d+)?)?|\d\d(?!\s*-))" + _OFFSET
_ISO = re.compile(rf"\d{{4}}(?:-\d\d?-\d\d?|\d{{4}}|-?W\d\d(?:-?\d)?)(?:[Tt _]{_CLOCK})?")


def read_time(text: str) -> time:
    if ":" not in text or not re.fullmatch(f"T?(?!24){_CLOCK}", text):  # "2026" would be 20:26, and 24:00 would be 0:00
        raise ValueError("the text is not a time")
    return time.fromisoformat(f"0{text}" if text[1] == ":" else text)


def read_iso_datetime(text: str) -> datetime:
    """Read ISO 8601 text, which may end in the name of a time zone, as in RFC 9557: `…T09:00[Europe/Berlin]`."""
    text, _bracket, name = text.removesuffix("]").partition("[")
    if len(name) > MAX_TEXT or not _ISO.fullmatch(text) or not (parsed := dateparse.parse_datetime(text)):
        raise ValueError("the text is not a date and time")
    if not name:
        return parsed
    try:
        return parsed.astimezone(ZoneInfo(name)) if parsed.tzinfo else make_aware(parsed, ZoneInfo(name))
    except (LookupError, OSError, OverflowError):
        raise ValueError("the time zone is unknown, or the time is out of range") from None


def read_datetime(text: str) -> datetime:
    """Like `read_iso_datetime()`, but also accept the active language's formats, and a time as the admin shows it."""
    if shown := re.fullmatch(r"(.+:\d\d) ([A-Za-z]{3,5})", text):
        zones = timezone.get_current_timezone(), ZoneInfo("UTC")
        if (naive := read_datetime(shown[1])).tzinfo is None:
            for moment in (naive.replace(tzinfo=zone, fold=fold) for zone in zones for fold in (0, 1)):
                if moment.tzname() == shown[2]:
                    return moment
    return read_iso_datetime(text) if re.match(r"\d{4}[-\dW]", text) else _read_local_format(text)


def _read_local_format(text: str) -> datetime:
    for pattern in *get_format("DATETIME_INPUT_FORMATS"), *get_format("DATE_INPUT_FORMATS"):
        if "%y" not in pattern and (parsed := _try_format(text, pattern)):
            # American English is Django's default, so it says little about the order that the user expects.
            if pattern.startswith("%m") and parsed.month != parsed.day <= 12:
                clock = text.partition(" ")[2]
                raise either(text, f"{parsed:%Y-%m-%d} {clock}".strip(), f"{parsed:%Y-%d-%m} {clock}".strip())
            return parsed
    raise ValueError("the text is not a date and time")


def _try_format(text: str, pattern: str) -> datetime | None:
    with suppress(ValueError):
        return datetime.strptime(text, pattern)  # noqa: DTZ007 - the caller adds the time zone
    return None


def make_aware(naive: datetime, zone: Any = None) -> datetime:
    """Put a time into a time zone, by default the current one, unless the clocks skip or repeat it there."""
    first, second = (naive.replace(tzinfo=zone or timezone.get_current_timezone(), fold=fold) for fold in (0, 1))
    if first.utcoffset() != second.utcoffset() and naive.time() != time():  # midnight stands for the start of a day
        remedy = _("The clocks change at that time, so add an offset: %(first)s or %(second)s.")
        raise UnclearText(str(naive), remedy % {"first": first.isoformat(), "second": second.isoformat()})
    return first


# Quotes and lists

#: Text in quotes. Phones, chats and word processors replace straight quotes with typographic ones.
QUOTED = r""""(?:[^"\\]|\\.)*+"|'[^']*+'|[“”„][^“”„]*+[“”]|[‘’‚][^‘’‚]*+[‘’]|[«»][^«»]*+[«»]"""  # noqa: RUF001
OPENING_QUOTES = "\"'“”„‘’‚«»"  # noqa: RUF001
_ITEM = rf"\s*+(?:({QUOTED})[^\S\n]*+|(?![{OPENING_QUOTES}])([^SEPARATOR\n]*+))(?:[SEPARATOR\n]|\Z)"
_BEFORE_QUOTES = r"(?:[\w.-]++=|-\w)?"
#: A backslash before a space is refused, because a shell would join the two words.
_BARE_WORD = rf'(?!{_BEFORE_QUOTES}[{OPENING_QUOTES}])((?:(?![=:,][{OPENING_QUOTES}])[^\s"“”])*+)(?<!\\(?=\s))'
_WORD = rf"\s*+(?:({_BEFORE_QUOTES})({QUOTED})|{_BARE_WORD})(?:\s|\Z)"


_HAS_GROUPS = re.compile(r"(?<![\d.:])\d{1,3},\d{3}(?!\d)|\d\s\d{3}|\d,0\d++(?!:)")
_HAS_DECIMAL_COMMAS = re.compile(r"(?:[-+]?\d++(?:\.\d{3})*+,\d++[^,.:]*+(?:,|$))++")
#: One duration, as Python and Django's `timesince` write it.
_ONE_DURATION = re.compile(r"\d\s(?:days?, \d+:\d+|weeks?, \d+\sdays?|days?, \d+\shours?|hours?, \d+\sminutes?)")


class Quoted(str):
    """An item or a word that was in quotes, and therefore stands for itself."""

    __slots__ = ()


def unquote(text: str) -> str:
    inner = text[1:-1]
    return inner.strip() if text[0] == "«" else inner.replace('\\"', '"') if text[0] == '"' else inner


def split_items(text: str, separator: str = ",") -> list[str]:
    """Split text at the separator and at line breaks, except inside quotes."""
    items = (match.groups() for match in _scan(_ITEM.replace("SEPARATOR", separator), text))
    return [Quoted(unquote(quoted)) if quoted else plain.strip() for quoted, plain in items if quoted or plain]


def split_texts(text: str) -> list[str]:
    """Like `split_items()`, but refuse commas and semicolons that may or may not be a part of an item."""
    items = split_items(text)
    unquoted = _replace_quoted(text, "item")
    lines = [line.strip() for line in unquoted.split("\n") if line.strip()]
    has_both = any("," in line.strip(",") for line in lines) and not all(line.endswith(",") for line in lines[:-1])
    if has_both or ";" in unquoted:
        raise UnclearText(
            text, _("Use only commas or only line breaks between values, and quote those with a comma or a semicolon.")
        )
    return items


def split_numbers(text: str, *, is_whole: bool) -> list[str]:
    """Like `split_items()`, but refuse commas and spaces that could be inside a number. Semicolons are clear."""
    if ";" in text:
        return split_items(text, ";")
    items, parts = split_items(text), unquoted_parts(text)
    for part in parts:
        check_numbers(part, is_whole=is_whole)
    if duration := _ONE_DURATION.search(_replace_quoted(text, "\n")):
        raise UnclearText(duration[0], _("Put single quotes around the whole value, or enter a JSON list."))
    return items


def unquoted_parts(text: str) -> list[str]:
    """Split a list at line breaks and at commas before a space, and leave out the quoted items."""
    return [part.strip() for part in re.split(r",\s|\n", _replace_quoted(text, "\n"))]


def check_numbers(part: str, *, is_whole: bool) -> None:
    """Refuse one of the `unquoted_parts()` if it may be either one number or several."""
    has_fraction = not is_whole and (
        _HAS_DECIMAL_COMMAS.fullmatch(part.strip(","))
        or (get_format("DECIMAL_SEPARATOR") == "," and re.search(r"(?<![\d.:])\d+,\d", part))
    )
    if has_fraction or _HAS_GROUPS.search(part) or re.fullmatch(r"[-+]?\d{1,3}(?:\.\d{3})+,\d+", part):
        remedy = _("If it is one number, end each value with a semicolon. If not, use a comma and a space.")
        raise UnclearText(part, remedy)


def _replace_quoted(text: str, replacement: str) -> str:
    return re.sub(rf"(?<![^\s,])(?:{QUOTED})", replacement, text)


def split_words(text: str) -> list[str]:
    """Split a command line. Unlike a shell, this keeps backslashes, and apostrophes inside a word."""
    words = (match.groups() for match in _scan(_WORD, text.strip()))
    return [Quoted(start + unquote(quoted)) if quoted else plain for start, quoted, plain in words]


def _scan(pattern: str, text: str) -> Iterator[re.Match[str]]:
    position, compiled = 0, re.compile(pattern, re.DOTALL)
    while position < len(text):
        if not (match := compiled.match(text, position)):
            remedy = _("Put single quotes around the whole value, or enter a JSON list.")
            raise UnclearText(text[position:].strip(), remedy)
        yield match
        position = match.end()


# JSON

#: The admin shows calls with Python's words.
JSON_WORDS = {"True": "true", "False": "false", "None": "null"}


def read_json(text: str) -> Any:
    """Read JSON, or a value as the admin shows it in a call. Raise RecursionError if it is too deep to store."""
    text = re.sub(r'"(?:[^"\\]|\\.)*+"?|True|False|None', lambda match: JSON_WORDS.get(match[0], match[0]), text)
    text = re.sub(r"\\(?:x(7f|ad|[89][0-9a-f])|.)", lambda match: rf"\u00{match[1]}" if match[1] else match[0], text)
    # Text that only starts like JSON is invalid, and not unclear.
    if is_too_deep(text, [json.loads(text, parse_constant=_reject_constant)]):
        # Python's parser accepts more levels than the recursive code that handles the value afterward.
        raise RecursionError(f"the JSON has more than {MAX_DEPTH} levels")
    return json.loads(text, parse_float=_read_float, object_pairs_hook=_read_object)


def _reject_constant(name: str) -> None:
    raise ValueError(name)


def _read_float(text: str) -> float:
    with suppress(ArithmeticError):
        if Decimal(repr(float(text))) == Decimal(text):
            return float(text)
    raise UnclearText(text, _("As a number, it would be rounded. Put it in double quotes, or round it yourself."))


def _read_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(result := dict(pairs)) < len(pairs):
        [(key, _count)] = Counter(key for key, _value in pairs).most_common(1)
        raise UnclearText(key, _("Give each key only once."))
    return result
