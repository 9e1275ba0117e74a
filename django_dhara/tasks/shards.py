"""Relates sharded backends to their shards, and finds the shard that has a task. See `routing.py` for new tasks."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache
from typing import Any, TypeVar
from zlib import crc32

from django.db import InterfaceError, OperationalError, connections

from django_dhara.compat import DjangoTask, TaskResultDoesNotExist, task_backends
from django_dhara.conf.shards import all_shards, sharded_backends
from django_dhara.encoding.ids import new_id_as_text
from django_dhara.tasks.backends import backend_of, database_aliases
from django_dhara.telemetry import log_lines

_Value = TypeVar("_Value")

#: The errors of a database that is down or cannot be reached.
OUTAGES = (OperationalError, InterfaceError)


def is_sharded(alias: str) -> bool:
    return alias in sharded_backends()


def expand(alias: str) -> tuple[str, ...]:
    """Return the shards of a sharded backend. Any other backend stands for itself."""
    options = sharded_backends().get(alias)
    return options.shards if options else (alias,)


def can_store(alias: str, declared: str) -> bool:
    """Return whether the backend `alias` stores tasks of the functions that are declared with `backend=declared`."""
    return alias == declared or alias in expand(declared)


def any_backend_of(task: DjangoTask) -> Any:
    """Return the task's backend or, if that is sharded, its first shard.

    Use this only for options that are needed before the shard is known, and never for the database.
    """
    return task_backends[expand(task.backend)[0]] if is_sharded(task.backend) else backend_of(task)


def database_of(shard: str) -> str:
    backend: Any = task_backends[shard]
    return str(backend.settings.database)


def new_task_id(alias: str) -> str:
    """Return the id for a new task of this backend. In a shard, its last byte is a hint for `likely_first()`."""
    id_ = new_id_as_text()
    return id_[:-2] + _hint(alias) if alias in all_shards() else id_


@cache
def _hint(shard: str) -> str:
    return f"{crc32(shard.encode()) & 0xFF:02x}"


def likely_first(task_id: object, shards: Iterable[str]) -> list[str]:
    """Sort shards so that those that the id hints at come first.

    Most lookups then need one query, and do not wait for another shard that is down. Not every id has a hint, and
    shards can share one, so the other shards must still be searched.
    """
    hint = str(task_id)[-2:].lower()
    return sorted(shards, key=lambda shard: _hint(shard) != hint)


def databases_to_search(task_id: object, first: str = "") -> list[str]:
    """Return the aliases of all databases with a queue, starting with `first` and those that the id hints at."""
    hint = str(task_id)[-2:].lower()
    likely = {database_of(shard) for shard in all_shards() if _hint(shard) == hint}
    return sorted(database_aliases(), key=lambda database: (database != first, database not in likely))


def search(
    places: Iterable[str], look: Callable[[str], _Value | None], database: Callable[[str], str] = str
) -> _Value | None:
    """Return the first value other than None that `look` returns for one of the places, skipping those that are down.

    Args:
        places: aliases of databases, or of backends if `database` converts them.

    Raises:
        OperationalError, InterfaceError: nothing was found, but a database that might have it is down. The error is
            also raised if it has ended the caller's transaction.
    """
    errors: list[Exception] = []
    for place in places:
        try:
            if (value := look(place)) is not None:
                return value
        except OUTAGES as error:
            if connections[database(place)].in_atomic_block:
                raise
            log_lines.DATABASE_SKIPPED.log_throttled(place, database=database(place), reason=error)
            errors.append(error)
    if errors:
        raise errors[0]
    return None


def find_result(task_id: object, alias: str) -> Any:
    """Return the result of a task in one of the shards of the backend `alias`.

    Raises:
        TaskResultDoesNotExist: (Django's) no shard has the task.
    """

    def look(shard: str) -> Any:
        try:
            return task_backends[shard].get_result(str(task_id))
        except TaskResultDoesNotExist:
            return None

    result = search(likely_first(task_id, expand(alias)), look, database_of)
    if result is None:
        raise TaskResultDoesNotExist(str(task_id))
    return result


def known_backend(task: object, alias: str) -> str:
    """Return the backend that a result or a row names, or else `alias`, which is the caller's `backend` argument."""
    own_alias = getattr(task, "backend", None)
    is_unspecific = alias == "default" or is_sharded(alias)
    return own_alias if is_unspecific and isinstance(own_alias, str) and own_alias in task_backends.settings else alias


def locate(task: object, alias: str) -> str:
    """Return the alias of the backend that stores a task, which is given as its result, its row or its id.

    Raises:
        TaskResultDoesNotExist: (Django's) the backend is sharded, and no shard has the task.
    """
    alias = known_backend(task, alias)
    return str(find_result(getattr(task, "id", task), alias).backend) if is_sharded(alias) else alias


def on_each(aliases: Iterable[str], action: Callable[[str], _Value]) -> list[_Value]:
    """Apply an action to each backend. If one is down, the others are still changed before its error is raised."""
    values: list[_Value] = []
    errors: dict[str, Exception] = {}
    for alias in aliases:
        try:
            values.append(action(alias))
        except OUTAGES as error:
            errors[alias] = error
    for first_error in errors.values():
        if values or len(errors) > 1:
            first_error.add_note(f"These backends were not changed: {', '.join(errors)}.")
        raise first_error
    return values
