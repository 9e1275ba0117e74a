"""Registers the models on the default admin site, without importing their pages.

The pages need over 200 modules, and most processes never show one. Each model is therefore registered with a
stand-in, which knows only the model's names and routes. Any other use of it imports the real `ModelAdmin`, which then
becomes the stand-in's base class. From then on, the site's object behaves as if the real class had been registered.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from importlib import import_module
from typing import Any, ClassVar, NamedTuple

from django.contrib import admin
from django.db.models import Model
from django.forms import MediaDefiningClass
from django.http import HttpRequest
from django.urls import URLPattern, path
from django.utils.translation import gettext_lazy as _

from django_dhara.admin import entries
from django_dhara.database.views import non_atomic_view
from django_dhara.models import BulkChange, Event, Limit, Queue, Schedule, Task, Token, Worker


class Pages(NamedTuple):
    """What must be known about a model's pages before they are imported."""

    #: The module of the real `ModelAdmin`, relative to this package.
    module: str
    class_name: str
    #: The model's singular and plural verbose names. Changing them in the model's `Meta` would require a migration.
    names: tuple[Any, Any]
    #: The routes that `get_urls()` adds, by URL name without "dhara_". Any `reverse()` makes Django read all routes.
    routes: Mapping[str, str]


def _routes(name: str, start: str, words: str) -> dict[str, str]:
    return {f"{name}_{word}": f"{start}{word}/" for word in words.split()}


_OBJECT, _TASK = "<path:object_id>/", "<uuid:task_id>/"
_TASK_ROUTES = {
    **_routes("task", _TASK, "log live stack send correct edit flow"),
    **_routes("task", _TASK, "retry copy cancel run_now snooze change_priority change_queue"),
    **_routes("task", _TASK, "delete_finished continue retry_from skip_sleep"),
    **_routes("task_flow", f"{_TASK}flow/", "retry cancel delete_finished"),
    **_routes("task", "", "run dead"),
    "task_document": f"{_TASK}document/<str:document>/",
    "task_answer": f"{_TASK}stack/<int:command>/",
    "task_progress": "progress/<str:signed>/",
    "task_dead_group": "dead/group/",
    "deadletter_changelist": "dead/",
}
_LIMIT_ROUTES = {
    "limit_pause_function": "pause/",
    "limit_resume_function": "resume/",
    **_routes("limit", _OBJECT, "number reset pause resume try_now"),
}
PAGES: dict[Any, Pages] = {
    Task: Pages("task_page.task_admin", "TaskAdmin", (_("task"), _("tasks")), _TASK_ROUTES),
    BulkChange: Pages(
        "task_list.bulk_changes",
        "BulkChangeAdmin",
        (_("bulk change"), _("bulk changes")),
        _routes("bulkchange", "<uuid:change_id>/", "step stop"),
    ),
    Queue: Pages(
        "queue_pages.queue_admin", "QueueAdmin", (_("queue"), _("queues")), _routes("queue", _OBJECT, "pause resume")
    ),
    Worker: Pages(
        "worker_pages.worker_admin",
        "WorkerAdmin",
        (_("worker"), _("workers")),
        _routes("worker", "<uuid:worker_id>/", "drain stacks"),
    ),
    Schedule: Pages(
        "schedule_pages.schedule_admin",
        "ScheduleAdmin",
        (_("schedule"), _("schedules")),
        _routes("schedule", _OBJECT, "edit run pause resume remove"),
    ),
    Event: Pages(
        "event_pages.event_admin", "EventAdmin", (_("event"), _("events")), _routes("event", _OBJECT, "replay")
    ),
    Limit: Pages("limit_pages.limit_admin", "LimitAdmin", (_("limit"), _("limits")), _LIMIT_ROUTES),
    Token: Pages("tokens", "TokenAdmin", (_("token"), _("tokens")), {}),
}
#: The attributes that Django reads when it starts and when it runs the system checks.
_KNOWN_AT_START = frozenset({"__class__", "admin_site", "check", "formfield_overrides", "model", "opts", "urls"})

_stand_ins: dict[type[Model], Any] = {}


def register_stand_ins() -> None:
    for model, pages in PAGES.items():
        _stand_ins[model] = _StandInType(pages.class_name, (StandIn,), {"__module__": f"{__package__}.{pages.module}"})
    for model, stand_in in _stand_ins.items():
        admin.register(model)(stand_in)


