"""Admin views for queues: the list and the detail page."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, partial
from typing import Any, ClassVar
from urllib.parse import quote as url_quote

from django.contrib.admin.utils import quote
from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_dhara.admin import audit, databases, links
from django_dhara.admin.drawing.charts import HATCH
from django_dhara.admin.drawing.sparkline import draw_sparkline
from django_dhara.admin.lists import MemoryList
from django_dhara.admin.overview_page import graphs
from django_dhara.admin.queue_pages import changes, queue_data
from django_dhara.admin.queue_pages.queue_data import RECENT_POINTS, QueueData, QueueRow
from django_dhara.admin.readonly import NamedAdmin
from django_dhara.admin.registration import replace_stand_in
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
from django_dhara.stats import aggregates
from django_dhara.stats.aggregates import RANGES, Point
from django_dhara.stats.collected import format_total
from django_dhara.stats.current import count_not_due
from django_dhara.stats.overview_data import load_section
from django_dhara.stats.tally import sum_tallies

#: The maximum number of functions and workers on a queue's page.
MAX_FUNCTIONS, MAX_WORKERS = 50, 50


class QueueAdmin(NamedAdmin):
    """The admin for queues. A queue is just a name stored on each task, so most queues have no row in `dhara_queue`."""

    change_list_template = "admin/dhara/queue/list.html"
    change_form_template = "admin/dhara/queue/page.html"
    routed_actions: ClassVar = {"pause": changes.Pause, "resume": changes.Resume}
    missing = gettext_lazy("Queue %s does not exist.")

    def list_context(self, request: HttpRequest, alias: str) -> dict[str, Any]:
        queues = queue_data.load_queues(alias)
        statuses = {
            "trouble": (_("Needs attention"), lambda row: row.needs_attention(queues.now)),
            "paused": (_("Paused"), lambda row: row.paused_at),
        }
        listed = MemoryList(request, self.opts, queues.rows, text_of=lambda row: row.queue, statuses=statuses)
        return {
            "title": _("Queues"),
            "cl": listed,
            "now": queues.now,
            "backlog": queues,
            "rows": [self._format_queue(request, queues, row) for row in listed.result_list],
            "paused": [self._format_queue(request, queues, row) for row in queues.rows if row.paused_at],
            "unserved": [self._format_queue(request, queues, row) for row in queues.rows if row.is_unserved],
            "has_backends": len({row.backend for row in queues.rows}) > 1,
        }

    def detail_context(self, request: HttpRequest, location: queue_data.Location) -> dict[str, Any] | None:
        queues, row = queue_data.find_queue(location)
        if row is None:
            return None
        return {
            "title": visible(row.queue),
            "database": queues.database,
            "queue": self._format_queue(request, queues, row),
            "charts": graphs.last_hour_charts(row.points, queues.now),
            "hatch": HATCH,
            "functions": self._function_rows(queues, row),
            "is_slow": queues.slow,
            "entries": audit.log_rows(Queue, row.key, queues.now),
        }

    def _format_queue(self, request: HttpRequest, queues: QueueData, row: QueueRow) -> FormattedQueue:
        # The URLs need the database only if it cannot be looked up from the queue's backend.
        query = {} if queue_data.database_for_backend(row.backend) else {databases.PARAMETER: queues.database}
        address = links.with_query(self.object_url(quote(row.key)), query)
        button = links.with_query(self.object_url(quote(row.key), "resume" if row.paused_at else "pause"), query)
        return FormattedQueue(
            row, queues, self.admin_site.name, address, button if self.offers(request, "pause") else ""
        )

    def _function_rows(self, queues: QueueData, row: QueueRow) -> list[dict[str, Any]]:
        """Return the functions that ran in the last hour, most frequent first."""
        site, alias = self.admin_site.name, queues.database
        read_totals = partial(aggregates.totals, alias, row.backend, RANGES["1h"], "function", queue=row.queue)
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


class FormattedQueue:
    """A queue, formatted for the templates."""

    def __init__(self, row: QueueRow, queues: QueueData, site: str, address: str, button: str) -> None:
        self.row, self.now, self.address, self.button = row, queues.now, address, button
        self.name, self.backend = format_name(row.queue, NAME_LENGTH), format_name(row.backend)
        self.oldest = age_html(row.waiting.ready_since, self.now)
        self.row_css_class = "dhara-troubled" if row.needs_attention(self.now) else ""
        self._query = {"queue": row.queue, **databases.query_params(queues.database)}
        self._query |= links.backend_params(queues.database, row.backend)
        self._site, self._tasks_url = site, links.admin_url(site, "task_changelist")

    @property
    def id(self) -> str:
        """The HTML id of the queue's table row.

        The id is stable, so that an automatic refresh cannot reuse the row for a different queue just as the user
        clicks a button in it.
        """
        return f"dhara-{url_quote(self.row.key)}"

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
    def pause_summary(self) -> SafeString | str:
        """How long the queue has been paused, and by whom."""
        return audit.format_pause(self.row.paused_at, self.now, self.row.paused_by) if self.row.paused_at else ""

    @property
    def status_sentences(self) -> Iterator[SafeString | str]:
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
        filters = {"is": "ready", "q": "-is:suspect"} if suspects else {"is": "ready"}
        text = self._count_link(self.row.waiting.ready, is_capped=self.row.waiting.is_capped, **filters)
        if not suspects:
            return text
        title = _("These tasks were running when their worker died. They will be retried in isolation.")
        return format_html('{} <small title="{}">+{}</small>', text, title, format_number(suspects))

    @property
    def not_due(self) -> list[tuple[str, SafeString | str]]:
        """The label and number of the scheduled tasks, and of whatever else is waiting for its time."""
        collected = format_total([self.row.waiting.collected])
        counts = [
            (state_label(state), self._count_link(count, is_capped=is_capped, state=state))
            for state, (count, is_capped) in count_not_due([self.row.waiting]).items()
            if count or state == Pending.SCHEDULED
        ]
        return [*counts, (_("Collected values"), collected)] if collected else counts

    @property
    def held(self) -> SafeString | str:
        backlog = self.row.waiting
        return self._count_link(backlog.shown_as_held, is_capped=backlog.is_held_capped, **{"is": "held"})

    @property
    def running(self) -> SafeString | str:
        return self._count_link(self.row.held.running, state=State.RUNNING)

    @property
    def dead(self) -> SafeString | str:
        """A link to the queue's dead tasks. The link has no count, because counting would scan every dead task."""
        return self._task_list_link(_("Dead tasks"), state=State.DEAD)

    def _count_link(self, count: int, *, is_capped: bool = False, **filters: str) -> SafeString | str:
        text = f"{format_number(count)}+" if is_capped and count else format_number(count)
        return self._task_list_link(text, **filters) if count else text

    def _task_list_link(self, text: str, **filters: str) -> SafeString | str:
        return links.link_or_text(links.with_query(self._tasks_url, filters | self._query), text)

    @cached_property
    def recent(self) -> dict[str, str]:
        return _format_period(self.row.points[-RECENT_POINTS:])

    @cached_property
    def hour(self) -> dict[str, str]:
        return _format_period(self.row.points)

    @property
    def sparkline(self) -> SafeString:
        label = _("Runs per minute over the last hour. Failed runs are shown below the axis.")
        return draw_sparkline(
            [(each.tally.runs - each.tally.failed, each.tally.failed) for each in self.row.points], label
        )


def _format_percentiles(
    percentile: Callable[[float], float | None], shares: Iterable[float] = (0.5, 0.95, 0.99)
) -> str:
    return " / ".join(format_short_time(percentile(share)).replace(" ", NO_BREAK) for share in shares)


def _format_period(points: Sequence[Point]) -> dict[str, str]:
    tally, seconds = sum_tallies(point.tally for point in points), sum(point.seconds for point in points)
    return {
        "rate": format_rate(tally.runs / max(seconds, 1) * 60),
        "latency": format_short_time(tally.latency(0.95)),
        "latencies": _format_percentiles(tally.latency),
        "times": _format_percentiles(tally.run_time),
        "failed": format_number(tally.failed),
    }


replace_stand_in(Queue, QueueAdmin)
