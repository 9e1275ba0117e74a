"""Hooks pass the caller's context, such as the user, tenant or language, on to the run of each task."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

from django_dhara import locales
from django_dhara.tasks.hooks import AnyHook

if TYPE_CHECKING:
    from django_dhara.run.context import Context

__all__ = ["Hook", "Locale"]


class Hook(AnyHook["Context"]):
    """The base class for hooks. Add the dotted path of your subclass to `HOOKS`. All threads share one instance."""


class Locale(Hook):
    """Lets the entries "language" and "time_zone" of a task's metadata replace the language and zone of its caller."""

    def around_run(self, context: Context) -> AbstractContextManager[object]:
        metadata = context.metadata  # in rows of table formats 1 to 6, those entries are the caller's
        return locales.override(metadata.get(locales.KEY, {}) | metadata)
