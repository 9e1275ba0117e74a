"""The list of everything that the package patches or uses privately in other libraries and in Python itself.

Each test with `@relies_on` is an entry. The decorator says what is used and where, the docstring says why, and the body
checks that the target still behaves as the package expects. A name that ends with "=" is patched, and "*=" is a patch
whose name is computed. Entries with `optimization` are turned off at run time if their target has changed; see
tests/telemetry/test_optimizations.py.

The last tests compare the list with the source. Imports of private things are inside the tests, so that one change
fails one entry.
"""

import argparse
import asyncio
import ctypes
import dataclasses
import dis
import inspect
import logging
import re
import select
import selectors
import smtplib
import subprocess
import sys
import threading
import typing
import unittest
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from email.message import Message
from fnmatch import fnmatchcase
from functools import partial, wraps
from io import StringIO
from traceback import walk_stack
from types import SimpleNamespace
from unittest import mock
from uuid import uuid4

import django
import psycopg
import pydantic
import pytest
from asgiref.sync import sync_to_async
from django.contrib import admin
from django.contrib.auth.models import Group
from django.core import checks, mail
from django.core.cache import caches
from django.core.exceptions import SynchronousOnlyOperation
from django.core.management import BaseCommand, CommandError, call_command
from django.db import DataError, close_old_connections, connection, connections, transaction
from django.db.models import Count, Window
from django.db.models.functions import RowNumber
from django.dispatch import Signal
from django.http import HttpResponse
from django.utils.translation import gettext_lazy
from psycopg.pq import ExecStatus

from django_dhara.worker.control import private_apis
from tests.support import private_uses
from tests.support.polling import until

pytestmark = [pytest.mark.thorough, pytest.mark.versions]

ENTRIES = []
ADVICE = (
    "Find out from the library's source what has changed. Then adapt those files and this entry, so that both work "
    "with every supported version, or use a public API instead."
)


def relies_on(library, names, files, optimization=None):
    """Declare an entry. `names` and `files` are separated by spaces, and a file may be a pattern."""

    def declare(check):
        ENTRIES.append(SimpleNamespace(library=library, names=names.split(), files=files.split(), test=check.__name__))
        used = ", ".join(name.removesuffix("=") for name in names.split() if name != "*=") or "a patched method"
        paths = ", ".join(f"django_dhara/{file}" for file in files.split())
        effect = f" Until then, expect the optimization {optimization!r} to turn itself off." if optimization else ""

        @wraps(check)
        def test(*args, **kwargs):
            try:
                check(*args, **kwargs)
            except (Exception, pytest.fail.Exception) as error:
                error.add_note(
                    f"{library} has changed one of: {used}.\nUsed in: {paths}.\n"
                    f"Why: {' '.join(check.__doc__.split())}\n{ADVICE}{effect}"
                )
                raise

        return test

    return declare


@pytest.fixture
def own(db):
    """An open Django connection that is not in the test's transaction. Its alias is "own"."""
    with closing(connections.create_connection("default")) as made:
        made.ensure_connection()
        made.alias, connections["own"] = "own", made
        yield made
        del connections["own"]


def spy(owner, name):
    return mock.patch.object(owner, name, wraps=getattr(owner, name))


def callers():
    """Return the module and the function of each frame on the stack, starting with the caller's."""
    return [(frame.f_globals["__name__"], frame.f_code.co_name) for frame, _ in walk_stack(sys._getframe(1))]


# ----------------------------------------------------------------------------------------------- Django's connections


@relies_on("Django", "django.db.utils.DatabaseErrorWrapper co_name", "database/probe.py")
def test_a_database_error_is_raised_by_an_object_that_knows_its_connection():
    """A worker must know which database to probe, and the error itself does not say."""
    from django_dhara.database.probe import find_failed_databases

    with pytest.raises(django.db.OperationalError) as raised, connection.wrap_database_errors:
        raise psycopg.OperationalError
    assert "default" in find_failed_databases(raised.value)


@relies_on("Django", "coroutine_functions_to_sensitive_variables co_name", "tasks/sensitive.py")
def test_the_names_in_sensitive_variables_can_be_read_without_a_call():
    """The admin has to know a function's secrets, but never calls it."""
    from django.views.decorators.debug import sensitive_variables

    from django_dhara.tasks.sensitive import _declared_names

    async def coroutine(card): ...

    for function in coroutine, lambda card: None:
        assert [*_declared_names(sensitive_variables("card")(function))] == ["card"]


@relies_on("Django", "_TestState", "database/origin.py")
def test_django_knows_whether_tests_are_running():
    """A test database must not count as a copy. The public sign, `mail.outbox`, also exists on some staging sites."""
    from django_dhara.database.origin import _is_testing

    assert _is_testing()


@relies_on("Django", "in_atomic_block autocommit get_autocommit", "*")
def test_a_connection_knows_whether_it_is_in_a_transaction(own):
    """Much depends on whether the caller has a transaction, and Django has no public way to ask."""
    assert (own.in_atomic_block, own.autocommit, own.get_autocommit()) == (False, True, True)
    with transaction.atomic("own"):
        assert (own.in_atomic_block, own.autocommit, own.get_autocommit()) == (True, False, False)


@relies_on(
    "Django",
    "atomic_blocks _from_testcase",
    "contrib/celery/_blocking.py limits/rate_tokens.py run/connections/isolation.py steps/running/steps.py "
    "database/transactions.py steps/store.py tasks/routing.py testing/*",
)
def test_the_atomic_blocks_of_a_test_case_are_marked(db):
    """The transaction around a test must not count as the caller's own."""
    with transaction.atomic():
        assert [block._from_testcase for block in connection.atomic_blocks] == [True, False]


@relies_on("Django", "close_if_health_check_failed", "contrib/celery/_blocking.py")
def test_a_health_check_closes_a_lost_connection(other_session):
    """A call of a Celery task must not keep Django from replacing that connection."""
    other_session.ensure_connection()
    other_session.health_check_enabled, other_session.health_check_done = True, False
    other_session.connection.close()
    other_session.close_if_health_check_failed()
    assert other_session.connection is None


@relies_on(
    "Django",
    "django.db.backends.postgresql.base.DatabaseWrapper close_at health_check_done",
    "database/connection_state.py run/connections/isolation.py",
)
def test_the_check_between_requests_only_rearms_the_health_check_until_close_at(own):
    """Between two runs, a connection that can stay skips that check."""
    own.ensure_connection()
    own.close_at, own.health_check_done = None, True
    before = vars(own).copy()
    own.close_if_unusable_or_obsolete()
    assert vars(own) == before | {"health_check_done": False}
    own.close_at = 0
    own.close_if_unusable_or_obsolete()
    assert own.connection is None


@relies_on("Django", "_connection_pools", "contrib/celery/_blocking.py")
def test_all_connections_share_one_dict_of_pools(own):
    """A forked process must start with empty pools, without closing its parent's sessions."""
    pooled = own.copy("pooled")
    pooled.settings_dict |= {"CONN_MAX_AGE": 0, "OPTIONS": {"pool": True}}
    assert pooled.pool is type(own)._connection_pools.pop("pooled")


@relies_on(
    "Django",
    "needs_rollback closed_in_transaction savepoint_ids savepoint savepoint_rollback rollback "
    "validate_no_broken_transaction",
    "contrib/celery/_blocking.py database/direct.py checkpoints.py database/commits.py database/transactions.py "
    "run/connections/isolation.py run/hook_transactions.py testing/*",
)
def test_the_state_of_a_transaction_can_be_read_and_reset(own):
    """A run must not leave a transaction to the next run, or break that of a test."""
    transaction.atomic("own").__enter__()
    transaction.atomic("own").__enter__()
    own.savepoint_rollback(own.savepoint())
    assert len(own.savepoint_ids) == 1
    transaction.set_rollback(True, "own")
    assert own.needs_rollback is True
    with pytest.raises(transaction.TransactionManagementError):
        own.validate_no_broken_transaction()
    own.close()
    assert own.closed_in_transaction is True
    own.in_atomic_block = own.needs_rollback = own.closed_in_transaction = False
    own.close()
    own.connection = None
    own.ensure_connection()
    own.rollback()
    assert own.cursor().execute("SELECT 1").fetchone() == (1,)


@relies_on(
    "Django",
    "on_commit run_on_commit savepoint_state",
    "contrib/celery/_locks.py contrib/celery/_sending.py enqueue/general.py pruning/pins.py "
    "checkpoints.py run/connections/isolation.py database/transactions.py testing/*",
)
def test_commit_callbacks_are_a_list_of_triples(own):
    """Checkpoints replace and drop their own callbacks, and the test backends run those of a task."""
    callback = mock.Mock()
    with transaction.atomic("own"):
        savepoints = own.savepoint_state
        with transaction.atomic("own"):
            own.on_commit(callback, robust=True)
            assert own.run_on_commit == [(set(own.savepoint_ids), callback, True)]
            assert own.savepoint_state == savepoints + 1
        own.run_on_commit = [(set(), callback.replacement, False)]
    assert callback.mock_calls == [mock.call.replacement()]


@relies_on(
    "Django",
    "commit= savepoint_rollback= savepoint_commit= on_commit= close=",
    "checkpoints.py run/connections/isolation.py testing/shield.py",
)
def test_atomic_calls_the_methods_of_the_connection_object(own):
    """Django has no hook before a commit, where a checkpoint is stored and a run that was cut off is stopped."""
    names = ("commit", "savepoint_rollback", "savepoint_commit", "on_commit", "close")
    calls = mock.Mock(**{f"{name}.side_effect": getattr(own, name) for name in names})
    with mock.patch.multiple(own, **{name: getattr(calls, name) for name in names}):
        with transaction.atomic("own"), suppress(KeyError), transaction.atomic("own"):
            transaction.on_commit(print, "own")
            raise KeyError
        own.close_at = 0
        own.close_if_unusable_or_obsolete()
    assert [(name, len(args)) for name, args, _ in calls.mock_calls] == [
        ("on_commit", 2),
        ("savepoint_rollback", 1),
        ("savepoint_commit", 1),
        ("commit", 0),
        ("close", 0),
    ]