def replace_stand_in(model: type[Model], admin_class: type) -> None:
    """Call this for the real `ModelAdmin` of a model, in the last line of its module."""
    stand_in = _stand_ins[model]
    stand_in.__bases__ = tuple(admin_class if base is StandIn else base for base in stand_in.__bases__)


def finish_registration(model_admin: Any) -> None:
    """Give the model its verbose names, and add the index entries that belong to the tasks."""
    model_admin.opts.verbose_name, model_admin.opts.verbose_name_plural = PAGES[model_admin.opts.concrete_model].names
    if model_admin.opts.concrete_model is Task:
        entries.register_entries(model_admin.admin_site)


class _StandInType(MediaDefiningClass):
    """Imports the real class when a project reads or changes the registered class."""

    def __getattribute__(cls, name: str) -> Any:  # noqa: N805 - this is a metaclass
        if not name.startswith("__") and issubclass(cls, StandIn):
            import_module(cls.__module__)
        return super().__getattribute__(name)

    def __setattr__(cls, name: str, value: Any) -> None:  # noqa: N805
        if not name.startswith("__") and name != "media" and issubclass(cls, StandIn):
            import_module(cls.__module__)
        super().__setattr__(name, value)


class StandIn(admin.ModelAdmin):  # type: ignore[type-arg]
    """The base class of a registered class, until the real `ModelAdmin` takes its place."""

    def __init__(self, model: Any, admin_site: Any) -> None:
        super().__init__(model, admin_site)
        finish_registration(self)

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        for stand_in in _stand_ins.values():
            if issubclass(cls, stand_in):  # a theme or a project extends the registered class
                import_module(stand_in.__module__)

    def __getattribute__(self, name: str) -> Any:
        if name not in _KNOWN_AT_START:
            import_module(type(self).__module__)
        return object.__getattribute__(self, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name not in _KNOWN_AT_START:
            import_module(type(self).__module__)
        object.__setattr__(self, name, value)

    def check(self, **kwargs: Any) -> list[Any]:
        """Check nothing, because nobody has changed the real class yet, and Dhara's own tests check it."""
        return []

    @property
    def urls(self) -> list[URLPattern]:
        """URL patterns whose views import the pages, and then call the real views."""
        if _is_changed(admin.ModelAdmin.get_urls) or _is_changed(self.admin_site.admin_view):
            import_module(type(self).__module__)  # there may be further routes, or other attributes on the views
            return self.urls
        name = str(self.opts.model_name)
        standard = {f"{name}_changelist": "", f"{name}_add": "add/", **_routes(name, _OBJECT, "history delete change")}
        routes = {**PAGES[self.opts.concrete_model].routes, **standard}
        views = _RealViews(self)
        named = [views.build_pattern(route, f"dhara_{key}") for key, route in routes.items()]
        return [*named, views.build_pattern(_OBJECT, None)]


def _is_changed(method: Any) -> bool:
    """Whether a method of Django's admin was overridden or patched."""
    return not getattr(method, "__globals__", {}).get("__name__", "").startswith("django.contrib.admin.")


class _RealViews:
    """Passes requests on to the views of the real `ModelAdmin`."""

    #: The URL names of the views that are exempt from `ATOMIC_REQUESTS`. Django decides that before it calls a view.
    NON_ATOMIC: ClassVar = ("dhara_event_replay", "dhara_bulkchange_step")

    def __init__(self, model_admin: StandIn) -> None:
        self._model_admin = model_admin

    def build_pattern(self, route: str, name: str | None) -> URLPattern:
        def view(request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
            pattern = self._patterns[name]
            return pattern.callback(request, *args, **kwargs | pattern.default_args)

        view.__name__ = view.__qualname__ = name or "redirect"  # monitoring tools name requests after their views
        vars(view)["model_admin"] = self._model_admin  # as on Django's own admin views
        return path(route, non_atomic_view(view) if name in self.NON_ATOMIC else view, name=name)

    @cached_property
    def _patterns(self) -> dict[str | None, URLPattern]:
        import_module(type(self._model_admin).__module__)
        return {pattern.name: pattern for pattern in self._model_admin.urls}
