"""Compiles querysets to SQL text, so that the ORM and hand-written statements share one definition of a condition.

For example, the claim statement is `Task.objects.ready()...select_for_update(skip_locked=True)` inside a materialized
CTE under `UPDATE ... RETURNING`. The queryset is compiled once. Values that change from call to call are
`Placeholder`s. All other values are inlined as literals, because the planner can only match a partial index's condition
against literals.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from pkgutil import iter_modules
from traceback import walk_stack
from typing import Any, TypeVar, cast
from uuid import UUID

import psycopg
from django.db import DatabaseError, OperationalError, connections, models, transaction
from django.db.models.expressions import Expression
from psycopg import sql

from django_dhara.database import direct, prepared

#: Runs one statement with named parameters and returns its rows.
Execute = Callable[[str, Mapping[str, Any]], Sequence[tuple[Any, ...]]]

#: A dummy LIMIT that is replaced after compiling, because Django writes limits directly into the SQL.
_LIMIT = 987_654_321


class FrequentStatement(str):
    """A statement that workers run frequently. The session caches its cursor and fetches its rows in binary format."""

    __slots__ = ()


class Placeholder(Expression):
    """A parameter that is supplied when the statement runs, or an SQL fragment such as a column of an outer query."""

    def __init__(self, text: str, output_field: models.Field[Any, Any]) -> None:
        super().__init__(output_field=output_field)
        self.text = text

    def as_sql(self, compiler: Any, connection: Any) -> tuple[str, list[Any]]:  # type: ignore[override]
        return self.text, []


def text(value: str) -> Placeholder:
    return Placeholder(value, models.CharField())


def number(value: str) -> Placeholder:
    return Placeholder(value, models.IntegerField())


def condition(value: str) -> Placeholder:
    return Placeholder(value, models.BooleanField())


def compile_queryset(queryset: models.QuerySet[Any], alias: str, *, limit: str | None = None) -> str:
    """Return the SQL of a queryset, with its parameters inlined as literals.

    Args:
        limit: the text of its LIMIT, such as "%(limit)s".
    """
    if limit is not None:
        queryset = queryset[:_LIMIT]
    # select_for_update() requires an open transaction. The compiled statement later runs in its own transaction.
    connection: Any = connections[alias].copy()
    connection.get_autocommit = lambda: False
    statement, values = queryset.query.get_compiler(connection=connection).as_sql()
    literals = iter([sql.Literal(value).as_string(None) for value in values])
    statement = re.sub("%s", lambda _: next(literals).replace("%", "%%"), statement)
    return statement if limit is None else statement.replace(f"LIMIT {_LIMIT}", f"LIMIT {limit}")


def array(values: Sequence[object]) -> str:
    """Return a PostgreSQL array literal. The statement must cast the parameter to the right array type.

    Given a list, psycopg would look up the type of each element and convert each one separately. That would be the most
    expensive part of settling a batch of runs.

    Args:
        values: None, strings, numbers, UUIDs, datetimes or bytes.
    """
    types = set(map(type, values))
    if types <= {type(None)}:  # most columns are all NULL, or have one type that needs no escaping
        return "{" + ",".join(["NULL"] * len(values)) + "}"
    if types == {UUID}:  # faster than calling str() on each UUID
        return "{" + b"".join([id_.int.to_bytes(16) for id_ in cast("Sequence[UUID]", values)]).hex(",", 16) + "}"
    if types <= {int, float, bool}:
        return "{" + ",".join(map(str, values)) + "}"
    if types == {str}:
        texts = '","'.join(cast("Sequence[str]", values))
        if "\\" not in texts and texts.count('"') == 2 * len(values) - 2:
            return '{"' + texts + '"}'
    return "{" + ",".join([_format_array_element(value) for value in values]) + "}"


def _format_array_element(value: object) -> str:
    if value is None:
        return "NULL"
    if isinstance(value, (int, float)):
        return str(value)
    text_ = "\\x" + value.hex() if isinstance(value, bytes) else str(value)
    return '"' + text_.replace("\\", "\\\\").replace('"', '\\"') + '"'


def text_of(statement: Any) -> str:
    """Return the SQL of anything that a cursor accepts."""
    if isinstance(statement, str):
        return statement
    if isinstance(statement, bytes):
        return statement.decode(errors="replace")
    # `str()` does not return the SQL of a statement composed with psycopg.sql, such as one that quotes a schema name.
    return statement.as_string(None) if isinstance(statement, sql.Composable) else str(statement)


def on(alias: str, *, prepare: bool = False) -> Execute:
    """Return a function that runs statements on this thread's Django connection, in its open transaction, if any."""
    return lambda statement, parameters: run(connections[alias], statement, parameters, prepare=prepare)


def run(
    connection: Any, statement: str, parameters: Mapping[str, Any], *, prepare: bool = False
) -> Sequence[tuple[Any, ...]]:
    """Run one statement on a Django connection, and return its rows."""
    try:
        if prepare and (prepared_rows := prepared.run(connection, statement, parameters)) is not None:
            return prepared_rows
        if (
            type(statement) is direct.DirectStatement
            and (texts := direct.run(connection, statement, parameters)) is not None
        ):
            return texts
        with connection.cursor() as cursor:
            cursor.execute(statement, parameters)
            rows: Sequence[tuple[Any, ...]] = [] if cursor.rownumber is None else cursor.fetchall()
            return rows
    except DatabaseError:
        with explain_setup_errors(connection.alias):
            raise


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