@relies_on("Django", "ensure_connection= rollback= run_and_clear_commit_hooks=", "run/connections/isolation.py")
def test_each_use_of_a_connection_and_each_end_of_a_transaction_can_be_seen(own):
    """A worker must know which run uses a connection, and when that run's transaction has ended."""
    with spy(own, "ensure_connection") as ensure:
        own.cursor().close()
    with spy(own, "rollback") as rollback, suppress(KeyError), transaction.atomic("own"):
        raise KeyError
    with spy(own, "run_and_clear_commit_hooks") as run_hooks, transaction.atomic("own"):
        pass
    assert (ensure.call_count, rollback.call_count, run_hooks.call_count) == (1, 1, 1)


@relies_on(
    "Django",
    "copy= allow_thread_sharing django.db.backends.postgresql.base.CursorDebugWrapper",
    "database/connection_state.py run/connections/*",
)
def test_copy_bypasses_execute_wrappers_and_a_connection_says_whether_it_is_shared(own):
    """A run that was cut off must not write with COPY, and a connection that threads share must not be replaced."""
    with own.execute_wrapper(wrapper := mock.Mock()), own.cursor().copy("COPY (SELECT 1) TO STDOUT") as copy:
        assert list(copy.rows()) == [("1",)]
    assert (wrapper.called, own.allow_thread_sharing) == (False, False)


@relies_on("Django", "chunked_cursor= fetchmany=", "run/connections/*")
def test_an_iterator_reads_its_chunks_from_a_chunked_cursor(own):
    """Fetches bypass execute wrappers, but must end with their run."""
    cursor = own.chunked_cursor()
    with mock.patch.object(own, "chunked_cursor", return_value=cursor), spy(cursor, "fetchmany") as fetch:
        list(Group.objects.using("own").iterator())
    assert fetch.called


@relies_on("Python", "submit=", "run/cutoff.py")
def test_each_job_of_a_thread_pool_passes_through_submit():
    """A job must be cut off together with its run, and Python does not pass the context on to it."""
    with ThreadPoolExecutor(1) as executor, spy(executor, "submit") as submit:
        assert list(executor.map(abs, [-1, -2])) == [1, 2]
    assert submit.call_count == 2


@relies_on("Django", "django.utils.datastructures.MultiValueDict", "encoding/restore.py encoding/snapshots.py")
def test_a_multi_value_dict_shows_only_the_last_value_of_each_key():
    """A copy of the arguments must therefore not be made from its `items()`."""
    from django.utils.datastructures import MultiValueDict

    values = MultiValueDict({"a": [1, 2]})
    assert (dict(values.items()), dict(values.lists())) == ({"a": 2}, {"a": [1, 2]})


@relies_on("Python", "_get_running_loop _set_running_loop", "run/processes/child_main.py run/connections/isolation.py")
def test_a_running_event_loop_can_be_hidden():
    """Django does not even close a connection on a thread on which a function has left an event loop running."""

    async def hide():
        loop = asyncio._get_running_loop()
        asyncio._set_running_loop(None)
        with pytest.raises(RuntimeError):
            asyncio.get_running_loop()
        asyncio._set_running_loop(loop)

    asyncio.run(hide())


@relies_on(
    "Django",
    "execute_wrappers",
    "database/atomic_guard.py database/direct.py migrations/_operations.py run/connections/statements.py",
)
def test_an_execute_wrapper_can_be_installed_for_good(own):
    """A worker watches every query of a thread, and `execute_wrapper()` lasts only for a block."""
    wrapper = mock.Mock()
    with own.execute_wrapper(print):
        own.execute_wrappers.insert(0, wrapper)
    own.cursor().execute("SELECT 1")
    assert own.execute_wrappers == [wrapper]
    assert wrapper.call_args.args[1] == "SELECT 1"


@relies_on("Django", "django.db.backends.postgresql.schema.DatabaseSchemaEditor", "migrations/_operations.py")
def test_postgresql_has_a_schema_editor_of_its_own(own):
    """The squashed migration uses a pipeline only with this class, and is slower with any other."""
    from django.db.backends.postgresql.schema import DatabaseSchemaEditor

    assert type(own.schema_editor()) is DatabaseSchemaEditor


@relies_on(
    "Django",
    "django.db.backends.base.base.BaseDatabaseWrapper django.utils.connection.ConnectionDoesNotExist "
    "ensure_connection close_if_unusable_or_obsolete close_pool errors_occurred wrap_database_errors",
    "*",
)
def test_a_connection_converts_errors_and_is_closed_when_it_is_broken(own):
    """Queries on psycopg's connection raise Django's errors, and a run ends like a request."""
    from django.db.backends.base.base import BaseDatabaseWrapper
    from django.utils.connection import ConnectionDoesNotExist

    assert isinstance(own, BaseDatabaseWrapper)
    with pytest.raises(ConnectionDoesNotExist):
        connections["missing"]
    with pytest.raises(DataError), own.wrap_database_errors:
        own.connection.execute("SELECT 1 / 0")
    assert own.errors_occurred is False
    own.connection.close()
    with pytest.raises(django.db.OperationalError), own.wrap_database_errors:
        own.connection.execute("SELECT 1")
    assert own.errors_occurred is True
    own.close_if_unusable_or_obsolete()
    own.close_pool()
    assert own.connection is None


@relies_on(
    "Django",
    "get_connection_params get_connection_params=",
    "database/session.py doctor/server.py management/migrate_lock.py run/connections/isolation.py "
    "worker/lease/lease_backup_process.py",
)
def test_connection_parameters_are_the_arguments_of_psycopg(own):
    """The worker opens its own sessions with Django's settings. A failover and `--dsn` change where Django connects."""
    parameters = own.get_connection_params() | {"application_name": "patched"}
    assert isinstance(parameters["context"].adapters, psycopg.adapt.AdaptersMap)
    psycopg.connect(**parameters).close()
    own.close()
    own.get_connection_params = lambda: parameters
    assert own.cursor().execute("SHOW application_name").fetchone() == ("patched",)


@relies_on(
    "Django", "create_connection create_connection=", "run/connections/isolation.py", optimization="primary first"
)
def test_a_thread_gets_its_connection_from_create_connection():
    """A new thread should try the known primary first, and no signal is sent before a connection attempt. Each thread
    also needs cache connections of its own.
    """
    with spy(connections, "create_connection") as create, ThreadPoolExecutor(1) as thread:
        thread.submit(connections.__getitem__, "default").result()
    create.assert_called_once_with("default")
    assert caches.create_connection("default") is not caches["default"]


@relies_on(
    "Django",
    "django.db.backends.postgresql.base.DatabaseWrapper get_new_connection get_new_connection= _close timezone_name",
    "database/spare_connections.py",
    optimization="reused connections",
)
def test_django_takes_its_session_from_get_new_connection(own):
    """Connecting takes longer than most tasks, so a run gets the session of the previous one."""
    from django.db.backends.postgresql.base import DatabaseWrapper

    assert isinstance(own, DatabaseWrapper)
    raw, own.connection = own.connection, None
    own.close()
    own.get_new_connection = lambda parameters: raw
    assert own.cursor().execute("SHOW TimeZone").fetchone() == (own.timezone_name,)
    assert own.connection is raw
    with spy(own, "_close") as close:
        own.close()
    close.assert_called_once_with()


@relies_on("Django", "connect=", "run/threads/connection_bound.py")
def test_django_opens_each_session_in_connect(own):
    """With ASYNC_CONNECTIONS, a function waits there for its turn."""
    assert own.connect.__qualname__ == "BaseDatabaseWrapper.connect"
    own.close()
    with spy(own, "connect") as connect:
        own.cursor().close()
    connect.assert_called_once_with()


@relies_on("Django", "_cursor queries_logged", "database/direct.py", optimization="direct statements")
def test_cursors_come_from_one_method(own):
    """A statement skips the cursor only if no backend overrides that method, and no query log would miss it."""
    assert own._cursor.__qualname__ == "BaseDatabaseWrapper._cursor"
    assert own.queries_logged is False
    own.force_debug_cursor = True
    with spy(own, "_cursor") as make:
        own.cursor().execute("SELECT 1")
    assert (make.call_count, own.queries_logged, len(own.queries)) == (1, True, 1)


@relies_on(
    "Django",
    "_prepare_cursor health_check_enabled close_if_health_check_failed",
    "database/prepared.py",
    optimization="prepared enqueues",
)
def test_django_can_wrap_any_cursor(own):
    """An enqueue uses a cursor that prepares its statement, but passes Django's health check, wrappers and log."""
    own.force_debug_cursor, cursor = True, own.connection.cursor()
    own._prepare_cursor(cursor).execute("SELECT %(one)s", {"one": 1})
    assert (cursor.fetchall(), len(own.queries)) == ([(1,)], 1)
    own.close()
    own.settings_dict = own.settings_dict | {"CONN_HEALTH_CHECKS": True, "CONN_MAX_AGE": None}
    own.ensure_connection()
    own.close_if_unusable_or_obsolete()
    own.connection.close()
    own.close_if_health_check_failed()
    assert (own.health_check_enabled, own.connection) == (True, None)


