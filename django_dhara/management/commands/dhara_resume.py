from __future__ import annotations

from typing import Any

from django.core.management.base import CommandParser

from django_dhara.limits import overrides
from django_dhara.management.commands import dhara_pause
from django_dhara.operate.queues import resume


class Command(dhara_pause.Command):
    help = "Resume paused queues, a function, a limit or a key, and wake the workers."

    change = staticmethod(resume)
    changed = "Queue {} was resumed."
    unchanged = "Queue {} was not paused."
    unknown = "Warning: no task, function, worker or setting uses a queue named {}. Is it misspelled?"

    def add_arguments(self, parser: CommandParser) -> None:
        self.add_subjects(parser)

    def override(self, subject: overrides.Subject, given: dict[str, Any]) -> str:
        return "was resumed." if overrides.resume(subject) else "was not paused."
