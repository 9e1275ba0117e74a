from __future__ import annotations

import argparse
from typing import Any

from django.core.management import call_command, get_commands, load_command_class
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations import exceptions

from django_dhara.management import flags
from django_dhara.management.migrate_lock import Lock, connect_directly, hold_lock
from django_dhara.management.migration_history import History, MigrationName, unapplied_migrations

#: The exceptions that Django raises for inconsistent migration files. They are reported without a traceback.
_MIGRATION_ERRORS = (
    exceptions.BadMigrationError,
    exceptions.CircularDependencyError,
    exceptions.InconsistentMigrationHistory,
    exceptions.InvalidMigrationPlan,
    exceptions.NodeNotFoundError,
)


class Command(flags.Command):
    help = (
        "Run `migrate` under a lock, so that concurrent runs wait for each other. If an applied migration was "
        "renamed, deleted or changed, report it and refuse to run. Exit code: 0 on success, 3 if "
        "another process was still running after --wait, 1 otherwise."
    )
    # `migrate` runs the system checks itself, including the database checks.
    requires_system_checks = ()
    tells_outages = False

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("app_label", nargs="?", help="Migrate only this app and its dependencies.")
        parser.add_argument(
            "migration_name", nargs="?", help="Migrate to this migration, forwards or backwards; `zero` unapplies all."
        )
        flags.add(
            parser, "--database", "DHARA_MIGRATE_DATABASE", "Alias in DATABASES.",
            read=_parse_database_alias, default="default", metavar="ALIAS",
        )  # fmt: skip
        flags.add(
            parser, "--dsn", "DHARA_MIGRATE_DSN",
            "Connection string to use, to bypass a pooler. Missing parameters are taken from DATABASES.",
            default="",
        )  # fmt: skip
        flags.add(
            parser, "--wait", "DHARA_MIGRATE_WAIT", "How long to wait for the migration lock. Default: 300.",
            read=flags.duration_parser("seconds", 86_400), default=300.0, metavar="SECONDS",
        )  # fmt: skip
        flags.add_switch(
            parser, "--check", "DHARA_MIGRATE_CHECK",
            "Only check the migrations. Exit with 0 if all are applied and none has been renamed, deleted or changed.",
        )  # fmt: skip
        parser.add_argument(
            "--accept", action="append", type=_parse_migration_name, default=[], metavar="APP.NAME",
            help="Accept that this migration was changed or deleted. Can be repeated.",
        )  # fmt: skip
        flags.add_switch(
            parser, "--allow-newer", "DHARA_MIGRATE_ALLOW_NEWER",
            "Allow the database to have migrations that are newer than the code, as long as there is nothing to apply. "
            "This is normal when older code runs during a deployment or after a rollback.",
        )  # fmt: skip
        _add_django_options(parser)

    def handle(self, *args: Any, **options: Any) -> None:
        connection = _get_connection(options["database"])
        _check_option_conflicts(options)
        try:
            with connect_directly(connection, options["dsn"]):
                if options["check"]:
                    self._check(connection, options)
                elif options["plan"]:
                    self._refuse_problems(connection, History(connection), options)
                    _migrate(options)
                else:
                    with hold_lock(connection, options["wait"], self._print) as lock:
                        self._run(connection, lock, options)
        except _MIGRATION_ERRORS as error:
            raise CommandError(" ".join(str(error).split())) from error

    def _check(self, connection: BaseDatabaseWrapper, options: dict[str, Any]) -> None:
        history = History(connection)
        problems = self._find_problems(connection, history, options)
        # Check for missing files first: without an old file, Django may be unable to plan the unapplied migrations.
        pending_migrations = [] if history.missing else unapplied_migrations(connection, options["app_label"])
        if problems := [f"{name} is not applied" for name in pending_migrations] + problems:
            raise CommandError(f"{'; '.join(problems)}.")
        self.stdout.write("All migrations are applied and unchanged.")

    def _run(self, connection: BaseDatabaseWrapper, lock: Lock, options: dict[str, Any]) -> None:
        history = History(connection)
        self._check_accepted(history, options["accept"])
        self._refuse_problems(connection, history, options)
        history.save_digests(options["accept"])
        try:
            _migrate(options, lock)
            lock.ensure_held()
        except CommandError:
            raise
        except Exception as error:
            lock.ensure_held(error)
            raise
        finally:
            if lock.is_held():
                history = History(connection)
                history.save_digests(options["accept"])
        if not history.has_table:
            self.stderr.write(_NO_TABLE_WARNING.format(alias=connection.alias))

    def _refuse_problems(self, connection: BaseDatabaseWrapper, history: History, options: dict[str, Any]) -> None:
        if not (problems := self._find_problems(connection, history, options)):
            return
        if more := problems[MAX_NAMED:]:
            problems = [*problems[:MAX_NAMED], f"and {len(more)} more"]
        advice = "Nothing was changed. Restore the files, or accept the difference with --accept APP.NAME."
        if history.newer and not options["allow_newer"]:
            advice += " If you are running older code, such as after a rollback, pass --allow-newer instead."
        raise CommandError(f"{'; '.join(problems)}. {advice}")

    def _find_problems(self, connection: BaseDatabaseWrapper, history: History, options: dict[str, Any]) -> list[str]:
        """Describe the migrations that differ from their files, unless --accept or --allow-newer permits that."""
        newer_migrations = history.newer if options["allow_newer"] else []
        problems = history.find_problems(options["accept"])
        if not newer_migrations:
            return problems
        if pending_migrations := unapplied_migrations(connection):
            reason = f"--allow-newer has no effect, because this code has yet to apply {pending_migrations[0]}"
            return problems if set(newer_migrations) <= set(options["accept"]) else [*problems, reason]
        self._print(f"Applied by a newer version of the code: {', '.join(map(str, newer_migrations))}.")
        return history.find_problems([*options["accept"], *newer_migrations])

    def _check_accepted(self, history: History, accepted: list[MigrationName]) -> None:
        for name in accepted:
            if name not in history.applied:
                raise CommandError(f"--accept {name}: no such migration is applied.")
            if name not in history.changed + history.missing:
                self._print(f"--accept {name}: the migration has not changed, so there is nothing to accept.")

    def _print(self, message: str) -> None:
        self.stdout.write(message)
        self.stdout.flush()


