"""The eraser, which removes the data of finished tasks that have the `erase` option."""

from __future__ import annotations

from math import inf
from time import monotonic

from django_dhara.conf import Options
from django_dhara.database.sql import Execute
from django_dhara.pruning import retention
from django_dhara.pruning.retention import GRACE_SECONDS, Section
from django_dhara.states import State
from django_dhara.worker.service import Service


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
