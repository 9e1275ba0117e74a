"""The text of an alert, in the language of `LANGUAGE_CODE`.

An alert names functions, queues, schedules, limits and workers, and quotes the reason for a pause. It never contains
arguments, limit keys or errors, so there is nothing for `REDACT` to hide.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from django.apps import apps
from django.conf import settings
from django.urls import get_script_prefix
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.alerts.incidents import LEVELS, Alert, Incident
from django_dhara.conf import project
from django_dhara.humanize import NAME_BEGINS, NAME_ENDS, format_duration, isolate_name, strip_isolates, truncate_name
from django_dhara.tasks.backends import database_aliases
from django_dhara.telemetry import log_lines

if TYPE_CHECKING:
    from django_dhara.stats.attention_items import AttentionItem, Kind

#: The maximum number of problems that a text lists as begun, and as ended.
MAX_LISTED = 15

#: What to do about each kind of problem. Some descriptions say that themselves.
REMEDIES: dict[Kind, Callable[[], str]] = {
    "no_workers": lambda: _("Start workers. Their log says why they stopped."),
    "not_rescued": lambda: _("Start a worker without --no-reap."),
    "unserved": lambda: _("Check the workers' --queues and --exclude-queues."),
    "held_unserved": lambda: _("Check the workers' --queues and --exclude-queues."),
    "behind": lambda: _("Add workers, or look for slow functions on the queue's page."),
    "failing": lambda: _("Read the errors of its tasks."),
    "dead": lambda: _("Fix the cause, and retry them."),
    "warned": lambda: _("Read the warnings, and check the work of these tasks."),
    "late": lambda: _("Check its host. Other workers take over its tasks."),
    "lost": lambda: _("Check its host. Other workers take over its tasks."),
    "unhealthy": lambda: _("The reason is in the worker's log."),
    "snapshot": lambda: _("End the transaction, or drop the replication slot if it is not needed."),
    "suspects": lambda: _("Investigate any task that is listed repeatedly."),
    "paused": lambda: _("Resume it if the pause is no longer needed."),
    "pause_forgotten": lambda: _("Resume it if the pause is no longer needed."),
    "limit_paused": lambda: _("Resume it if the pause is no longer needed."),
    "keys_paused": lambda: _("Resume it if the pause is no longer needed."),
    "schedule_late": str,
    "schedule_skipping": str,
    "schedule_dead": str,
    "schedule_missed": str,
    "limit_unknown": str,
    "line_behind": str,
    "upstream_dead": str,
    "unheard": str,
    "retries": str,
}
#: These problems also end when they are merely old, so their all-clear must not suggest that they were fixed.
_END_NOTES: dict[str, Callable[[], str]] = {
    "dead": lambda: _("The tasks were retried or deleted, or died more than an hour ago."),
    "failing": lambda: _("It works again, or has not failed for an hour."),
    "warned": lambda: _("The warnings are more than an hour old, or their tasks were deleted."),
    "schedule_missed": lambda: _("It has run since, was paused or deleted, or the slot was dropped over a day ago."),
    "behind": lambda: _("The queue has caught up, or was paused."),
    "lost": lambda: _("The worker is back, or has been gone for an hour."),
}


def find_url(database: str, item: AttentionItem | None = None) -> str:
    """Return the URL of the page for a problem. The default is the overview. Without an admin, return ""."""
    if not (apps.is_installed("django.contrib.admin") and getattr(settings, "ROOT_URLCONF", None)):
        return ""
    from django_dhara.admin.links import Links

    try:
        links = Links.of_database(database)
        path = (item and links.of(item)[0]) or links.overview()
    except Exception as error:  # noqa: BLE001 - the project's URLconf can raise anything when it is imported
        log_lines.ALERT_FAILED.log_throttled("link", channel="link", reason=repr(error))
        return ""
    site = project.read_with_fallbacks().alert_site_url
    return f"{site.rstrip('/')}/{path.removeprefix(get_script_prefix())}" if site and path else path


def build_subject(alert: Alert) -> str:
    if len(incidents := [*alert.began, *alert.ended]) > 1:
        return strip_isolates(_headline(alert))
    return f"{_label(incidents[0])}: {truncate_name(incidents[0].message, 120)} ({strip_isolates(_origin(alert))})"


def build_text(alert: Alert) -> str:
    """Return the alert as plain text."""
    return strip_isolates("\n\n".join(f"{text}\n{url}".strip() for text, url in _paragraphs(alert))) + "\n"


def build_chat_text(alert: Alert) -> str:
    """Return the alert in the markup that Slack and Mattermost have in common."""
    return "\n• ".join(f"{_protect_names(text)} {_chat_link(url)}".strip() for text, url in _paragraphs(alert))


def _chat_link(url: str) -> str:
    label = _("Open in the admin")
    return f"<{url}|{label}>" if "://" in url else url


#: Characters that would end a code span, or begin a link or a mention. The two programs differ on escapes within a
#: span, so they are replaced by similar characters.
_LOOKALIKES = str.maketrans("`<>", "\u02cb\u2039\u203a")


def _protect_names(text: str) -> str:
    return re.sub(f"{NAME_BEGINS}(.*?){NAME_ENDS}", lambda name: f"`{name[1].translate(_LOOKALIKES) or ' '}`", text)


def _paragraphs(alert: Alert) -> Iterator[tuple[str, str]]:
    """Yield the text and the URL of each paragraph."""
    yield _headline(alert), ""
    for incidents in (alert.began, alert.ended):
        for incident in sorted(incidents, key=lambda each: LEVELS.index(each.level))[:MAX_LISTED]:
            advice = _END_NOTES.get(incident.kind, str)() if incident.ended_at else incident.remedy
            yield f"{_label(incident)}: {incident.sentence} {advice}".strip(), incident.url
        if (more := len(incidents) - MAX_LISTED) > 0:
            text = ngettext("%s more problem is not listed.", "%s more problems are not listed.", more)
            yield text % more, find_url(alert.database)


def _headline(alert: Alert) -> str:
    began, ended = len(alert.began), len(alert.ended)
    parts = [
        began and ngettext("%s problem needs attention", "%s problems need attention", began) % began,
        ended and ngettext("%s problem has ended", "%s problems have ended", ended) % ended,
    ]
    return f"{_origin(alert)}: {', '.join(part for part in parts if part)}"


def _origin(alert: Alert) -> str:
    """Name the site and the database, since several may report to the same people."""
    host = urlsplit(project.read_with_fallbacks().alert_site_url).hostname
    origin = _("Task queue of %s") % isolate_name(host) if host else _("Task queue")
    return f"{origin}, {isolate_name(alert.database)}" if len(database_aliases()) > 1 else origin


def _label(incident: Incident) -> str:
    if incident.ended_at:
        return _("Ended after %s. The problem was") % format_duration(
            (incident.ended_at - incident.began_at).total_seconds()
        )
    return {"critical": _("Critical"), "warning": _("Warning")}.get(incident.level) or _("Note")
