"""Defines the interface of a backend, finds the backends in TASKS and their databases, and wakes their workers.

Database routers are not used.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal
from uuid import UUID

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.utils.module_loading import import_string

from django_dhara import conf
from django_dhara.compat import BaseTaskBackend, DjangoTask, task_backends
from django_dhara.database import notify

if TYPE_CHECKING:
    from django_dhara.tasks import scopes
    from django_dhara.tasks.results import TaskResult


class Backend(BaseTaskBackend):
    """The part of a backend that the lower layers use. `backend.py` has the rest, and the implementation."""

    @cached_property
    def settings(self) -> conf.Options:
        """The backend's options. They are parsed on first use, so that an invalid one does not break imports.

        A system check reports invalid options.
        """
        return conf.read_options(self.alias, self.options)

    def enqueue_many(self, calls: Iterable[Any]) -> Sequence[TaskResult]:
        """Enqueue instances of `Call`, and return their results in the same order."""
        raise NotImplementedError

    def find_by_key(self, functions: Sequence[str], key: str, scope: scopes.Scope | None = None) -> UUID | None:
        """Return the id of the newest task that has one of these function names and this key in this scope."""
        raise NotImplementedError


class DatabaseBackend(Backend):
    """The interface of `DharaBackend`, by which the lower layers tell it from the other backends in TASKS."""

    def change_flow(self, verb: Literal["cancel", "revive", "delete"], member: UUID) -> int:
        """Change the tasks of a flow, and return their number; see `Flow`."""
        raise NotImplementedError


def database_aliases() -> list[str]:
    """Return the database aliases that the DharaBackends in TASKS use, in order and without duplicates."""
    aliases = dict.fromkeys(alias for _, alias in configured_databases() if alias in connections)
    return list(aliases) or [DEFAULT_DB_ALIAS]


def configured_databases() -> Iterator[tuple[str, str]]:
    """Yield the alias of each DharaBackend in TASKS with the alias of its database, without creating the backend."""
    for alias, parameters in getattr(settings, "TASKS", {}).items():
        try:
            if issubclass(import_string(parameters["BACKEND"]), DatabaseBackend):
                yield alias, conf.read_options(alias, parameters.get("OPTIONS", {})).database
        except (ImportError, ImproperlyConfigured, KeyError, TypeError):
            # Skip a misconfigured backend, so that the others stay usable. The system checks report it.
            continue


def backend_of(task: DjangoTask) -> Any:
    """Return the backend of a task.

    Raises:
        ImproperlyConfigured: the backend is not a DharaBackend.
    """
    backend = task.get_backend()
    if not hasattr(backend, "enqueue_many"):
        raise ImproperlyConfigured(
            f"TASKS[{task.backend!r}] is {type(backend).__name__}: use django_dhara.backend.DharaBackend."
        )
    return backend


def wake_at_commit(database: str, alias: str, queue: str) -> None:
    """Wake the workers that serve a queue of the backend `alias` when the current transaction commits."""
    transaction.on_commit(lambda: wake(database, alias, queue), using=database, robust=True)


def dhara_backends() -> Iterator[DatabaseBackend]:
    """Return all DharaBackends in TASKS."""
    for backend in task_backends.all():
        if isinstance(backend, DatabaseBackend):
            yield backend


def get_dhara_backend(alias: str) -> DatabaseBackend:
    """Return the backend with this alias in TASKS.

    Raises:
        TypeError: it is not a DharaBackend.
    """
    backend = task_backends[alias]
    if not isinstance(backend, DatabaseBackend):
        raise TypeError(f"TASKS[{alias!r}] is {type(backend).__name__}, not DharaBackend.")
    return backend


def sender_for(alias: str) -> type[DatabaseBackend] | None:
    """Return the sender of signals about a stored task: the class of its backend, or else of this project's first."""
    classes = {backend.alias: type(backend) for backend in dhara_backends()}
    return classes.get(alias) or next(iter(classes.values()), None)


def wake(database: str, alias: str, queue: str) -> None:
    """Wake the workers of a queue, if this project has the backend `alias`."""
    if any(backend.alias == alias and backend.settings.notify for backend in dhara_backends()):
        notify.send(database, alias, [queue])
