"""Probes for the web process: `path("dhara/", include("django_dhara.probes"))` adds `livez` and `readyz`.

`livez` succeeds whenever the process responds. It checks nothing else, and needs no authorization. `readyz` checks that
the database responds and is migrated. With `?worker` (any worker), `?worker=NAME` or `?queue=NAME` it also checks that
a worker's control loop is running. It needs authorization (see `access/gate.py`), and checks at most once a second.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from time import monotonic
from typing import Any

from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_safe

from django_dhara.access import gate
from django_dhara.database import sql
from django_dhara.encoding.payload import check_text
from django_dhara.errors import PayloadError
from django_dhara.worker import health
from django_dhara.worker.health import CheckResult, WorkerFilter

app_name = "dhara_probes"

#: How long an answer is reused, and the time limit for each statement.
CACHE_SECONDS, STATEMENT_SECONDS = 1.0, 2.0
#: The maximum number of cached results. Callers choose the query parameters, so the cache would otherwise be unbounded.
MAX_CACHED_RESULTS = 100
#: Longest name or HOST:PID in a query.
MAX_CHARACTERS = 300


class ProbeCache:
    """Caches probe results for one second. Only one request runs a check at a time; the others wait for its result."""

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        self._clock = clock
        self._guard = threading.Lock()
        self._known: dict[WorkerFilter | None, tuple[float, list[CheckResult]]] = {}

    def get(self, wanted: WorkerFilter | None, look: Callable[[], list[CheckResult]]) -> list[CheckResult]:
        if not self._guard.acquire(timeout=STATEMENT_SECONDS):
            return [CheckResult("probe", False, "an earlier probe is still waiting for the database")]
        try:
            asked, findings = self._known.get(wanted, (float("-inf"), []))
            if self._clock() - asked > CACHE_SECONDS:
                findings = look()
                if len(self._known) >= MAX_CACHED_RESULTS:
                    self._known.clear()
                self._known[wanted] = self._clock(), findings
            return findings
        finally:
            self._guard.release()


_recent = ProbeCache()


@csrf_exempt
@require_safe
@transaction.non_atomic_requests
def livez(request: HttpRequest) -> HttpResponse:
    """Answer if this process is running. It uses no database, no session and no permission."""
    return gate.success_response("ok", [])


@csrf_exempt
@require_safe
@transaction.non_atomic_requests
def readyz(request: HttpRequest) -> HttpResponse:
    """Check whether the queue can be used from this process; if not, answer 503 with a problem document."""
    if (refused := gate.deny_unauthorized(request)) is not None:
        return refused
    try:
        wanted = _parse_probe_target(request)
    except PayloadError as error:
        return gate.problem(400, "Invalid value", str(error))
    findings = _recent.get(
        wanted, lambda: health.run_health_checks(_time_limited_execute, health.get_valid_backends(), wanted)
    )
    bad = [finding.reason for finding in findings if not finding.is_good]
    if bad:
        checks = [finding.as_dict() for finding in findings]
        return gate.problem(503, "Not ready", "; ".join(bad), checks=checks)
    return gate.success_response("ok", [finding.as_dict() for finding in findings])


def _parse_probe_target(request: HttpRequest) -> WorkerFilter | None:
    """The worker or queue that the query names.

    Raises:
        PayloadError: a name is too long or has invalid characters.
    """
    if not {"worker", "queue"} & set(request.GET):
        return None
    who, queue = (_get_name_parameter(request, parameter) for parameter in ("worker", "queue"))
    return WorkerFilter("" if who in ("1", "true", "any") else who, queue)


def _get_name_parameter(request: HttpRequest, parameter: str) -> str:
    given = request.GET.get(parameter, "")
    return given and check_text(given, parameter, max_length=MAX_CHARACTERS)


def _time_limited_execute(alias: str) -> sql.Execute:
    """Run statements on the request's connection, with a time limit for each."""
    run = sql.on(alias)

    def execute(statement: str, parameters: Mapping[str, Any]) -> Sequence[tuple[Any, ...]]:
        with sql.time_limit(alias, STATEMENT_SECONDS):
            return run(statement, parameters)

    return execute


urlpatterns = [path("livez", livez, name="livez"), path("readyz", readyz, name="readyz")]
