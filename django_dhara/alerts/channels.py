"""Sends an alert as a signal, by mail or to a webhook. Each function raises an exception if that fails."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from functools import partial
from urllib.parse import urlsplit

from django.conf import settings
from django.core.mail import EmailMessage

from django_dhara import signals
from django_dhara.alerts import web, wording
from django_dhara.alerts.incidents import Alert, Incident
from django_dhara.conf import project
from django_dhara.mail.delivery import send_without_queue


def enabled() -> dict[str, Callable[[Alert], None]]:
    """Return the channels that this project uses, by name.

    Each email address is a channel of its own, because Django reports no error if a server refuses only some of a
    message's recipients.
    """
    options = project.read_with_fallbacks()
    channels = {
        "signal": signals.attention_changed.has_listeners() and send_signal,
        **{f"mail to {address}": partial(send_mail, address) for address in options.alert_emails},
        "webhook": options.alert_webhook_url and send_to_webhook,
    }
    return {name: send for name, send in channels.items() if callable(send)}


def describe_error(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"


def send_signal(alert: Alert) -> None:
    for _receiver, response in signals.attention_changed.send_robust(None, **alert._asdict()):
        if isinstance(response, Exception):
            raise response


def send_mail(address: str, alert: Alert) -> None:
    subject = f"{settings.EMAIL_SUBJECT_PREFIX}{wording.build_subject(alert)}"
    send_without_queue(EmailMessage(subject, wording.build_text(alert), settings.SERVER_EMAIL, [address]))


def send_to_webhook(alert: Alert) -> None:
    """Slack and Mattermost show `text`, and ignore the other keys."""
    lists = {"began": [*map(_describe, alert.began)], "ended": [*map(_describe, alert.ended)]}
    body = {"text": wording.build_chat_text(alert), **alert._asdict(), **lists}
    url = project.read_with_fallbacks().alert_webhook_url
    web.request(url, json.dumps(body | _keys_for_service(urlsplit(url).path.rstrip("/"), alert)).encode())


def _keys_for_service(path: str, alert: Alert) -> dict[str, object]:
    """Return the keys that Discord or a workflow of Teams needs. Their hosts vary, but their paths do not."""
    if re.search(r"/api(/v\d+)?/webhooks/\d+/[^/]+$", path):
        return {"content": wording.build_chat_text(alert, "[{label}](<{url}>)"), "allowed_mentions": {"parse": []}}
    if re.search(r"/workflows/[^/]+/triggers/[^/]+/paths/invoke$", path):
        card = {"contentType": "application/vnd.microsoft.card.adaptive", "content": wording.build_card(alert)}
        return {"type": "message", "attachments": [card]}
    return {}


def _describe(incident: Incident) -> dict[str, object]:
    fields = incident.to_json()
    del fields["sentence"], fields["ending"]
    return fields | {"message": incident.message, "resolution": incident.resolution}
