from __future__ import annotations

from functools import partial
from time import monotonic, sleep
from typing import Any

from django.core.management.base import CommandError, CommandParser

from django_dhara.alerts.services import Alerter
from django_dhara.backend import DharaBackend
from django_dhara.database import environment, sql
from django_dhara.lifecycle import RescuedTask
from django_dhara.maintenance.reaper import Reaper
from django_dhara.maintenance.services import run_services
from django_dhara.maintenance.surveyor import Surveyor
from django_dhara.management import flags
from django_dhara.run import announcements
from django_dhara.telemetry.floods import Floods
from django_dhara.worker.service import Service


class Command(flags.Command):
    help = (
        "Rescue tasks from lost workers. Workers do this by default; use this command to do it in a separate process, "
        "or from cron."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        flags.add_backend(parser)
        flags.add_switch(
            parser, "--once", "DHARA_ONCE", "Run once and exit. After an outage, it first waits one lease period."
        )

    def handle(self, *args: Any, **options: Any) -> None:
        if options["once"]:
            self.for_each_backend(options["backend"], self._rescue_once)
            return
        self.require_posix()
        backend = flags.get_backend(options["backend"])
        surveyor = Surveyor(backend.settings)
        services: list[Service] = [self._make_reaper(backend, surveyor), surveyor, Alerter(backend.settings.database)]
        self.finish(run_services(services, backend.settings, "dhara reaper"))

    def _make_reaper(self, backend: DharaBackend, surveyor: Surveyor | None = None) -> Reaper:
        options = backend.settings
        return Reaper(options.database, backend.alias, options, partial(self._report, backend), surveyor)

    def _rescue_once(self, backend: DharaBackend) -> None:
        reaper, execute, self._rescued = self._make_reaper(backend), sql.on(backend.settings.database), 0
        if mismatch := environment.find_mismatch(execute, backend.settings.database):
            raise CommandError(f"{mismatch}.")
        reaper.tick(execute)
        while reaper.is_waiting:
            sleep(max(reaper.due_at - monotonic(), 0.0))
            reaper.tick(execute)
        self.stdout.write(f"{self._rescued} rescued")

    _rescued = 0

    def _report(self, backend: DharaBackend, rescued: list[RescuedTask]) -> None:
        self._rescued += len(rescued)
        for task in rescued:
            self.stdout.write(f"Rescued {task.id} {task.function}: {task.state}")
        floods, database = Floods(), backend.settings.database
        for send_signal in announcements.rescued_task_signals(type(backend), database, rescued, floods):
            send_signal()
        floods.report_counts(is_final=True)
