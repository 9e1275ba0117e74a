"""The text of an alert, in the language of `LANGUAGE_CODE`.

An alert names functions, queues, schedules, limits, workers and error classes, and quotes the reason for a pause. It
never contains arguments, limit keys or error messages, so there is nothing for `REDACT` to hide.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from django.apps import apps
from django.conf import settings
from django.urls import get_script_prefix
from django.utils import timezone
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.admin_urls import AdminUrls
from django_dhara.alerts.incidents import LEVELS, Alert, Incident
from django_dhara.conf import project
from django_dhara.humanize import NAME_BEGINS, NAME_ENDS, format_duration, isolate_name, strip_isolates, truncate_name
from django_dhara.tasks.backends import database_aliases
from django_dhara.telemetry import log_lines

if TYPE_CHECKING:
    from django_dhara.stats.attention_items import AttentionItem

#: The maximum number of problems that a text lists as begun, and as ended.
MAX_LISTED = 15
#: Discord refuses a longer message.
MAX_CHAT_LENGTH = 2000


def find_url(database: str, item: AttentionItem | None = None) -> str:
    """Return the URL of the page for a problem. The default is the overview. Without an admin, return ""."""
    if not (apps.is_installed("django.contrib.admin") and getattr(settings, "ROOT_URLCONF", None)):
        return ""
    try:
        urls = AdminUrls(database)
        path = (item and urls.of(item)[0]) or urls.overview()
    except Exception as error:  # noqa: BLE001 - the project's URLconf can raise anything when it is imported
        log_lines.ALERT_FAILED.log_throttled("link", channel="link", reason=repr(error))
        return ""
    site = project.read_with_fallbacks().alert_site_url
    return f"{site.rstrip('/')}/{path.removeprefix(get_script_prefix())}" if site and path else path


def build_subject(alert: Alert) -> str:
    """Name the most severe problem, and count the others."""
    first, *others = _by_level(alert.began or alert.ended)
    resolved = len(alert.ended) if alert.began else 0
    notes = [others and _("and %s more") % len(others), resolved and _("%s resolved") % resolved, _origin(alert)]
    summary = truncate_name(strip_isolates(_summary(first)), 140)
    return strip_isolates(f"{summary} ({'; '.join(note for note in notes if note)})")


def build_text(alert: Alert) -> str:
    """Return the alert as plain text."""
    return strip_isolates("\n\n".join(f"{text}\n{url}".strip() for text, url in _paragraphs(alert))) + "\n"


def build_chat_text(alert: Alert, link: str = "<{url}|{label}>") -> str:
    """Return the alert in the markup that Slack, Mattermost and Discord have in common. `link` formats a link.

    To fit into a message, the least severe problems first lose their advice and links, and are then only counted.
    """
    sizes = [(MAX_LISTED, detailed) for detailed in range(MAX_LISTED, 0, -1)]
    for listed, detailed in sizes + [(listed, 0) for listed in range(MAX_LISTED, -1, -1)]:
        paragraphs = _paragraphs(alert, listed, detailed)
        message = "\n• ".join(f"{_protect_names(text)} {_chat_link(link, url)}".strip() for text, url in paragraphs)
        if len(message.encode("utf-16-le")) // 2 <= MAX_CHAT_LENGTH:  # an emoji may count twice
            break
    return message


def _chat_link(link: str, url: str) -> str:
    return link.format(url=url, label=_("Open in the admin")) if "://" in url else url


def build_card(alert: Alert) -> dict[str, Any]:
    """Return the alert as an Adaptive Card. Unlike a `TextBlock`, a `TextRun` does not read names as Markdown."""
    blocks = []
    for text, url in _paragraphs(alert, MAX_LISTED // 2):  # Teams takes about 28 kB
        runs: list[dict[str, Any]] = [{"type": "TextRun", "text": strip_isolates(text).replace("\n", " ") + " "}]
        if "://" in url:
            action = {"type": "Action.OpenUrl", "url": url}
            runs.append({"type": "TextRun", "text": _("Open in the admin"), "selectAction": action})
        blocks.append({"type": "RichTextBlock", "inlines": runs})
    return {"type": "AdaptiveCard", "version": "1.2", "body": blocks}


#: Characters that would end a code span, or begin a link or a mention. The two programs differ on escapes within a
#: span, so they are replaced by similar characters.
_LOOKALIKES = str.maketrans("`<>", "\u02cb\u2039\u203a")


def _protect_names(text: str) -> str:
    return re.sub(f"{NAME_BEGINS}(.*?){NAME_ENDS}", lambda name: f"`{name[1].translate(_LOOKALIKES) or ' '}`", text)


def _paragraphs(alert: Alert, listed: int = MAX_LISTED, detailed: int = MAX_LISTED) -> Iterator[tuple[str, str]]:
    """Yield the text and the URL of each paragraph. Only the first `detailed` of each list have advice and a URL."""
    yield _headline(alert), find_url(alert.database) if detailed < MAX_LISTED else ""
    for incidents in (alert.began, alert.ended):
        for index, incident in enumerate(_by_level(incidents)[:listed]):
            text = f"{_summary(incident)}\n{_details(incident)}"
            advice = "" if incident.ended_at else incident.remedy
            yield (f"{text} {advice}".strip(), incident.url) if index < detailed else (text, "")
        if (more := len(incidents) - listed) > 0:
            text = ngettext("%s more problem is not listed.", "%s more problems are not listed.", more) % more
            yield text if incidents is alert.began else _("Resolved: %s") % text, find_url(alert.database)


def _by_level(incidents: list[Incident]) -> list[Incident]:
    return sorted(incidents, key=lambda each: LEVELS.index(each.level))


def _headline(alert: Alert) -> str:
    """A phone's notification shows little more than this line, so it names what the problems are about."""
    parts = []
    if count := len(alert.began):
        text = ngettext("%s problem needs attention", "%s problems need attention", count)
        parts.append(text % count + _list_subjects(alert.began))
    if count := len(alert.ended):
        text = ngettext("%s problem is resolved", "%s problems are resolved", count)
        parts.append(text % count + _list_subjects(alert.ended))
    return f"{_origin(alert)}: {', '.join(parts)}"


