"""The site's `/metrics` view: `path("dhara/", include("django_dhara.metrics.urls"))`.

Requests are authorized by `access/gate.py`.
"""

from __future__ import annotations

from functools import cache

from django.http import HttpRequest, HttpResponse
from django.urls import path
from django.views.decorators.http import require_safe
from prometheus_client import CollectorRegistry
from prometheus_client.exposition import choose_encoder

from django_dhara.access import gate
from django_dhara.database.views import login_not_required, non_atomic_view
from django_dhara.health import checks
from django_dhara.metrics import shared
from django_dhara.metrics.families import ProcessFamilies
from django_dhara.metrics.queue import QueueFamilies

app_name = "dhara_metrics"

shared.install()


@cache
def registry() -> CollectorRegistry:
    """Return the registry with all metrics of the site."""
    collectors = CollectorRegistry()
    collectors.register(shared.SharedFamilies() if shared.is_enabled() else ProcessFamilies())
    collectors.register(QueueFamilies(checks.get_valid_backends))
    return collectors


@require_safe
@login_not_required
@non_atomic_view
def metrics(request: HttpRequest) -> HttpResponse:
    """Return the metrics of all queues in the requested format: Prometheus text or OpenMetrics."""
    if (error_response := gate.deny_unauthorized(request, whole=True)) is not None:
        return error_response
    encoder, content_type = choose_encoder(request.headers.get("Accept", ""))
    return gate.disable_caching(HttpResponse(encoder(registry()), content_type=content_type))


urlpatterns = [path("metrics", metrics, name="metrics")]
