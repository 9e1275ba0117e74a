"""A small hook that gives keys a scope."""

from contextlib import contextmanager
from contextvars import ContextVar

from django.conf import settings

from django_dhara.hooks import Hook

HOOK = "tests.app.tenancy.Tenant"
current = ContextVar("tenant", default=None)


@contextmanager
def tenant(name):
    token = current.set(name)
    try:
        yield
    finally:
        current.reset(token)


class Tenant(Hook):
    key_scope = "tenant"

    def metadata(self, task):
        return {"tenant": current.get()}

    def around_run(self, context):
        return tenant(context.metadata.get("tenant"))


def tasks_with_hook():
    """Return the setting TASKS, with the hook added."""
    default = settings.TASKS["default"]
    return settings.TASKS | {"default": default | {"OPTIONS": default.get("OPTIONS", {}) | {"HOOKS": [HOOK]}}}
