"""Formats a worker's data for display."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from django.template.defaultfilters import filesizeformat
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.admin import links
from django_dhara.admin.queue_pages import queue_data
from django_dhara.admin.text import (
    age_html,
    alert,
    colored_label,
    format_name,
    format_names,
    host_and_pid,
    relative_time_html,
    visible,
    with_note,
    worker_name,
)
from django_dhara.humanize import format_number, format_period
from django_dhara.operate.fleet import Status, is_unhealthy, serves_queue
from django_dhara.stats.aggregates import Point
from django_dhara.stats.tally import Tally

#: The maximum number of other workers, and of queues, that a worker's status names.
MAX_NAMED = 10


def worker_badge(worker: Any) -> SafeString:
    """Return the label for a worker's status, or for its being unhealthy."""
    if is_unhealthy(worker):
        return colored_label("dead", "!", _("Unhealthy"))
    kind, icon, label = {
        Status.ALIVE: ("completed", "✓", _("Alive")),
        Status.DRAINING: ("pending", "▾", _("Draining")),
        Status.LATE: ("dead", "!", _("Late")),
        Status.LOST: ("dead", "✕", _("Lost")),
        Status.STOPPED: ("canceled", "■", _("Stopped")),
    }[Status(worker.status.upper())]
    return colored_label(kind, icon, label)


def describe_status(worker: Any, site: str, last_hour: Sequence[Point]) -> Iterator[SafeString | str]:
    """Yield sentences that describe the worker's status and, unless it claims tasks, who serves its queues."""
    yield from _describe_process(worker)
    if interrupted := sum(point.tally.counts["interrupted"] for point in last_hour):
        message = ngettext("It interrupted %s running task.", "It interrupted %s running tasks.", interrupted)
        yield message % format_number(interrupted)
    if worker.running and worker.status not in (Status.ALIVE, Status.DRAINING):
        count = worker.running[0].number
        message = ngettext(
            "It still has %s task. Only a live worker can rescue it, after its lease has expired.",
            "It still has %s tasks. Only a live worker can rescue them, after their leases have expired.",
            count,
        )
        yield message % format_number(count)
    if worker.status != Status.ALIVE or is_unhealthy(worker):
        yield from _describe_successors(worker, site)


def _describe_successors(worker: Any, site: str) -> Iterator[SafeString]:
    queues = queue_data.load_queues(worker.database, with_history=False)
    rows = [
        row
        for row in queues.rows
        if row.is_known
        and row.backend == worker.backend
        and serves_queue(row.queue, worker.queues, worker.exclude_queues)
    ]
    if unserved := [row.queue for row in rows if not row.servers]:
        message = ngettext(
            "No live worker serves queue {}. Start one with “manage.py dhara_worker”.",
            "No live worker serves the queues {}. Start one with “manage.py dhara_worker”.",
            len(unserved),
        )
        yield alert("dead", format_html(message, _join_first([*map(format_name, unserved)])))
    if others := {each.id: each for row in rows for each in row.servers}:
        names = [worker_name(each, links.admin_url(site, "worker_change", id_)) for id_, each in others.items()]
        served = [format_name(row.queue) for row in rows if row.servers]
        message = ngettext("Queue {} is served by {}.", "The queues {} are served by {}.", len(served))
        yield format_html(message, _join_first(served), _join_first(names))


def _join_first(names: Sequence[str]) -> SafeString:
    return format_html_join(", ", "{}", zip([*names[:MAX_NAMED], *"…" * (len(names) > MAX_NAMED)]))


