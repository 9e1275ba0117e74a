from __future__ import annotations

from typing import Any

from django.core.management.base import CommandError, CommandParser

from django_dhara.conf import project
from django_dhara.doctor.finding import format_count
from django_dhara.humanize import escape_invisible
from django_dhara.management import database_errors, flags
from django_dhara.operate import adopt
from django_dhara.tasks.backends import database_aliases, dhara_backends

#: How many functions are listed, unless the verbosity is higher than 1.
MAX_LISTED = 15

_MUST_CHOOSE = (
    "Nothing was changed. To adopt a copy, add --tasks cancel --schedules pause. If this environment is meant to do "
    "the database's work, add --tasks keep --schedules keep."
)
_MUST_NAME = "Name this environment in DHARA['ENVIRONMENT'] or DHARA_ENVIRONMENT, such as 'staging', or add --unnamed."
_ALREADY_ADOPTED = (
    "Nothing was canceled or paused, because this environment already owns the database. If the database is a copy, "
    "give this environment a name in DHARA['ENVIRONMENT'] that differs from the original's."
)
_IN_USE = (
    "Nothing was changed, because the worker {worker} is serving the database '{database}' right now. Check that "
    "DATABASES points to the copy and not to the original. If it does, stop that worker first."
)


class Command(flags.Command):
    help = (
        "Let this project's workers serve a restored copy, and store DHARA['ENVIRONMENT'] in its databases. If a "
        "database has unfinished tasks, schedules, workers or another name, show them, and change nothing without "
        "--tasks and --schedules. Exit code: 0 if the databases belong to this environment, 1 otherwise."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--tasks", choices=("cancel", "keep"), help="What to do with all unfinished work.")
        parser.add_argument("--schedules", choices=("pause", "keep"), help="What to do with all schedules.")
        parser.add_argument("--database", metavar="ALIAS", help="Adopt only this database. Default: all with a queue.")
        parser.add_argument(
            "--unnamed", action="store_true", help="Remove the stored name, for a project without ENVIRONMENT."
        )

    def handle(self, *args: Any, **options: Any) -> None:
        aliases, name = _get_databases(options["database"]), _get_name(is_unnamed=options["unnamed"])
        cancels, pauses = _read_choice(options, "tasks", "cancel"), _read_choice(options, "schedules", "pause")
        found = {alias: self._examine(alias, name, options["verbosity"]) for alias in aliases}
        others = {alias: contents for alias, contents in found.items() if contents.name != name or contents.is_copy}
        if not (name or options["unnamed"]) and (not others or any(each.name for each in others.values())):
            raise CommandError(_MUST_NAME)
        if not others and (cancels or pauses):
            raise CommandError(_ALREADY_ADOPTED)
        if cancels or pauses or any(each.name or each.is_copy for each in others.values()):
            self._mention_recipients()
        needs_choice = any(
            each.name or each.tasks or each.collected or each.schedules or each.workers for each in others.values()
        )
        if needs_choice and not (options["tasks"] and options["schedules"]):
            raise CommandError(_MUST_CHOOSE)
        copies = [alias for alias, contents in others.items() if contents.name or contents.is_copy or cancels or pauses]
        for alias in copies:
            self._refuse_if_in_use(alias)
        for alias in others:
            with database_errors.as_command_errors(alias):
                canceled, paused = adopt.adopt(
                    alias, name, is_copy=alias in copies, cancel_tasks=cancels, pause_schedules=pauses
                )
            if cancels or pauses:
                self.stdout.write(
                    f"Canceled {format_count(canceled, 'task')} and paused {format_count(paused, 'schedule')}."
                )
            self.stdout.write(f"The database '{alias}' now belongs to {_describe(name) if name else 'this project'}.")

    def _examine(self, alias: str, name: str, verbosity: int) -> adopt.Contents:
        with database_errors.as_command_errors(alias):
            contents = adopt.read_contents(alias)
        if contents.name is None:
            raise CommandError(
                f"The table dhara_environment of the database '{alias}' is missing or not readable. Run `manage.py "
                "migrate`, and check the role's privileges."
            )
        if contents.name == name and not contents.is_copy:
            self.stdout.write(f"The database '{alias}' already belongs to {_describe(name)}.")
        else:
            state = "is a restored copy, and belongs" if contents.is_copy else "belongs"
            self.stdout.write(f"The database '{alias}' {state} to {_describe(contents.name)}.")
            self._list("Unfinished tasks", contents.tasks, verbosity)
            if contents.collected:
                self._list("Collected calls", contents.collected, verbosity)
            self._list("Active schedules", contents.schedules, verbosity)
            self.stdout.write(f"Workers with a recent heartbeat: {contents.workers:,}")
        return contents

    def _list(self, title: str, counts: list[tuple[str, int]], verbosity: int) -> None:
        self.stdout.write(f"{title}: {sum(count for _, count in counts):,}")
        listed = counts if verbosity > 1 else counts[:MAX_LISTED]
        for function, count in listed:
            self.stdout.write(f"{count:>10,}  {escape_invisible(function)}")
        if more := len(counts) - len(listed):
            self.stdout.write(f"{'':10}  and {format_count(more, 'more function')} (use -v 2 to list all)")

    def _mention_recipients(self) -> None:
        """Heartbeats from a copy would hide that the original's workers are down."""
        values = {
            "ALERT_EMAILS": project.read().alert_emails,
            "ALERT_WEBHOOK_URL": project.read().alert_webhook_url,
            "HEARTBEAT_URL": any(backend.settings.heartbeat_url for backend in dhara_backends()),
        }
        if names := ", ".join(name for name, value in values.items() if value):
            self.stdout.write(
                f"Workers will use these settings, so check that they differ from the original's: {names}",
                self.style.WARNING,
            )

    def _refuse_if_in_use(self, alias: str) -> None:
        def announce() -> None:
            self.stdout.write(f"Checking whether the workers listed in '{alias}' are really there...")
            self.stdout.flush()

        with database_errors.as_command_errors(alias):
            worker = adopt.find_live_worker(alias, announce)
        if worker is not None:
            raise CommandError(_IN_USE.format(worker=escape_invisible(worker), database=alias))


def _read_choice(options: dict[str, Any], name: str, verb: str) -> bool:
    """`call_command()` does not check the choices of a keyword, and a misspelled verb must not mean "keep"."""
    if options[name] not in (None, "keep", verb):
        raise CommandError(f"--{name} must be {verb} or keep, not {options[name]!r}.", returncode=2)
    return bool(options[name] == verb)


def _get_name(*, is_unnamed: bool) -> str:
    name = project.read().environment
    if name and is_unnamed:
        raise CommandError(f"--unnamed cannot be used while DHARA['ENVIRONMENT'] is {name!r}.")
    return name


def _get_databases(alias: str | None) -> list[str]:
    aliases = database_aliases()
    if alias is not None and alias not in aliases:
        raise CommandError(f"--database {alias}: no queue is stored there. Use one of: {', '.join(aliases)}.")
    return aliases if alias is None else [alias]


def _describe(name: str) -> str:
    return f"the environment {name!r}" if name else "no environment"
