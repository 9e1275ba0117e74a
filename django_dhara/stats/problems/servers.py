"""Finds the problems of the workers and of the database."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta

from django.utils.translation import gettext as _
from django.utils.translation import ngettext, ngettext_lazy

from django_dhara.humanize import format_number, isolate_name
from django_dhara.operate import fleet
from django_dhara.stats import catalog
from django_dhara.stats.attention_items import AttentionItem
from django_dhara.stats.current import (
    SnapshotHolder,
    WorkerInfo,
)
from django_dhara.stats.problems.facts import Facts
from django_dhara.stats.problems.phrases import join_names


def check_overdue_leases(facts: Facts) -> Iterator[AttentionItem]:
    for backend, (number, seconds) in (facts.overdue or {}).items():
        if number:
            message = ngettext(
                "%s running task has lost its worker, and no other worker is rescuing it.",
                "%s running tasks have lost their workers, and no other worker is rescuing them.",
                number,
            ) % format_number(number)
            since = facts.now - timedelta(seconds=seconds)
            yield catalog.NOT_RESCUED.item(message, since, backend=backend, number=number)


def check_unhealthy_workers(facts: Facts) -> Iterator[AttentionItem]:
    if workers := [worker for worker in facts.workers or () if fleet.is_unhealthy(worker)]:
        item = describe_unhealthy([_worker_label(worker, facts) for worker in workers])
        yield replace(item, details={"host": workers[0].host})


def describe_unhealthy(names: list[str]) -> AttentionItem:
    message = ngettext(
        "%(number)s worker is unhealthy and cannot run tasks: %(named)s.",
        "%(number)s workers are unhealthy and cannot run tasks: %(named)s.",
        len(names),
    ) % {"number": len(names), "named": join_names(names)}
    return catalog.UNHEALTHY.item(message, None, number=len(names))


def check_missing_workers(facts: Facts) -> Iterator[AttentionItem]:
    for kind, template in _MISSING_WORKER_MESSAGES.items():
        missing_workers = [worker for worker in facts.workers or () if worker.status == kind]
        if not missing_workers:
            continue
        missing_workers.sort(key=lambda worker: worker.heartbeat_at, reverse=True)
        worker_list = join_names([_worker_label(worker, facts) for worker in missing_workers[:4]])
        message = template % {"number": len(missing_workers), "named": worker_list}
        since = min(worker.heartbeat_at for worker in missing_workers)
        details = {"host": missing_workers[0].host, "workers": [str(worker.id) for worker in missing_workers]}
        yield catalog.TYPES[kind].item(message, since, number=len(missing_workers), details=details)


def _worker_label(worker: WorkerInfo, facts: Facts) -> str:
    """Return the worker's name, followed by its host and pid if another worker has the same name."""
    name = isolate_name(worker.name)
    same_name_count = sum(other.name == worker.name for other in facts.workers or ())
    return name if same_name_count < 2 else f"{name} ({isolate_name(worker.host)}:{worker.pid})"


#: The messages for workers that stopped sending heartbeats without shutting down.
_MISSING_WORKER_MESSAGES = {
    "late": ngettext_lazy(
        "%(number)s worker is late and has sent no heartbeat for longer than its lease: %(named)s.",
        "%(number)s workers are late and have sent no heartbeat for longer than their lease: %(named)s.",
        "number",
    ),
    "lost": ngettext_lazy(
        "%(number)s worker is lost: it was killed or lost its connection (%(named)s).",
        "%(number)s workers are lost: they were killed or lost their connection (%(named)s).",
        "number",
    ),
}


def check_copy(facts: Facts) -> Iterator[AttentionItem]:
    if facts.is_copy:
        message = _(
            "This database is a restored copy. Workers run nothing until you run “manage.py dhara_adopt” or, if this "
            "is the same site with a new SECRET_KEY, add the old one to SECRET_KEY_FALLBACKS."
        )
        yield catalog.COPY.item(message, None)


def check_snapshots(facts: Facts) -> Iterator[AttentionItem]:
    return map(describe_snapshot, facts.holders or ())


def describe_snapshot(holder: SnapshotHolder) -> AttentionItem:
    holder_label = {
        "session": _("Session %(name)s of %(user)s (process %(pid)s)"),
        "prepared": _("Prepared transaction %(name)s of %(user)s"),
        "slot": _("Replication slot %(name)s"),
    }[holder.kind] % {"name": isolate_name(holder.name or "?"), "user": isolate_name(holder.user), "pid": holder.pid}
    message = _("%(what)s holds an old snapshot. Until it ends, dead rows cannot be removed, and claims get slower.")
    subject = f"{holder.kind} {holder.pid if holder.kind == 'session' else holder.name}"
    return catalog.SNAPSHOT.item(message % {"what": holder_label}, holder.since, subject=subject, cause=holder.kind)