@relies_on(
    "Django",
    "chunked_cursor queries_log timezone",
    "management/importers/tables.py results.py run/connections/isolation.py",
)
def test_a_connection_has_server_cursors_a_log_and_a_time_zone(own):
    """An import reads large tables in little memory, and the worker converts times as Django would."""
    own.force_debug_cursor = True
    with own.chunked_cursor() as cursor:
        cursor.execute("SELECT 1")
        assert isinstance(cursor.cursor, psycopg.ServerCursor)
    own.queries_log.clear()
    assert (own.queries, own.timezone) == ([], UTC)


# ------------------------------------------------------------------------------------------------------- Django's ORM


@relies_on("Django", "get_compiler copy get_autocommit=", "database/fragments.py search/results.py")
def test_a_queryset_can_be_compiled_without_a_transaction():
    """Hand-written statements contain querysets, so that each condition is defined once."""
    copy = connection.copy()
    copy.get_autocommit = lambda: False
    query = Group.objects.filter(name="a").select_for_update(skip_locked=True)[:7].query
    statement, values = query.get_compiler(connection=copy).as_sql()
    assert statement.endswith(' FROM "auth_group" WHERE "auth_group"."name" = %s LIMIT 7 FOR UPDATE SKIP LOCKED')
    assert list(values) == ["a"]
    assert copy.connection is None
    assert list(Group.objects.filter(name="a").query.get_compiler("default").as_sql()[1]) == ["a"]


@relies_on(
    "Django",
    "django.db.models.query.ModelIterable _iterable_class is_sliced combinator distinct_fields contains_over_clause "
    "order_by standard_ordering select_for_update annotation_select extra_select combined_queries",
    "steps/running/each.py",
)
def test_a_queryset_can_be_inspected():
    """`each()` pages by primary key, so it rejects querysets for which that would return other rows."""
    from django.db.models.query import ModelIterable

    def traits(queryset):
        query = queryset.query
        found = {
            "values": not issubclass(queryset._iterable_class, ModelIterable),
            "reversed": not query.standard_ordering,
            "window filter": query.where.contains_over_clause,
            "window": any(value.contains_over_clause for value in query.annotations.values()),
        }
        names = ("is_sliced", "combinator", "distinct_fields", "order_by", "select_for_update")
        return {name for name, value in found.items() if value} | {name for name in names if getattr(query, name)}

    rows = Group.objects.all()
    assert traits(rows.annotate(users=Count("user"))) == set()
    assert traits(rows.values().reverse()[:1]) == {"values", "reversed", "is_sliced"}
    assert traits(rows.union(rows)) == {"combinator"}
    assert [part.is_sliced for part in rows.union(rows[:1]).query.combined_queries] == [False, True]
    assert traits(rows.distinct("name").select_for_update()) == {"distinct_fields", "select_for_update"}
    assert traits(rows.annotate(number=Window(RowNumber())).filter(number=1)) == {"window", "window filter"}
    assert tuple(rows.order_by("-name").query.order_by) == ("-name",)
    query = rows.annotate(users=Count("user")).alias(hidden=Count("user")).extra(select={"one": "1"}).query
    assert ([*query.annotation_select], [*query.extra_select]) == (["users"], ["one"])
    name, others = rows.filter(name="a").exclude(pk__in=rows[:1]).query.where.children
    assert (name.rhs, others.negated, others.children[0].rhs.is_sliced) == ("a", True, True)


@relies_on("Django", "_prefetch_related_lookups", "steps/running/each.py")
def test_a_queryset_lists_its_prefetches():
    """`each()` compares them across a correction of its task's arguments."""
    from django.db.models import Prefetch

    name, prefetch = Group.objects.prefetch_related("user_set", Prefetch("permissions"))._prefetch_related_lookups
    assert (name, prefetch.prefetch_to, prefetch.queryset) == ("user_set", "permissions", None)


@relies_on("Django", "is_usable", "contrib/celery/_blocking.py contrib/celery/_tenants.py steps/running/steps.py")
def test_a_connection_knows_whether_it_still_works(other_session):
    """A lost connection is replaced before the return of a function is compared with its steps."""
    other_session.ensure_connection()
    assert other_session.is_usable()
    other_session.connection.close()
    assert not other_session.is_usable()


@relies_on("Django", "_db", "admin/model_actions/selection.py steps/running/each.py")
def test_a_queryset_knows_whether_its_database_was_chosen():
    """Without `using()`, the router is asked where to write. The public `db` would ask it where to read."""
    assert (Group.objects.all()._db, Group.objects.using("other")._db) == (None, "other")


@relies_on(
    "Django",
    "django.db.models.fields.json.KeyTransform django.db.models.fields.json.KeyTextTransform",
    "admin/* api/serializers.py",
)
def test_json_keys_can_be_selected_by_any_name(db):
    """`KT()` splits its argument at double underscores, which the name of a function may contain."""
    from django.db.models import JSONField, Value
    from django.db.models.fields.json import KeyTextTransform, KeyTransform

    Group.objects.create()
    value = Value({"a__b": [1]}, JSONField())
    assert Group.objects.values_list(KeyTransform("a__b", value)).get() == ([1],)
    assert Group.objects.values_list(KeyTextTransform("a__b", value)).get() == ("[1]",)


@relies_on(
    "Django",
    "django.db.migrations.exceptions django.db.migrations.executor.MigrationExecutor "
    "django.db.migrations.loader.MigrationLoader django.db.migrations.recorder.MigrationRecorder "
    "django.apps.registry.Apps deferred_sql",
    "admin/entries.py management/* migrations/*",
)
def test_migrations_can_be_listed_and_planned(db):
    """`dhara_migrate` compares the files with the history, and a migration runs its deferred statements early."""
    from django.apps.registry import Apps
    from django.db.migrations import exceptions, executor, loader, recorder

    files = loader.MigrationLoader(None, load=False)
    files.load_disk()
    first = ("auth", "0001_initial")
    assert first in files.disk_migrations.keys() & recorder.MigrationRecorder(connection).applied_migrations().keys()
    assert files.migrations_module("auth")[0] == "django.contrib.auth.migrations"
    planner = executor.MigrationExecutor(connection)
    assert "auth" in planner.loader.migrated_apps
    assert (planner.loader.detect_conflicts(), planner.migration_plan(planner.loader.graph.leaf_nodes())) == ({}, [])
    [(migration, _)] = planner.migration_plan([("sessions", None)])
    assert (migration.app_label, migration.name) == ("sessions", "0001_initial")
    assert list(Apps([]).get_models()) == []
    for name in ("BadMigrationError", "CircularDependencyError", "InconsistentMigrationHistory", "NodeNotFoundError"):
        assert issubclass(getattr(exceptions, name), Exception)
    with connection.schema_editor(collect_sql=True) as editor:
        editor.deferred_sql.append("SELECT 1")
    assert editor.collected_sql == ["SELECT 1;"]


# ------------------------------------------------------------------------------------------ Django's tasks and mail


@relies_on("Django or django-tasks", "_return_value", "contrib/celery/_lookup.py results.py steps/values.py")
def test_a_task_result_keeps_its_value_in_a_field():
    """The constructor of a result takes no return value, and the stored value is decoded only when it is read."""
    from django_dhara.compat import TaskResult, TaskResultStatus

    arguments = {field.name: None for field in dataclasses.fields(TaskResult) if field.init}
    result = TaskResult(**arguments | {"status": TaskResultStatus.SUCCESSFUL})
    object.__setattr__(result, "_return_value", 7)
    assert result.return_value == 7


@relies_on(
    "Django or django-tasks",
    "django.utils.inspect.is_module_level_function django_tasks.utils.is_module_level_function",
    "compat.py",
)
def test_only_a_function_of_a_module_can_be_a_task():
    """The backend accepts the same functions as Django's own backends."""
    from django_dhara.compat import module_level

    assert (module_level(callers), module_level(lambda: None), module_level(len)) == (True, False, False)


@relies_on("Django", "_ignore_unknown_kwargs", "mail/backend.py")
@pytest.mark.skipif(django.VERSION < (6, 1), reason="needs Django 6.1 or later")
@pytest.mark.filterwarnings("ignore::PendingDeprecationWarning", "ignore::DeprecationWarning")
def test_a_mailer_is_told_which_arguments_came_from_the_caller(settings):
    """The email backend rejects a caller's connection arguments, because the worker would not use them."""
    settings.MAILERS = {"default": {"BACKEND": "django.core.mail.backends.dummy.EmailBackend"}}
    with mock.patch("django.core.mail.backends.dummy.EmailBackend") as backend:
        mail.get_connection(username="caller")
    assert "username" in backend.call_args.kwargs["_ignore_unknown_kwargs"]


@relies_on("Django", "django.core.mail.message sanitize_address prep_address", "mail/backend.py")
@pytest.mark.filterwarnings("ignore::PendingDeprecationWarning", "ignore::DeprecationWarning")
def test_an_address_can_be_checked_as_for_smtp():
    """An address that the SMTP backend would reject fails at once, and not in the worker."""
    from django.core.mail import message
    from django.core.mail.backends.smtp import EmailBackend

    is_old = django.VERSION < (6, 0)
    check = partial(message.sanitize_address, encoding="utf-8") if is_old else EmailBackend().prep_address
    assert check("a@bücher.example") == "a@xn--bcher-kva.example"
    with pytest.raises(ValueError, match="Invalid address"):
        check("a@@b")


@relies_on("Django", "EmailMultiAlternatives", "mail/content.py")
def test_the_private_methods_that_build_a_message_are_known():
    """If a subclass overrides one of them, the message is stored as it was built."""
    from django_dhara.mail.content import _MIME_BUILDER_METHODS

    classes = mail.EmailMultiAlternatives.__mro__[:-1]
    private = {name for cls in classes for name in vars(cls) if name.startswith("_") and not name.endswith("__")}
    assert private
    assert private <= _MIME_BUILDER_METHODS


