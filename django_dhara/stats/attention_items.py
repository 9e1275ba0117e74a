"""Defines `AttentionItem`, which describes a problem found by `problems/`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, Literal

Level = Literal["harm", "warning", "notice"]
#: The highest level. The JSON of `dhara_stats` contains this value.
CRITICAL: Final = "harm"

#: The maximum number of items of one kind that are listed individually.
MAX_LISTED = 5


@dataclass(frozen=True, slots=True)
class AttentionItem:
    """A problem that needs attention."""

    #: The id of a `catalog.ProblemType`.
    kind: str
    level: Level
    #: The description, in the active language. Names are wrapped in Unicode bidi isolates; see
    #: `humanize.strip_isolates`.
    sentence: str
    since: datetime | None
    backend: str = ""
    queue: str = ""
    function: str = ""
    #: The number of tasks, runs or workers. For a queue, the count is capped.
    number: int = 0
    #: Tells apart items whose other fields are equal: a worker, a limit, a topic, a snapshot or a kind of warning.
    subject: str = ""
    #: The paths of the error classes behind a failing function, the commonest first.
    error_classes: tuple[str, ...] = ()
    #: True if it results from another critical problem, so that it needs no alert of its own.
    is_consequence: bool = False
    #: Further search terms that select the tasks which the sentence counts.
    search: str = ""
    #: Tells apart the items of one kind that have different remedies.
    cause: str = ""
    #: Further values for the doctor's remedies and its JSON.
    details: Mapping[str, Any] = field(default_factory=dict, compare=False)