def _list_subjects(incidents: list[Incident]) -> str:
    names: dict[str, None] = {}
    for each in _by_level(incidents):
        marked = re.search(f"{NAME_BEGINS}(.*?){NAME_ENDS}", each.sentence)
        if name := each.function.rpartition(".")[2] or (marked and marked[1]):
            names[isolate_name(truncate_name(name, 40))] = None
    text = ", ".join(list(names)[:3])
    text = _("%s and others") % text if len(names) > 3 else text
    return text and f" ({text})"


def _origin(alert: Alert) -> str:
    """Name the site and the database, since several may report to the same people."""
    host = urlsplit(project.read_with_fallbacks().alert_site_url).hostname
    origin = _("Task queue of %s") % isolate_name(host) if host else _("Task queue")
    return f"{origin}, {isolate_name(alert.database)}" if len(database_aliases()) > 1 else origin


def _summary(incident: Incident) -> str:
    if incident.ended_at:
        return _("Resolved: %s") % (incident.ending or _("This is no longer reported: %s") % incident.sentence)
    label = {"critical": _("Critical"), "warning": _("Warning")}.get(incident.level) or _("Note")
    return f"{label}: {incident.sentence}"


def _details(incident: Incident) -> str:
    since = incident.since or incident.began_at
    if incident.ended_at:
        span = format_duration(max(round(incident.ended_at.timestamp() - since.timestamp()), 1))
        return _("Began %(time)s, lasted %(span)s.") % {"time": _format_time(since), "span": span}
    text = _("Began %s.") % _format_time(since)
    error = isolate_name(incident.error_class.removeprefix("builtins."))
    if incident.is_worse:
        text += " " + (_("New error: %s.") % error if incident.error_class else _("It has now become critical."))
    elif incident.error_class and incident.error_classes != (incident.error_class,):
        text += " " + _("Last error: %s.") % error
    return text


def _format_time(when: datetime) -> str:
    return f"{when.astimezone(timezone.get_default_timezone()):%Y-%m-%d %H:%M %Z}"
