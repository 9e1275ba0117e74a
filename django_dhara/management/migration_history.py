"""Detects applied migrations whose files were later renamed, deleted or changed.

Django records only the names of applied migrations. The `AppliedMigration` model, in the same database, also stores a
digest of each migration file, computed when `dhara_migrate` applied the migration or first found it applied.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from functools import cache
from importlib.abc import InspectLoader
from importlib.util import find_spec
from typing import Any, NamedTuple

from django.apps import apps
from django.core.management.base import CommandError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.recorder import MigrationRecorder
from django.db.models.functions import Now

from django_dhara.management import migration_digest
from django_dhara.models import AppliedMigration

#: Dhara's own migrations that were rewritten after their release without changing their effect on the database. This
#: maps the digest of each current file to the digest of the released file. The released digest is used for storing and
#: comparing, so that the previous release still recognizes these migrations.
REWRITTEN = {
    # 0001_initial
    "1:353fffb8dff5dbf33bbeb1c9381dbfaaf2d05a1065582f05c88cf4a237b93118":
        "1:75d1956091e94ffd13bd57be736aa1fd83128a08ea39e98bdea121fa2d4ca73c",
    # 0002_applied_migrations
    "1:a2e50cedc14c27a9256c926fe6ae917df50c96868581df3545590a2a869945e8":
        "1:e4d5716a0e16bb2cb1f66d89a80acc2c87571d06f5a80f7030fcbe11c3814354",
    # 0003_operators
    "1:faeec340c759d4921c553f3286b975125637b0ca596bc2ca5ba2662c11816807":
        "1:93b042f6527cadc7efca8924e258990e273eb73d70e7d2111ac3b0e2d2bf17ac",
    # 0004_dead_letters
    "1:bcaeb5276c16231b3b554c708332698f17f6ea058fc09a5541a6604b955acaf8":
        "1:572d39f898f2e3cb42abb9a86549bcdfd927a922604d6a153e18196057cb0aae",
}  # fmt: skip


class MigrationName(NamedTuple):
    """The name of a migration as Django prints it: `shop.0001_initial`."""

    app: str
    name: str

    def __str__(self) -> str:
        return f"{self.app}.{self.name}"


class History:
    """Compares the migrations that are applied to a database with the migration files in the code."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self._connection = connection
        loader = MigrationLoader(None, load=False)
        loader.load_disk()
        files: dict[tuple[str, str], Any] = loader.disk_migrations
        rows = MigrationRecorder(connection).applied_migrations()
        #: The applied migrations in the order they were applied, each mapped to the id of its `django_migrations` row.
        self.applied = {MigrationName(*key): rows[key].pk for key in sorted(rows, key=lambda key: rows[key].pk)}
        self.files = {MigrationName(*key) for key in files}
        self._squashed = {MigrationName(*key) for migration in files.values() for key in migration.replaces}
        self.has_table = AppliedMigration._meta.db_table in connection.introspection.table_names()  # noqa: SLF001
        stored_rows = AppliedMigration.objects.using(connection.alias) if self.has_table else ()
        self._stored = {MigrationName(row.app, row.name): row for row in stored_rows}
        self._get_digest = cache(_read_digest)

    @property
    def changed(self) -> list[MigrationName]:
        """Applied migrations whose file no longer matches the stored digest."""
        return sorted(name for name in self.applied.keys() & self.files & self._stored.keys() if self._is_changed(name))

    def _is_changed(self, name: MigrationName) -> bool:
        stored_digest, current_digest = self._stored[name].digest, self._get_digest(name)
        return (
            bool(current_digest) and migration_digest.is_comparable(stored_digest) and stored_digest != current_digest
        )

    @property
    def missing(self) -> list[MigrationName]:
        """Applied migrations whose file is missing, excluding squashed migrations and those of removed apps."""
        known_names = self.files | self._squashed | {name for name, row in self._stored.items() if row.file_may_go}
        return sorted(name for name in self.applied.keys() - known_names if _has_migrations(name.app))

    @property
    def newer(self) -> list[MigrationName]:
        """Applied migrations that have no file and are newer than all known migrations.

        They probably come from a newer release. They may also be the result of someone deleting the newest migration
        files; the two cases cannot be distinguished.
        """
        last_known_id = max((row_id for name, row_id in self.applied.items() if name in self.files), default=0)
        return [name for name in self.missing if self.applied[name] > last_known_id]

    def new_name(self, missing: MigrationName) -> MigrationName | None:
        """Detect a rename: return the unapplied migration with the same digest as `missing`, or None."""
        stored_digest = self._stored[missing].digest if missing in self._stored else ""
        unapplied_names = sorted(name for name in self.files - self.applied.keys() if name.app == missing.app)
        return next(
            (name for name in unapplied_names if stored_digest and self._get_digest(name) == stored_digest), None
        )

    def find_problems(self, accepted: Collection[MigrationName] = ()) -> list[str]:
        """Return a message for each problem that prevents migrating. Migrations in `accepted` are ignored."""
        lines = [f"{name} has changed since it was applied" for name in self.changed if name not in accepted]
        for name in self.missing:
            if name not in accepted:
                new_name = self.new_name(name)
                change = f"renamed to {new_name.name}" if new_name else "deleted"
                lines.append(f"{name} was applied but has since been {change}")
        return lines

    def save_digests(self, accepted: Collection[MigrationName] = ()) -> None:
        """Save the digests of newly applied and `accepted` migrations. Delete the rows of unapplied migrations."""
        if not self.has_table:
            return
        rows = AppliedMigration.objects.using(self._connection.alias)
        rows.bulk_create(
            list(self._new_rows(accepted)),
            update_conflicts=True,
            unique_fields=("app", "name"),
            update_fields=("digest", "file_may_go", "accepted_at"),
        )
        rows.filter(pk__in=[row.pk for name, row in self._stored.items() if name not in self.applied]).delete()

    def _new_rows(self, accepted: Iterable[MigrationName]) -> Iterator[AppliedMigration]:
        """Yield the `AppliedMigration` rows that need to be inserted or updated."""
        accepted = (set(self.changed) | set(self.missing)) & set(accepted)
        for name in sorted(self.applied):
            stored_row, is_missing, is_accepted = self._stored.get(name), name not in self.files, name in accepted
            row = AppliedMigration(app=name.app, name=name.name, digest=stored_row.digest if stored_row else "")
            if not is_missing and (is_accepted or not migration_digest.is_comparable(row.digest)):
                row.digest = self._get_digest(name)
            may_be_missing = is_accepted or (stored_row is not None and stored_row.file_may_go)
            row.file_may_go = name in self._squashed or (is_missing and may_be_missing)
            row.accepted_at = Now() if is_accepted else stored_row.accepted_at if stored_row else None
            # There is nothing to store for a missing file that has not been accepted.
            if (row.digest or row.file_may_go) and (
                stored_row is None or _stored_values(stored_row) != _stored_values(row)
            ):
                yield row


