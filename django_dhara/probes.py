"""Health probes for the web process: `path("dhara/", include("django_dhara.probes"))` adds `livez` and `readyz`.

`livez` succeeds whenever the process responds. It checks nothing else, and does not require authorization.

`readyz` checks that the database is reachable and migrated. With `?worker` (any worker), `?worker=NAME` or
`?queue=NAME`, it also checks that a worker's control loop is running. It requires authorization (see `access/gate.py`),
and its result is cached for one second.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from time import monotonic
from typing import Any

from django.http import HttpRequest, HttpResponse, JsonResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_safe

from django_dhara.access import gate
from django_dhara.conf.shards import all_shards
from django_dhara.database import sql, tuning
from django_dhara.database.views import login_not_required, non_atomic_view
from django_dhara.encoding.payload import check_text
from django_dhara.errors import PayloadError
from django_dhara.health import checks as health
from django_dhara.health.checks import CheckResult, WorkerFilter

app_name = "dhara_probes"

#: How long a probe result is cached, and the time limit for each SQL statement.
CACHE_SECONDS, STATEMENT_SECONDS = 1.0, 2.0
#: The maximum number of cached results. Callers choose the query parameters, so the cache would otherwise be unbounded.
MAX_CACHED_RESULTS = 100
#: The maximum length of the `worker` and `queue` query parameters.
MAX_CHARACTERS = 300


class ProbeCache:
    """Caches probe results for one second. Only one request runs a check at a time; the others wait for its result."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._results: dict[WorkerFilter | None, tuple[float, list[CheckResult]]] = {}

    def get(self, wanted: WorkerFilter | None, look: Callable[[], list[CheckResult]]) -> list[CheckResult]:
        """Return the cached results for the worker filter `wanted`.

        If they are stale, call the `look` callback to run the checks again.
        """
        if not self._lock.acquire(timeout=STATEMENT_SECONDS):
            return [CheckResult("probe", False, "a previous probe is still waiting for the database to respond")]
        try:
            checked_at, results = self._results.get(wanted, (float("-inf"), []))
            if monotonic() - checked_at > CACHE_SECONDS:
                results = look()
                if len(self._results) >= MAX_CACHED_RESULTS:
                    self._results.clear()
                self._results[wanted] = monotonic(), results
            return results
        finally:
            self._lock.release()


_cache = ProbeCache()
#: This has a lock of its own, so that it never waits for a probe that a frozen shard holds up.
_cache_without_shards = ProbeCache()


@csrf_exempt
@require_safe
@login_not_required
@non_atomic_view
def livez(request: HttpRequest) -> HttpResponse:
    """Return 200 if this process is running. This view needs no database, session or permission."""
    return gate.disable_caching(JsonResponse({"status": "ok", "checks": []}))


@csrf_exempt
@require_safe
@login_not_required
@non_atomic_view
def readyz(request: HttpRequest) -> HttpResponse:
    """Check whether this process can use the task queue. If not, return 503 with a problem document."""
    if (error_response := gate.deny_unauthorized(request)) is not None:
        return error_response
    try:
        worker_filter = _parse_probe_target(request)
    except PayloadError as error:
        return gate.problem(400, "Invalid value", str(error))
    results = _run_checks(worker_filter)
    checks = [result.as_dict() for result in results]
    failures = [result.reason for result in results if not result.is_good]
    if failures:
        return gate.problem(503, "Not ready", "; ".join(failures), checks=checks)
    return gate.disable_caching(JsonResponse({"status": "ok", "checks": checks}))


def _run_checks(worker_filter: WorkerFilter | None) -> list[CheckResult]:
    """Without a worker filter, shards are left out. A load balancer would otherwise drop the site for one of them."""
    cache, backends = _cache, health.get_valid_backends()
    if worker_filter is None and all_shards():
        cache, backends = _cache_without_shards, [backend for backend in backends if backend.alias not in all_shards()]
        if not backends:
            return []
    return cache.get(worker_filter, lambda: health.run_health_checks(_time_limited_execute, backends, worker_filter))


def _parse_probe_target(request: HttpRequest) -> WorkerFilter | None:
    """Return a filter for the worker or queue in the query string, or None if it names neither.

    Raises:
        PayloadError: a name is too long or has invalid characters.
    """
    if not {"worker", "queue"} & set(request.GET):
        return None
    given = {parameter: request.GET.get(parameter, "") for parameter in ("worker", "queue")}
    worker, queue = (value and check_text(value, name, max_length=MAX_CHARACTERS) for name, value in given.items())
    return WorkerFilter("" if worker in ("1", "true", "any") else worker, queue)


def _time_limited_execute(alias: str) -> sql.Execute:

    def execute(statement: str, parameters: Mapping[str, Any]) -> Sequence[tuple[Any, ...]]:
        with tuning.time_limit(alias, STATEMENT_SECONDS):
            return sql.on(alias)(statement, parameters)

    return execute


urlpatterns = [path("livez", livez, name="livez"), path("readyz", readyz, name="readyz")]
