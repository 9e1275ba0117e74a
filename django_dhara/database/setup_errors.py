"""Explains the errors of a database that is not PostgreSQL, or that has not been migrated."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from pkgutil import iter_modules
from traceback import walk_stack

from django.db import DatabaseError, connections

#: The SQLSTATEs for a missing table, column or schema. They mean that some of our migrations are not applied.
NOT_MIGRATED = frozenset({"42P01", "42703", "3F000"})


def is_not_migrated(error: BaseException) -> bool:
    """Return whether an error from Django or psycopg is about a missing table, column or schema."""
    return getattr(error.__cause__ or error, "sqlstate", None) in NOT_MIGRATED


@contextmanager
def explain_setup_errors(alias: str) -> Iterator[None]:
    """Add advice to errors that occur because `alias` is not a PostgreSQL database or has not been migrated.

    Raises:
        DatabaseError: an error with the same class and cause as the original, and with the advice in its message.
    """
    try:
        yield
    except DatabaseError as error:
        hint = _get_setup_hint(alias, error)
        if hint is None or hint in str(error):
            raise
        message, *_ = str(error).splitlines() or [""]
        raise type(error)(f"{hint} Original error: {message}") from error.__cause__


def _get_setup_hint(alias: str, error: DatabaseError) -> str | None:
    if connections[alias].vendor != "postgresql":
        return (
            f"The task queue requires PostgreSQL, but DATABASES[{alias!r}] uses {connections[alias].display_name}. "
            "Change its ENGINE, or set OPTIONS['DATABASE'] in TASKS to a PostgreSQL alias. Or, to develop and test "
            "without PostgreSQL, set TASKS = {'default': {'BACKEND': 'django_dhara.testing.InlineBackend', 'QUEUES': "
            "[], 'OPTIONS': {}}}. Functions that change rows, such as cancel() and schedules.set(), need PostgreSQL "
            "with any backend."
        )
    if is_not_migrated(error):
        return f"DATABASES[{alias!r}] lacks tables or columns of django_dhara. {_how_to_migrate(alias)}"
    return None


def migration_files() -> list[str]:
    """Return the names of all migrations in order."""
    # List the folder instead of importing the package, which is in a higher layer.
    folder = Path(__file__).parents[1] / "migrations"
    return sorted(module.name for module in iter_modules([str(folder)]) if module.name[0].isdigit())


def _how_to_migrate(alias: str) -> str:
    if any(frame.f_globals.get("__name__") == "django.db.migrations.migration" for frame, _ in walk_stack(None)):
        return f'Add ("dhara", "{migration_files()[-1]}") to the dependencies of your migration.'
    return f"Run `manage.py migrate --database {alias}`. If the tables exist, check the search_path."