def _stored_values(row: AppliedMigration) -> tuple[object, ...]:
    return row.digest, row.file_may_go, row.accepted_at


def unapplied_migrations(connection: BaseDatabaseWrapper, app: str | None = None) -> list[MigrationName]:
    """Return the migrations in the code that are not applied, in the order in which they would run.

    Raises:
        CommandError: the app does not exist or has no migrations, or an app has conflicting migrations.
    """
    executor = MigrationExecutor(connection)
    if app is not None and app not in executor.loader.migrated_apps:
        raise CommandError(f"there is no app {app!r} that has migrations.")
    for label, names in executor.loader.detect_conflicts().items():
        raise CommandError(f"{label} has conflicting migrations ({', '.join(names)}): run makemigrations --merge.")
    targets = executor.loader.graph.leaf_nodes(app)
    return [MigrationName(migration.app_label, migration.name) for migration, _ in executor.migration_plan(targets)]


def _has_migrations(app: str) -> bool:
    """Return whether the app is installed and `MIGRATION_MODULES` does not disable its migrations."""
    labels = {config.label for config in apps.get_app_configs()}
    return app in labels and MigrationLoader.migrations_module(app)[0] is not None


def _read_digest(name: MigrationName) -> str:
    """Return the digest of a migration's file, or an empty string if only its bytecode is available."""
    module, _ = MigrationLoader.migrations_module(name.app)
    spec = find_spec(f"{module}.{name.name}")
    source = spec.loader.get_source(spec.name) if spec and isinstance(spec.loader, InspectLoader) else None
    file_digest = migration_digest.digest(source) if source is not None else ""
    return REWRITTEN.get(file_digest, file_digest)
