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
from django.db import migrations, router
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.recorder import MigrationRecorder
from django.db.models import Q
from django.db.models.functions import Now

from django_dhara.encoding.notes import CONTAINERS
from django_dhara.encoding.payload import OPTIONS_KEY
from django_dhara.encoding.stored_options import RESULT_TYPE
from django_dhara.management import migration_digest
from django_dhara.models import AppliedMigration, CollectedCall, Link, Step, Task

#: Dhara's own migrations that were rewritten after their release without changing their effect on the database. This
#: maps the digest of each current file to the digest of the released file. The released digest is used for storing and
#: comparing, because databases of every table format may have recorded it.
REWRITTEN = {
    # 0000_squashed_0024
    "1:729a6e11fe7f466ef87a8e6d26e24e5c2337e1f03ef24e0827f1af2b865a190d":
        "1:32da31b0a310ec846dd02799cfa118e775014db21cb1abdd5f226fab9e917351",
    # 0001_initial
    "1:2a7da7d5bb0eb854d85df74bf4aba4fcc6c5be83fbd091fb8fb7a5452a98f183":
        "1:75d1956091e94ffd13bd57be736aa1fd83128a08ea39e98bdea121fa2d4ca73c",
    # 0002_applied_migrations
    "1:4db9a298e38242d7e66d6d28270549701960046fdb6bb9affd3949d3fb006b88":
        "1:e4d5716a0e16bb2cb1f66d89a80acc2c87571d06f5a80f7030fcbe11c3814354",
    # 0003_operators
    "1:789e1ea3b71f35e179257d61491e13baf6802800f5c5709447aa1cebeed3cd2c":
        "1:93b042f6527cadc7efca8924e258990e273eb73d70e7d2111ac3b0e2d2bf17ac",
    # 0004_dead_letters
    "1:bcaeb5276c16231b3b554c708332698f17f6ea058fc09a5541a6604b955acaf8":
        "1:572d39f898f2e3cb42abb9a86549bcdfd927a922604d6a153e18196057cb0aae",
    # 0005_reapers
    "1:78ec0bcb5e979b5a568fe0f69764ef1f2cf102e064f7a2f802be26356a65b9ba":
        "1:1437189e1a7aeb7d33212fe3e5954e47c04290d8db99ed895699a4a16d4d3f6f",
    # 0007_schedules_and_events
    "1:f4c5f6cf5025603b541a47beb4058d2397f44fdfc5cf6c3c60a31c2b932ff4c5":
        "1:3c9e775df36d1a9524b03d31cfc76a97b9c369f6bef0e410b0a42796a4435836",
    # 0008_unique_keys
    "1:7481a28e6ca6c68581c35e47cac057dd1f4d980c8e0fe9d9700ad1b6e0579c37":
        "1:0192def5c80206c7f62479773c484e8d0717ea8dae3dd76c1665d738163b8a8b",
    # 0009_held_columns
    "1:1bb705df0c89e59b2f961ece06b6f54c53e6ce2babc35e00f80aba3957e3ccf4":
        "1:39b62e833cb6a7ede1b2bec2cce3ca488816780fc2db4538374664d8e3c66a22",
    # 0011_limits_and_links
    "1:ac20685f938dad425a1ea6f9e89c3d4addfcf70c5ecf69fd0fe493ed720ebe2b":
        "1:fc09ee44ca25d7457493db0a37a7cc879a67512366dded61484cc9d55170025d",
    # 0012_schedule_owners
    "1:775cc7862120c64e56c369a2f9682376aa8383246ce5a0b3172273602fa82bb9":
        "1:c23a20e51d72ea0d6229746da55a8d01d70475efad532c424edea7f163d3fd6d",
    # 0014_unique_starts
    "1:2f81941dedb95073633919dc3068dcf6627d3fbc7f76c1dbb7c1da9a4b3b0072":
        "1:ff4a19253c0e85d1f10840e8d00fc5cb7c591749d1152a6ccf8267d3f29eee6d",
    # 0015_help_texts
    "1:4982a89cec31867a669e14a56f8bd8cf5a4395558f35c84cb79574d09c2ae970":
        "1:36b07ced0126e4e69f36743ea6b667a0de223563095c7c8914056788161c9b30",
}  # fmt: skip


class MigrationName(NamedTuple):
    """The name of a migration as Django prints it: `shop.0001_initial`."""

    app: str
    name: str

    def __str__(self) -> str:
        return f"{self.app}.{self.name}"


