"""Definitions for HELD tasks that are shared by the statements in this package.

A task is HELD instead of PENDING if it is waiting on other tasks (the `awaits` column), or if it is subject to limits
(the `line` column, which stores its limit keys).
"""

from __future__ import annotations

from dataclasses import dataclass

#: SQL for the state (PENDING or HELD) that the row `task` should have until its next run.
WAITING_STATE = "CASE WHEN task.line IS NULL THEN 'PENDING' ELSE 'HELD' END"


@dataclass(slots=True)
class ClaimNotes:
    """Information about held tasks. It is passed into and out of a claim, so that no separate query is needed."""

    #: The claim skips tasks below this priority, because held tasks take precedence over them.
    lowest_priority: int = -100
    #: Whether the claim skipped any task because of `lowest_priority`.
    has_lower: bool = False
    #: Whether any dependencies between tasks exist, that is, whether a task could be waiting for another to end.
    has_links: bool = False
