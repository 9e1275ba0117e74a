"""What the other statements need to know about HELD tasks.

A task is HELD while it waits for other tasks (`awaits`), and whenever it waits under a limit (`line`). The tables of
the first release have neither column, and this version has to work on them, too.
"""

from __future__ import annotations

from dataclasses import dataclass

from django_dhara.database.sql import Execute


def can_hold(execute: Execute) -> bool:
    """Whether migration 0011 is applied, the last one that HELD tasks need."""
    [[exists]] = execute("/* dhara:has_sweep */ SELECT to_regclass('dhara_sweep') IS NOT NULL", {})
    return bool(exists)


def if_present(table: str, column: str) -> str:
    """SQL for a text column, or for NULL while the table lacks it: a name that is not found refers to the outer query.

    It spares frequent statements a look at the catalog.
    """
    return f"(SELECT (SELECT {column} FROM (SELECT {table}.*) AS own) FROM (SELECT NULL::text AS {column}) AS absent)"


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
