"""The backend that a call is about, its parameters, and the time limit of its statements."""

from __future__ import annotations

from contextlib import AbstractContextManager, suppress

from django.http import HttpRequest
from pydantic import BaseModel

from django_dhara.api import decision
from django_dhara.api.access import Caller
from django_dhara.api.problems import Problem
from django_dhara.backend import DharaBackend
from django_dhara.compat import task_backends
from django_dhara.conf import project
from django_dhara.database import sql
from django_dhara.encoding.payload import plain
from django_dhara.tasks import registry


def backends() -> list[DharaBackend]:
    """The Dhara backends in TASKS, in its order."""
    return [backend for backend in task_backends.all() if isinstance(backend, DharaBackend)]


def backend(alias: str | None) -> DharaBackend:
    """The backend `alias`, or the first one.

    Raises:
        Problem: TASKS has no such backend.
    """
    found = [each for each in backends() if alias in (None, each.alias)]
    if not found:
        raise Problem("invalid", f"TASKS has no Dhara backend {plain(alias)!r}.", field="backend")
    return found[0]


def reject_unknown_parameters(request: HttpRequest, query: type[BaseModel]) -> None:
    """Refuse parameters that the call does not have. A misspelled filter would otherwise have no effect.

    Raises:
        Problem: the request has an unknown parameter.
    """
    unknown = sorted(request.GET.keys() - query.model_fields.keys())
    if unknown:
        raise Problem("invalid", "There is no such parameter.", errors=[(plain(name), "unknown") for name in unknown])


def time_limited_transaction(alias: str, **settings: str) -> AbstractContextManager[None]:
    """A transaction on the database `alias`, in which each statement is limited to `API_STATEMENT_SECONDS`."""
    return sql.time_limit(alias, project.read_with_fallbacks().api_statement_seconds, **settings)


def allowed_functions(caller: Caller) -> list[str]:
    """The paths of the functions whose own queue this caller may use.

    If a module cannot be imported, its functions are missing.
    """
    with suppress(Exception):
        registry.discover()
    found = {path: registry.known(path) for _, _, path in registry.loaded()}
    return sorted(path for path, task in found.items() if task and decision.allows(caller, task.queue_name))


def allowed_function_names(caller: Caller) -> list[str]:
    """Like `allowed_functions`, but with every name that rows may use for them, including aliases."""
    tasks = map(registry.known, allowed_functions(caller))
    return [name for task in tasks if task for name in registry.names_of(task)]
