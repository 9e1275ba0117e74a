"""Counts the tasks that have recently got a warning."""

from __future__ import annotations

from datetime import datetime
from typing import NamedTuple

from django_dhara.database.sql import Execute
from django_dhara.models.logs import IS_WARNING, WARNING_KIND
from django_dhara.stats.breakers import IS_MARKED
from django_dhara.telemetry.task_warnings import MINOR_KINDS, PER_RUN_KINDS, WarningKind

#: Only this many of the newest warnings of each kind are read, so a flood of one kind cannot hide another.
MAX_WARNINGS = 1000


class WarnedTasks(NamedTuple):
    """The tasks of one function that have one kind of warning."""

    kind: str
    function: str
    number: int
    first: datetime
    #: True if older warnings of this kind were not read.
    is_capped: bool
    #: For `PER_RUN_KINDS`: True if one of the tasks has got the warning in several runs, at any time.
    has_recurred: bool = False
    #: True if the last errors of all these tasks count for a breaker with `per`.
    is_expected: bool = False

    @property
    def is_minor(self) -> bool:
        """Whether these warnings are only a note, which by default causes no alert."""
        if self.is_expected and self.kind == WarningKind.SUBTASKS_REPEATED:
            return True
        return self.kind in MINOR_KINDS or (self.kind in PER_RUN_KINDS and not self.has_recurred)


_RECENTLY_WARNED = f"""/* dhara:stats_warned */
SELECT kind, function, count(DISTINCT task_id), min(claimed_at), bool_or(is_capped),
       bool_or(kind = ANY (ARRAY{[kind.value for kind in PER_RUN_KINDS]}) AND NOT {IS_MARKED} AND (
           SELECT count(*) > 1 FROM (SELECT * FROM dhara_log WHERE task_id = warning.task_id OFFSET 0) AS own
           WHERE {IS_WARNING} AND {WARNING_KIND} = kind)), bool_and({IS_MARKED})
FROM unnest(%(kinds)s::text[]) AS kind
CROSS JOIN LATERAL (
    SELECT *, count(*) OVER () = {MAX_WARNINGS} AS is_capped FROM (
        SELECT task_id, claimed_at FROM dhara_log
        WHERE {IS_WARNING} AND {WARNING_KIND} = kind
          AND claimed_at > statement_timestamp() - make_interval(secs => %(seconds)s)
        ORDER BY claimed_at DESC LIMIT {MAX_WARNINGS}) AS newest) AS warning
CROSS JOIN LATERAL (
    SELECT function, backend, line, error_fingerprint FROM dhara_task WHERE id = warning.task_id OFFSET 0) AS task
WHERE %(backend)s::text IS NULL OR backend = %(backend)s
GROUP BY kind, function
"""


def count_recently_warned(execute: Execute, backend: str | None, seconds: float) -> list[WarnedTasks]:
    """Count the tasks that have got a warning in the last `seconds`."""
    parameters = {"kinds": WarningKind.values, "backend": backend, "seconds": seconds}
    return [WarnedTasks(*row) for row in execute(_RECENTLY_WARNED, parameters)]
