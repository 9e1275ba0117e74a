"""Checks `--queues` and `--exclude-queues` against the queues of a backend."""

from __future__ import annotations

import re
from typing import Any

from django.core.management.base import CommandError

from django_dhara.lifecycle import QueueSelection
from django_dhara.tasks import registry


def select_queues(alias: str, known_queues: set[str], options: dict[str, Any]) -> QueueSelection:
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
