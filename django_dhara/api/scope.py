"""Selects the backend of a request, checks its query parameters, and limits the duration of its SQL statements."""

from __future__ import annotations

from contextlib import AbstractContextManager

from django.http import HttpRequest
from pydantic import BaseModel

from django_dhara.api import decision
from django_dhara.api.access import Caller
from django_dhara.api.problems import Problem
from django_dhara.backend import DharaBackend
from django_dhara.compat import DjangoTask
from django_dhara.conf import project
from django_dhara.database import sql, tuning
from django_dhara.encoding.payload import plain
from django_dhara.tasks import registry, shards
from django_dhara.tasks.backends import dhara_backends


def backends() -> list[DharaBackend]:
    """Return the Dhara backends, in the order of the TASKS setting."""
    return [backend for backend in dhara_backends() if isinstance(backend, DharaBackend)]


def backend(alias: str | None) -> DharaBackend:
    """Return the backend with this alias, or the first Dhara backend if `alias` is None.

    Raises:
        Problem: TASKS has no such backend, or it is sharded.
    """
    if shards.is_sharded(name := "default" if alias is None else alias):
        detail = f"TASKS[{name!r}] is sharded. Set `backend` to one of {', '.join(shards.expand(name))}."
        raise Problem("invalid", detail, field="backend")
    matches = [candidate for candidate in backends() if alias in (None, candidate.alias)]
    if not matches:
        raise Problem("invalid", f"TASKS has no Dhara backend {plain(alias)!r}.", field="backend")
    return matches[0]


def reject_unknown_parameters(request: HttpRequest, query: type[BaseModel]) -> None:
    """Reject query parameters that the endpoint does not accept, so that a misspelled filter is not silently ignored.

    Raises:
        Problem: the request has an unknown parameter, or different values for one parameter.
    """
    unknown_names = sorted(request.GET.keys() - query.model_fields.keys())
    if unknown_names:
        raise Problem(
            "invalid", "There is no such parameter.", errors=[(plain(name), "unknown") for name in unknown_names]
        )
    if repeated := [(name, "repeated") for name, values in request.GET.lists() if len({*values}) > 1]:
        raise Problem("invalid", "A parameter takes only one value. Send a request for each value.", errors=repeated)


def time_limited_transaction(alias: str, **settings: str) -> AbstractContextManager[sql.Execute]:
    """Return a transaction on the database `alias`, in which each statement is limited to `API_STATEMENT_SECONDS`."""
    return tuning.time_limit(alias, project.read_with_fallbacks().api_statement_seconds, **settings)


def allowed_functions(caller: Caller) -> dict[str, DjangoTask]:
    """Return all functions whose default queue is accessible to this caller, by their dotted paths.

    Functions in a module that cannot be imported are omitted.
    """
    registry.importable()
    tasks = {path: registry.known(path) for path in sorted(path for _, _, path in registry.loaded())}
    return {path: task for path, task in tasks.items() if task and decision.allows(caller, task.queue_name)}


def allowed_function_names(caller: Caller) -> list[str]:
    """Return the paths from `allowed_functions`, plus any aliases under which those functions may be stored."""
    return [name for task in allowed_functions(caller).values() for name in registry.names_of(task)]
