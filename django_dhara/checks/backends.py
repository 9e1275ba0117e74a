"""Checks each DharaBackend in TASKS: its keys, its options and its database."""

from __future__ import annotations

from collections.abc import Iterator
from difflib import get_close_matches

from django.core.checks import CheckMessage, Error, Warning
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, router
from psycopg import IsolationLevel

from django_dhara import conf
from django_dhara.backend import DharaBackend
from django_dhara.checks.settings import OPTIONS_DOCS_HINT, warn_of_unknown_key
from django_dhara.checks.shards import check_sharded_backend
from django_dhara.compat import task_backends
from django_dhara.conf import project
from django_dhara.conf.options import OPTION_NAMES
from django_dhara.conf.shards import all_shards
from django_dhara.models import Task
from django_dhara.shards import ShardedBackend
from django_dhara.tasks import hooks, registry
from django_dhara.tasks.options import check_queue
from django_dhara.tasks.shards import can_store

_PROBLEM_IDS = {"shape": "dhara.E004", "misspelled": "dhara.E003", "value": "dhara.E004", "conflict": "dhara.E005"}


def check_backends() -> Iterator[CheckMessage]:
    for backend in task_backends.all():
        if isinstance(backend, DharaBackend):
            yield from check_backend(backend)
        elif isinstance(backend, ShardedBackend):
            yield from check_sharded_backend(backend)


def check_backend(backend: DharaBackend) -> Iterator[CheckMessage]:
    yield from _check_backend_keys(backend)
    yield from _check_queues(backend)
    yield from _check_hooks(backend)
    for problem in conf.find_problems(backend.alias, backend.options):
        if problem.is_error:
            yield Error(f"{problem.where} {problem.message}", hint=_option_hint(problem), id=_PROBLEM_IDS[problem.kind])
        else:
            yield warn_of_unknown_key(problem, OPTION_NAMES)
    yield from _check_database(backend, conf.read_with_fallbacks(backend.alias, backend.options).database)


def _check_backend_keys(backend: DharaBackend) -> Iterator[CheckMessage]:
    for key in backend.params:
        if key not in ("BACKEND", "QUEUES", "OPTIONS"):
            hint = "Django reads only BACKEND, QUEUES and OPTIONS. Put django_dhara's options inside OPTIONS."
            if key == "ENQUEUE_ON_COMMIT":
                hint = "Remove it. Tasks are inserted in the caller's transaction, so they commit with it."
            yield Warning(f"TASKS[{backend.alias!r}][{key!r}] is ignored.", hint=hint, id="dhara.W002")


def _check_queues(backend: DharaBackend) -> Iterator[CheckMessage]:
    setting_path = f"TASKS[{backend.alias!r}]['QUEUES']"
    queues = backend.params.get("QUEUES", [])
    hint = "Use a list of names such as ['default', 'email'], or [] to allow any name."
    if not isinstance(queues, (list, tuple, set, frozenset)):
        message = f"{setting_path} must be a list of strings, not {type(queues).__name__}."
        yield Error(message, hint=hint, id="dhara.E006")
        return
    for name in queues:
        try:
            check_queue(name, "a queue name")
        except ValueError as error:
            yield Error(f"{setting_path}: {error}.", hint=hint, id="dhara.E006")


def _check_hooks(backend: DharaBackend) -> Iterator[CheckMessage]:
    for path in conf.read_with_fallbacks(backend.alias, backend.options).hooks:
        try:
            hooks.load(path)
        except ImproperlyConfigured as error:
            yield Error(f"TASKS[{backend.alias!r}]: {error}", hint="See docs/howto/hooks.md.", id="dhara.E004")


def _option_hint(problem: conf.SettingProblem) -> str:
    if problem.intended in project.SETTING_NAMES:
        return f"{problem.intended} applies to the whole project. Move it to the setting DHARA."
    if problem.intended:
        return f"Did you mean {problem.intended!r}?"
    if problem.option.endswith("_seconds"):
        return f"The value is a number of seconds. {OPTIONS_DOCS_HINT}"
    return OPTIONS_DOCS_HINT


def _check_database(backend: DharaBackend, database: str) -> Iterator[CheckMessage]:
    setting_path = f"TASKS[{backend.alias!r}]['OPTIONS']['DATABASE']"
    if database not in connections:
        matches = get_close_matches(database, list(connections), 1)
        known_names = ", ".join(repr(alias) for alias in connections)
        hint = f"Did you mean {matches[0]!r}?" if matches else f"Available aliases: {known_names}."
        yield Error(f"{setting_path} is {database!r}, which is not in DATABASES.", hint=hint, id="dhara.E007")
    elif connections[database].vendor != "postgresql":
        engine = connections[database].settings_dict["ENGINE"]
        yield Error(
            f"DATABASES[{database!r}]['ENGINE'] is {engine!r}; the queue of TASKS[{backend.alias!r}] needs PostgreSQL.",
            hint=f"Set DATABASES[{database!r}]['ENGINE'] to 'django.db.backends.postgresql', with the NAME, USER and "
            "HOST of a PostgreSQL database. Or, to develop and test without PostgreSQL, run each task at once with "
            f"TASKS = {{{backend.alias!r}: {{'BACKEND': 'django_dhara.testing.InlineBackend', 'QUEUES': [], "
            f"'OPTIONS': {{}}}}}}. To give the queue a database of its own, put its alias into {setting_path}.",
            id="dhara.E008",
        )
    else:
        yield from _check_routers(backend.alias, setting_path, database)
        yield from _check_isolation(backend.alias, database)


def _check_routers(alias: str, setting_path: str, database: str) -> Iterator[CheckMessage]:
    routed_database = router.db_for_write(Task)
    if routed_database != database and alias not in all_shards():  # a router can name only one of the shards
        yield Warning(
            f"{setting_path} is {database!r}, but the database routers send the app 'dhara' to {routed_database!r}."
            if router.routers
            else f"{setting_path} is {database!r}, but no database router sends the app 'dhara' there.",
            hint=f"django_dhara always uses {database!r}, but the admin and your own queries follow the router. Make a "
            f"router's db_for_read and db_for_write return {database!r} for the app label 'dhara'.",
            id="dhara.W008",
        )
    if not router.allow_migrate_model(database, Task):
        yield Warning(
            f"{setting_path} is {database!r}, but a database router prevents `migrate` from creating the tables there.",
            hint="Make allow_migrate return True or None for this database and the app label 'dhara'.",
            id="dhara.W009",
        )


def _check_isolation(alias: str, database: str) -> Iterator[CheckMessage]:
    level = connections[database].settings_dict["OPTIONS"].get("isolation_level")
    # Values of other types can be ignored here, because Django rejects invalid isolation levels when it connects.
    if isinstance(level, int) and level > IsolationLevel.READ_COMMITTED:
        yield from check_atomic_functions(alias, f"DATABASES[{database!r}]['OPTIONS']['isolation_level']")


def check_atomic_functions(alias: str, setting_path: str) -> Iterator[CheckMessage]:
    tasks = [task for task in map(registry.resolve, registry.paths()) if getattr(task, "atomic", False)]
    paths = [task.module_path for task in tasks if can_store(alias, task.backend)]
    if paths:
        yield Error(
            f"{setting_path} is stricter than READ COMMITTED, but atomic=True requires READ COMMITTED. "
            f"Affected tasks: {', '.join(paths)}.",
            hint="The worker renews the lease in the task's row while the function runs, so the function's "
            "transaction cannot store the outcome. Use another database alias for the data that needs this level, "
            "or remove atomic=True.",
            id="dhara.E009",
        )
