from __future__ import annotations

import shutil
import sys
from contextlib import suppress
from time import monotonic
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.db import connections

from django_dhara.management import database_errors, flags, overview_text
from django_dhara.management.commands.dhara_stats import add_range
from django_dhara.management.overview_text import Line
from django_dhara.management.terminal import Terminal
from django_dhara.stats import overview_data
from django_dhara.stats.aggregates import RANGES, Range
from django_dhara.stats.overview_data import Overview

#: The interval between screen updates.
REFRESH_SECONDS = 2.0


class Command(flags.Command):
    help = "Show a live view of the queue, updated every 2 seconds. Press q or Ctrl-C to quit, r to change the period."

    def add_arguments(self, parser: CommandParser) -> None:
        flags.add_backend(parser)
        add_range(parser, default="5m")

    def handle(self, *args: Any, **options: Any) -> None:
        self.require_posix()
        backend = flags.get_backend(options["backend"])
        if not (sys.stdin.isatty() and sys.stdout.isatty()):
            raise CommandError("dhara_top needs a terminal. Use dhara_stats instead.", returncode=2)
        view = _View(backend.alias, backend.settings.database, options["range"])
        terminal = Terminal()
        with suppress(KeyboardInterrupt), terminal.full_screen():
            view.run(terminal)


class _View:
    """Holds the data that is shown on the screen, and refreshes it periodically."""

    def __init__(self, backend: str, database: str, range_: Range) -> None:
        self._backend, self._database, self._range = backend, database, range_
        self._overview: Overview | None = None
        self._error_message = ""

    def run(self, terminal: Terminal) -> None:
        """Keep refreshing the screen until the user presses q."""
        due_at = 0.0
        while True:
            if monotonic() >= due_at:
                self._update()
                due_at = monotonic() + REFRESH_SECONDS
            terminal.draw(self._lines(*shutil.get_terminal_size()))
            match terminal.read_key(max(due_at - monotonic(), 0)):
                case "q" | "Q" | "\x04":
                    return
                case "r":
                    names = list(RANGES)
                    self._range = RANGES[names[(names.index(self._range.name) + 1) % len(names)]]
                    due_at = 0.0

    def _update(self) -> None:
        try:
            with database_errors.as_command_errors():
                self._overview = overview_data.overview(self._database, self._backend, self._range)
            self._error_message = ""
        except CommandError as error:
            self._error_message = str(error)
            connections[self._database].close()

    def _lines(self, width: int, height: int) -> list[Line]:
        error_lines = [Line(overview_text.truncate(self._error_message, width), "error")] if self._error_message else []
        if self._overview is None:
            return error_lines
        title = f"{overview_text.format_title(self._backend, self._overview)}  q quits, r range"
        first_line, *other_lines = overview_text.format_overview(
            self._overview, title, width=width, height=height - len(error_lines)
        )
        kind = "old" if error_lines else ""
        return [
            Line(first_line.text.ljust(width), "title"),
            *error_lines,
            *(Line(line.text, kind or line.kind) for line in other_lines),
        ]
