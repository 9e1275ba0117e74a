"""Loads the hooks of a backend, and collects their metadata. `django_dhara.hooks` has the classes that users see."""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from contextvars import ContextVar
from functools import cache
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.db import DEFAULT_DB_ALIAS, connections
from django.dispatch import receiver
from django.utils.module_loading import import_string

from django_dhara import locales
from django_dhara.compat import task_backends
from django_dhara.conf.shards import sharded_backends
from django_dhara.encoding.jsonb import Walk, normalised
from django_dhara.errors import ArgumentsError

if TYPE_CHECKING:
    from django_dhara.compat import DjangoTask
    from django_dhara.conf import Options

ContextT = TypeVar("ContextT")


class AnyHook(Generic[ContextT]):
    """The methods of a hook. They are generic in the type of the context, because `run/` defines that."""

    #: The name of an entry of `metadata()`, such as "tenant". Each of its values has its own idempotency keys,
    #: unique tasks and names of schedules, and followers inherit the entry.
    key_scope: str | None = None

    def metadata(self, task: DjangoTask) -> Mapping[str, Any]:
        """Return extra metadata for a task that is being enqueued. This method is called in the caller's context."""
        return {}

    def scope_of(self, metadata: Mapping[str, Any]) -> object:
        """Return the value of the entry `key_scope`. Override this if some value means the same as a missing entry."""
        return metadata.get(self.key_scope or "")

    def around_run(self, context: ContextT) -> AbstractContextManager[object]:
        """Return a context manager that wraps a run. Any exception that it raises counts as raised by the task."""
        return nullcontext()

    def around_async_run(self, context: ContextT) -> AbstractAsyncContextManager[object]:
        """Like `around_run`, but for `async def` functions.

        This runs on the event loop, so override it if `around_run` queries the database.
        """
        return _on_event_loop(self.around_run(context))


@asynccontextmanager
async def _on_event_loop(manager: AbstractContextManager[object]) -> AsyncIterator[None]:
    with manager:
        yield


@asynccontextmanager
async def on_sync_thread(manager: AbstractContextManager[object]) -> AsyncIterator[None]:
    """Enter and leave a context manager on the thread that runs a coroutine's queries."""
    stack = ExitStack()
    try:
        await sync_to_async(stack.enter_context)(manager)
        yield
    finally:
        await sync_to_async(stack.close)()


class CallerLocale(AnyHook[Any]):
    """Runs each task in the language and the time zone that were active when it was enqueued."""

    def metadata(self, task: DjangoTask) -> Mapping[str, Any]:
        return {locales.KEY: locale} if (locale := locales.describe()) else {}

    def around_run(self, context: Any) -> AbstractContextManager[object]:
        return locales.override(context.metadata.get(locales.KEY, {}))


#: Stands for `CallerLocale` among the paths of hooks. It is stored with events, so it must not change.
CALLER_LOCALE = "django_dhara.hooks.CallerLocale"
TENANTS, MULTITENANT = TENANT_HOOKS = "django_dhara.contrib.tenants.Tenant", "django_dhara.contrib.multitenant.Tenant"
#: The metadata key for the name of a schema of django-tenants.
TENANT_SCHEMA = "tenant_schema"


def active(options: Options) -> tuple[str, ...]:
    """Return the paths of a backend's hooks, outermost first: Dhara's own, and then those in `HOOKS`.

    Raises:
        ImproperlyConfigured: a path in `HOOKS` does not name a hook.
    """
    paths, tenant_hooks = (CALLER_LOCALE, *options.hooks), library_hooks()
    return paths if not tenant_hooks or any(load(path).key_scope for path in paths) else (*tenant_hooks, *paths)


def for_run(options: Options, metadata: str | None) -> list[AnyHook[Any]]:
    """Return the hooks that wrap the run of a task with this metadata (JSON text). Most runs need none."""
    return [load(path) for path in active(options) if path != CALLER_LOCALE or locales.KEY in (metadata or "")]


def library_hooks() -> tuple[str, ...]:
    """Return the paths of the hooks for the tenant libraries that the project uses.

    A project's apps and models import these modules, so all of its processes agree.
    """
    paths = (TENANTS,) if "django_tenants" in sys.modules and _has_tenant_backend() else ()
    return (*paths, MULTITENANT) if "django_multitenant.mixins" in sys.modules else paths


@cache
def _has_tenant_backend() -> bool:
    return hasattr(connections[getattr(settings, "TENANT_DB_ALIAS", DEFAULT_DB_ALIAS)], "set_schema_to_public")


def forget_tenants() -> None:
    """Leave any tenant that an earlier run has selected on this thread, whichever hooks the project has."""
    paths = library_hooks()
    if TENANTS in paths:
        public = getattr(settings, "PUBLIC_SCHEMA_NAME", "public")
        for connection in connections.all(initialized_only=True):
            if getattr(connection, "schema_name", public) != public:
                cast("Any", connection).set_schema_to_public()
    if MULTITENANT in paths:
        sys.modules["django_multitenant.utils"].unset_current_tenant()