def _describe_process(worker: Any) -> Iterator[SafeString | str]:
    heartbeat_age = age_html(worker.heartbeat_at, worker.now)
    match worker.status:
        case Status.ALIVE if is_unhealthy(worker):
            yield _(
                "This worker is alive, but cannot run tasks. Either its new database connections are refused or "
                "read-only, or its child processes have not started."
            )
            yield _("The reason is in the worker's log.")
        case Status.ALIVE:
            yield format_html(_("This worker is alive. Its last heartbeat was {} ago."), heartbeat_age)
        case Status.DRAINING if not worker.draining_at:
            yield _("This worker's version is too old to claim tasks. Stop it once its running tasks have finished.")
        case Status.DRAINING:
            yield _(
                "This worker is draining. It has stopped claiming tasks, and will exit when its running tasks "
                "finish or the drain timeout expires."
            )
        case Status.LATE:
            message = _(
                "This worker has not sent a heartbeat for {}, which is longer than its lease of {} s. Either it "
                "has died or it cannot reach the database."
            )
            yield format_html(message, heartbeat_age, f"{worker.lease_seconds:g}")
        case Status.LOST:
            message = _("This worker is lost: it has not sent a heartbeat for {}. It was probably killed.")
            yield format_html(message, heartbeat_age)
        case Status.STOPPED:
            yield format_html(_("This worker shut down {}."), relative_time_html(worker.stopped_at, worker.now))


def format_uptime(worker: Any) -> SafeString:
    """Format a worker's version and uptime. For a worker that is not alive, the uptime ends at the last heartbeat."""
    if worker.status in (Status.ALIVE, Status.DRAINING):
        return format_html(_("{}, up {}"), visible(worker.version), age_html(worker.started_at, worker.now))
    ended_at = worker.stopped_at or worker.heartbeat_at
    return format_html(_("{}, was up {}"), visible(worker.version), age_html(worker.started_at, ended_at))


def detail_rows(worker: Any) -> Iterator[tuple[str, Any]]:
    yield _("Name"), format_name(worker.name)
    yield _("Process"), host_and_pid(worker)
    yield _("Queues"), format_queues(worker)
    yield _("Busy"), format_slots(worker)
    yield _("Runs in 5 min"), format_run_counts(worker.recent_totals)
    yield _("Memory"), format_memory(worker)
    yield _("Started"), relative_time_html(worker.started_at, worker.now)
    yield _("Heartbeat"), relative_time_html(worker.heartbeat_at, worker.now)
    if worker.draining_at:
        yield _("Draining"), relative_time_html(worker.draining_at, worker.now)
    yield _("Lease"), format_period(worker.lease_seconds)
    yield _("Version"), visible(worker.version)
    yield _("Backend"), format_name(worker.backend)
    yield _("Id"), format_html("<code>{}</code>", worker.pk)


def format_queues(worker: Any) -> SafeString | str:
    queue_names = _format_names(worker.queues) if worker.queues else _("all")
    if not worker.exclude_queues:
        return queue_names
    return format_html(_("{} except {}"), queue_names, _format_names(worker.exclude_queues))


def _format_names(names: Any) -> SafeString:
    """Format a list of names from a JSON column. The column is not guaranteed to contain a valid list."""
    return format_names(names if isinstance(names, list) else [names])


def format_slots(worker: Any) -> SafeString | str:
    """Format slot usage as "busy/total". If async or prefetched tasks exceed the total, show the excess as "+N"."""
    task_count = worker.running[0].number if worker.running else 0
    text = f"{min(task_count, worker.concurrency)}/{worker.concurrency}"
    if task_count <= worker.concurrency:
        return text
    title = _("Async tasks and prefetched tasks, which do not count toward the concurrency")
    overflow_text = f"+{format_number(task_count - worker.concurrency)}"
    return format_html('{} <span class="dhara-quiet" title="{}">{}</span>', text, title, overflow_text)


def format_run_counts(tally: Tally | None) -> SafeString | str:
    """Format the number of finished runs, and how many of them failed."""
    if tally is None:
        return "–"
    text = ngettext("%s run", "%s runs", tally.runs) % format_number(tally.runs)
    if not tally.failed:
        return text
    failed_text = _("%s failed") % format_number(tally.failed)
    return with_note(text, failed_text)


def format_memory(worker: Any) -> str:
    return filesizeformat(worker.memory_bytes) if worker.memory_bytes is not None else "–"
