"""`FindingType` describes a kind of problem that the doctor can detect. `Finding` is an occurrence of one."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any


class Severity(IntEnum):
    """How serious a problem is. A larger number is worse."""

    #: For information only. No action is required.
    INFO = 0
    #: The queue is slower or less safe than it should be, or is about to fail.
    WARNING = 1
    #: Tasks are not running, are failing, or may be lost.
    ERROR = 2


@dataclass(frozen=True, slots=True)
class FindingType:
    """A kind of problem that the doctor can detect. docs/reference/doctor.md has a section for each.

    Args:
        title: a general description of the problem.
        why: the consequences of the problem.
        remedy: what to do. A line that ends with a period or a colon is prose; any other line is part of a command.
            Placeholders in braces are filled in from the finding's details.
        kinds: the ids of the overview's problems that it stands for, if any; see `overview.py`.
        cause: the cause that those problems must have, if it matters.
    """

    id: str
    severity: Severity
    title: str
    why: str
    remedy: str = ""
    kinds: tuple[str, ...] = ()
    cause: str = ""

    def finding(self, what: str, **details: Any) -> Finding:
        """Create a finding for this problem.

        Args:
            what: the specific observation, including any measured value. See `Finding.headline`.
            details: values that fill in the remedy. They also appear in the machine-readable output.
        """
        return Finding(self.id, self.severity, self.title, what, self.why, self.remedy.format(**details), details)


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem that was found in a database, or in one of its backends."""

    id: str
    severity: Severity
    title: str
    what: str
    why: str
    do: str
    details: dict[str, Any] = field(default_factory=dict)
    database: str = ""
    backend: str = ""
    #: Whether `what` makes sense without the title.
    is_sentence: bool = False

    @property
    def headline(self) -> str:
        return self.what if self.is_sentence else f"{self.title}: {self.what}"

    def as_json(self) -> dict[str, Any]:
        """Return the finding in machine-readable form. The keys are stable across releases."""
        return {
            "id": self.id,
            "severity": self.severity.name.lower(),
            "database": self.database,
            "backend": self.backend,
            "title": self.title,
            "what": self.what,
            "why": self.why,
            "do": self.do,
            "details": self.details,
        }


def format_duration(seconds: float) -> str:
    """Format a duration, such as "45 s", "12 min", "3.5 h" or "9 days"."""
    for unit, length in (("days", 86_400), ("h", 3600), ("min", 60), ("s", 1)):
        count = seconds / length
        if count >= 2 or unit == "s":
            break
    return f"{count:.2g} {unit}" if count < 10 else f"{count:.0f} {unit}"


def format_bytes(count: float) -> str:
    """Format a number of bytes, such as "1.5 MB"."""
    for factor, unit in ((1e9, "GB"), (1e6, "MB"), (1e3, "kB")):
        if count >= factor:
            return f"{count / factor:.3g} {unit}"
    return f"{count:.0f} bytes"


def format_count(count: int, noun: str) -> str:
    """Format a count with its noun, such as "1 worker" or "2 workers"."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def format_list(names: list[str], most: int = 5) -> str:
    """Join names with commas. If there are more than `most`, list only that many and append "and N more"."""
    suffix = f" and {len(names) - most} more" if len(names) > most else ""
    return ", ".join(names[:most]) + suffix
