"""The base class of the services that a worker runs between claims. `maintenance/` has most of them."""

from __future__ import annotations

from django_dhara.database.sql import Execute


class Service:
    """Maintenance that a process runs periodically."""

    #: When to call `tick` next, by the monotonic clock. Only the service changes this.
    due_at = 0.0
    #: Whether the service has upcoming work that a `--burst` worker must wait for before it exits.
    is_waiting = False

    def tick(self, execute: Execute) -> None:
        """Do one step of the work and set `due_at`. Database errors are raised to the caller."""
        raise NotImplementedError

    def on_shortage(self) -> None:
        """Called when the server refuses a statement for lack of disk space, memory or connections.

        Other processes are probably affected too.
        """

    def finish(self, execute: Execute) -> None:
        """Called before the process ends. Database errors are raised to the caller."""
