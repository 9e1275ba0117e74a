from __future__ import annotations

import argparse
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.db import transaction
from django.utils import timezone

from django_dhara.backend import DharaBackend
from django_dhara.database import sql
from django_dhara.encoding.user_text import UnclearText
from django_dhara.errors import UnknownFunction
from django_dhara.humanize import escape_invisible
from django_dhara.limits import overrides
from django_dhara.limits.keys import format_key_value
from django_dhara.limits.overrides import Subject
from django_dhara.management import flags
from django_dhara.models import Override
from django_dhara.operate import fleet
from django_dhara.operate.queues import pause
from django_dhara.search import times
from django_dhara.stats import limits
from django_dhara.tasks import registry
from django_dhara.tasks.shards import can_store


class Command(flags.Command):
    help = (
        "Pause queues, a function, a limit or a limit key, so that workers stop starting their tasks. Durable tasks "
        "stop between steps. The pause survives restarts."
    )

    change: Callable[..., bool] = staticmethod(pause)
    changed = "Queue {} is paused: workers will not claim tasks from it. To undo this, pass it to `dhara_resume`."
    unchanged = "Queue {} is already paused."
    unknown = (
        "Warning: no task, function, worker or setting uses a queue named {}. Is it misspelled? "
        "`manage.py dhara_resume` removes it from the list of queues."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        self.add_subjects(parser)
        parser.add_argument(
            "--reason", metavar="TEXT", help="The reason to show on each waiting task. Cannot be used with queues."
        )
        until_help = (
            "When the pause ends automatically, such as 30m, 2h or 2030-01-31T08:00. Cannot be used with queues."
        )
        parser.add_argument("--until", type=_parse_end, metavar="END", help=until_help)

    def add_subjects(self, parser: CommandParser) -> None:
        parser.add_argument(
            "queues", nargs="*", default=[], type=flags.parse_name, metavar="QUEUE", help="Name of a queue."
        )
        parser.add_argument("--function", type=flags.parse_name, metavar="PATH", help="Dotted path of a function.")
        parser.add_argument("--limit", metavar="NAME", help="Name of a limit or a rate.")
        parser.add_argument("--key", metavar="VALUE", help="Apply only to this key of the limit.")
        flags.add_backend(parser)

    def handle(self, *args: Any, **options: Any) -> None:
        _check_options(options)
        self.for_each_backend(options["backend"], lambda backend: self._apply(backend, options))

    def _apply(self, backend: DharaBackend, options: dict[str, Any]) -> None:
        try:
            if options["queues"]:
                self._change_queues(backend, options["queues"])
            else:
                self._change_subject(*_resolve_subject(backend, options), options)
        except ValueError as error:
            raise CommandError(str(error)) from None

    def override(self, subject: Subject, given: dict[str, Any]) -> str:
        """Pause a function, a limit or a key, and return the message to print after its name.

        `given` holds the command's options. `dhara_resume` overrides this method to resume instead.
        """
        if overrides.pause(subject, given["reason"], given["until"]):
            return "is paused. To undo this, run `manage.py dhara_resume` with the same names."
        return "is already paused. Its reason and end time were updated."

    def _change_subject(self, name: str, subject: Subject, options: dict[str, Any]) -> None:
        self.stdout.write(f"{escape_invisible(name)} {self.override(subject, options)}")
        task = registry.known(subject.name) if subject.is_function else None
        if task and not can_store(subject.backend, task.backend):
            warning = f"Warning: this applies to backend {subject.backend}. Did you mean --backend {task.backend}?"
            self.stderr.write(warning, self.style.WARNING)

    def _change_queues(self, backend: DharaBackend, queues: list[str]) -> None:
        with transaction.atomic(using=backend.settings.database):  # if any name is invalid, no queue is changed
            change_results = [self.change(queue, backend=backend.alias) for queue in queues]
        for queue, was_changed in zip(queues, change_results, strict=True):
            self.stdout.write((self.changed if was_changed else self.unchanged).format(queue))
            if not fleet.is_known(backend, queue):
                self.stderr.write(self.style.WARNING(self.unknown.format(queue)), self.style.WARNING)


def _parse_end(raw: str) -> datetime | timedelta:
    try:
        return times.parse_pause_end(raw, timezone.now())
    except UnclearText as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    except ValueError:
        error_text = f"must be a duration such as 2h, or a time in the next hundred years, not {raw!r}"
        raise argparse.ArgumentTypeError(error_text) from None


def _check_options(options: dict[str, Any]) -> None:
    provided_options = {name for name, value in options.items() if value not in (None, [])}
    if "key" in provided_options and "limit" not in provided_options:
        raise CommandError("--key requires --limit.", returncode=2)
    if len(provided_options & {"queues", "function", "limit"}) != 1:
        raise CommandError("Specify one of: queue names, --function or --limit.", returncode=2)
    if "queues" in provided_options and provided_options & {"reason", "until"}:
        raise CommandError("--reason and --until cannot be used when pausing a queue.", returncode=2)


def _resolve_subject(backend: DharaBackend, options: dict[str, Any]) -> tuple[str, Subject]:
    """Return the function, limit or key that the options select, as a display label and a `Subject`."""
    database, path, name, key = backend.settings.database, options["function"], options["limit"], options["key"]
    declared_limits = limits.declared_limits(sql.on(database), backend.alias)
    if path is not None:
        if not any(path in limit.functions for limit in declared_limits.values()):
            _check_function(backend, path)
        return f"Function {path}", Subject(database, backend.alias, path, is_function=True)
    if name not in declared_limits:
        raise CommandError(
            f"--limit {name}: there is no such limit. Known limits: {', '.join(sorted(declared_limits)) or 'none'}."
        )
    if key is None:
        return f"Limit {name}", Subject(database, backend.alias, name)
    if not declared_limits[name].rule.per:
        raise CommandError(f"--key {key}: the limit {name} is not defined with per=..., so it has no keys. Omit --key.")
    return f"Key {format_key_value(key)} of limit {name}", Subject(database, backend.alias, name, format_key_value(key))


def _check_function(backend: DharaBackend, path: str) -> None:
    """Reject a misspelled function path.

    A path that is currently paused is accepted, because its function may have been removed after it was paused. A path
    whose module fails to import is also accepted, because it cannot be checked.
    """
    paused_overrides = Override.objects.using(backend.settings.database).paused()
    if paused_overrides.filter(backend=backend.alias, is_function=True, name=path).exists():
        return
    try:
        task = registry.resolve(path)
    except UnknownFunction as error:
        raise CommandError(f"--function {error} Use the dotted path of a task, such as shop.tasks.mail.") from None
    except Exception:  # noqa: BLE001 - importing a module can raise any exception
        return
    if path not in registry.names_of(task):
        raise CommandError(f"--function {path}: its tasks are stored as {task.module_path}. Use that name.")