#: SQL condition for the rows of `pg_stat_activity` whose details are hidden from a role without pg_read_all_stats.
HIDDEN_SESSION = "(backend_type IS NULL AND usename IS NOT NULL AND datname IS NOT NULL)"


class TooSlow(Exception):
    """A query was stopped because it took too long."""


@contextmanager
def time_limit(alias: str, seconds: float, **settings: str) -> Iterator[Execute]:
    """Apply a timeout of `seconds` to each statement in this block. A shorter timeout from an outer block is kept.

    The block receives `on(alias)`, to run its statements with.

    Args:
        settings: additional PostgreSQL settings to apply within the block.

    Raises:
        TooSlow: a statement reached the limit.
    """
    is_nested = connections[alias].in_atomic_block
    try:
        with transaction.atomic(using=alias):
            previous_values = _set_local(
                alias, {"statement_timeout": f"{round(seconds * 1000)}ms", **settings}, _SHORTER_TIMEOUT
            )
            yield on(alias)
            if is_nested:  # otherwise the settings are reset when the transaction ends
                _set_local(alias, previous_values)
    except OperationalError as error:
        if getattr(error.__cause__, "sqlstate", None) != "57014":
            raise
        raise TooSlow from error


#: SQL for the shorter of the new statement timeout and the current one. A current value of 0 means no timeout.
_SHORTER_TIMEOUT = """CASE WHEN current_setting('statement_timeout') = '0' THEN %(statement_timeout)s::text
    ELSE (1000 * extract(epoch FROM least(
        current_setting('statement_timeout')::interval, %(statement_timeout)s::text::interval)))::int::text END"""


def _set_local(alias: str, settings: Mapping[str, str], timeout: str = "%(statement_timeout)s::text") -> dict[str, str]:
    """Change settings for this transaction. Returns the previous values, so that a nested block can restore them."""
    names = ", ".join(f"current_setting('{name}')" for name in settings)
    values = {name: timeout if name == "statement_timeout" else f"%({name})s::text" for name in settings}
    changes = ", ".join(f"set_config('{name}', {value}, true)" for name, value in values.items())
    [row] = on(alias)(f"SELECT {names}, {changes}", settings)
    return dict(zip(settings, row, strict=False))


#: For more tasks than this, the server may overestimate a statement enough to compile it, which takes up to a second.
JIT_ROWS = 10


@contextmanager
def without_jit(alias: str) -> Iterator[None]:
    """Open an atomic block, without a savepoint, in which the server does not compile statements."""
    is_nested = not transaction.get_autocommit(using=alias)
    with transaction.atomic(using=alias, savepoint=False):
        previous_values = _set_local(alias, {"jit": "off"})
        yield
        if is_nested:
            _set_local(alias, previous_values)


def run_without_jit(alias: str, statement: str, parameters: Mapping[str, Any]) -> Sequence[tuple[Any, ...]]:
    with without_jit(alias):
        return on(alias)(statement, parameters)


T = TypeVar("T")

#: The default number of rows per statement.
CHUNK = 5000


def chunks(items: Sequence[T], size: int = CHUNK) -> Iterator[Sequence[T]]:
    return (items[start : start + size] for start in range(0, len(items), size))


#: Errors that a retry cannot fix: the server or psycopg rejects the data.
UNSTORABLE_ERRORS = (
    psycopg.DataError,
    psycopg.IntegrityError,
    psycopg.InternalError,
    psycopg.NotSupportedError,
    psycopg.ProgrammingError,
    psycopg.errors.ProgramLimitExceeded,
    psycopg.errors.StatementTooComplex,
    psycopg.errors.RaiseException,
    UnicodeError,
)


def skip_scan(name: str, table: str, key: str, condition: str = "true", *, by_backend: bool = False) -> str:
    """Return a recursive CTE that selects the distinct values of `key`, which lists the first columns of an index.

    It needs only one index lookup for each value. This is raw SQL because the ORM has no WITH RECURSIVE.

    Args:
        by_backend: include only the backend in the parameter `backend`, unless that is NULL.
    """
    previous = ", ".join(f"{name}.{column}" for column in key.split(", "))
    in_backend = "AND (%(backend)s::text IS NULL OR backend {} %(backend)s)" if by_backend else ""
    return f"""{name} AS (
    (SELECT {key} FROM {table} WHERE {condition} {in_backend.format("=")} ORDER BY {key} LIMIT 1)
    UNION ALL
    SELECT following.* FROM {name} CROSS JOIN LATERAL (
        SELECT {key} FROM {table} WHERE {condition} AND ({key}) > ({previous}) {in_backend.format("<=")}
        ORDER BY {key} LIMIT 1) AS following
)"""


def can_use_table(execute: Execute, table: str, privilege: str = "SELECT") -> bool:
    """Return whether this role has a privilege on a table."""
    statement = "/* dhara:has_privilege */ SELECT has_table_privilege(%(table)s::text, %(privilege)s)"
    return bool(execute(statement, {"table": table, "privilege": privilege})[0][0])
