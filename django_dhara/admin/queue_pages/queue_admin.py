"""Admin views for queues: the list and the detail page."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from functools import partial
from typing import Any, ClassVar, NamedTuple
from urllib.parse import quote as url_quote

from django.contrib.admin.utils import quote, unquote
from django.http import HttpRequest, HttpResponse
from django.utils.functional import cached_property
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_dhara import stats
from django_dhara.admin import audit, databases, links
from django_dhara.admin.drawing.charts import HATCH
from django_dhara.admin.lists import MemoryList
from django_dhara.admin.queue_pages import changes, history, queue_data
from django_dhara.admin.queue_pages.queue_data import RECENT_POINTS, QueueData, QueueRow
from django_dhara.admin.readonly import DetailAdmin
from django_dhara.admin.registration import PAGES, replace_stand_in
from django_dhara.admin.text import (
    NAME_LENGTH,
    age_html,
    colored_label,
    format_name,
    no_worker_message,
    visible,
    worker_name,
)
from django_dhara.humanize import NO_BREAK, format_number, format_rate, format_short_time
from django_dhara.models import Queue
from django_dhara.search.state_words import Pending, state_label
from django_dhara.states import State
from django_dhara.stats import RANGES, Tally
from django_dhara.stats.collected import format_total
from django_dhara.stats.current import count_not_due
from django_dhara.stats.overview_data import load_section

#: The maximum number of functions and workers on a queue's page.
MAX_FUNCTIONS, MAX_WORKERS = 50, 50

#: The query parameters that filter the task list when a user clicks a task count.
_READY = {"is": "ready"}


class QueueAdmin(DetailAdmin):
    """The admin for queues. A queue is just a name stored on each task, so most queues have no row in `dhara_queue`."""

    names = PAGES[Queue].names
    routed_actions: ClassVar = {"pause": changes.Pause, "resume": changes.Resume}
    missing = gettext_lazy("Queue %s does not exist.")

    def changelist_view(self, request: HttpRequest, extra_context: Any = None) -> HttpResponse:
        """Show the list of queues. POST requests are not allowed."""
        self.check_read_access(request)
        alias = databases.selected_alias(request)
        queues = queue_data.load_queues(alias)
        statuses = {
            "trouble": (_("Needs attention"), lambda row: row.is_unserved or row.is_behind(queues.now)),
            "paused": (_("Paused"), lambda row: row.paused_at),
        }
        listed = MemoryList(request, self.opts, queues.rows, text_of=lambda row: row.queue, statuses=statuses)
        context = {
            "title": _("Queues"),
            "cl": listed,
            "now": queues.now,
            "backlog": queues,
            "rows": [self._format_queue(request, queues, row) for row in listed.result_list],
            "paused": [self._format_queue(request, queues, row) for row in queues.paused],
            "unserved": [self._format_queue(request, queues, row) for row in queues.unserved],
            "has_backends": len({row.backend for row in queues.rows}) > 1,
            **(extra_context or {}),
        }
        return self.render_page(request, "admin/dhara/queue/list.html", context)

    def detail_view(self, request: HttpRequest, object_id: str, extra_context: Any) -> HttpResponse:
        """Show the detail page of a queue."""
        key = unquote(object_id)
        queues, row = queue_data.find_queue(queue_data.database_for_key(key, databases.selected_alias(request)), key)
        if row is None:
            return self.redirect_with_warning(request, self.missing_message(key))
        context = {
            "title": visible(row.queue),
            "database": queues.database,
            "queue": self._format_queue(request, queues, row),
            "charts": history.last_hour_charts(row.points, queues.now),
            "hatch": HATCH,
            "functions": self._function_rows(queues, row),
            "is_slow": queues.slow,
            "entries": [*history.log_rows(Queue, row.key, queues.now)],
            **extra_context,
        }
        return self.render_page(request, "admin/dhara/queue/page.html", context)

    def _format_queue(self, request: HttpRequest, queues: QueueData, row: QueueRow) -> FormattedQueue:
        tasks_url = links.admin_url(self.admin_site.name, "task_changelist")
        return FormattedQueue(
            row,
            queues.now,
            site=self.admin_site.name,
            address=self._queue_url(queues, row),
            button=self._queue_url(queues, row, "resume" if row.paused_at else "pause")
            if self.offers(request, "pause")
            else "",
            tasks=tasks_url,
            database=queues.database,
        )

    def _function_rows(self, queues: QueueData, row: QueueRow) -> list[dict[str, Any]]:
        """Return the functions that ran in the last hour, most frequent first."""
        site, alias = self.admin_site.name, queues.database
        read_totals = partial(stats.totals, alias, row.backend, RANGES["1h"], "function", queue=row.queue)
        totals = load_section(queues.slow, "functions", read_totals) or {}
        return [
            {
                "name": format_name(function),
                "address": links.task_list_url(site, alias, queue=row.queue, function=function),
                "runs": format_number(tally.runs),
                "failed": format_number(tally.failed),
                "times": _format_percentiles(tally.run_time, (0.5, 0.95)),
            }
            for function, tally in sorted(totals.items(), key=lambda pair: -pair[1].runs)[:MAX_FUNCTIONS]
        ]

    def _queue_url(self, queues: QueueData, row: QueueRow, view: str = "change") -> str:
        """Return the URL of a queue's page or button. Add the database alias if the queue's backend is not in TASKS.

        For all other queues, the database can be looked up from the backend.
        """
        query = {} if queue_data.database_for_backend(row.backend) else {databases.PARAMETER: queues.database}
        return links.with_query(self.object_url(quote(row.key), view), query)


class FormattedQueue:
    """A queue, formatted for the templates."""

    def __init__(
        self, row: QueueRow, now: datetime, *, site: str, address: str, button: str, tasks: str, database: str
    ) -> None:
        self.row, self.now, self.address, self.button = row, now, address, button
        self._query = {"queue": row.queue, **databases.query_params(database)}
        self._query |= links.backend_params(database, row.backend)
        self.verb = "resume" if row.paused_at else "pause"
        self._site, self._tasks_url = site, tasks

    @property
    def id(self) -> str:
        """The HTML id of the queue's table row.

        The id is stable, so that an automatic refresh cannot reuse the row for a different queue just as the user
        clicks a button in it.
        """
        return f"dhara-{url_quote(self.row.key)}"

    @property
    def name(self) -> SafeString:
        return format_name(self.row.queue, NAME_LENGTH)

    @property
    def backend(self) -> SafeString:
        return format_name(self.row.backend)

    @property
    def badge(self) -> SafeString:
        if self.row.paused_at:
            return colored_label("pending", "‖", _("Paused"))
        if not self.row.is_known:
            return colored_label("canceled", "?", _("Unknown"))
        if not self.row.servers:
            return colored_label("dead" if self.row.is_unserved else "canceled", "!", _("Not served"))
        if self.row.is_behind(self.now):
            return colored_label("dead", "▾", _("Behind"))
        return colored_label("completed", "✓", _("Active"))

    @property
    def row_css_class(self) -> str:
        """The CSS class that highlights the row if the queue has no worker or is falling behind."""
        return "dhara-troubled" if self.row.is_unserved or self.row.is_behind(self.now) else ""

    @property
    def pause_summary(self) -> SafeString | str:
        """How long the queue has been paused, and by whom."""
        return audit.format_pause(self.row.paused_at, self.now, self.row.paused_by) if self.row.paused_at else ""

    @property
    def status_sentences(self) -> Iterator[SafeString | str]:
        """Sentences that describe the queue's status."""
        row = self.row
        if row.paused_at:
            yield format_html(
                _(
                    "This queue has been paused for {}, so workers are not claiming its tasks. Tasks that are already "
                    "running continue to their end or their next step, and new tasks can still be enqueued."
                ),
                self.pause_summary,
            )
        if row.is_behind(self.now):
            yield format_html(_("This queue is behind: its oldest ready task has been waiting for {}."), self.oldest)
        if row.servers:
            count = len(row.servers)
            yield ngettext("%s live worker serves this queue.", "%s live workers serve this queue.", count) % count
        elif row.is_known:
            yield no_worker_message()
        if row.held.suspects:
            message = ngettext(
                "%s task in this queue was running when its worker died. It will be retried in isolation.",
                "%s tasks in this queue were running when their worker died. They will be retried in isolation.",
                row.held.suspects,
            )
            yield message % format_number(row.held.suspects)

    @property
    def workers(self) -> list[tuple[SafeString, str]]:
        """The name and slot usage of each worker that serves the queue."""
        return [
            (
                worker_name(worker, links.admin_url(self._site, "worker_change", worker.id)),
                f"{worker.busy}/{worker.concurrency}",
            )
            for worker in self.row.servers[:MAX_WORKERS]
        ]

    @property
    def ready(self) -> SafeString | str:
        suspects = self.row.held.suspects
        filters = {**_READY, "q": "-is:suspect"} if suspects else _READY
        text = self._count_link(self.row.ready, is_capped=self._is_capped, **filters)
        if not suspects:
            return text
        title = _("These tasks were running when their worker died. They will be retried in isolation.")
        return format_html('{} <small title="{}">+{}</small>', text, title, format_number(suspects))

    @property
    def not_due(self) -> list[tuple[str, SafeString | str]]:
        """The label and number of the scheduled tasks, and of whatever else is waiting for its time."""
        collected = format_total([self.row.waiting.collected] if self.row.waiting else [])
        counts = [
            (state_label(state), self._count_link(count, is_capped=is_capped, state=state))
            for state, (count, is_capped) in count_not_due([self.row.waiting] if self.row.waiting else []).items()
            if count or state == Pending.SCHEDULED
        ]
        return [*counts, (_("Collected values"), collected)] if collected else counts

    @property
    def held(self) -> SafeString | str:
        backlog = self.row.waiting or stats.QueueBacklog("", "")
        return self._count_link(backlog.shown_as_held, is_capped=backlog.is_held_capped, **{"is": "held"})

    @property
    def running(self) -> SafeString | str:
        return self._count_link(self.row.held.running, state=State.RUNNING)

    @property
    def dead(self) -> SafeString | str:
        """A link to the queue's dead tasks. The link has no count, because counting would scan every dead task."""
        return self._task_list_link(_("Dead tasks"), state=State.DEAD)

    @property
    def _is_capped(self) -> bool:
        return bool(self.row.waiting and self.row.waiting.is_capped)

    def _count_link(self, count: int, *, is_capped: bool = False, **filters: str) -> SafeString | str:
        text = f"{format_number(count)}+" if is_capped and count else format_number(count)
        return self._task_list_link(text, **filters) if count else text

    def _task_list_link(self, text: str, **filters: str) -> SafeString | str:
        """Return a link to the queue's tasks, with additional `filters` as query parameters."""
        return links.link_or_text(links.with_query(self._tasks_url, filters | self._query), text)

    @property
    def oldest(self) -> SafeString | str:
        """How long the queue's oldest ready task has been waiting."""
        return age_html(self.row.ready_since, self.now) if self.row.ready_since else "–"

    @cached_property
    def recent(self) -> PeriodStats:
        return PeriodStats(*self.row.recent_totals(RECENT_POINTS))

    @cached_property
    def hour(self) -> PeriodStats:
        return PeriodStats(*self.row.recent_totals())

    @property
    def sparkline(self) -> SafeString:
        return history.hourly_sparkline(self.row.points)


def _format_percentiles(
    percentile: Callable[[float], float | None], shares: Iterable[float] = (0.5, 0.95, 0.99)
) -> str:
    return " / ".join(format_short_time(percentile(share)).replace(" ", NO_BREAK) for share in shares)


class PeriodStats(NamedTuple):
    """A queue's statistics for a period of time, formatted for display."""

    tally: Tally
    seconds: float

    @property
    def rate(self) -> str:
        """The number of runs per minute."""
        return format_rate(self.tally.runs / max(self.seconds, 1) * 60)

    @property
    def latency(self) -> str:
        return format_short_time(self.tally.latency(0.95))

    @property
    def latencies(self) -> str:
        return _format_percentiles(self.tally.latency)

    @property
    def times(self) -> str:
        return _format_percentiles(self.tally.run_time)

    @property
    def failed(self) -> str:
        return format_number(self.tally.failed)


replace_stand_in(Queue, QueueAdmin)
