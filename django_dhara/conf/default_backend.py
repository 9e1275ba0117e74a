"""Makes Dhara the backend of a project that does not set `TASKS`."""

from django.conf import global_settings, settings
from django.core.signals import setting_changed

_DJANGOS_DEFAULT = {"default": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}}


def provide_backend() -> None:
    """Set `TASKS`, unless the project has done so. Call this before any task is defined."""
    current = getattr(settings, "TASKS", None)  # Django 5.2 has no default
    # `is_overridden()` cannot tell: it misses a later assignment, and counts a copy of all of Django's defaults.
    if current is getattr(global_settings, "TASKS", None) and current in (None, _DJANGOS_DEFAULT):
        settings.TASKS = {"default": {"BACKEND": "django_dhara.backend.DharaBackend", "QUEUES": [], "OPTIONS": {}}}
        # If Django's own `@task` has been used already, Django would keep the backend that it has created for that.
        setting_changed.send(type(settings), setting="TASKS", value=settings.TASKS, enter=True)
