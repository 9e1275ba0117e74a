"""Periodic maintenance for tasks with the `keep` or `erase` option: plans the pruner's scans, and erases task data."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from time import monotonic

from django_dhara.conf import Options
from django_dhara.database.sql import Execute
from django_dhara.pruning import prune_cursor, retention
from django_dhara.pruning.old_tasks import prune_batch
from django_dhara.pruning.remove import RemovalResult
from django_dhara.pruning.retention import GRACE_SECONDS, Section
from django_dhara.states import State
from django_dhara.worker.service import Service

#: One scan of the pruner, as a pair: a function that prunes one batch, and the `since` value for its first call. The
#: function takes `execute`, `limit` and `since`.
Scan = tuple[Callable[..., RemovalResult], float]


class ScanPlanner:
    """Plans the scans that find prunable tasks in the given final state.

    Args:
        is_worker: False for the `dhara_prune` command, which allows no grace period for callers of `wait()`.
    """

    def __init__(self, alias: str, backend: str, options: Options, state: State, seconds: float, *, is_worker: bool):
        self._backend, self._state, self._seconds = backend, state, seconds
        self.grace_seconds = GRACE_SECONDS if is_worker else 0.0
        keyed_seconds = options.retain_keyed_seconds
        self._sections = retention.keep_sections(backend, state, older_than=seconds, keyed_older_than=keyed_seconds)
        self._prune = partial(
            prune_batch, alias=alias, backend=backend, state=state, older_than=seconds, keyed_older_than=keyed_seconds
        )

    def plan(self, execute: Execute) -> list[Scan]:
        """Return the scans for the next round of pruning.

        An empty list means that the pruner's cursor was advanced. The caller should then call this method again.
        """
        scans: list[Scan] = [
            (partial(retention.prune_batch, section=section), -inf)
            for section in self._sections_after_grace()
            if retention.has_tasks(execute, section)
        ]
        if not scans:
            return [(self._prune, -inf)]
        cursor = prune_cursor.read(execute, self._backend, self._state)
        if prune_cursor.advance(execute, self._backend, self._state, cursor, older_than=self._seconds):
            return []
        if cursor.left_behind:
            scans.append((partial(self._prune, among=cursor.left_behind), -inf))
        return [*scans, (self._prune, cursor.passed_until)]

    def prune_among(self, execute: Execute, ids: list[str]) -> Iterator[RemovalResult]:
        """Prune those of these tasks that a round of scans would prune."""
        by_keep = [partial(retention.prune_batch, section=section) for section in self._sections_after_grace()]
        for prune in (self._prune, *by_keep):
            yield (result := prune(execute, limit=len(ids), among=ids))
            if result.found == len(ids):
                return

    def _sections_after_grace(self) -> list[Section]:
        return [section._replace(older_than=max(section.older_than, self.grace_seconds)) for section in self._sections]


class Eraser(Service):
    """Erases the data of COMPLETED tasks that have the `erase` option, regardless of which worker ran them."""

    #: The maximum number of tasks that one statement erases.
    BATCH = 500
    #: The maximum time that an exiting process spends on erasing.
    FINISH_SECONDS = 5.0

    def __init__(self, backend: str, options: Options) -> None:
        self._backend, self._pause = backend, options.sweep_seconds
        self.due_at = monotonic() + self._pause
        self._since = -inf

    def tick(self, execute: Execute) -> None:
        """Erase one batch.

        Each round rereads the tasks that cannot be erased yet, which can be slow. To limit that cost, the pause before
        the next round grows with the time that the last batch took.
        """
        started_at = monotonic()
        has_more = self._erase(execute, GRACE_SECONDS)
        now = monotonic()
        self.due_at = now + (0.05 if has_more else max(self._pause, 20 * (now - started_at)))

    def finish(self, execute: Execute) -> None:
        """Erase the remaining tasks without the usual grace period, since this may be the last worker to exit."""
        deadline, self._since = monotonic() + self.FINISH_SECONDS, -inf
        while self._erase(execute, 0.0) and monotonic() < deadline:
            pass

    def _erase(self, execute: Execute, older_than: float) -> bool:
        """Erase one batch, and return whether there may be more."""
        section = Section(self._backend, State.COMPLETED, "erase", older_than)
        _, since = retention.erase_batch(execute, section, limit=self.BATCH, since=self._since)
        self._since = -inf if since is None else since
        return since is not None