@cache
def load(path: str) -> AnyHook[Any]:
    """Import and instantiate the hook class at a dotted path.

    Raises:
        ImproperlyConfigured: the path cannot be imported, or is not a subclass of `Hook`.
    """
    if path == CALLER_LOCALE:
        return CallerLocale()
    try:
        hook_class = import_string(path)
    except ImportError as error:
        raise ImproperlyConfigured(f"{path!r} in HOOKS cannot be imported: {error}.") from error
    if not (isinstance(hook_class, type) and issubclass(hook_class, AnyHook)):
        raise ImproperlyConfigured(f"{path!r} in HOOKS must be a subclass of django_dhara.hooks.Hook.")
    if not isinstance(name := cast("object", hook_class.key_scope), str | None):
        raise ImproperlyConfigured(f"{path}.key_scope must be the name of a metadata entry, not {name!r}.")
    return hook_class()


#: While earlier work is repeated, the metadata that replaces that of some hooks, by their paths.
_replayed_metadata: ContextVar[Mapping[str, Any]] = ContextVar("dhara_replayed_metadata")


@contextmanager
def replaying(metadata: Mapping[str, Any]) -> Iterator[None]:
    """Give new tasks this metadata instead of calling the hooks at these paths. The caller's locale is not used."""
    token = _replayed_metadata.set({CALLER_LOCALE: None, **metadata})
    try:
        yield
    finally:
        _replayed_metadata.reset(token)


def capture(task: DjangoTask) -> str:
    """Return the locale and the tenant's metadata as JSON, for `bind()`. It is empty in the site's own context."""
    captured: dict[str, Any] = {CALLER_LOCALE: {locales.KEY: locale}} if (locale := locales.describe()) else {}
    for path in (*library_hooks(), *_own_hooks(task.backend)):
        try:
            if (hook := load(path)).key_scope and hook.scope_of(metadata := _stored_metadata(hook, task)) is not None:
                captured[path] = metadata
        except Exception:  # noqa: BLE001 - enqueueing calls the hook again, and refuses the call unless it has a tenant
            captured[path] = None
    return json.dumps(captured) if captured else ""


def _stored_metadata(hook: AnyHook[Any], task: DjangoTask) -> Any:
    return normalised(hook.metadata(task) or {}, "metadata", Walk(sys.maxsize))


@cache
def _own_hooks(alias: str) -> tuple[str, ...]:
    """Return a backend's `HOOKS`. Looking the backend up would take half as long as all of `bind()`."""
    backend = task_backends[sharded_backends()[alias].shards[0] if alias in sharded_backends() else alias]
    return tuple(getattr(getattr(backend, "settings", None), "hooks", ()))


@receiver(setting_changed)
def _clear_on_setting_change(**kwargs: Any) -> None:
    _own_hooks.cache_clear()


def as_captured(captured: str | None, task: DjangoTask, options: Options) -> AbstractContextManager[None]:
    """Give new tasks the context from `capture()`, if any. A call without a tenant gets the current one.

    Raises:
        ArgumentsError: the call was bound as one tenant, and another one is active. Or its tenant is unknown.
    """
    if captured is None:
        return nullcontext()
    metadata = json.loads(captured or "{}")
    for path in (metadata.keys() & active(options)) - {CALLER_LOCALE}:
        hook, bound_metadata = load(path), metadata[path]
        current = hook.scope_of(_stored_metadata(hook, task))
        if bound_metadata is None:
            del metadata[path]
            if hook.key_scope and current is None:
                raise ArgumentsError(
                    f"The tenant of this call of {task.module_path} is unknown, because {path}.metadata() failed in "
                    "bind(). If it uses the ORM, call bind() in synchronous code."
                )
            continue
        bound = hook.scope_of(bound_metadata)
        if current not in (None, bound):
            raise ArgumentsError(
                f"This call of {task.module_path} was bound as the tenant {bound!r}, but is enqueued as {current!r}. "
                "Call bind() as the tenant that the task is for."
            )
    return replaying(metadata | {**_replayed_metadata.get({})})


def collect_metadata(
    task: DjangoTask, paths: tuple[str, ...], on_missing_scope: Callable[[str], None] | None = None
) -> Mapping[str, Any] | None:
    """Merge the metadata from these hooks with the task's own metadata, which takes precedence.

    Args:
        on_missing_scope: called with the path of a hook that has returned entries, if the result lacks its `key_scope`.
    """
    merged: dict[str, Any] = {}
    replayed, contributors = _replayed_metadata.get({}), []
    for path in paths:
        hook_metadata: object = replayed[path] if path in replayed else load(path).metadata(task)
        if not isinstance(hook_metadata, Mapping | None):
            raise TypeError(f"{path}.metadata() must return a dict, not {hook_metadata!r:.80}. Nothing was enqueued.")
        if hook_metadata:
            merged |= hook_metadata
            contributors.append(path)
    merged |= getattr(task, "metadata", None) or {}
    for path in contributors:
        hook = load(path)
        if on_missing_scope and hook.key_scope and hook.key_scope not in merged and hook.scope_of(merged) is None:
            on_missing_scope(path)
    return merged or None
