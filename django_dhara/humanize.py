"""Formats durations, numbers and names for web pages and terminals, and escapes unprintable characters."""

from __future__ import annotations

import math
import re

from django.utils.formats import get_format, number_format
from django.utils.translation import gettext as _

#: Characters that are invisible or affect how the surrounding text is displayed: control characters, line separators,
#: zero-width characters and text direction marks.
_INVISIBLE = re.compile("[\x00-\x1f\x7f-\x9f\xad\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff]")
_INVISIBLE_MULTILINE = re.compile(_INVISIBLE.pattern.replace("\x00-\x1f", "\x00-\x08\x0b-\x1f"))

_MINUTE, _HOUR, _DAY = 60, 3600, 86_400


def escape_invisible(text: object) -> str:
    """Escape invisible characters: a line feed becomes the two characters \\n."""
    return _INVISIBLE.sub(_escape_match, str(text))


def escape_invisible_multiline(text: object) -> str:
    """Like `escape_invisible`, but keep line feeds and tabs, for example in a traceback."""
    return _INVISIBLE_MULTILINE.sub(_escape_match, str(text))


def _escape_match(match: re.Match[str]) -> str:
    return match.group().encode("unicode_escape").decode()


def format_duration(seconds: float) -> str:
    """Format a duration: "0.4 s", "40 s", "1 min 30 s", "5 min", "3 h 20 min", "2 d 4 h"."""
    if 0 < seconds < 1:
        return _("%s s") % localize_decimal(f"{max(seconds, 0.001):.3f}".rstrip("0"))
    rounded = round(seconds)
    if rounded < 2 * _MINUTE:
        return format_period(rounded)
    smallest_unit = _MINUTE if rounded < _DAY else _HOUR
    return format_period(rounded - rounded % smallest_unit)


def format_period(seconds: float) -> str:
    """Format a duration that someone has configured, without rounding it: "2 min 30 s"."""
    parts = []
    for unit, length in (_("%s d"), _DAY), (_("%s h"), _HOUR), (_("%s min"), _MINUTE):
        count, seconds = divmod(seconds, length)
        if count:
            parts.append(unit % int(count))
    if seconds or not parts:
        parts.append(_("%s s") % localize_decimal(f"{seconds:g}"))
    return " ".join(parts)


#: Unicode's directional isolates. They stop a right-to-left name from reordering the text around it.
NAME_BEGINS, NAME_ENDS = "\u2068", "\u2069"


def isolate_name(name: object) -> str:
    """Format a name for use in a sentence: wrap it in directional isolates, and truncate it if it is very long."""
    return f"{NAME_BEGINS}{truncate_name(name)}{NAME_ENDS}"


def truncate_name(name: object, length: int = 100) -> str:
    """Return the first `length` characters of a name, with invisible characters escaped."""
    text = escape_invisible(str(name)[: length + 1])
    return text if len(text) <= length else f"{text[:length]}…"


#: A non-breaking space.
NO_BREAK = "\u00a0"


def strip_isolates(sentence: str) -> str:
    """Remove the directional isolates from a sentence, for output in which they would be visible."""
    return sentence.replace(NAME_BEGINS, "").replace(NAME_ENDS, "")


def format_number(number: float) -> str:
    """Format a number in the active language: "1,234", "1.234", "1 234"."""
    if type(number) is int and abs(number) < 1000:  # a page may have thousands of these
        return str(number)
    return number_format(number, use_l10n=True, force_grouping=True)


def localize_decimal(text: str) -> str:
    """Replace the decimal point in a formatted number with the active language's separator: "7.5" or "7,5"."""
    return text.replace(".", get_format("DECIMAL_SEPARATOR"))


def format_capped_count(count: int, limit: int) -> str:
    """Format a count that is capped at `limit`: "1,234", "10,000+"."""
    return f"{format_number(count)}+" if count >= limit else format_number(count)


def gettext_noop(message: str) -> str:
    """Mark a string for translation. Unlike Django's version, this works before the settings are configured."""
    return message


#: The time units, as (upper limit in seconds, length of the unit in seconds, untranslated name).
_UNITS = (
    (0.9995, 0.001, gettext_noop("ms")),
    (59.5, 1, gettext_noop("s")),
    (5400, 60, gettext_noop("min")),
    (math.inf, 3600, gettext_noop("h")),
)


def format_short_time(seconds: float | None) -> str:
    """Format a measured time to about two digits: "3.4 ms", "120 ms", "1.2 s", "2.5 min". None becomes a dash."""
    if seconds is None:
        return "–"
    size, unit = next((size, unit) for below, size, unit in _UNITS if seconds < below)
    value = seconds / size
    return (
        f"{localize_decimal(f'{value:.1f}')} {_(unit)}" if value < 9.95 else f"{format_number(round(value))} {_(unit)}"
    )


def format_rate(number: float) -> str:
    """Format a rate with about three significant digits. A positive rate below 0.01 becomes "<0.01"."""
    if 0 < number < 0.01:
        return f"<{localize_decimal('0.01')}"
    if number >= 99.5 or number == 0:
        return format_number(round(number))
    return localize_decimal(f"{number:.2g}" if number < 1 else f"{number:.3g}")