def _add_django_options(parser: CommandParser) -> None:
    """Add the options that are passed on to `migrate`.

    --prune is not supported, because it deletes the migration history that this command checks.
    """
    parser.add_argument("--plan", action="store_true", help="Only show the migrations that would run.")
    parser.add_argument("--fake", action="store_true", help="Mark migrations as applied without running them.")
    parser.add_argument(
        "--fake-initial", action="store_true", help="Mark initial migrations as applied if their tables exist."
    )
    parser.add_argument("--run-syncdb", action="store_true", help="Also create tables for apps without migrations.")
    parser.add_argument(
        "--noinput", "--no-input", action="store_false", dest="interactive", help="Do not ask for input."
    )


def _migrate(options: dict[str, Any], lock: Lock | None = None) -> None:
    """Run the `migrate` command. This is Django's own command, unless an installed app overrides it."""
    app_or_command = get_commands()["migrate"]
    migrate = (
        app_or_command if isinstance(app_or_command, BaseCommand) else load_command_class(app_or_command, "migrate")
    )
    if lock is not None:
        _install_lock_check(migrate, lock)
    forwarded_options = (
        "database", "plan", "fake", "fake_initial", "run_syncdb", "interactive", "verbosity", "no_color", "force_color",
    )  # fmt: skip
    labels = [options[name] for name in ("app_label", "migration_name") if options[name]]
    # `stdout` and `stderr` are among the options only if they were passed to `call_command()`.
    migrate_options = {name: options.get(name) for name in (*forwarded_options, "stdout", "stderr")}
    call_command(migrate, *labels, skip_checks=False, **migrate_options)


def _install_lock_check(migrate: Any, lock: Lock) -> None:
    """Make `migrate` verify that the lock is still held before it applies each migration."""
    original_callback: Any = getattr(migrate, "migration_progress_callback", None)

    def check_lock_then_report(action: str, *args: Any, **kwargs: Any) -> None:
        if action in ("apply_start", "unapply_start"):
            lock.ensure_held()
        original_callback(action, *args, **kwargs)

    if original_callback is not None:
        migrate.migration_progress_callback = check_lock_then_report


def _get_connection(alias: str) -> BaseDatabaseWrapper:
    connection = connections[alias]
    if connection.vendor != "postgresql":
        raise CommandError(f"DATABASES[{alias!r}] is not PostgreSQL: use `migrate --database {alias}`.")
    if connection.in_atomic_block:
        raise CommandError("dhara_migrate cannot run inside a transaction, such as a TestCase's.")
    return connection


def _check_option_conflicts(options: dict[str, Any]) -> None:
    """Refuse options that conflict with --check, which may come from a variable that is meant for a health probe."""
    for name in ("accept", "plan", "fake", "fake_initial", "migration_name"):
        if options["check"] and options[name]:
            raise CommandError(f"--check is read-only and checks entire apps, so it cannot be combined with {name}.")


#: The number of problems that an error names, so that its advice fits on the line.
MAX_NAMED = 5
_NO_TABLE_WARNING = (
    "DATABASES[{alias!r}] has no table dhara_migration, so changes to migration files will not be detected. The "
    "migrations of the app dhara create that table."
)


def _parse_database_alias(raw: str) -> str:
    if raw not in connections:
        known_aliases = ", ".join(map(repr, connections))
        raise argparse.ArgumentTypeError(f"{raw!r} is not in DATABASES, which has {known_aliases}")
    return raw


def _parse_migration_name(raw: str) -> MigrationName:
    app, dot, name = raw.partition(".")
    if not (app and dot and name):
        raise argparse.ArgumentTypeError(f"must be APP.NAME, such as shop.0001_initial, not {raw!r}")
    return MigrationName(app, name)
