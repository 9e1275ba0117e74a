from __future__ import annotations

from importlib.util import find_spec

from django.apps import AppConfig
from django.core.exceptions import ImproperlyConfigured

from django_dhara.conf import project
from django_dhara.telemetry import tracing


class OtelConfig(AppConfig):
    name = "django_dhara.contrib.otel"
    label = "dhara_otel"
    verbose_name = "Dhara: OpenTelemetry"

    def ready(self) -> None:
        if find_spec("opentelemetry") is None:
            raise ImproperlyConfigured(
                f"{self.name} requires opentelemetry-api. Install it with `pip install opentelemetry-api`."
            )
        from django_dhara.contrib.otel.tracer import OtelTracer

        tracing.tracers["otel"] = OtelTracer(runs_are_children=project.read_with_fallbacks().trace_runs_as_children)
