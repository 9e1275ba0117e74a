"""Reads `Changes` from the message of an error, at the moment when an operator accepts it.

Up to table format 6, a note has the accepted messages instead of data. No migration can convert all of those, because
web processes of that format keep running after `migrate`, and append to them. So such a note is converted when it is
read, and stored as data at the next acceptance.
"""

from __future__ import annotations

import re
from ast import literal_eval
from contextlib import suppress

from django_dhara.steps import changes
from django_dhara.steps.changes import Changes, Difference

#: Matches the `repr()` of a name.
_QUOTED = r"'(?:[^'\\]|\\.)*'|\"[^\"]*\""
_LIST = f"(?:{changes.MISSED}|{changes.SKIPPED}) ((?:(?:{_QUOTED})(?:, )?)+)({changes.MORE_MISSED})?"


def read_changes(messages: str) -> Changes:
    """Return all changes that these messages report."""
    if not messages:
        return Changes()
    lists = re.findall(_LIST, messages)
    missed = [quoted for text, _ in lists for quoted in re.findall(_QUOTED, text)]
    differences = [
        (_unquote(quoted), difference)
        for difference in Difference
        for quoted in re.findall(f"({_QUOTED})".join(map(re.escape, difference.value.split("{}"))), messages)
    ]
    return Changes(
        tuple(map(_unquote, missed)),
        tuple(differences),
        has_more_missed=any(has_more for _, has_more in lists),
        has_more_differences=changes.MORE_DIFFERENCES in messages,
        has_unknown_step=changes.UNKNOWN_STEP in messages,
    )


def _unquote(quoted: str) -> str:
    with suppress(SyntaxError):  # the masking of a secret may have cut an escape sequence
        return str(literal_eval(quoted))
    return quoted
