"""Checks the installed libraries: Django, the backport of its tasks, and the database driver."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType

import django
from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Info, Warning

from django_dhara.compat import NEWEST_TESTED_DJANGO
from django_dhara.tasks import registry
from django_dhara.tasks.backends import dhara_backends

#: The backport's signals and exceptions that Dhara replaces with Django's on Django 6.
_BACKPORT_NAMES = (
    "task_enqueued", "task_started", "task_finished", "TaskException", "InvalidTask", "InvalidTaskError",
    "TaskResultDoesNotExist", "TaskResultMismatch",
)  # fmt: skip


def check_django_version() -> Iterator[CheckMessage]:
    if django.VERSION[:2] > NEWEST_TESTED_DJANGO:
        tested = ".".join(map(str, NEWEST_TESTED_DJANGO))
        yield Warning(
            f"Django {django.get_version()} is newer than {tested}, the newest release that Dhara was tested with.",
            hint=f"Dhara relies on some of Django's private APIs. Upgrade django-dhara, or use Django {tested}.",
            id="dhara.W029",
        )


def check_backport() -> Iterator[CheckMessage]:
    if django.VERSION < (6, 0) or not find_spec("django_tasks"):
        return
    if users := _find_backport_users() if list(dhara_backends()) else []:
        yield Warning(
            f"The signals or exceptions of the 'django_tasks' backport are imported in {', '.join(users)}. Dhara uses "
            "those of django.tasks, so these receivers are never called, and these exceptions are never raised.",
            hint="Import them from django.tasks.signals and django.tasks.exceptions instead.",
            id="dhara.W004",
        )
    elif apps.is_installed("django_tasks"):
        yield Warning(
            "The 'django_tasks' backport is in INSTALLED_APPS, but this version of Django includes django.tasks.",
            hint="Remove it. Dhara runs the backport's tasks, but uses the signals and exceptions of django.tasks.",
            id="dhara.W004",
        )


def _find_backport_users() -> list[str]:
    """Return the modules that have imported a signal or an exception of the backport, or a module that defines them."""
    registry.try_discover()  # W015 reports an error
    with suppress(Exception):  # Django's checks of the URLs report this error
        import_module(settings.ROOT_URLCONF)
    sources = [sys.modules[name] for name in ("django_tasks.signals", "django_tasks.exceptions") if name in sys.modules]
    members = [getattr(source, name, source) for source in sources for name in _BACKPORT_NAMES]
    wanted = {id(each) for each in (*sources, *members)}
    return sorted(
        name
        for name, module in sys.modules.copy().items()
        if name.partition(".")[0] != "django_tasks"
        and type(module) is ModuleType  # reading a lazy module would import it
        and not wanted.isdisjoint(map(id, vars(module).copy().values()))
    )


def check_driver() -> Iterator[CheckMessage]:
    is_installed = sys.modules["psycopg2"] if "psycopg2" in sys.modules else find_spec("psycopg2")
    if is_installed:
        yield Info(
            "psycopg2 is installed, but Django uses psycopg 3 for all queries, because Dhara has installed that too.",
            hint="In raw SQL, change `IN %s` to `= ANY(%s)` with a list, and replace your imports of psycopg2. Then "
            "uninstall psycopg2, or silence this check if something else needs it.",
            id="dhara.I003",
        )
