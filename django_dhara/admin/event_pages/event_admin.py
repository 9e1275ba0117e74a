"""Admin views for events: the topic list, and a topic's page with its events."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, ClassVar

from django.contrib.admin.utils import quote
from django.http import HttpRequest
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.admin import audit, databases, links
from django_dhara.admin.actions.action import Refusal
from django_dhara.admin.event_pages import event_data
from django_dhara.admin.event_pages.changes import MAX_REPLAYED, Replay, ReplayForm, timeout_message
from django_dhara.admin.event_pages.event_data import MAX_COUNTED, MAX_TASKS_SHOWN, TopicRow
from django_dhara.admin.lists import CappedPaginator, MemoryList
from django_dhara.admin.queue_pages.queue_data import Location, make_key
from django_dhara.admin.readonly import TIMEOUT_SECONDS, NamedAdmin
from django_dhara.admin.registration import replace_stand_in
from django_dhara.admin.schedule_pages.profile import task_badge
from django_dhara.admin.text import NAME_LENGTH, exact_time, format_name, indent_json, relative_time_html, visible
from django_dhara.humanize import format_capped_count, format_number, truncate_name
from django_dhara.models import Event
from django_dhara.tasks import registry

#: The number of events per page, and the maximum length of an event's arguments in the collapsed and expanded views.
EVENTS_PER_PAGE, COLLAPSED_LENGTH, EXPANDED_LENGTH = 50, 80, 5000


class EventAdmin(NamedAdmin):
    """The admin for topics. Topics have no table: a topic is just a name used by events and subscriptions."""

    change_list_template = "admin/dhara/event/list.html"
    change_form_template = "admin/dhara/event/page.html"
    routed_actions: ClassVar = {"replay": Replay}
    missing = gettext_lazy("Topic %s does not exist.")

    def list_context(self, request: HttpRequest, alias: str) -> dict[str, Any]:
        subscriptions = event_data.load_subscriptions()
        now = databases.now(alias)
        try:
            with databases.time_limit(alias, TIMEOUT_SECONDS):
                rows, timed_out = event_data.topic_rows(alias, subscriptions), False
        except databases.TooSlow:
            rows, timed_out = [], True
        topics = MemoryList(
            request,
            self.opts,
            rows,
            text_of=lambda row: " ".join([row.name, *row.subscribers]),
            placeholder=_("Search by topic or subscriber."),
            statuses={"unheard": (_("No subscribers"), lambda row: not row.subscribers)},
        )
        return {
            "title": _("Events"),
            "cl": topics,
            "now": now,
            "problem": visible(subscriptions.problem),
            "rows": [self._topic_row(row, now) for row in topics.result_list],
            "is_slow": timed_out,
            "has_backends": len({row.backend for row in rows}) > 1,
        }

    def _topic_row(self, row: TopicRow, now: Any) -> dict[str, Any]:
        return {
            "topic": links.link_or_text(self.object_url(quote(row.key)), format_name(row.name, NAME_LENGTH)),
            "backend": format_name(row.backend),
            "last": relative_time_html(row.last_at, now),
            "day": format_capped_count(row.day, MAX_COUNTED),
            "subscribers": [format_name(path) for path in row.subscribers[:MAX_TASKS_SHOWN]],
            "more": format_number(len(row.subscribers) - MAX_TASKS_SHOWN) if row.subscribers[MAX_TASKS_SHOWN:] else "",
        }

    def detail_context(self, request: HttpRequest, location: Location) -> dict[str, Any]:
        try:
            with databases.time_limit(location.database, TIMEOUT_SECONDS):
                return self._topic_context(request, *location)
        except databases.TooSlow:
            raise Refusal(timeout_message(location.name)) from None

    def _topic_context(self, request: HttpRequest, alias: str, backend: str, topic: str) -> dict[str, Any]:
        subscriptions, now = event_data.load_subscriptions(), databases.now(alias)
        subscribers, key = subscriptions.of.get(topic, []), make_key(backend, topic)
        page = CappedPaginator(event_data.events(alias, backend, topic), EVENTS_PER_PAGE).get_page(request.GET.get("p"))
        rows = list(page)
        has_arguments = any(event.text is not None for event in rows)
        can_replay = has_arguments and bool(subscribers) and self.offers(request, "replay")
        return {
            "title": visible(topic),
            "database": alias,
            "now": now,
            "problem": visible(subscriptions.problem),
            "subscribers": [self._subscriber_row(path, alias) for path in subscribers],
            "is_kept": has_arguments,
            "form": ReplayForm(subscribers) if can_replay else None,
            "replay": self.object_url(quote(key), "replay"),
            "max_replayed": format_number(MAX_REPLAYED),
            "page": page,
            "events": [*_format_events(alias, rows, subscribers, now, self.admin_site.name)],
            "entries": audit.log_rows(Event, key, now),
        }

    def _subscriber_row(self, path: str, alias: str) -> tuple[SafeString | str, str]:
        url = links.task_list_url(self.admin_site.name, alias, function=path)
        return links.link_or_text(url, format_name(path)), visible(getattr(registry.known(path), "queue_name", ""))


def _format_events(
    alias: str, rows: list[Any], subscribers: Iterable[str], now: Any, site: str
) -> Iterator[dict[str, Any]]:
    tasks = event_data.load_started_tasks(alias, rows)
    for event in rows:
        arguments = event_data.redacted_arguments(event, subscribers)
        body = indent_json(event_data.extract_kwargs(arguments.text), EXPANDED_LENGTH)
        parent_url = links.admin_url(site, "task_change", event.parent_id)
        yield {
            "when": relative_time_html(event.published_at, now),
            "exact": exact_time(event.published_at),
            "tasks": [
                (
                    task_badge(site, tasks[id_]) if id_ in tasks else _("deleted"),
                    format_name(path.rpartition(".")[2]),
                    visible(path),
                )
                for path, id_ in event_data.subscriber_task_ids(event)
            ],
            "more": format_number(len(event.tasks) - MAX_TASKS_SHOWN) if len(event.tasks) > MAX_TASKS_SHOWN else "",
            "is_kept": event.text is not None,
            "is_hidden": arguments.is_hidden,
            "summary": truncate_name(" ".join(body.split()), COLLAPSED_LENGTH),
            "body": body,
            "parent": links.link_or_text(parent_url, _("by a task")) if event.parent_id else "",
        }


replace_stand_in(Event, EventAdmin)