@relies_on("Python", "data=", "mail/delivery.py")
def test_sendmail_hands_the_message_over_through_data():
    """A retry notes that it may have delivered the message."""
    smtp = smtplib.SMTP(local_hostname="test")
    vars(smtp).update({name: mock.Mock(return_value=(250, b"")) for name in ("ehlo", "mail", "rcpt", "data")})
    smtp.sendmail("from@example.com", ["to@example.com"], b"text")
    smtp.data.assert_called_once_with(b"text")


@relies_on("Python", "_payload", "mail/content.py")
def test_a_mime_part_keeps_its_payload_as_text():
    """A payload that is not encoded must keep its bytes in the queue."""
    part = Message()
    part.set_payload(b"\xff\r\n")
    assert part._payload == "\udcff\r\n"


@relies_on("Python", "disabled=", "management/console.py")
def test_a_disabled_logger_can_be_enabled_again():
    """`disable_existing_loggers` would silence the worker."""
    logger = logging.Logger("private")  # noqa: LOG001
    for is_disabled in True, False:
        logger.disabled = is_disabled
        assert logger.isEnabledFor(logging.ERROR) != is_disabled


@relies_on(
    "Django",
    "callproc= close_if_unusable_or_obsolete= django.db.backends.utils.CursorWrapper validate_thread_sharing",
    "run/connections/*",
)
def test_procedures_and_routine_closing_can_be_observed(own):
    """A session that a function has changed must not pass to the next one."""
    own.validate_thread_sharing()
    with mock.patch("django.db.backends.utils.CursorWrapper.callproc", autospec=True) as callproc:
        own.cursor().callproc("now")
    assert callproc.call_args.args[0].db is own
    with (
        mock.patch.object(own, "close_if_unusable_or_obsolete") as close,
        mock.patch.object(connections, "all", return_value=[own]),
    ):
        close_old_connections()
    close.assert_called_once_with()


@relies_on("Django", "_execute _execute= _executemany _executemany=", "run/connections/statements.py")
@pytest.mark.parametrize("method", ["execute", "executemany"])
def test_a_statement_can_be_observed_after_all_execute_wrappers(own, method):
    """A project's wrapper may add a statement that changes the session."""
    with (
        mock.patch(f"django.db.backends.utils.CursorWrapper._{method}", autospec=True) as inner,
        own.execute_wrapper(lambda execute, sql, *args: execute("changed", *args)),
    ):
        getattr(own.cursor(), method)("SELECT 1", [])
    assert inner.call_args.args[1] == "changed"


@relies_on("Django or Python", "sendmail=", "mail/delivery.py")
@pytest.mark.filterwarnings("ignore::PendingDeprecationWarning", "ignore::DeprecationWarning")
def test_the_smtp_backend_sends_through_sendmail():
    """Django drops the list of refused recipients, which a retry needs."""
    from django.core.mail.backends.smtp import EmailBackend

    backend = EmailBackend()
    backend.connection = smtplib.SMTP(local_hostname="test")  # without a host, it does not connect
    vars(backend.connection)["sendmail"] = sendmail = mock.Mock(return_value={})
    assert backend.send_messages([mail.EmailMessage("", "", "from@example.com", ["to@example.com"])]) == 1
    assert sendmail.call_args.args[:2] == ("from@example.com", ["to@example.com"])


# --------------------------------------------------------------------------------------- Django's admin and requests


@relies_on("Django", "django.forms.MediaDefiningClass", "admin/registration.py")
def test_the_metaclass_of_a_model_admin_can_be_extended():
    """A stand-in notices when its class is used."""
    from django.forms import MediaDefiningClass

    assert type(admin.ModelAdmin) is MediaDefiningClass


@relies_on(
    "Django",
    "django.contrib.admin.sites.all_sites _registry get_app_list=",
    "admin/entries.py admin/model_actions/action.py access/starts.py",
)
def test_admin_sites_can_be_listed_and_reordered(rf, admin_user):
    """Checks and permissions cover every site, and an app has no hook for the order of its pages."""
    from django.contrib.admin.sites import all_sites

    assert any(site.name == "admin" for site in all_sites)
    assert admin.site._registry[Group] is admin.site.get_model_admin(Group)
    request = rf.get("/")
    request.user = admin_user
    # Patching the lazy `admin.site` would remove our own wrapper afterward.
    with spy(admin.site.app_index.__self__, "get_app_list") as get_app_list:
        [app] = admin.site.app_index(request, "auth").context_data["app_list"]
    get_app_list.assert_any_call(request, "auth")
    assert (app["app_label"], app["models"][0]["object_name"], app["models"][0]["name"]) == ("auth", "Group", "Groups")


@relies_on(
    "Django",
    "django.contrib.admin.views.main.ChangeList django.contrib.admin.views.main.PAGE_VAR "
    "django.contrib.admin.views.main.SEARCH_VAR django.contrib.admin.options.IncorrectLookupParameters "
    "django.contrib.admin.helpers.ACTION_CHECKBOX_NAME _popup _to_field _changelist_filters",
    "admin/*",
)
def test_a_change_list_can_be_subclassed(rf, admin_user):
    """The lists must never count or sort a whole table, and they read the admin's own query parameters."""
    from django.contrib.admin import helpers, options
    from django.contrib.admin.views import main

    request, model_admin = rf.get("/admin/auth/group/", {"q": "a"}), admin.ModelAdmin(Group, admin.site)
    request.user, request.resolver_match = admin_user, django.urls.resolve(request.path)
    assert (main.PAGE_VAR, main.SEARCH_VAR, main.IS_POPUP_VAR, main.TO_FIELD_VAR) == ("p", "q", "_popup", "_to_field")
    assert helpers.ACTION_CHECKBOX_NAME == "_selected_action"
    assert model_admin.get_preserved_filters(request).startswith("_changelist_filters=")
    changes = model_admin.get_changelist_instance(request)
    assert (changes.result_count, changes.query, changes.get_query_string({"p": 2})) == (0, "a", "?p=2&q=a")
    for name in ("get_queryset", "get_results", "get_ordering"):
        with mock.patch.object(main.ChangeList, name, side_effect=options.IncorrectLookupParameters) as override:
            with pytest.raises(options.IncorrectLookupParameters):
                model_admin.get_changelist_instance(request)
            assert override.call_args.args[0] is request


@relies_on(
    "Django",
    "django.contrib.admin.utils.label_for_field django.contrib.admin.utils.lookup_field "
    "django.contrib.admin.utils.quote django.contrib.admin.utils.unquote",
    "admin/*",
)
def test_the_admins_functions_for_cells_and_keys():
    """The pages have their own templates, but show values and build URLs as the admin does."""
    from django.contrib.admin import utils

    model_admin = admin.ModelAdmin(Group, admin.site)
    assert utils.label_for_field("name", Group, model_admin) == "name"
    assert utils.lookup_field("name", Group(name="a"), model_admin)[2] == "a"
    assert (utils.quote("a/b"), utils.unquote("a_2Fb")) == ("a_2Fb", "a/b")


@relies_on("Django", "django.utils.csp.nonce_attr", "templatetags/dhara_csp.py")
@pytest.mark.skipif(django.VERSION < (6, 1), reason="needs Django 6.1 or later")
def test_a_nonce_can_be_rendered():
    """The templates also load on versions of Django that lack the tag for this."""
    from django.utils.csp import nonce_attr

    assert nonce_attr({"csp_nonce": "abc"}, None).strip() == 'nonce="abc"'


@relies_on("Django", "_body", "api/body.py")
def test_a_request_caches_its_body(rf):
    """The API reads the body with a size limit of its own, and django-ninja then reads `request.body`."""
    request = rf.post("/", b"sent", content_type="application/json")
    request._body = request.read(5)
    assert request.body == b"sent"


@relies_on("Django", "_reject", "api/access.py")
def test_the_csrf_check_rejects_through_one_method(rf):
    """The API needs the reason for a problem document, and not Django's HTML page."""
    from django.middleware.csrf import CsrfViewMiddleware

    request, check = rf.post("/"), CsrfViewMiddleware(print)
    check._reject = lambda request, reason: reason
    assert check.process_view(request, print, (), {}) == "CSRF cookie not set."


@relies_on(
    "Django",
    "django.utils.cache.get_conditional_response django.utils.cache.set_response_etag django.utils.log.log_response "
    "django.utils.http.url_has_allowed_host_and_scheme django.utils.crypto.salted_hmac",
    "admin/* api/* database/views.py",
)
def test_the_functions_for_responses(rf, caplog):
    """Views need ETags, error logs, safe redirects and signatures without the middleware that usually adds them."""
    from django.utils import cache, crypto, http, log

    response = cache.set_response_etag(HttpResponse("a"))
    request = rf.get("/", headers={"If-None-Match": response["ETag"]})
    assert cache.get_conditional_response(request, response["ETag"], None, response).status_code == 304
    log.log_response("%s", "a", response=HttpResponse(status=418), request=request, exception=True)
    assert [(record.name, record.status_code) for record in caplog.records] == [("django.request", 418)]
    assert [http.url_has_allowed_host_and_scheme(url, {"a"}) for url in ("//a/", "//b/")] == [True, False]
    assert len(crypto.salted_hmac("salt", "a", algorithm="sha256").hexdigest()) == 64


