"""Defines `Changes`: how a run differs from the stored steps, as an error shows it and an operator accepts it."""

from __future__ import annotations

import re
from ast import literal_eval
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from enum import Enum
from typing import Any

from django_dhara.steps.records import display_name

#: An error names at most this many missed steps, and as many differences.
MAX_SHOWN = 10

# `read_changes()` reads these sentences, and those of `Difference`, from stored errors. Do not reword them.
MISSED = "It has not reached these steps of earlier runs, and nothing has undone them:"
SKIPPED = "These steps are stored from earlier runs, but it has not reached them:"
MORE_MISSED = " and others"
MORE_DIFFERENCES = "The same goes for other steps that have ended."
UNKNOWN_STEP = "An earlier run was cut off, so one of its steps may have taken effect without being stored."
#: Matches the `repr()` of a name.
_QUOTED = r"'(?:[^'\\]|\\.)*'|\"[^\"]*\""
_LIST = f"(?:{MISSED}|{SKIPPED}) ((?:(?:{_QUOTED})(?:, )?)+)({MORE_MISSED})?"


class Difference(Enum):
    """The ways in which a stored step can differ from the one that a replay asks for. Their names are stored."""

    QUERY = "The query of {} has changed, but the step keeps its old position and end."
    CALLS = "The calls of {} differ from the tasks that it has called, which only change if you correct them."
    ORDER = "The calls of {} differ from the tasks that it has called, because their order has changed."
    CORRECTED = "The calls of {} differ from the tasks that it has called, which were corrected. Correct this task too."
    NEW_TIME = "The time of {} has changed, so that wait would have to begin again."
    OLD_TIME = "The time of {} has changed, but that sleep is over."


@dataclass(frozen=True, slots=True)
class Changes:
    """What one error has reported, or the sum of those that an operator has accepted."""

    #: The display names of the steps that were not reached.
    missed: tuple[str, ...] = ()
    #: The names of the steps that were asked for in another way, and how.
    differences: tuple[tuple[str, Difference], ...] = ()
    #: Whether there were more of either than an error shows. To accept that is to accept all of them.
    has_more_missed: bool = False
    has_more_differences: bool = False
    #: Whether a step whose name is unknown may have taken effect.
    has_unknown_step: bool = False

    @classmethod
    def to_show(
        cls, missed: Collection[str], differences: Sequence[tuple[str, Difference]] = (), *, is_unsure: bool = False
    ) -> Changes:
        names = tuple(map(display_name, sorted(missed)[:MAX_SHOWN]))
        has_more = len(missed) > MAX_SHOWN, len(differences) > MAX_SHOWN
        return cls(names, tuple(differences[-MAX_SHOWN:]), *has_more, is_unsure)

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> Changes:
        differences = tuple((name, Difference[kind]) for name, kind in data["differences"])
        return replace(cls(**data), missed=tuple(data["missed"]), differences=differences)

    def as_json(self) -> dict[str, Any]:
        return asdict(self) | {"differences": [(name, difference.name) for name, difference in self.differences]}

    def __or__(self, other: Changes) -> Changes:
        return Changes(
            tuple(dict.fromkeys(self.missed + other.missed)),
            tuple(dict.fromkeys(self.differences + other.differences)),
            self.has_more_missed or other.has_more_missed,
            self.has_more_differences or other.has_more_differences,
            self.has_unknown_step or other.has_unknown_step,
        )

    def not_missed(self, names: Collection[str]) -> set[str]:
        """Return the names that are not among the missed steps, apart from the empty one of an unknown step."""
        return (
            set() if self.has_more_missed else {name for name in names if display_name(name) not in ("", *self.missed)}
        )

    def describe(self, heading: str = MISSED) -> str:
        sentences = [UNKNOWN_STEP] if self.has_unknown_step else []
        if self.missed:
            sentences.append(f"{heading} {', '.join(map(repr, self.missed))}{MORE_MISSED * self.has_more_missed}.")
        sentences += [difference.value.format(repr(name)) for name, difference in self.differences]
        return " ".join(sentences + [MORE_DIFFERENCES] * self.has_more_differences)


def read_changes(messages: str) -> Changes:
    """Return all changes that these messages of errors report, at the moment when an operator accepts them.

    Up to table format 6, a note has the accepted messages instead of data. No migration can convert all of those,
    because web processes of that format keep running after `migrate`, and append to them. So such a note is converted
    when it is read, and stored as data at the next acceptance.
    """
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
        has_more_differences=MORE_DIFFERENCES in messages,
        has_unknown_step=UNKNOWN_STEP in messages,
    )


def _unquote(quoted: str) -> str:
    with suppress(SyntaxError):  # the masking of a secret may have cut an escape sequence
        return str(literal_eval(quoted))
    return quoted
