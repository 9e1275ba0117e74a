"""Adjusts the number of rows per statement, so that batches shrink when the server is slow.

A statement that times out has no effect. Retrying it with the same number of rows would keep timing out, and meanwhile
the worker's leases would expire.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

from django_dhara.database.session import Busy

T = TypeVar("T")


class BatchSize:
    """Tracks how many rows the next statement should contain. It starts at the maximum, `most`."""

    MIN_SIZE = 10

    def __init__(self, most: int) -> None:
        self.size = self._max_size = most

    def for_each_batch(self, rows: Sequence[T], write: Callable[[Sequence[T]], None]) -> None:
        """Split the rows into batches and call `write` with each. It is called once even if there are no rows.

        Raises:
            Busy: the callback's statement timed out. The caller retries the remaining rows later.
        """
        while True:
            batch, rows = rows[: self.size], rows[self.size :]
            try:
                write(batch)
            except Busy:
                self.failed(len(batch))
                raise
            self.succeeded()
            if not rows:
                return

    def failed(self, size: int) -> None:
        """Record that a statement with `size` rows timed out. The next batch is a quarter of that size.

        The size drops quickly because each timeout takes almost a third of a lease period, so only a few attempts fit
        in before the leases expire.
        """
        self.size = max(size // 4, self.MIN_SIZE)

    def succeeded(self) -> None:
        """Increase the batch size a little after a successful statement."""
        self.size = min(self.size + self.size // 4 + 1, self._max_size)
