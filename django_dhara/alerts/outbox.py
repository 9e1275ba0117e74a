"""Stores messages until their channel has accepted them. They have their own table, so they never wait for a queue."""

from __future__ import annotations

import json
from datetime import timedelta
from typing import Any

from django.db import connections, transaction
from django.db.models import F, Q, QuerySet
from django.db.models.functions import Now

from django_dhara.alerts import channels, web
from django_dhara.alerts.incidents import Alert, Incident
from django_dhara.database import sql
from django_dhara.models import AlertMessage
from django_dhara.telemetry import log_lines

#: The longest pause between two attempts. The first is `ALERT_CHECK_SECONDS`, and each further one is twice as long.
MAX_PAUSE_SECONDS = 600
#: A message that is being sent is left to its sender for this long. If that process has died, another one sends it.
LEASE = timedelta(minutes=3)
#: A message that could not be delivered for this long is dropped.
MAX_AGE = timedelta(days=1)

#: If two checks overlap, only the first to finish counts.
_ADD = """/* dhara:alert_add */
WITH saved AS (
    UPDATE dhara_alert_state SET incidents = %(state)s::jsonb WHERE incidents = %(previous)s::jsonb RETURNING 1
)
INSERT INTO dhara_alert (channel, content)
SELECT channel, %(content)s::jsonb FROM saved, unnest(%(channels)s::text[]) AS channel
"""


def add(alert: Alert, state: dict[str, Any], previous: dict[str, Any]) -> None:
    """Store the tracker's new state, together with a message for each channel if the alert is not empty."""
    content = {"began": [each.to_json() for each in alert.began], "ended": [each.to_json() for each in alert.ended]}
    names = list(channels.enabled()) if alert.began or alert.ended else []
    parameters = {"state": json.dumps(state), "content": json.dumps(content), "channels": sql.array(names)}
    sql.on(alert.database)(_ADD, parameters | {"previous": json.dumps(previous)})


def find_due_channels(database: str) -> set[str]:
    """Drop the messages that are too old, and return the channels for which a message is due."""
    messages = AlertMessage.objects.using(database)
    if count := messages.filter(created_at__lt=Now() - MAX_AGE).delete()[0]:
        log_lines.ALERT_DROPPED.log(count=count)
    return set(messages.filter(due_at__lte=Now()).values_list("channel", flat=True))


def deliver(database: str, channel: str, first_pause: float) -> None:
    """Try all messages of a channel, oldest first.

    That includes those whose next attempt is not due. A message that is always refused does not hold up the later
    ones. But once a later one has told about a problem, the earlier ones must not, as they would be out of date.
    """
    messages, refused = AlertMessage.objects.using(database).filter(channel=channel), list[AlertMessage]()
    for id_ in list(messages.order_by("id").values_list("id", flat=True)):
        row = messages.filter(id=id_)
        is_free = Q(lease_until=None) | Q(lease_until__lt=Now())
        if not (row.filter(is_free).update(lease_until=Now() + LEASE) and (message := row.first())):
            return  # another process is working on this channel
        connections[database].close()  # the receiver may take long
        if (error := _send(database, channel, message.content)) is None:
            with transaction.atomic(using=database):
                refused = [each for each in refused if _remove_outdated(messages, each, message)]
                row.delete()
        else:
            refused.append(message)
            pause = timedelta(seconds=min(first_pause * 2 ** min(message.failures, 20), MAX_PAUSE_SECONDS))
            still_ours = row.filter(lease_until=message.lease_until)
            still_ours.update(failures=F("failures") + 1, due_at=Now() + pause, lease_until=None)
            if isinstance(error, web.Refused) and error.retry_after:
                # A lease on the oldest message holds back the whole channel, in every process.
                until = Now() + timedelta(seconds=error.retry_after)
                messages.filter(is_free, id__lte=id_).update(lease_until=until)
                return


def _remove_outdated(messages: QuerySet[AlertMessage], earlier: AlertMessage, sent: AlertMessage) -> bool:
    """Remove the problems of a sent message from an earlier one, and return whether anything is left of that."""
    keys = {incident["key"] for incidents in sent.content.values() for incident in incidents}
    earlier.content = {name: [each for each in old if each["key"] not in keys] for name, old in earlier.content.items()}
    if is_needed := any(earlier.content.values()):
        messages.filter(id=earlier.id).update(content=earlier.content)
    else:
        messages.filter(id=earlier.id).delete()
    return is_needed


def _send(database: str, channel: str, content: dict[str, Any]) -> Exception | None:
    try:
        began, ended = ([*map(Incident.from_json, content[name])] for name in ("began", "ended"))
        channels.enabled()[channel](Alert(database, began, ended))
    except Exception as error:  # noqa: BLE001 - receivers and email backends can raise anything
        log_lines.ALERT_FAILED.log_throttled(channel, channel=channel, reason=channels.describe_error(error))
        return error
    log_lines.ALERT_SENT.log(channel=channel, began=len(began), ended=len(ended))
    return None
