from __future__ import annotations

import argparse
import json
import shutil
from typing import Any

from django.core.management.base import CommandParser
from django.core.serializers.json import DjangoJSONEncoder

from django_dhara.backend import DharaBackend
from django_dhara.management import flags, overview_text
from django_dhara.stats import overview_data
from django_dhara.stats.aggregates import RANGES, Range


class Command(flags.Command):
    help = (
        "Print an overview of the queue: problems that need attention, waiting and running tasks, and statistics for "
        "a period. dhara_top shows the same overview and keeps it updated."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        flags.add_backend(parser)
        add_range(parser, default="1h")
        flags.add(
            parser, "--format", "DHARA_FORMAT", "Output format: text or json.",
            read=flags.one_of("text", "json"), default="text", metavar="FORMAT",
        )  # fmt: skip

    def handle(self, *args: Any, **options: Any) -> None:
        if options["format"] == "text":
            self.for_each_backend(options["backend"], lambda backend: self._print(backend, options["range"]))
            return
        backend = flags.get_backend(options["backend"])
        overview = overview_data.overview(backend.settings.database, backend.alias, options["range"])
        self.stdout.write(json.dumps(overview_text.as_json(overview), cls=DjangoJSONEncoder, indent=2))

    def _print(self, backend: DharaBackend, range_: Range) -> None:
        overview = overview_data.overview(backend.settings.database, backend.alias, range_)
        width, _ = shutil.get_terminal_size((100, 24))
        title = overview_text.format_title(backend.alias, overview)
        for line in overview_text.format_overview(overview, title, width=width):
            self.stdout.write(line.text)


def add_range(parser: CommandParser, *, default: str) -> None:
    """Add the --range option."""
    names = ", ".join(RANGES)
    help_text = f"Period to show: {names}. Default: {default}."
    flags.add(parser, "--range", "DHARA_RANGE", help_text, read=_parse_range, default=default, metavar="RANGE")


def _parse_range(raw: str) -> Range:
    if raw not in RANGES:
        raise argparse.ArgumentTypeError(f"must be one of {', '.join(RANGES)}, not {raw!r}")
    return RANGES[raw]
