"""Rules for the operations in our migrations, so that they never block enqueues or workers, however large the table.

On an existing table, an operation must not rewrite it, scan it under a lock that blocks writes, or wait long for a lock
while other sessions queue behind it. Anything is allowed on a table that the same migration creates.
"""

import re
from collections.abc import Iterator

from django.contrib.postgres.operations import (
    AddConstraintNotValid,
    AddIndexConcurrently,
    RemoveIndexConcurrently,
    ValidateConstraint,
)
from django.db import migrations, models
from django.db.models.expressions import Expression, Value
from django.db.models.fields import NOT_PROVIDED
from django.db.models.functions import Now

from django_dhara.migrations._operations import AddTimesCheck, KeepHeldTasks, ReplaceCheck, RunDeferredSQL

#: These change no rows and take no lock that blocks reads or writes. ValidateConstraint scans without blocking either.
#: Deferred SQL only creates the indexes and constraints of new tables, and of added fields, which are checked below.
HARMLESS = (
    AddIndexConcurrently,
    RemoveIndexConcurrently,
    AddTimesCheck,  # sets its own lock timeout of three seconds
    ReplaceCheck,  # also sets its own lock timeout
    KeepHeldTasks,
    RunDeferredSQL,
    ValidateConstraint,
    migrations.AlterModelManagers,
    migrations.AlterModelOptions,
    migrations.CreateModel,
)
#: These briefly need an ACCESS EXCLUSIVE lock, so LOCK_TIMEOUT must come before them to keep the wait short.
BRIEF = (
    AddConstraintNotValid,
    migrations.AddField,
    migrations.DeleteModel,
    migrations.RemoveConstraint,
    migrations.RemoveField,
)
#: If a long transaction holds a lock, the migration gives up after this timeout and can be run again.
LOCK_TIMEOUT = re.compile(r"\s*SET LOCAL lock_timeout = '[1-3]s';?\s*", re.IGNORECASE)
#: A trigger briefly blocks writes, so it needs LOCK_TIMEOUT too.
TRIGGER = re.compile(r"\s*CREATE (TRIGGER|OR REPLACE FUNCTION) ")
#: These storage parameters need only SHARE UPDATE EXCLUSIVE.
TUNING = re.compile(
    r"ALTER TABLE \w+ SET \(((fillfactor|autovacuum_\w+) = [\d.]+(, )?)+\)"
    r"|ALTER INDEX \w+ SET \(deduplicate_items = off\)"
)
#: Defaults that are evaluated once for all rows. Django's Now() is STATEMENT_TIMESTAMP(), which is not volatile.
CONSTANT = (Value, Now)


def faults(migration: migrations.Migration) -> Iterator[str]:
    """Yield a message for each operation of the migration that would block other sessions."""
    new, patient = set[str](), True
    for operation in migration.operations:
        model = getattr(operation, "model_name", getattr(operation, "name", "")).lower()
        model = model or getattr(operation, "hints", {}).get("model_name", "")
        if isinstance(operation, migrations.RunSQL) and LOCK_TIMEOUT.fullmatch(str(operation.sql)):
            patient = False
        elif model not in new and not _tunes_a_table(operation):
            yield from (f"{migration}: {operation.describe()}: {fault}" for fault in _faults(operation, patient))
        if isinstance(operation, migrations.CreateModel):
            new.add(model)


def _tunes_a_table(operation: object) -> bool:
    return isinstance(operation, migrations.RunSQL) and bool(TUNING.fullmatch(str(operation.sql)))


def _faults(operation: object, patient: bool) -> Iterator[str]:
    if isinstance(operation, migrations.AddField):
        yield from _faults_of_field(operation.field)
    if isinstance(operation, migrations.SeparateDatabaseAndState):
        for inner in operation.database_operations:
            yield from _faults(inner, patient)
    elif isinstance(operation, BRIEF) or TRIGGER.match(str(getattr(operation, "sql", ""))):
        if patient:
            yield "waits for ACCESS EXCLUSIVE without end: RunSQL(\"SET LOCAL lock_timeout = '3s'\") belongs before it"
    elif not isinstance(operation, HARMLESS):
        yield "is not known to be harmless; rules.py lists what is"


def _faults_of_field(field: models.Field) -> Iterator[str]:
    default = field.db_default
    if default is NOT_PROVIDED:
        if not field.null:
            yield "the version before does not fill it: db_default, or null=True"
    elif isinstance(default, Expression) and not isinstance(default, CONSTANT):
        yield "a default that differs from row to row rewrites the table"
    if isinstance(field, models.GeneratedField):
        yield "a generated column rewrites the table"
    if field.db_index or field.unique or field.remote_field:
        yield "its index, or its reference, is checked under a lock: add it concurrently, or NOT VALID"
