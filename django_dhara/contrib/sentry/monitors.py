"""Sends the check-ins for Sentry's cron monitors. A task is one check-in, however many runs it takes."""

from __future__ import annotations

import json
import re
from hashlib import blake2b
from typing import Any
from uuid import UUID

from sentry_sdk.crons import capture_checkin

from django_dhara import signals
from django_dhara.compat import task_backends
from django_dhara.contrib.sentry import own_queue
from django_dhara.encoding.payload import SLOT_KEY
from django_dhara.models import Task
from django_dhara.schedules import monitors
from django_dhara.telemetry.tracing import TracedRun

#: Sentry cuts off longer slugs.
MAX_SLUG_LENGTH = 50


def report_run(run: TracedRun, status: str) -> None:
    if SLOT_KEY in (metadata := run.claim.metadata or ""):
        _check_in(run.alias, run.claim.id, json.loads(metadata), status)


def report_end(sender: type, *, task_result: Any, **kwargs: Any) -> None:
    """Report a task that is DEAD or CANCELED. Its run cannot do that, since it may have been killed."""
    fields = signals.current_log_fields.get()
    if fields.get("_has_slot") is False and str(fields["task_id"]) == task_result.id:
        return  # a query for each task of a flood would delay the reports of other errors
    backend: Any = task_backends[task_result.backend]
    if task_result.started_at and not hasattr(backend, "memory"):  # without a start, Sentry reports a missed slot
        rows = Task.objects.using(backend.settings.database).filter(id=task_result.id)
        for id_, metadata in rows.values_list("id", "metadata"):
            _check_in(backend.alias, id_, metadata, "error")


def _check_in(alias: str, task_id: UUID, metadata: Any, status: str) -> None:
    if monitor := monitors.read(metadata):
        schedule, config = monitor
        slug = build_slug(schedule if alias == "default" else f"{alias}.{schedule}")
        with own_queue.new_scope():
            capture_checkin(slug, task_id.hex, status, monitor_config=config)


def build_slug(name: str) -> str:
    """Return a slug that Sentry leaves as it is. If more than separators are lost, a hash keeps the names apart."""
    slug = "-".join(re.findall("[a-z0-9_]+", name.lower())).strip("-_")
    if len(slug) <= MAX_SLUG_LENGTH and not slug.isdigit() and slug == re.sub("[. ]", "-", name.lower()):
        return slug
    suffix = f"-{blake2b(name.encode(), digest_size=4).hexdigest()}"
    return (slug[len(suffix) - MAX_SLUG_LENGTH :].lstrip("-_") or "schedule") + suffix