@relies_on(
    "Django",
    "django.urls.URLPattern django.urls.get_resolver django.urls.converters.UUIDConverter",
    "admin/readonly.py admin/registration.py api/body.py api/urls.py contrib/celery/_libraries.py",
)
def test_the_view_of_a_url_pattern_can_be_replaced():
    """Every view of the admin and the API is wrapped, and a check looks for views that need Celery."""
    from django.urls import URLPattern, converters, get_resolver, path

    pattern = path("a", print)
    pattern.callback = repr
    assert isinstance(pattern, URLPattern)
    assert pattern.resolve("a").func is repr
    assert get_resolver().url_patterns
    assert re.fullmatch(converters.UUIDConverter.regex, str(uuid4()))


# ---------------------------------------------------------------------------------- Django's commands and utilities


@relies_on(
    "Django",
    "django.urls.set_script_prefix",
    "run/*executor*.py run/connections/isolation.py run/processes/shared_child_main.py contrib/celery/_audit/calls.py",
)
def test_the_script_prefix_can_be_set():
    """The threads of a worker get the prefix that `django.setup()` has set for the main thread."""
    from django.test.utils import override_script_prefix
    from django.urls import get_script_prefix, set_script_prefix

    with override_script_prefix("/"):
        set_script_prefix("/shop/")
        assert get_script_prefix() == "/shop/"


@relies_on(
    "Django",
    "_called_from_command_line _out",
    "management/commands/dhara_worker.py management/console.py management/flags.py",
)
def test_a_command_knows_how_it_was_started_and_where_it_writes():
    """Under `call_command()`, a worker must not end or restart the process. And no message may be printed twice."""
    stream = StringIO()
    command = BaseCommand(stdout=stream)
    assert (command._called_from_command_line, command.stdout._out) == (False, stream)
    with mock.patch.object(command, "execute"), mock.patch.object(connections, "close_all"):
        command.run_from_argv(["manage.py", "a"])
    assert command._called_from_command_line is True


@relies_on(
    "Django",
    "django.core.management.get_commands django.core.management.load_command_class create_parser= execute= "
    "base_stealth_options stealth_options missing_args_message",
    "commands/arguments.py management/commands/dhara_migrate.py",
)
def test_call_command_can_parse_without_running():
    """The arguments of a command are checked when its task is enqueued."""
    from django.core.management import get_commands, load_command_class

    command = load_command_class(get_commands()["sqlsequencereset"], "sqlsequencereset")
    parser = command.create_parser("", "")
    assert parser.missing_args_message
    assert {*command.base_stealth_options, *command.stealth_options} == {"stdout", "stderr"}
    parser.set_defaults(marker=7)
    command.create_parser, command.execute = lambda *args, **kwargs: parser, lambda *args, **options: options
    assert call_command(command, "missing")["marker"] == 7


@relies_on(
    "Django or Python",
    "django.core.management.base.CommandParser django.core.management.base.SystemCheckError "
    "django.core.management.color.no_style error= print_usage=",
    "commands/arguments.py management/*",
)
def test_a_parser_reports_errors_through_its_methods(capsys):
    """A usage error is one line, and must not end a process that only checks arguments."""
    from django.core.management import base, color

    assert issubclass(base.SystemCheckError, CommandError)
    assert color.no_style().ERROR("a") == "a"
    parser = base.CommandParser(prog="a", called_from_command_line=True)
    parser.print_usage = lambda file=None: None
    with spy(parser, "error") as error, pytest.raises(SystemExit):
        parser.parse_args(["b"])
    error.assert_called_once_with("unrecognized arguments: b")
    assert "usage" not in capsys.readouterr().err


@relies_on("Django", "receivers", "signals.py telemetry/log_receivers.py", optimization="skipped signals")
def test_the_receivers_of_a_signal_can_be_listed():
    """A signal is skipped if its receivers would only write to a disabled log, as its arguments are costly to build."""
    signal, receiver = Signal(), lambda **kwargs: None
    assert signal.receivers == []
    signal.connect(receiver)
    signal.connect(receiver, sender=int, weak=False)
    weak, strong = [entry[1] for entry in signal.receivers]
    assert (weak, strong) == (weakref.ref(receiver), receiver)


@relies_on(
    "Django",
    "django.utils.autoreload",
    "management/reload.py management/supervisor.py management/commands/dhara_dev.py",
)
def test_the_reloader_reports_changed_files(tmp_path):
    """A worker in development watches the same files as `runserver`, but stops gracefully. A supervisor repeats
    its own command line.
    """
    from django.utils import autoreload

    reloader, file = autoreload.StatReloader(), tmp_path / "a.py"
    reloader.SLEEP_TIME *= 0
    reloader.snapshot_files = mock.Mock(side_effect=[[(file, 1)], [(file, 2)]])
    with mock.patch.object(reloader, "notify_file_changed") as notify:
        ticks = reloader.tick()
        next(ticks), next(ticks)
    notify.assert_called_once_with(file)
    assert isinstance(autoreload.autoreload_started, Signal)
    assert not any(handled for _, handled in autoreload.file_changed.send(sender=reloader, file_path=file))
    assert (private_uses.PACKAGE / "__init__.py").resolve() in autoreload.iter_all_python_module_files()
    with mock.patch.object(sys, "argv", [__file__, "a"]):
        first, *_, last = autoreload.get_child_arguments()
    assert (first, last) == (sys.executable, "a")


@relies_on(
    "Django",
    "django.utils.asyncio.async_unsafe django.utils.dates.WEEKDAYS django.utils.dates.WEEKDAYS_ABBR "
    "django.utils.duration.duration_iso_string django.utils.functional.LazyObject django.utils.functional.Promise "
    "django.utils.module_loading.module_has_submodule django.utils.text.capfirst",
    "*",
)
def test_djangos_small_utilities():
    """The package treats lazy values, durations, weekdays, modules and blocking calls as Django does."""
    from django.utils import dates, duration, functional, module_loading, text
    from django.utils.asyncio import async_unsafe

    async def block():
        async_unsafe(callers)()

    with pytest.raises(SynchronousOnlyOperation):
        asyncio.run(block())
    assert (dates.WEEKDAYS[0], dates.WEEKDAYS_ABBR[6], text.capfirst("aB")) == ("Monday", "Sun", "AB")
    assert duration.duration_iso_string(timedelta(days=1, seconds=1)) == "P1DT00H00M01S"
    assert isinstance(gettext_lazy("a"), functional.Promise)
    assert issubclass(functional.SimpleLazyObject, functional.LazyObject)
    assert [module_loading.module_has_submodule(django, name) for name in ("db", "missing")] == [True, False]


# ---------------------------------------------------------------------------------------- frames recognized by name


@relies_on("Django", "co_name", "checks/server.py")
def test_the_callers_of_a_system_check_have_known_names():
    """Waiting tasks fail `manage.py check`, but not `migrate` or the tests. A check is not told who runs it."""
    from django.test.runner import DiscoverRunner

    found = []
    with mock.patch.object(checks, "run_checks", side_effect=lambda **kwargs: found.extend(callers()) or []):
        DiscoverRunner(verbosity=0).run_checks([])
    assert {("django.core.management.commands.check", "handle"), ("django.test.runner", "run_checks")} <= set(found)


@relies_on("Django or Python", "co_name", "mail/reports.py")
def test_the_callers_of_an_error_report_have_known_names(settings):
    """Django does not mark the mail that reports an error, and a failure to send one must not cause another."""
    settings.ADMINS = ["a@example.com" if django.VERSION >= (6, 0) else ("A", "a@example.com")]
    found, handler, record = [], logging.Handler(), logging.makeLogRecord({})

    def send(*args, **kwargs):
        frames = [frame for frame, _ in walk_stack(None) if frame.f_code is logging.Handler.handle.__code__]
        found.extend([*callers(), frames[0].f_locals["record"]])

    handler.emit = lambda record: mail.mail_admins("a", "b")
    with mock.patch.object(mail.EmailMessage, "send", send):
        handler.handle(record)
    assert {("django.core.mail", "mail_admins"), record} <= set(found)


@relies_on("Django", "co_name", "run/interrupts.py")
def test_the_writes_that_mark_a_transaction_for_rollback_are_recognized(db):
    """`SoftTimeout` must not be raised in them, or a function that catches it would lose its earlier writes."""
    from django_dhara.run.interrupts import _frames_from, _is_write

    group, found = Group.objects.create(name="a"), []

    def record(execute, *args):
        found.append(any(map(_is_write, _frames_from(sys._getframe()))))
        return execute(*args)

    with connection.execute_wrapper(record):
        group.save(), group.permissions.clear(), Group.objects.update(name="b")
        Group.objects.bulk_create([Group()]), Group.objects.bulk_update([group], ["name"]), Group.objects.count()
    assert found == [True] * 5 + [False]


@relies_on("Django", "set_rollback= savepoint_rollback= commit= rollback=", "run/connections/lost_writes.py")
def test_an_atomic_block_says_why_it_rolls_back(own):
    """A block that an interruption has broken must raise, unless it raises anyway or was told to roll back."""
    assert "exc_type" in inspect.signature(transaction.Atomic.__exit__).parameters
    with spy(own, "set_rollback") as set_rollback, transaction.atomic("own"):
        transaction.set_rollback(True, "own")
    set_rollback.assert_called_once_with(True)


@relies_on("Django", "co_name", "run/interrupts.py")
def test_the_functions_that_swallow_errors_have_known_names(own):
    """`SoftTimeout` must not be raised in a commit callback or a robust receiver, where it would be lost."""
    found, signal = [], Signal()

    def record(**kwargs):
        found.append(callers()[1][1])

    transaction.on_commit(record, "own", robust=True)
    with transaction.atomic("own"):
        transaction.on_commit(record, "own", robust=True)
    signal.connect(record)
    signal.send_robust(None)
    assert found == ["on_commit", "run_and_clear_commit_hooks", "send_robust"]


