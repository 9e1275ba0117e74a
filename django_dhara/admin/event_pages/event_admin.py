"""Admin views for events: the topic list, and a topic's page with its events."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, ClassVar

from django.contrib.admin.utils import quote, unquote
from django.http import HttpRequest, HttpResponse
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.admin import databases, links
from django_dhara.admin.event_pages import event_data
from django_dhara.admin.event_pages.changes import MAX_REPLAYED, Replay, ReplayForm, timeout_message
from django_dhara.admin.event_pages.event_data import MAX_COUNTED, MAX_TASKS_SHOWN, TopicRow
from django_dhara.admin.lists import CappedPaginator, MemoryList
from django_dhara.admin.queue_pages import history
from django_dhara.admin.readonly import TIMEOUT_SECONDS, DetailAdmin
from django_dhara.admin.registration import PAGES, replace_stand_in
from django_dhara.admin.schedule_pages.profile import task_badge
from django_dhara.admin.text import NAME_LENGTH, exact_time, format_name, indent_json, relative_time_html, visible
from django_dhara.humanize import format_capped_count, format_number, truncate_name
from django_dhara.models import Event
from django_dhara.tasks import registry

#: The number of events per page, and the maximum length of an event's arguments in the collapsed and expanded views.
EVENTS_PER_PAGE, COLLAPSED_LENGTH, EXPANDED_LENGTH = 50, 80, 5000


class EventAdmin(DetailAdmin):
    """The admin for topics. Topics have no table: a topic is just a name used by events and subscriptions."""

    names = PAGES[Event].names
    routed_actions: ClassVar = {"replay": Replay}
    missing = gettext_lazy("Topic %s does not exist.")

    def changelist_view(self, request: HttpRequest, extra_context: Any = None) -> HttpResponse:
        """Show the list of topics. POST requests are not allowed."""
        self.check_read_access(request)
        alias = databases.selected_alias(request)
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
        context = {
            "title": _("Events"),
            "cl": topics,
            "now": now,
            "problem": visible(subscriptions.problem),
            "rows": [self._topic_row(row, now) for row in topics.result_list],
            "is_slow": timed_out,
            "has_backends": len({row.backend for row in rows}) > 1,
        }
        return self.render_page(request, "admin/dhara/event/list.html", {**context, **(extra_context or {})})

    def _topic_row(self, row: TopicRow, now: Any) -> dict[str, Any]:
        return {
            "topic": links.link_or_text(self.object_url(quote(row.key)), format_name(row.name, NAME_LENGTH)),
            "backend": format_name(row.backend),
            "last": relative_time_html(row.last_at, now),
            "day": format_capped_count(row.day, MAX_COUNTED),
            "subscribers": [format_name(path) for path in row.subscribers[:MAX_TASKS_SHOWN]],
            "more": format_number(len(row.subscribers) - MAX_TASKS_SHOWN) if row.subscribers[MAX_TASKS_SHOWN:] else "",
        }

    def detail_view(self, request: HttpRequest, object_id: str, extra_context: Any) -> HttpResponse:
        """Show a topic with its subscribers and events."""
        location = event_data.locate_topic(unquote(object_id), databases.selected_alias(request))
        if location is None:
            return self.redirect_with_warning(request, self.missing_message(unquote(object_id)))
        try:
            with databases.time_limit(location[0], TIMEOUT_SECONDS):
                context = self._topic_context(request, unquote(object_id), *location)
        except databases.TooSlow:
            return self.redirect_with_warning(request, timeout_message(location[2]))
        return self.render_page(request, "admin/dhara/event/page.html", {**context, **extra_context})

    def _topic_context(self, request: HttpRequest, key: str, alias: str, backend: str, topic: str) -> dict[str, Any]:
        subscriptions, now = event_data.load_subscriptions(), databases.now(alias)
        subscribers = subscriptions.of.get(topic, [])
        page = CappedPaginator(event_data.events(alias, backend, topic), EVENTS_PER_PAGE).get_page(request.GET.get("p"))
        rows = list(page)
        has_arguments = any(event.text is not None for event in rows)
        can_replay = has_arguments and bool(subscribers) and self.offers(request, "replay")
        site = self.admin_site.name if request.user.has_perm("dhara.view_task") else None
        return {
            "title": visible(topic),
            "database": alias,
            "now": now,
            "problem": visible(subscriptions.problem),
            "subscribers": [self._subscriber_row(path, alias, site) for path in subscribers],
            "backend": format_name(backend),
            "is_kept": has_arguments,
            "form": ReplayForm(subscribers) if can_replay else None,
            "replay": self.object_url(quote(key), "replay"),
            "max_replayed": format_number(MAX_REPLAYED),
            "page": page,
            "events": [*_format_events(alias, rows, subscribers, now, site)],
            "entries": [*history.log_rows(Event, key, now)],
        }

    def _subscriber_row(self, path: str, alias: str, site: str | None) -> tuple[SafeString | str, str]:
        """Return the subscriber's name, linked to a list of its tasks, and the name of the subscriber's queue."""
        url = links.task_list_url(site, alias, function=path)
        return links.link_or_text(url, format_name(path)), visible(getattr(registry.known(path), "queue_name", ""))


def _format_events(
    alias: str, rows: list[Any], subscribers: Iterable[str], now: Any, site: str | None
) -> Iterator[dict[str, Any]]:
    """Format events for the template."""
    tasks = event_data.load_started_tasks(alias, rows)
    for event in rows:
        arguments = event_data.redacted_arguments(event, subscribers)
        body = indent_json(event_data.extract_kwargs(arguments.text), EXPANDED_LENGTH)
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
            "parent": _parent_link(site, event.parent_id),
        }


def _parent_link(site: str | None, id_: Any) -> SafeString | str:
    """Return a link to the task that published the event, or an empty string."""
    url = links.admin_url(site, "task_change", id_) if site and id_ else ""
    return format_html('<a href="{}">{}</a>', url, _("by a task")) if url else ""


replace_stand_in(Event, EventAdmin)
