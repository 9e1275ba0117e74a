from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from django.core.management.base import CommandError
from django.utils import timezone
from django.utils.translation import gettext as _

from django_dhara.alerts import channels, web, wording
from django_dhara.alerts.incidents import Alert, Incident
from django_dhara.conf import project
from django_dhara.management import flags
from django_dhara.tasks import registry
from django_dhara.tasks.backends import database_aliases, dhara_backends


class Command(flags.Command):
    help = (
        "Send a test alert by mail, to the webhook and to the receivers of the signal, and request the heartbeat URL. "
        "Exit code: 0 if all that are configured have worked, 1 otherwise."
    )

    def handle(self, *args: Any, **options: Any) -> None:
        registry.discover()  # the modules with tasks may connect receivers
        alert = _build_test_alert()
        tests = {name: partial(send, alert) for name, send in channels.enabled().items()}
        if tests and not project.read().alert_site_url:
            self.stdout.write("Set DHARA['ALERT_SITE_URL'], so that the links in alerts can be opened.")
        for backend in dhara_backends():
            if url := backend.settings.heartbeat_url:
                tests[f"heartbeat of {backend.alias}"] = partial(web.request, url)
        if not tests:
            raise CommandError(
                "there is nobody to alert. Set DHARA['ALERT_EMAILS'] or DHARA['ALERT_WEBHOOK_URL'], or connect a "
                "receiver to the signal attention_changed."
            )
        if failed := [name for name, test in tests.items() if not self._try(name, test)]:
            raise CommandError(f"this failed for: {', '.join(failed)}.")

    def _try(self, name: str, test: Callable[[], None]) -> bool:
        try:
            test()
        except Exception as error:  # noqa: BLE001 - receivers and email backends can raise anything
            self.stderr.write(flags.to_one_line(f"{name}: {channels.describe_error(error)}"))
            return False
        self.stdout.write(f"{name}: sent")
        return True


def _build_test_alert() -> Alert:
    database = database_aliases()[0]
    incident = Incident(
        key="test",
        kind="test",
        level="note",
        sentence=_("This is a test. Nothing is wrong."),
        url=wording.find_url(database),
        began_at=timezone.now(),
    )
    return Alert(database, [incident], [], is_test=True)