@relies_on("psycopg", "__init__=", "run/threads/connection_bound.py")
def test_every_kind_of_cursor_is_initialized_by_one_method(own):
    """A function does not give up a connection on which it has an open cursor."""
    with mock.patch.object(psycopg.Cursor, "__init__", autospec=True, side_effect=psycopg.Cursor.__init__) as init:
        for make in own.cursor, own.chunked_cursor, own.connection.cursor:
            make().close()
    assert init.call_count == 3


@relies_on("psycopg", "co_name", "run/interrupts.py")
def test_psycopg_cancels_a_query_that_is_interrupted_while_it_waits(own):
    """A canceled function is interrupted during a query only where psycopg leaves the connection usable."""
    raw, found, wait = own.connection, [], own.connection.wait

    def interrupt(generator):
        yield next(generator)
        found.append(callers()[1])
        raise KeyboardInterrupt

    connection.cursor().execute("SELECT pg_advisory_xact_lock(45)")
    raw.wait = lambda generator, *args, **kwargs: wait(interrupt(generator), *args, **kwargs)
    with spy(raw, "cancel_safe") as cancel, pytest.raises(KeyboardInterrupt):
        raw.execute("SELECT pg_advisory_xact_lock(45)")
    [(module, function)] = found
    assert module == "psycopg.waiting" or (module, function) == ("psycopg.connection", "wait")
    assert cancel.call_count == 1


@relies_on("Python", "co_name *=", "testing/causes.py")
def test_unittest_keeps_its_result_in_the_frame_of_run():
    """A failed test shows the tracebacks of its tasks, and unittest has no API for the running test."""
    found, result = {}, unittest.TestResult()

    def fail():
        frames = (frame for frame, _ in walk_stack(sys._getframe()) if frame.f_globals["__name__"] == "unittest.case")
        found.update(next(frame for frame in frames if frame.f_code.co_name == "run").f_locals)
        result.addFailure = found["patch"] = mock.Mock()
        raise AssertionError

    case = unittest.FunctionTestCase(fail)
    case.run(result)
    assert (found["self"], found["result"], found["patch"].call_count) == (case, result, 1)


@relies_on("Python", "co_name _find_and_load_unlocked dis.opname", "contrib/celery/_imports.py")
def test_an_import_can_be_told_from_a_lookup(monkeypatch):
    """Importing a missing part of Celery raises an error with advice, but `hasattr()` and `find_spec()` must not."""
    found, module = [], type(sys)("dhara_probe")

    def get_attribute(name):
        caller = sys._getframe(1)
        if name == "a":
            found.append(dis.opname[caller.f_code.co_code[caller.f_lasti]])
            return 1
        raise AttributeError(name)

    module.__getattr__ = get_attribute
    monkeypatch.setitem(sys.modules, "dhara_probe", module)
    finder = SimpleNamespace(find_spec=lambda *args: found.append(callers()[2][1]))
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path, finder])
    from dhara_probe import a  # noqa: F401

    with pytest.raises(ModuleNotFoundError):
        import dhara_missing  # noqa: F401
    assert found == ["IMPORT_FROM", "_find_and_load_unlocked"]


# ------------------------------------------------------------------------------------------------------------ psycopg


@relies_on("psycopg", "error_from_result lock", "database/direct.py", optimization="direct statements")
def test_a_result_of_libpq_can_be_turned_into_an_error(own):
    """A statement that skips the cursor still takes the connection's lock, and raises the usual exceptions."""
    raw = own.connection
    with raw.lock:
        assert raw.lock.locked()
        result = raw.pgconn.exec_params(b"SELECT 1 / 0", [])
    assert result.status == ExecStatus.FATAL_ERROR
    assert isinstance(psycopg.errors.error_from_result(result, "utf-8"), psycopg.errors.DivisionByZero)


@relies_on(
    "psycopg",
    "_adapters _notice_handlers _notify_handlers _notifies_backlog",
    "database/spare_connections.py",
    optimization="reused connections",
)
def test_the_client_state_of_a_connection_is_known(own):
    """A session is passed on only without handlers and notifications, and its adapters are reset."""
    from django_dhara.database.spare_connections import _CLIENT_STATE

    raw = own.connection
    assert not any(getattr(raw, name) for name in _CLIENT_STATE)
    raw.execute("LISTEN private_api; NOTIFY private_api")
    raw.add_notice_handler(print)
    raw.add_notify_handler(print)
    assert {name for name, value in vars(raw).items() if value and "noti" in name} == set(_CLIENT_STATE)
    raw._adapters = adapters = psycopg.adapt.AdaptersMap(psycopg.adapters)
    assert raw.adapters is adapters


@relies_on("psycopg", "notify_handler", "database/notify.py")
def test_the_handler_for_notifications_can_be_removed(own):
    """The listener reads notifications from libpq, so psycopg must not collect them in a backlog."""
    raw = own.connection
    assert callable(raw.pgconn.notify_handler)
    raw.pgconn.notify_handler = None
    raw.execute("LISTEN private_api; NOTIFY private_api")
    assert list(raw.notifies(timeout=0)) == []


@relies_on("psycopg", "wait", "database/session.py")
def test_a_waiting_connection_resumes_its_generator_without_input(own):
    """psycopg has no timeout for a statement, so the worker's sessions override `wait()` to enforce their deadline."""
    raw, wait = own.connection, own.connection.wait

    def give_up(generator):
        events = next(generator)
        while True:
            ready = yield events
            if events == selectors.EVENT_READ and not select.select([raw], [], [], 0)[0]:
                raise TimeoutError
            events = generator.send(ready)

    connection.cursor().execute("SELECT pg_advisory_xact_lock(45)")
    raw.wait = lambda generator, *args, **kwargs: wait(give_up(generator), *args, **kwargs)
    with pytest.raises(TimeoutError):
        raw.execute("SET lock_timeout = '30s'; SELECT pg_advisory_xact_lock(45)")


@relies_on("psycopg", "*= co_name", "run/interrupts.py")
def test_the_methods_of_cursors_can_be_patched(own):
    """A soft timeout is also checked before each query on a connection that the function has opened itself."""
    found = []

    def execute(*args, **kwargs):
        found.append(callers()[1])

    with mock.patch.object(psycopg.Cursor, "execute", execute):
        own.connection.cursor_factory = psycopg.ClientCursor
        own.connection.execute("SELECT 1")
    assert found == [("psycopg.connection", "execute")]
    assert {"executemany"} <= vars(psycopg.Cursor).keys()
    assert {"execute"} <= vars(psycopg.ServerCursor).keys()


@relies_on("psycopg", "psycopg.types.datetime.TimestamptzLoader", "database/session.py")
def test_psycopgs_own_loader_for_times_can_be_restored(own):
    """Django's loader is written in Python, and would take most of the time of a claim."""
    from psycopg.types.datetime import TimestamptzLoader

    own.connection.adapters.register_loader("timestamptz", TimestamptzLoader)
    assert own.connection.execute("SELECT to_timestamp(0)").fetchone() == (datetime(1970, 1, 1, tzinfo=UTC),)


# ----------------------------------------------------------------------------------- asgiref, pydantic, django-ninja


@relies_on("asgiref", "asgiref.sync.AsyncToSync", "run/threads/connection_bound.py")
def test_a_thread_that_waits_for_a_coroutine_accepts_calls():
    """That is how a function gives up its connection in the middle of an async step."""
    from asgiref.sync import AsyncToSync

    async def step():
        return await asyncio.wrap_future(AsyncToSync.executors.current.submit(threading.get_ident))

    assert AsyncToSync(step)() == threading.get_ident()


@relies_on(
    "asgiref",
    "asgiref.sync.SyncToAsync asgiref.sync.ThreadSensitiveContext context_to_thread_executor",
    "run/threads/async_executor.py",
)
def test_sync_to_async_uses_the_executor_of_its_context():
    """Each `async def` function borrows a thread. If the mapping is gone, the `executor` argument is used instead."""
    from asgiref.sync import SyncToAsync, ThreadSensitiveContext

    async def get_thread(executor):
        async with ThreadSensitiveContext() as context:
            SyncToAsync.context_to_thread_executor[context] = executor
            thread = await sync_to_async(threading.get_ident)()
            del SyncToAsync.context_to_thread_executor[context]
            return thread

    with ThreadPoolExecutor(1) as executor:
        assert asyncio.run(get_thread(executor)) == executor.submit(threading.get_ident).result()


T = typing.TypeVar("T")


class Box(pydantic.BaseModel, typing.Generic[T], extra="allow"):
    item: T
    size: int = 1
    _note: str = "private"


@relies_on(
    "pydantic",
    "__pydantic_extra__ __pydantic_fields_set__ __pydantic_private__ __setstate__",
    "encoding/classes.py",
)
def test_a_model_can_be_restored_without_validation():
    """Validators ran before the enqueue, and `model_construct()` would apply aliases and `model_post_init()`."""
    original = Box(item=1, more=2)
    assert original.__pydantic_extra__ == {"more": 2}
    state = {"__pydantic_extra__": {"more": 2}, "__pydantic_fields_set__": {"item", "more"}}
    state |= {"__dict__": {"item": 1, "size": 1}, "__pydantic_private__": None}
    assert original.__getstate__().keys() == state.keys()
    restored = Box.__new__(Box)
    restored.__setstate__(state)
    restored.model_post_init(None)
    assert (restored, restored._note, restored.model_fields_set) == (original, "private", {"item", "more"})


