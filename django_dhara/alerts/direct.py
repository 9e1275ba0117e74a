"""Sends an unhealthy worker's alert about itself, if no process can use the tables in which alerts are stored."""

from __future__ import annotations

import json
from dataclasses import replace

from django.utils import timezone
from django.utils.translation import gettext as _

from django_dhara.alerts import channels, wording
from django_dhara.alerts.incidents import Alert, Incident
from django_dhara.conf import project
from django_dhara.humanize import isolate_name
from django_dhara.stats.catalog import UNHEALTHY
from django_dhara.stats.problems.servers import describe_unhealthy
from django_dhara.telemetry import log_lines


class DirectAlert:
    """One period in which a worker is unhealthy. It begins when this object is created."""

    def __init__(self, database: str, worker: str) -> None:
        self._database, self._worker, self._began_at = database, worker, timezone.now()
        self._notified_channels: set[str] = set()

    def announce(self) -> None:
        """Tell each channel once, when the problem has lasted long enough. The next call repeats a failed message."""
        if (timezone.now() - self._began_at).total_seconds() >= project.read_with_fallbacks().alert_after_seconds:
            alert = Alert(self._database, [self._build_incident()], [])
            self._notified_channels |= {
                name for name in channels.enabled().keys() - self._notified_channels if _send(name, alert)
            }

    def clear(self) -> None:
        ending = _("Worker %s can run tasks again.") % isolate_name(self._worker)
        for name in self._notified_channels:
            incident = replace(self._build_incident(), ended_at=timezone.now(), ending=ending)
            _send(name, Alert(self._database, [], [incident]))

    def _build_incident(self) -> Incident:
        item = describe_unhealthy([isolate_name(self._worker)])
        return Incident(
            key=json.dumps([item.kind, self._worker]),
            kind=item.kind,
            level="critical",
            sentence=item.sentence,
            remedy=str(UNHEALTHY.remedy),
            url=wording.find_url(self._database, item),
            began_at=self._began_at,
        )


def _send(channel: str, alert: Alert) -> bool:
    try:
        channels.enabled()[channel](alert)
    except Exception as error:  # noqa: BLE001 - a receiver or a mail backend may raise anything
        log_lines.ALERT_FAILED.log_throttled(channel, channel=channel, reason=channels.describe_error(error))
        return False
    return True