def refuse_to_unapply_dependents(backwards: Collection[migrations.Migration]) -> None:
    """Stop `migrate dhara zero`, or a smaller step back, from taking the tables of other apps with it.

    Raises:
        CommandError: the migrations to unapply include both Dhara's and others.
    """
    others = [migration for migration in backwards if migration.app_label != "dhara"]
    causes = [migration for migration in others if any(app == "dhara" for app, _ in migration.dependencies)]
    if causes and len(others) < len(backwards):
        raise CommandError(
            f"This would also unapply {', '.join(sorted(map(str, others)))}, which can delete your own data. Nothing "
            f"was changed. To keep them, remove 'dhara' from the dependencies of {', '.join(map(str, causes))}. "
            "To unapply them, migrate their apps back first."
        )


def refuse_to_leave_tasks_to_version_1(backwards: Collection[migrations.Migration], database: str) -> None:
    """Stop `migrate` from going back to tables on which workers of 1.x would run the tasks of this version.

    Raises:
        CommandError: the tables would be kept, and such tasks could still run or be revived, or values are collected.
    """
    ours = [migration for migration in backwards if migration.app_label == "dhara"]
    drops_tables = any(not migration.dependencies for migration in ours)
    if drops_tables or not router.allow_migrate_model(database, Task):
        return
    names = {migration.name for migration in ours}
    if "0032_collected_calls" in names and CollectedCall.objects.using(database).exists():
        raise CommandError("Collected values would be lost. Nothing was changed. Let a worker turn them into tasks.")
    if "0030_refuse_old_workers" not in names:
        return
    tasks = Task.objects.using(database).filter(_depends_on_version_2()).exclude(state="COMPLETED")
    if count := tasks.count():
        ids = ", ".join(map(str, tasks.order_by("id").values_list("id", flat=True)[:20]))
        raise CommandError(
            f"{count} task(s) that are not COMPLETED have arguments, steps or inputs that Dhara 2 has stored, so "
            "workers of Dhara 1 must not run them. Nothing was changed. Let such tasks complete, or cancel and delete "
            f"them. The oldest are: {ids}"
        )


def _depends_on_version_2() -> Q:
    """Match the tasks that this version has enqueued, or that read a value with a type note that 1.2 does not know."""
    kinds = "|".join(("classes", "schema", "fold", "tzname", "validate", *CONTAINERS))
    new_note = rf'\["({kinds})",|"-0\.0"|, ?\[\d+,'  # the last form is the order of a dict's keys
    results = Task.objects.filter(Q((f"metadata__{OPTIONS_KEY}__{RESULT_TYPE}__regex", new_note)))
    return (
        Q(table_format__isnull=False)
        | Q(payload__types__regex=new_note)
        | Q(id__in=Step.objects.filter(types__regex=new_note).values("task_id"))
        | Q(id__in=Link.objects.filter(argument__isnull=False, upstream_id__in=results).values("owner_id"))
    )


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
        self._replaced = {MigrationName(*key) for migration in files.values() for key in migration.replaces}
        self._squashes = {MigrationName(*key) for key, migration in files.items() if migration.replaces}
        self.has_table = AppliedMigration._meta.db_table in connection.introspection.table_names()  # noqa: SLF001
        stored_rows = AppliedMigration.objects.using(connection.alias) if self.has_table else ()
        self._stored = {MigrationName(row.app, row.name): row for row in stored_rows}
        self._get_digest = cache(_read_digest)
        self._replaced |= set() if self._stored else self._find_squashed_earlier()

    def _find_squashed_earlier(self) -> set[MigrationName]:
        """Return the rows that a squash has left behind before our first run.

        A squashed migration has the number of the first one that it replaces, and is recorded after all of them.
        """
        present = [
            (name.app, name.name.partition("_")[0], id_) for name, id_ in self.applied.items() if name in self.files
        ]
        return {
            gone
            for gone in self.applied.keys() - self.files
            if any(app == gone.app and number <= gone.name and id_ > self.applied[gone] for app, number, id_ in present)
        }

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
        known_names = self.files | self._replaced | {name for name, row in self._stored.items() if row.file_may_go}
        return sorted(name for name in self.applied.keys() - known_names if _has_migrations(name.app))

    @property
    def newer(self) -> list[MigrationName]:
        """Applied migrations that have no file and are newer than all known migrations.

        They probably come from a newer release. They may also be the result of someone deleting the newest migration
        files; the two cases cannot be distinguished.
        """
        # Django may record a squashed migration last, so only the rows of those that it replaces show its age.
        known_names = (self.files | self._replaced) - self._squashes
        last_known_id = max((row_id for name, row_id in self.applied.items() if name in known_names), default=0)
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
            row.file_may_go = name in self._replaced or (is_missing and may_be_missing)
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
