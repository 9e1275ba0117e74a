"""Defines `Flow`, which acts on a whole flow through its backend. `operate/flows.py` has the statements."""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django_dhara.compat import task_backends
from django_dhara.database.blocking import blocking
from django_dhara.encoding.ids import to_task_id
from django_dhara.states import State
from django_dhara.tasks.backends import get_dhara_backend
from django_dhara.tasks.shards import locate

if TYPE_CHECKING:
    from django_dhara.tasks.results import TaskResult


class Flow:
    """A group of tasks that are connected by dependencies, directly or indirectly.

    Each method reloads the flow. If all of the flow's tasks have been deleted, the method raises Django's
    TaskResultDoesNotExist.

    Args:
        member: any task in the flow, given as the result of `enqueue` or as its id.
    """

    def __init__(self, member: TaskResult | str | UUID, *, backend: str = "default") -> None:
        self.id = to_task_id(member)
        self._backend: str = getattr(member, "backend", backend)

    @cached_property
    def backend(self) -> str:
        """The alias of the backend that stores the flow."""
        return locate(self.id, self._backend)

    def __repr__(self) -> str:
        return f"<Flow of task {self.id}>"

    @blocking()
    def counts(self) -> dict[str, int]:
        """Count the flow's tasks in each state, such as `{"COMPLETED": 7, "HELD": 1, "DEAD": 0, ...}`."""
        backend: Any = task_backends[self.backend]
        return dict.fromkeys(State.values, 0) | dict(backend.count_flow(self.id))

    @blocking()
    def cancel(self) -> int:
        """Cancel all unfinished tasks, including those with `when="ended"` or `when="dead"`. Returns the count."""
        return get_dhara_backend(self.backend).change_flow("cancel", self.id)

    @blocking()
    def revive(self) -> int:
        """Retry the dead and canceled tasks, and return the count.

        Dependent tasks that have not run yet go back to waiting for the retried tasks.

        Raises:
            ValueError: a task that was canceled with its job is still running. Nothing was changed.
        """
        return get_dhara_backend(self.backend).change_flow("revive", self.id)

    @blocking()
    def delete(self) -> int:
        """Delete all of the flow's tasks. Returns the count.

        Raises:
            ValueError: some tasks have not ended, or another task still needs one of them. Nothing was deleted.
        """
        return get_dhara_backend(self.backend).change_flow("delete", self.id)
