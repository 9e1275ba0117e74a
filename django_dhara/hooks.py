"""Hooks pass the caller's context, such as the user, tenant or language, on to the run of each task."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext
from functools import cache
from typing import TYPE_CHECKING, Any

from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone, translation
from django.utils.module_loading import import_string

if TYPE_CHECKING:
    from django_dhara.compat import DjangoTask
    from django_dhara.run.context import Context

__all__ = ["Hook", "Locale"]


class Hook:
    """Subclass it, and list the path of the class in the option `HOOKS`. All threads share one instance."""

    def metadata(self, task: DjangoTask) -> Mapping[str, Any]:
        """Return what to add to the metadata of a task that is being enqueued. It is called in the caller's context."""
        return {}

    def around_run(self, context: Context) -> AbstractContextManager[object]:
        """Return a context manager for a run. What it raises counts as if the function had raised it."""
        return nullcontext()

    @asynccontextmanager
    async def around_async_run(self, context: Context) -> AsyncIterator[None]:
        """The same for `async def` functions, on the event loop. Override it if `around_run` queries the database."""
        with self.around_run(context):
            yield


class Locale(Hook):
    """Runs each task in the language and the time zone that were active when it was enqueued."""

    def metadata(self, task: DjangoTask) -> Mapping[str, Any]:
        zone = getattr(timezone.get_current_timezone(), "key", None)  # a fixed-offset time zone has no key
        return {"language": translation.get_language(), "time_zone": zone}

    @contextmanager
    def around_run(self, context: Context) -> Iterator[None]:
        given = context.metadata
        language = given.get("language", translation.get_language())
        with translation.override(language), timezone.override(given.get("time_zone")):
            yield


@cache
def load(path: str) -> Hook:
    """Import and instantiate the hook class at a dotted path.

    Raises:
        ImproperlyConfigured: the path cannot be imported, or is not a subclass of `Hook`.
    """
    try:
        found = import_string(path)
    except ImportError as error:
        raise ImproperlyConfigured(f"{path!r} in HOOKS cannot be imported: {error}.") from error
    if not (isinstance(found, type) and issubclass(found, Hook)):
        raise ImproperlyConfigured(f"{path!r} in HOOKS must be a subclass of django_dhara.hooks.Hook.")
    return found()


def collect_metadata(task: DjangoTask, paths: tuple[str, ...]) -> Mapping[str, Any] | None:
    """Merge the metadata from these hooks with the task's own metadata, which takes precedence."""
    found: dict[str, Any] = {}
    for path in paths:
        added: object = load(path).metadata(task)
        if not isinstance(added, Mapping | None):
            raise TypeError(f"{path}.metadata() must return a dict, not {added!r:.80}. Nothing was enqueued.")
        found |= added or {}
    return {**found, **(getattr(task, "metadata", None) or {})} or None
