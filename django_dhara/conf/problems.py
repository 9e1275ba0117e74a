"""Describes the problems in settings, and tells a misspelled key from one that is merely unknown."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from typing import Literal, NamedTuple

from django.core.exceptions import ImproperlyConfigured

#: An unknown key is a misspelling if this many edits turn it into a known one.
MAX_EDITS = 2


class SettingProblem(NamedTuple):
    """A problem in the settings."""

    kind: Literal["shape", "unknown", "misspelled", "value", "conflict"]
    option: str
    where: str
    message: str
    #: For a misspelled key, the known one.
    intended: str = ""

    @property
    def is_error(self) -> bool:
        """An unknown key is ignored, because it may be meant for another version of Dhara."""
        return self.kind != "unknown"


def raise_first_error(problems: Iterable[SettingProblem]) -> None:
    for problem in problems:
        if problem.is_error:
            raise ImproperlyConfigured(f"{problem.where} {problem.message}")


def unknown_key(key: object, where: str, kind: str, known: tuple[str, ...]) -> SettingProblem:
    """Describe a key that is not of this `kind`, such as "a setting of django_dhara"."""
    if intended := find_intended(str(key), known):
        return SettingProblem("misspelled", str(key), where, f"is not {kind}.", intended)
    return SettingProblem("unknown", str(key), where, f"is not {kind}, and is ignored.")


@cache
def find_intended(key: str, known: tuple[str, ...]) -> str:
    """Return the known key that `key` is a misspelling of, or "". Differences in case are not counted."""
    edits = range(MAX_EDITS + 1)
    return next((name for count in edits for name in known if _is_within(count, key.upper(), name)), "")


def _is_within(edits: int, first: str, second: str) -> bool:
    """An edit adds, removes or replaces a character, or swaps two that are next to each other."""
    while first and first[:1] == second[:1]:
        first, second = first[1:], second[1:]
    if first == second or not edits:
        return first == second
    skipped = [(0, 1), (1, 0), (1, 1), *[(2, 2)] * (first[:2] == second[:2][::-1])]
    return any(_is_within(edits - 1, first[here:], second[there:]) for here, there in skipped)
