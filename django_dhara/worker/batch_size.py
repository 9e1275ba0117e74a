"""How many rows one statement changes: as many as possible, fewer if the server is slow.

A statement that times out changes nothing. If the same statement were retried, it would keep timing out until the
leases that it is meant to renew had expired.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

from django_dhara.database.session import Busy

T = TypeVar("T")


class BatchSize:
    """The number of rows in the next statement.

    Args:
        most: the maximum number of rows, which is also the initial size.
    """

    LEAST = 10

    def __init__(self, most: int) -> None:
        self.size = self._most = most

    def each(self, rows: Sequence[T], say: Callable[[Sequence[T]], None]) -> None:
        """Call `say` with each batch of rows. It is called at least once, even if there are no rows.

        Raises:
            Busy: from `say`; the caller tries the remaining rows again later.
        """
        while True:
            part, rows = rows[: self.size], rows[self.size :]
            try:
                say(part)
            except Busy:
                self.failed(len(part))
                raise
            self.succeeded()
            if not rows:
                return

    def failed(self, size: int) -> None:
        """Record that a statement with `size` rows timed out. The next batch is a quarter of that size.

        Each failure takes almost a third of a lease, so there is time for only a few.
        """
        self.size = max(size // 4, self.LEAST)

    def succeeded(self) -> None:
        """Increase the batch size a little after a successful statement."""
        self.size = min(self.size + self.size // 4 + 1, self._most)
