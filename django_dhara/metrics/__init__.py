"""Prometheus metrics.

Each worker serves its metrics on its own port. The site serves them through `include("django_dhara.metrics.urls")`.

families.py   the counters of a process
queue.py      metrics of queues, workers and tables, read from the database; only the site serves them
server.py     the HTTP server of a worker
urls.py       the site's `/metrics` view
shared.py     counters shared by the processes of a site

This package requires prometheus-client: `pip install prometheus-client`.
"""

from __future__ import annotations

try:
    import prometheus_client  # noqa: F401 - only checks that it is installed
except ImportError as error:
    from django.core.exceptions import ImproperlyConfigured

    raise ImproperlyConfigured(
        "Metrics require the prometheus-client package. Install it with `pip install prometheus-client`."
    ) from error
