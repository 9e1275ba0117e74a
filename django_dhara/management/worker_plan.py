"""Decides which workers one `dhara_worker` command runs: for each backend, one for each group of `--capacity`, and one
for all other queues.

A supervised worker inherits the command line and the environment. It makes the same plan, and `--group` tells it which
part is its own.
"""

from __future__ import annotations

import argparse
import re
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

from django.core.management.base import CommandError

from django_dhara.conf.capacity import CommandLine, Group
from django_dhara.lifecycle import QueueSelection
from django_dhara.management import flags, worker_flags
from django_dhara.tasks import registry

#: The number of the worker for all other queues. The groups are numbered from 1.
OTHER_QUEUES = 0


@dataclass(frozen=True, slots=True)
class PlannedWorker:
    """One worker of the command.

    Args:
        options: the command's options, as they apply to this worker.
        queues: the queues of its group. It is empty if the worker has no group.
    """

    options: dict[str, Any]
    queues: tuple[str, ...] = ()

    @property
    def backend(self) -> str:
        return str(self.options["backend"])

    @property
    def label(self) -> str:
        """A text for names and logs, such as "default" or "default/mail+sms"."""
        queues = "+".join(queue.replace("+", "%2B") for queue in self.queues)  # labels must differ
        return f"{self.backend}/{queues}" if queues else self.backend

    @property
    def file_suffix(self) -> str:
        """The end of its heartbeat file's name. A queue has only one group, so the first queue is enough."""
        return ".".join(quote(name, safe="") for name in (self.backend, *self.queues[:1]))

    @property
    def arguments(self) -> list[str]:
        """The flags that make the command run only this worker."""
        group = self.options["group"]
        return [f"--backend={self.backend}", *([] if group is None else [f"--group={group}"])]

    @property
    def drain_seconds(self) -> float:
        seconds: float | None = self.options["drain_seconds"]
        return flags.get_backend(self.backend).settings.drain_seconds if seconds is None else seconds


def plan(aliases: list[str], options: dict[str, Any]) -> list[PlannedWorker]:
    """Return the workers that this process must run or supervise.

    Raises:
        CommandError: `--capacity` contradicts itself, another flag or the settings.
    """
    groups = read_groups(options)
    if not groups:
        return [PlannedWorker({**options, "backend": alias}) for alias in aliases]
    _check_selection(groups, options)
    known = {alias: set(flags.get_backend(alias).queues) for alias in aliases}
    if options["group"] is None:  # a supervised worker sees only one of the backends
        _check_known(groups, known)
    workers = [worker for alias in aliases for worker in _plan_backend(alias, known[alias], groups, options)]
    if own := [worker for worker in workers if options["group"] in (None, worker.options["group"])]:
        return own
    raise CommandError(f"--group {options['group']}: --capacity has no such group. Leave this flag out.")


def read_groups(options: Mapping[str, Any]) -> list[Group]:
    """Parse `--capacity`. `call_command()` passes on a text, or a list of texts, without parsing it."""
    given = options.get("capacity") or ()
    try:
        return [*worker_flags.parse_capacity(given if isinstance(given, str) else ";".join(given))]
    except argparse.ArgumentTypeError as error:
        raise CommandError(flags.to_one_line(f"--capacity {error}")) from None


def describe_command_line(options: Mapping[str, Any]) -> CommandLine:
    """Collect the overridden options of each worker. This reads no settings, since the system checks have not run."""
    groups = read_groups(options)
    shared = {name: options[name] for name in worker_flags.OPTIONS if options.get(name) is not None}
    workers = {number: {**shared, **group.options} for number, group in enumerate(groups, 1)}
    if _select_other_queues(groups, set(), options):
        workers[OTHER_QUEUES] = shared
    own = [worker for number, worker in workers.items() if options.get("group") in (None, number)]
    return CommandLine([*workers.values()], own)


def _check_selection(groups: list[Group], options: dict[str, Any]) -> None:
    for queue, count in Counter(queue for group in groups for queue in group.queues).items():
        if count > 1:
            raise CommandError(f"--capacity: the queue {queue!r} is in {count} groups. Keep it in one of them.")
        if queue in options["exclude_queues"]:
            raise CommandError(f"--capacity and --exclude-queues both name {queue!r}. Remove it from one of them.")
        if options["queues"] and queue not in options["queues"]:
            raise CommandError(f"--capacity names {queue!r}, but --queues does not. Add it there, or remove it here.")


def _check_known(groups: list[Group], known: Mapping[str, Collection[str]]) -> None:
    """A backend without QUEUES accepts any queue."""
    available = {queue for queues in known.values() for queue in queues}
    unknown = [queue for group in groups for queue in group.queues if queue not in available]
    if unknown and all(known.values()):
        raise CommandError(
            f"--capacity: no queue {', '.join(map(repr, unknown))} in QUEUES of "
            f"{' or '.join(f'TASKS[{alias!r}]' for alias in known)}. Available queues: {', '.join(sorted(available))}."
        )


def _plan_backend(alias: str, known: set[str], groups: list[Group], options: dict[str, Any]) -> list[PlannedWorker]:
    """The worker for the other queues comes first, so that it keeps the port of `--metrics-port`."""
    shared, workers = {**options, "backend": alias}, []
    if selection := _select_other_queues(groups, known, options):
        workers.append(PlannedWorker({**shared, **selection, "group": OTHER_QUEUES}))
    for number, group in enumerate(groups, 1):
        if queues := _keep_known(group.queues, known):
            own = {**group.options, "queues": queues, "exclude_queues": (), "group": number}
            workers.append(PlannedWorker(shared | own, queues))
    return workers


def _select_other_queues(groups: list[Group], known: set[str], options: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the flags that select the queues without a group, or None if `--queues` leaves none."""
    grouped = [queue for group in groups for queue in group.queues]
    if not options.get("queues"):
        return {"exclude_queues": (*options.get("exclude_queues", ()), *_keep_known(grouped, known))}
    queues = tuple(queue for queue in options["queues"] if queue not in grouped)
    return {"queues": queues} if queues else None


def _keep_known(queues: Collection[str], known: set[str]) -> tuple[str, ...]:
    return tuple(queue for queue in queues if not known or queue in known)


def select_queues(alias: str, known_queues: set[str], options: dict[str, Any]) -> QueueSelection:
    """Check `--queues` and `--exclude-queues` against the queues of a backend."""
    queues, exclude = options["queues"], options["exclude_queues"]
    if queues and exclude:
        raise CommandError("--queues and --exclude-queues cannot be combined.")
    unknown_queues = sorted({*queues, *exclude} - known_queues) if known_queues else []
    if unknown_queues:
        raise CommandError(
            f"no queue {', '.join(map(repr, unknown_queues))} in QUEUES of TASKS[{alias!r}]. Available queues: "
            f"{', '.join(sorted(known_queues))}."
        )
    for name in {*queues, *exclude} - known_queues:
        _check_is_one_queue(alias, name)
    return QueueSelection(alias, tuple(queues), tuple(exclude))


def _check_is_one_queue(alias: str, name: str) -> None:
    """A name may contain spaces, semicolons and quotes. Around the queue of a task, they are a mistake."""
    parts = re.findall(r"""[^\s;"'\[\]]+""", name)
    if parts != [name] and name not in (used := registry.queues(alias)) and not used.isdisjoint(parts):
        raise CommandError(
            f"no task is declared with the queue {name!r}. Did you mean {','.join(parts)}? If that is the name of one "
            f"queue, list it in QUEUES of TASKS[{alias!r}]."
        )