@relies_on(
    "pydantic",
    "__pydantic_fields__ __pydantic_generic_metadata__ __pydantic_root_model__ __pydantic_validator__",
    "access/stored_call.py admin/run_pages/inputs.py encoding/*",
)
def test_the_classes_of_pydantic_can_be_recognized():
    """pydantic is optional, so its classes and their annotations are read without importing it."""
    checked = pydantic.dataclasses.dataclass(type("Checked", (), {"__annotations__": {"size": int}}))
    assert Box[str].__pydantic_fields__["item"].annotation is str
    assert checked.__pydantic_fields__["size"].annotation is int
    assert hasattr(checked, "__pydantic_validator__")
    metadata = Box[str].__pydantic_generic_metadata__
    assert (metadata["origin"], metadata["args"], Box.__pydantic_generic_metadata__["origin"]) == (Box, (str,), None)
    assert (pydantic.RootModel[int].__pydantic_root_model__, Box.__pydantic_root_model__) == (True, False)


@relies_on(
    "django-ninja",
    "set_default_exception_handlers get_openapi_schema urls",
    "api/openapi.py api/routes.py api/service.py",
)
def test_ninja_leaves_errors_to_a_wrapper_of_its_views(rf):
    """The API wraps the views in `api.urls[0]`, so that every error becomes a problem document."""
    from ninja import NinjaAPI

    with mock.patch.object(NinjaAPI, "set_default_exception_handlers"):
        api = NinjaAPI(urls_namespace=f"private-{uuid4()}", openapi_url=None, docs_url=None)

    @api.get("/a")
    def view(request):
        raise django.http.Http404

    [pattern] = [pattern for pattern in api.urls[0] if str(pattern.pattern) == "a"]
    with pytest.raises(django.http.Http404):
        pattern.callback(rf.get("/a"))
    assert pattern.callback(rf.post("/a"))["Allow"] == "GET"
    assert list(api.get_openapi_schema(path_prefix="/api/")["paths"]) == ["/api/a"]


# ----------------------------------------------------------------------------------------------- the standard library


@relies_on(
    "Python",
    "_actions _mutually_exclusive_groups _HelpAction _VersionAction _SubParsersAction _get_values _get_values=",
    "commands/arguments.py",
)
def test_a_parser_can_be_inspected_and_its_actions_skipped():
    """The arguments of a command are checked without side effects, and argparse has no public way to inspect them."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--version", action="version", version="1")
    group = parser.add_mutually_exclusive_group(required=True)
    option = group.add_argument("--option")
    subparser = parser.add_subparsers().add_parser("sub")
    classes = [argparse._HelpAction, argparse._VersionAction, type(option), argparse._SubParsersAction]
    assert [type(action) for action in parser._actions] == classes
    assert (parser._mutually_exclusive_groups, parser._actions[-1].choices) == ([group], {"sub": subparser})
    assert parser._get_values(option, ["a"]) == "a"
    parser._get_values = get_values = mock.Mock(return_value=argparse.SUPPRESS)
    assert parser.parse_args(["--opt", "a"]).option is None
    get_values.assert_called_once_with(option, ["a"])


@relies_on("Python", "callHandlers callHandlers=", "logs/capture.py worker/control/log_queue.py")
def test_every_log_record_passes_call_handlers():
    """The log of a run also gets the lines of loggers that do not propagate, which a handler would miss."""
    logger = logging.Logger("private")  # noqa: LOG001
    with mock.patch.object(logging.Logger, "callHandlers", autospec=True) as call_handlers:
        logger.warning("a")
    assert [call.args[1].msg for call in call_handlers.mock_calls if call.args[0] is logger] == ["a"]


@relies_on("Python", "*=", "commands/streams.py")
def test_print_looks_up_the_standard_streams_each_time(monkeypatch):
    """A command's output goes to its own task, so the streams of `sys` are replaced by proxies."""
    written = []
    monkeypatch.setattr(sys, "stdout", SimpleNamespace(write=written.append))
    print("a")
    assert "".join(written) == "a\n"


@relies_on("Python", "_run_exitfuncs excepthook=", "apps.py run/host/forks.py")
def test_the_end_of_a_process_can_be_taken_over():
    """A worker exits without waiting for abandoned threads. In development, it outlives an error in the code."""
    code = """if True:
        import atexit, os, sys
        atexit.register(os.write, 1, b"called")
        sys.excepthook = lambda *args: (atexit._run_exitfuncs(), os._exit(7))
        raise KeyError
    """
    done = subprocess.run([sys.executable, "-ISc", code], capture_output=True)
    assert (done.returncode, done.stdout) == (7, b"called"), done.stderr


@relies_on("Python", "_exit_function", "run/host/forks.py")
def test_the_exit_function_of_multiprocessing_can_be_postponed():
    """It can wait forever, so a worker calls it on a thread."""
    code = """if True:
        import atexit, os
        from multiprocessing import util
        util.Finalize(None, os.write, [1, b"second"], exitpriority=0)
        atexit.unregister(util._exit_function), atexit._run_exitfuncs(), os.write(1, b"first "), util._exit_function()
        os._exit(0)
    """
    assert subprocess.check_output([sys.executable, "-ISc", code]) == b"first second"


@relies_on("Python", "start= _target _process_worker", "run/host/forks.py")
def test_the_processes_of_a_pool_can_be_recognized_when_they_start():
    """They must end with the worker, and those of a `ProcessPoolExecutor` are not daemons."""
    code = """if True:
        import os
        from concurrent.futures import ProcessPoolExecutor
        from multiprocessing.process import BaseProcess
        BaseProcess.start = lambda process: (os.write(1, process._target.__name__.encode()), os._exit(0))
        ProcessPoolExecutor(1).submit(print)
    """
    assert subprocess.check_output([sys.executable, "-ISc", code]) == b"_process_worker"


@relies_on("Python", "co_name", "run/host/stuck_handlers.py")
def test_the_stack_shows_which_log_handler_is_being_called():
    """A handler that hangs is bypassed, so that the others still get records."""
    handler, frames = logging.Handler(), []
    handler.emit = lambda record: frames.append(sys._getframe(1))
    handler.handle(logging.makeLogRecord({}))
    assert (frames[0].f_code.co_name, frames[0].f_locals["self"]) == ("handle", handler)


@relies_on("Python", "write=", "run/host/output.py")
@pytest.mark.parametrize("flags", ["-ISc", "-ISuc"])
def test_the_file_below_stdout_can_get_another_write_method(flags):
    """Replacing `sys.stdout` would miss the log handlers and libraries that hold the original."""
    code = """if True:
        import os, sys
        getattr(sys.stdout.buffer, "raw", sys.stdout.buffer).write = lambda data: os.write(1, bytes(data).upper())
        print("a", flush=True)
    """
    assert subprocess.check_output([sys.executable, flags, code]) == b"A\n"


@relies_on("Python", "_current_exceptions", "run/interrupts.py")
def test_the_exception_that_a_thread_handles_can_be_read():
    """A function that is cleaning up must not be interrupted again."""
    try:
        raise KeyError
    except KeyError as error:
        assert sys._current_exceptions()[threading.get_ident()] in (error, sys.exc_info())


@relies_on("Python", "ctypes", "run/interrupts.py")
def test_an_exception_can_be_raised_in_another_thread():
    """Python has no other way to deliver a soft timeout to a thread."""
    started, over = threading.Event(), threading.Event()

    def work():
        started.set()
        while not over.is_set():
            select.select([], [], [], 0.001)

    with ThreadPoolExecutor(1) as executor:
        thread, future = executor.submit(threading.get_ident).result(), executor.submit(work)
        try:
            until(started.is_set)
            assert ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(KeyError)) == 1
            until(future.done)
        finally:
            over.set()
    assert isinstance(future.exception(), KeyError)


@relies_on("The C library", "ctypes", "run/processes/child_main.py")
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has prctl()")
def test_a_process_can_ask_to_be_killed_with_its_parent():
    """A child process that is stuck in C code must not outlive its worker."""
    from django_dhara.run.processes.child_main import _PR_SET_PDEATHSIG

    code = f"""if True:
        import ctypes
        number, prctl = ctypes.c_int(), ctypes.CDLL(None).prctl
        print(prctl({_PR_SET_PDEATHSIG}, 9), prctl(2, ctypes.byref(number)), number.value)  # 2 is PR_GET_PDEATHSIG
    """
    assert subprocess.check_output([sys.executable, "-ISc", code], text=True) == "0 0 9\n"


@relies_on("Python", "_target", "run/processes/fork_safety.py")
def test_a_thread_remembers_its_function():
    """Its module shows whether the thread belongs to Sentry or OpenTelemetry, which start it again in a fork."""
    assert threading.Thread(target=print)._target is print


@relies_on("Python", "_registry", "run/processes/fork_safety.py")
def test_pending_finalizers_can_be_listed():
    """A fork must not call those of the preloaded process when it exits."""
    finalizer = weakref.finalize(owner := threading.Event(), int)
    assert finalizer in weakref.finalize._registry
    del owner


@relies_on("Python", "_shutdown", "run/processes/preloader_main.py")
def test_a_process_can_wait_for_its_threads_as_at_its_exit():
    """A fork ends with `os._exit()`, but first lets the jobs of its thread pools finish, as an interpreter does."""
    code = """if True:
        import concurrent.futures, os, threading, time
        pool = concurrent.futures.ThreadPoolExecutor()
        pool.submit(lambda: time.sleep(0.1) or print("done", flush=True))
        threading._shutdown()
        os._exit(0)
    """
    assert subprocess.check_output([sys.executable, "-ISc", code], text=True) == "done\n"


@relies_on("Python", "getrefcount", "database/spare_connections.py")
def test_a_cursor_adds_to_the_reference_count_of_its_connection(own):
    """A session is not passed on while a cursor of the previous run could still use it."""
    before = sys.getrefcount(own.connection)
    cursor = own.connection.cursor()
    during = sys.getrefcount(own.connection)
    del cursor
    after = sys.getrefcount(own.connection)
    assert before == after < during


