"""Formats a worker's data for display."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django.template.defaultfilters import filesizeformat
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.admin.text import age, grouped, moment, name, process, tag, visible
from django_dhara.operate.fleet import Status
from django_dhara.stats import Tally


def badge(status: str) -> SafeString:
    """The status of a worker as a colored label with its sign."""
    kind, sign = {
        Status.ALIVE: ("completed", "✓"),
        Status.DRAINING: ("pending", "▾"),
        Status.LATE: ("dead", "!"),
        Status.LOST: ("dead", "✕"),
        Status.STOPPED: ("canceled", "■"),
    }[Status(status)]
    labels = {
        Status.ALIVE: _("Alive"),
        Status.DRAINING: _("Draining"),
        Status.LATE: _("Late"),
        Status.LOST: _("Lost"),
        Status.STOPPED: _("Stopped"),
    }
    return tag(kind, sign, labels[Status(status)])


def standing(worker: Any) -> Iterator[SafeString | str]:
    """Yield sentences that describe the worker's status."""
    silence = age(worker.heartbeat_at, worker.now)
    match worker.status:
        case Status.ALIVE:
            yield format_html(_("This worker is alive. Its last heartbeat was {} ago."), silence)
        case Status.DRAINING:
            yield _(
                "This worker is draining: it claims no more tasks, lets running tasks finish within the drain "
                "timeout, and then exits."
            )
        case Status.LATE:
            yield format_html(
                _(
                    "This worker has sent no heartbeat for {}, longer than its lease of {} s. It has died, or cannot "
                    "reach the database."
                ),
                silence,
                f"{worker.lease_seconds:g}",
            )
            yield _("Other workers will take over its tasks when their leases expire. You do not need to do anything.")
        case Status.LOST:
            message = _("This worker is lost: it has sent no heartbeat for {}. It was killed, or its machine is down.")
            yield format_html(message, silence)
            yield _(
                "Other workers have taken over its tasks. It is removed from the list a day after its last heartbeat."
            )
        case Status.STOPPED:
            yield format_html(_("This worker shut down normally {}."), moment(worker.stopped_at, worker.now))


def lifetime(worker: Any) -> SafeString:
    """Format a worker's version and uptime. If it is no longer alive, the uptime ends at its last heartbeat."""
    if worker.status in (Status.ALIVE, Status.DRAINING):
        return format_html(_("{}, up {}"), visible(worker.version), age(worker.started_at, worker.now))
    last = worker.stopped_at or worker.heartbeat_at
    return format_html(_("{}, was up {}"), visible(worker.version), age(worker.started_at, last))


def facts(worker: Any) -> Iterator[tuple[str, Any]]:
    """Labels and values for the page of a worker."""
    yield _("Name"), name(worker.name)
    yield _("Process"), process(worker)
    yield _("Queues"), queues(worker)
    yield _("Busy slots"), slots(worker)
    yield _("Runs in 5 min"), settled(worker.settled)
    yield _("Memory"), memory(worker)
    yield _("Started"), moment(worker.started_at, worker.now)
    yield _("Heartbeat"), moment(worker.heartbeat_at, worker.now)
    if worker.draining_at:
        yield _("Draining"), moment(worker.draining_at, worker.now)
    yield _("Lease"), _("%g s") % worker.lease_seconds
    yield _("Version"), visible(worker.version)
    yield _("Backend"), name(worker.backend)
    yield _("Id"), format_html("<code>{}</code>", worker.pk)


def queues(worker: Any) -> SafeString | str:
    chosen = _names(worker.queues) if worker.queues else _("all")
    if not worker.exclude_queues:
        return chosen
    return format_html(_("{} except {}"), chosen, _names(worker.exclude_queues))


def _names(names: Any) -> SafeString:
    """Format names from a JSON column, which may contain any value."""
    return format_html_join(", ", "{}", ((name(one),) for one in (names if isinstance(names, list) else [names])))


def slots(worker: Any) -> SafeString | str:
    """Format busy and total slots. Coroutines and tasks claimed in advance can exceed the total."""
    number = worker.running[0].number if worker.running else 0
    shown = f"{min(number, worker.concurrency)}/{worker.concurrency}"
    if number <= worker.concurrency:
        return shown
    title = _("in addition to its slots: coroutines, and tasks claimed in advance")
    more = f"+{grouped(number - worker.concurrency)}"
    return format_html('{} <span class="dhara-quiet" title="{}">{}</span>', shown, title, more)


def settled(tally: Tally) -> SafeString | str:
    """The number of finished runs, and how many of them failed."""
    shown = ngettext("%s run", "%s runs", tally.runs) % grouped(tally.runs)
    if not tally.failed:
        return shown
    failed = _("%s failed") % grouped(tally.failed)
    return format_html('{} <span class="dhara-quiet">{}</span>', shown, failed)


def memory(worker: Any) -> str:
    return filesizeformat(worker.memory_bytes) if worker.memory_bytes is not None else "–"
