from __future__ import annotations

import json
import shutil
from typing import Any

from django.core.management.base import CommandParser
from django.core.serializers.json import DjangoJSONEncoder

from django_dhara import stats
from django_dhara.backend import DharaBackend
from django_dhara.management import flags, overview_command, overview_text


class Command(flags.Command):
    help = (
        "Print an overview of the queue: problems that need attention, waiting and running tasks, and statistics for "
        "a period. dhara_top shows the same overview and keeps it updated."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        flags.use_one_line_errors(parser)
        flags.add_backend(parser)
        overview_command.add_range(parser, default="1h")
        flags.add(
            parser, "--format", "DHARA_FORMAT", "Output format: text or json.",
            read=flags.one_of("text", "json"), default="text", metavar="FORMAT",
        )  # fmt: skip

    def handle(self, *args: Any, **options: Any) -> None:
        if options["format"] == "text":
            self.for_each_backend(options["backend"], lambda backend: self._print(backend, options["range"]))
            return
        backend = flags.get_backend(options["backend"])
        overview = stats.overview(backend.settings.database, backend.alias, options["range"])
        self.stdout.write(json.dumps(overview_text.as_json(overview), cls=DjangoJSONEncoder, indent=2))

    def _print(self, backend: DharaBackend, range_: stats.Range) -> None:
        overview = stats.overview(backend.settings.database, backend.alias, range_)
        width, _ = shutil.get_terminal_size((100, 24))
        for line in overview_text.format_overview(
            overview, overview_command.format_title(backend.alias, overview), width=width
        ):
            self.stdout.write(line.text)