@relies_on("Python", "dis.opname", "steps/running/handling.py")
def test_a_traceback_shows_whether_it_began_at_a_raise_statement():
    """Only a handler's own `raise` after its cleanup ends the retries."""
    with pytest.raises(KeyError) as caught:
        raise KeyError
    assert dis.opname[caught.tb.tb_frame.f_code.co_code[caught.tb.tb_lasti]] == "RAISE_VARARGS"


@relies_on("Python", "dis.get_instructions", "steps/running/handling.py")
def test_the_string_literals_of_a_function_can_be_listed_with_their_lines():
    """They show whether an exception skips a step that is already stored."""
    instructions = dis.get_instructions(compile("step(1)\nstep('ship')", "<task>", "exec"))
    found = [(each.opname, each.positions.lineno) for each in instructions if each.argval == "ship"]
    assert found == [("LOAD_CONST", 2)]


@relies_on("Python", "dis", "encoding/tracebacks.py")
def test_the_values_of_a_line_can_be_listed_without_its_jumps():
    """They identify an error whose source cannot be read."""
    instructions = dis.get_instructions(compile("if order: ship", "<task>", "exec"))
    values = [each.argval for each in instructions if each.opcode not in dis.hasjrel]
    assert [value for value in values if isinstance(value, str)] == ["order", "ship"]


@relies_on("Python", "dis.opname", "run/announcements.py")
def test_a_suspended_generator_survives_the_clearing_of_frames():
    """The frames of an error are cleared to free memory. Before Python 3.13, that would close a suspended generator."""
    from django_dhara.run.announcements import _clear_frame

    generator = (number for number in (1, 2))
    next(generator)
    _clear_frame(generator.gi_frame)
    assert list(generator) == [2]


@relies_on(
    "Python",
    "__dataclass_fields__ _field_type",
    "admin/run_pages/inputs.py encoding/typed.py tasks/definition.py testing/*",
)
def test_the_init_variables_of_a_dataclass_can_be_found():
    """An argument with a required InitVar cannot be restored, and `dataclasses.fields()` leaves those out."""
    cls = dataclasses.make_dataclass("Point", [("x", int), ("scale", dataclasses.InitVar[int])])
    found = {name: "INITVAR" in repr(field._field_type) for name, field in cls.__dataclass_fields__.items()}
    assert found == {"x": False, "scale": True}


@relies_on("Python or typing_extensions", "__orig_bases__ _TypedDictMeta", "encoding/annotations.py")
def test_generic_bases_and_typed_dicts_can_be_recognized():
    """Python 3.11 has no `get_original_bases()`, and `is_typeddict()` misses the class of typing_extensions."""
    import typing_extensions

    class Numbers(list[int]):
        pass

    class Point(typing_extensions.TypedDict):
        x: int

    assert vars(Numbers)["__orig_bases__"] == (list[int],)
    assert type(Point).__name__ == "_TypedDictMeta"


@relies_on("Python", "__signature__", "contrib/celery/_native.py tasks/celery_hints.py")
def test_a_function_can_declare_another_signature():
    """Wrappers report the parameters against which arguments are checked, also by mocks with `autospec`."""

    def function(*args):
        pass

    function.__signature__ = inspect.signature(lambda a: None)
    assert str(inspect.signature(function)) == "(a)"
    with pytest.raises(TypeError):
        mock.create_autospec(function)()


# --------------------------------------------------------------------------------------------------- the list itself

#: Listed names that do not look private, and are looked for on every object.
WATCHED = """
    __setstate__ base_stealth_options callHandlers co_name combinator combined_queries contains_over_clause
    coroutine_functions_to_sensitive_variables
    context_to_thread_executor create_connection deferred_sql distinct_fields error_from_result get_new_connection
    get_openapi_schema getrefcount is_sliced missing_args_message notify_handler prep_address sanitize_address
    stealth_options validate_no_broken_transaction
"""
#: Listed names that the scan cannot tell from the package's own. Their file must at least contain the text.
BY_TEXT = {
    "write=": "file.write = ",
    "EmailMultiAlternatives": "EmailMultiAlternatives.__mro__",
    "lock": "raw.lock",
    "receivers": "signal.receivers",
    "set_default_exception_handlers": "def set_default_exception_handlers(",
    "urls": "api.urls[0]",
    "wait": "super().wait(",
}
#: Files that recognize the package's own frames by name.
OWN_FRAMES = {("run/host/stacks.py", "co_name")}
#: This file only tries out the entries.
SELF_TEST = "worker/control/private_apis.py"
#: The reasons why a starting worker does not check some of Django's names. Each has patterns for those names.
NOT_CHECKED_AT_START = {
    "The import fails if they are missing, and the trials cover their use.": """
        django.db.backends.base.base.BaseDatabaseWrapper django.db.backends.postgresql.base.*Wrapper
        django.db.backends.utils.CursorWrapper django.db.models.query.ModelIterable django.db.utils.DatabaseErrorWrapper
    """,
    "The trials use them, although no object has them in advance.": "co_name contains_over_clause fetchmany",
    "An optimization turns itself off.": """
        _close _cursor _prepare_cursor close_if_health_check_failed create_connection get_new_connection
        health_check_enabled queries_logged receivers timezone_name validate_no_broken_transaction
    """,
    "They are imported, so a missing one is reported at once, and no guarantee rests on their details.": """
        django.db.models.fields.json.* django.urls.* django.utils.* django_tasks.utils.*
    """,
    "Without it, looking up a task's secrets raises, so none is shown.": "coroutine_functions_to_sensitive_variables",
    "Without it, a test database can count as a copy.": "_TestState",
    "Only the admin and the HTTP API use them.": """
        django.contrib.admin.* django.forms.* _body _changelist_filters _popup _registry _reject _to_field get_app_list
    """,
    "Only commands and migrations use them.": """
        django.apps.* django.core.management.* django.db.migrations.* django.db.backends.postgresql.schema.* _out
        _called_from_command_line create_parser deferred_sql error execute missing_args_message print_usage
        *stealth_options
    """,
    "Only email uses them.": """
        django.core.mail.* EmailMultiAlternatives _ignore_unknown_kwargs prep_address sanitize_address sendmail
    """,
    "They serve tests, Celery, forks, warnings and the reading of results.": """
        _connection_pools _return_value close_pool savepoint
    """,
}


def test_the_list_has_every_private_use_and_nothing_else():
    uses = {use for use in private_uses.find_uses(WATCHED.split()) - OWN_FRAMES if use[0] != SELF_TEST}
    listed, unused = set(), []
    for entry in ENTRIES:
        own_uses = {use for use in uses if use[1] in entry.names and any(fnmatchcase(use[0], f) for f in entry.files)}
        own_uses |= {
            (file, name)
            for name in BY_TEXT.keys() & entry.names
            for file in entry.files
            if BY_TEXT[name] in (private_uses.PACKAGE / file).read_text(encoding="utf-8")
        }
        listed |= own_uses
        unused += [f"{entry.test}: {name}" for name in set(entry.names) - {name for _, name in own_uses}]
        unused += [f"{entry.test}: {f}" for f in entry.files if not any(fnmatchcase(use[0], f) for use in own_uses)]
    missing = [f"django_dhara/{file}: {name}" for file, name in sorted(uses - listed)]
    assert not missing, (
        "These private uses are not listed. Use a public API, or add an entry to this file. If a name is documented or "
        "the package's own, add it to tests/support/private_uses.py instead.\n" + "\n".join(missing)
    )
    assert not unused, "The package no longer uses these. Remove them from their entries.\n" + "\n".join(unused)


def test_a_starting_worker_checks_each_private_api_of_django_on_which_a_guarantee_rests():
    names = {name.removesuffix("=") for entry in ENTRIES if "Django" in entry.library for name in entry.names} - {"*"}
    checked = set(" ".join(private_apis.ATTRIBUTES.values()).split())
    patterns = " ".join(NOT_CHECKED_AT_START.values()).split()
    unchecked = {pattern: {name for name in names if fnmatchcase(name, pattern)} for pattern in patterns}
    unclassified = sorted(names.difference(checked, *unchecked.values()))
    assert not unclassified, f"If a guarantee rests on these, add them to {SELF_TEST}; if not, to NOT_CHECKED_AT_START."
    assert checked <= names
    assert [pattern for pattern, found in unchecked.items() if not found - checked] == []


def test_each_kind_of_private_use_is_found():
    source = """if True:
        import ctypes, logging
        from django.db.models.sql import Query
        from django.db.models import Q
        site._attribute, getattr(site, "_string"), self._inherited, self._own, model._meta, model.__pydantic_core__
        connection.savepoint_ids, connection.alias, rows.query.low_mark, site.watched
        logging.Logger.imported = site.data = 1
        site.method = lambda: None
        vars(site)["stored"] = 1
        setattr(site, "wrapped", wrap(site.wrapped))
        state_of(connection).wrap(Purpose.POOL, intercepted=print)
    """
    assert private_uses.uses_in(private_uses.parse(source), {"watched"}, {"_own"}) == {
        *("ctypes", "django.db.models.sql.Query", "_attribute", "_string", "_inherited", "__pydantic_core__"),
        *("savepoint_ids", "low_mark", "watched", "imported=", "method=", "stored=", "wrapped=", "intercepted="),
    }


def test_a_changed_target_is_explained(rf, monkeypatch):
    monkeypatch.setattr(django.http.HttpRequest, "body", b"no longer cached")
    with pytest.raises(AssertionError) as caught:
        test_a_request_caches_its_body(rf)
    [note] = caught.value.__notes__
    assert note.startswith("Django has changed one of: _body.\nUsed in: django_dhara/api/body.py.\nWhy: The API reads")
    assert note.endswith(ADVICE)
