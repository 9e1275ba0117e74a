"""What the other statements need to know about HELD tasks.

A task is HELD while it waits for other tasks (`awaits`), and whenever it waits under a limit (`line`). The tables of
the first release have neither column, and this version has to work on them, too.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from django_dhara import _moved
from django_dhara.database.schema import if_present

#: The state in which the row `task` waits for its next run.
WAITS_AS = f"CASE WHEN {if_present('task', 'line')} IS NULL THEN 'PENDING' ELSE 'HELD' END"


@dataclass(slots=True)
class ClaimNotes:
    """What a claim is told and finds out for the sake of held tasks, so that they cost no statement of their own."""

    #: Tasks of a lower priority are left: held ones come before them.
    lowest_priority: int = -100
    #: Were tasks left for that reason?
    has_lower: bool = False
    #: Could anything wait for the end of a task?
    has_links: bool = False


if not TYPE_CHECKING:
    __getattr__ = _moved.earlier_names(__name__)
