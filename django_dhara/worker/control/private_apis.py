"""Checks the private APIs of Django on which the guarantees rest, before a worker starts.

Their behavior is tried only on an untested release, so that a monitoring library's wrappers cannot stop a healthy
worker. The trials use a mock in place of psycopg's connection, so they need no server and write nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import django
import psycopg
from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError, connections, transaction
from django.db.backends.postgresql.base import CursorDebugWrapper, DatabaseWrapper
from django.db.backends.utils import CursorWrapper
from django.db.models import QuerySet

from django_dhara.compat import NEWEST_TESTED_DJANGO
from django_dhara.conf import Options
from django_dhara.database.probe import find_failed_databases
from django_dhara.models import Task
from django_dhara.telemetry import log_lines

_ALIAS = "dhara_self_test"
#: The methods that a worker replaces on each connection. Django must call them, and not go around them.
_INTERCEPTED = """chunked_cursor close close_if_unusable_or_obsolete commit connect ensure_connection on_commit rollback
    run_and_clear_commit_hooks savepoint_commit savepoint_rollback set_rollback"""
ATTRIBUTES = {
    "DatabaseWrapper": f"""{_INTERCEPTED} allow_thread_sharing atomic_blocks autocommit close_at copy
        closed_in_transaction errors_occurred execute_wrappers get_autocommit get_connection_params health_check_done
        in_atomic_block is_usable needs_rollback queries_log run_on_commit savepoint_ids savepoint_state timezone
        validate_thread_sharing wrap_database_errors""",
    "CursorWrapper": "_execute _executemany callproc",
    "CursorDebugWrapper": "copy",
    "Atomic": "_from_testcase",
    "QuerySet": "_db _iterable_class _prefetch_related_lookups",
    "Query": """annotation_select combinator combined_queries distinct_fields extra_select get_compiler is_sliced
        order_by select_for_update standard_ordering""",
}
#: A trial yields the name of each API, and whether it has behaved as assumed.
_Results = Iterator[tuple[str, object]]


def check(options: Options) -> None:
    """Warn of an untested Django. Raise ImproperlyConfigured if an API has changed, unless the options allow that."""
    version, changes = django.get_version(), _find_missing(options.database)
    if is_untested := django.VERSION[:2] > NEWEST_TESTED_DJANGO:
        trials = _try_commit, _try_failures, _try_execute, _try_querysets
        changes = changes or [change for trial in trials for change in _run(trial, options.database)]
    if changes and not options.allow_changed_django:
        raise ImproperlyConfigured(
            f"Django {version} has changed private APIs on which Dhara's guarantees rest: {'; '.join(changes)}. "
            "Upgrade Dhara, or go back to a Django that it supports. To try anyway, set ALLOW_CHANGED_DJANGO = True in "
            "the backend's OPTIONS."
        )
    if changes:
        log_lines.DJANGO_CHANGED.log(version=version, changes="; ".join(changes))
    elif is_untested:
        log_lines.DJANGO_UNTESTED.log(version=version, tested=".".join(map(str, NEWEST_TESTED_DJANGO)))


def _find_missing(database: str) -> list[str]:
    rows: QuerySet[Task] = QuerySet(Task)
    owners = _create_connection(database), CursorWrapper, CursorDebugWrapper, transaction.atomic(), rows, rows.query
    return [
        f"{label}.{name} is missing"
        for (label, names), owner in zip(ATTRIBUTES.items(), owners, strict=True)
        for name in names.split()
        if not hasattr(owner, name)
    ]


def _create_connection(database: str) -> Any:
    """Without a NAME, this connection cannot reach a server."""
    usual = {"AUTOCOMMIT": True, "CONN_HEALTH_CHECKS": False, "DISABLE_SERVER_SIDE_CURSORS": False}
    return DatabaseWrapper({**connections.settings[database], **usual, "NAME": "", "OPTIONS": {}}, _ALIAS)


def _run(trial: Callable[[Any, Any], _Results], database: str) -> Iterator[str]:
    from unittest.mock import MagicMock  # only untested releases need this large module

    connection, raw = _create_connection(database), MagicMock()
    raw.info.server_version, raw.cursor().fetchmany.return_value = 180_000, []
    connection.create_cursor = raw.cursor
    connection.connect = lambda: vars(connection).update(connection=raw, autocommit=True)
    for name in _INTERCEPTED.split():
        setattr(connection, name, MagicMock(wraps=getattr(connection, name)))
    connections[_ALIAS] = connection
    try:
        yield from (f"{name} behaves differently" for name, is_same in trial(connection, raw) if not is_same)
    except Exception as error:  # noqa: BLE001 - a changed API may raise any exception
        yield f"the trial of {trial.__name__.removeprefix('_try_')} raises {error!r}"
    finally:
        del connections[_ALIAS]


def _try_commit(connection: Any, raw: Any) -> _Results:
    with transaction.atomic(_ALIAS):
        yield "in_atomic_block", connection.in_atomic_block
        yield "autocommit", not (connection.autocommit or connection.get_autocommit())
        yield "atomic_blocks", [block._from_testcase for block in connection.atomic_blocks] == [False]  # noqa: SLF001
        with transaction.atomic(_ALIAS):
            transaction.on_commit(raw.dropped, _ALIAS)
            yield "on_commit", connection.on_commit.called
            yield "run_on_commit", connection.run_on_commit == [(set(connection.savepoint_ids), raw.dropped, False)]
            yield "savepoint_ids", connection.savepoint_ids[-1].endswith(f"_x{connection.savepoint_state}")
        connection.run_on_commit = [(set(), raw.callback, False)]
    yield "savepoint_commit", connection.savepoint_commit.called
    yield "commit", connection.commit.call_args_list == [()] and raw.commit.call_count == 1
    yield "run_and_clear_commit_hooks", connection.run_and_clear_commit_hooks.called and raw.callback.called


def _try_failures(connection: Any, raw: Any) -> _Results:
    with transaction.atomic(_ALIAS):
        with suppress(InterruptedError), transaction.atomic(_ALIAS):
            raise InterruptedError
        connection.needs_rollback = True
    yield "savepoint_rollback", connection.savepoint_rollback.called
    yield "needs_rollback", not raw.commit.called
    yield "rollback", connection.rollback.call_args_list == [()]
    with transaction.atomic(_ALIAS):
        connection.close()
        yield "closed_in_transaction", connection.closed_in_transaction
    yield "close", raw.close.called and connection.connection is None
    yield "allow_thread_sharing", not connection.allow_thread_sharing
    try:
        with connection.wrap_database_errors:
            raise psycopg.OperationalError
    except OperationalError as error:
        yield "wrap_database_errors", _ALIAS in find_failed_databases(error)


def _try_execute(connection: Any, raw: Any) -> _Results:
    raw.wrapper.side_effect = lambda execute, sql, params, many, context: execute("changed", params, many, context)
    connection.execute_wrappers.insert(0, raw.wrapper)
    connection.connect()
    cursor = connection.cursor()
    yield "ensure_connection", connection.ensure_connection.called
    for name in ("execute", "executemany"):
        setattr(cursor, f"_{name}", inner := getattr(raw, name))
        getattr(cursor, name)("SELECT 1", [])
        yield f"CursorWrapper._{name}", inner.called and inner.call_args.args[0] == "changed"
    yield "execute_wrappers", [call.args[4]["connection"] for call in raw.wrapper.call_args_list] == [cursor.db] * 2


def _try_querysets(connection: Any, raw: Any) -> _Results:
    rows: QuerySet[Task] = QuerySet(Task, using=_ALIAS)
    list(rows.values("pk").iterator())
    yield "chunked_cursor", connection.chunked_cursor.called and raw.cursor().fetchmany.called
    query = rows.select_for_update(skip_locked=True).order_by("pk").reverse()[:7].query
    yield "Query.is_sliced", query.is_sliced and not query.where.contains_over_clause
    yield "Query.order_by", tuple(query.order_by) == ("pk",) and not query.standard_ordering
    connection.get_autocommit = lambda: False
    statement, _ = query.get_compiler(connection=connection).as_sql()
    yield "Query.get_compiler", statement.endswith(" LIMIT 7 FOR UPDATE SKIP LOCKED")
