"""The base class for all admin pages in this package. These pages never save objects through Django's change form."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any, ClassVar

from django.contrib import admin, messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.utils import unquote
from django.core import checks
from django.core.exceptions import BadRequest, PermissionDenied, ValidationError
from django.db.models import QuerySet
from django.db.models.functions import Now
from django.forms.widgets import Script
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import URLPattern, path, reverse
from django.utils import timezone
from django.utils.text import capfirst
from django.utils.translation import gettext as _

from django_dhara.admin import databases
from django_dhara.admin.actions.action import Action, Refusal
from django_dhara.admin.links import with_query
from django_dhara.admin.lists import BoundedChangeList, CappedPaginator
from django_dhara.admin.overview_page.shard_table import read_shards
from django_dhara.admin.queue_pages.queue_data import locate
from django_dhara.admin.registration import PAGES, finish_registration
from django_dhara.admin.text import visible
from django_dhara.database.views import asks_to_migrate, non_atomic_view
from django_dhara.tasks import shards

#: The timeout for the queries of a list page.
TIMEOUT_SECONDS = 3.0


class ReadOnlyAdmin(admin.ModelAdmin):  # type: ignore[type-arg]
    """A `ModelAdmin` without the standard add, change and delete views. All queries use the selected database."""

    changelist_class = BoundedChangeList
    list_display_links = None
    paginator = CappedPaginator
    show_full_result_count = False
    show_facets = admin.ShowFacets.NEVER
    sortable_by = ()
    change_list_template = "admin/dhara/list/base.html"
    object_history_template = "admin/dhara/history.html"
    #: The fields in which `get_object()` escapes invisible characters, because Django's own templates do not.
    escaped_fields: ClassVar[tuple[str, ...]] = ()
    #: The options and methods of `ModelAdmin` that some of the pages do not use. Overriding one gives a warning.
    bypassed: ClassVar[tuple[str, ...]] = (
        "get_actions",
        "get_queryset",
        "has_change_permission",
        "has_delete_permission",
    )
    #: The actions that have a URL, by the end of its name in `registration.PAGES`, and those that the list offers.
    routed_actions: ClassVar[Mapping[str, Callable[..., Action]]] = {}
    list_actions: ClassVar[Mapping[str, Callable[..., Action]]] = {}
    #: The warning for a URL whose object does not exist, with `%s` in place of its key.
    missing: ClassVar[Any]

    def __init__(self, model: Any, admin_site: Any) -> None:
        super().__init__(model, admin_site)
        finish_registration(self)

    class Media:
        js = tuple(Script(f"dhara/{name}.js", defer=True) for name in ("morph", "overview", "lists"))

    @property
    def urls(self) -> list[Any]:
        """The URL patterns, including those added by subclasses.

        Each view is wrapped so that it shows a notice if the database is unsupported or not migrated, and avoids a
        shard that is down.
        """
        patterns = self.get_urls()
        for pattern in patterns:
            if isinstance(pattern, URLPattern):
                pattern.callback = asks_to_migrate(self._needs_postgresql(pattern.callback))
        return patterns

    def get_urls(self) -> list[Any]:
        """Each route in `registration.PAGES` leads to one of the `routed_actions`, or to a method like `log_view()`."""
        patterns = []
        for name, route in PAGES[self.opts.concrete_model].routes.items():
            key = name.removeprefix(f"{self.opts.concrete_model._meta.model_name}_")  # type: ignore[union-attr]  # noqa: SLF001
            action = self.routed_actions.get(key)
            view = self.admin_site.admin_view(self._action_view(action) if action else getattr(self, f"{key}_view"))
            view = view if getattr(action, "is_atomic", True) else non_atomic_view(view)
            patterns.append(path(route, view, name=f"dhara_{name}"))
        return [*patterns, *super().get_urls()]

    def _action_view(self, action: Callable[..., Action]) -> Callable[..., HttpResponse]:
        def action_view(request: HttpRequest, **keys: object) -> HttpResponse:
            return action(self, request, *map(str, keys.values())).respond()

        return action_view

    def may(self, request: HttpRequest, permission: str) -> bool:
        """Whether the user has the permission with this codename, and may view the model."""
        return request.user.has_perm(f"dhara.{permission}") and self.has_view_permission(request)

    def offers(self, request: HttpRequest, key: str) -> bool:
        """Whether the user may use one of the `routed_actions`."""
        return self.routed_actions[key](self, request).is_allowed()

    def get_action_choices(self, request: HttpRequest, *args: Any, **kwargs: Any) -> list[Any]:
        """Return our actions for the list, followed by those that a project has added."""
        actions = {key: action(self, request) for key, action in self.list_actions.items() if self._lists(key)}
        own = [(key, action.label) for key, action in actions.items() if action.is_allowed()]
        return [*own, *super().get_action_choices(request, *args, **kwargs)]

    def _lists(self, key: str) -> bool:
        """A subclass can remove one of our actions from the list, as it would remove one of Django's."""
        return "actions" in self.bypassed or key in (self.actions or ())

    def missing_message(self, key: object) -> str:
        return str(self.missing % visible(key))

    def check(self, **kwargs: Any) -> list[checks.CheckMessage]:
        """Also warn about overrides that look as if they restricted or changed the pages, but don't."""
        classes = [cls for cls in type(self).__mro__ if not cls.__module__.startswith(("django.", "django_dhara."))]
        names = [name for name in self.bypassed if any(name in vars(cls) for cls in classes)]
        message = f"Some or all of Dhara's admin pages ignore this class's {', '.join(names)}."
        hint = "Use the permissions of the app 'dhara' to limit users, and REDACT to hide arguments."
        warning = checks.Warning(message, hint=hint, obj=type(self), id="dhara.W025")
        return [*super().check(**kwargs), *([warning] if names else [])]

    def _needs_postgresql(self, view: Callable[..., Any]) -> Callable[..., Any]:
        notice_view = self.admin_site.admin_view(self._unsupported_view)

        @wraps(view)
        def wrapper(request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
            try:
                response = notice_view(request) if databases.unsupported(request) else view(request, *args, **kwargs)
            except shards.OUTAGES:
                if request.method == "GET" and (url := self._url_after_outage(request)):
                    return HttpResponseRedirect(url)
                raise
            if getattr(response, "is_kept_for_back", False):  # `admin_view()` has forbidden the browser to store it
                response["Cache-Control"] = "private, no-cache"
            return response

        return wrapper

    def _url_after_outage(self, request: HttpRequest) -> str:
        """If a shard is down, return the URL of this page for another shard, or else that of the overview."""
        is_up = {shards.database_of(shard): not reading.trouble for shard, reading in read_shards().items()}
        if all(is_up.values()):
            return ""
        names = ", ".join(database for database in is_up if not is_up[database])
        self.message_user(request, _("These databases are unavailable: %s") % names, messages.WARNING)
        query = request.GET.copy()
        if databases.PARAMETER in query or is_up.get(databases.selected_alias(request)) or not any(is_up.values()):
            return reverse("admin:app_list", args=["dhara"], current_app=self.admin_site.name)
        query[databases.PARAMETER] = next(database for database in is_up if is_up[database])
        return f"{request.path}?{query.urlencode()}"

    def _unsupported_view(self, request: HttpRequest) -> HttpResponse:
        if not self.has_view_permission(request):
            raise PermissionDenied
        context: dict[str, Any] = {
            "title": capfirst(self.opts.verbose_name_plural),
            "trail": {"links": []},
            "unsupported": databases.unsupported(request),
        }
        return self.render_page(request, "admin/dhara/no_tables.html", context)

    def may_see_logs(self, request: HttpRequest) -> bool:
        return self.may(request, "view_log")

    def has_add_permission(self, request: HttpRequest) -> bool:
        return False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return False

    def check_read_access(self, request: HttpRequest) -> None:
        """Raise `PermissionDenied` unless this is a GET or HEAD request of a user with the view permission."""
        if request.method not in ("GET", "HEAD") or not self.has_view_permission(request):
            raise PermissionDenied

    def lookup_allowed(self, lookup: str, value: Any, request: Any = None) -> bool:
        """Allow only the declared filters, because other lookups could scan the whole table."""
        return lookup in {filter_.parameter_name for filter_ in self.list_filter}  # type: ignore[union-attr]

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> Any:
        return self.changelist_class

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        rows: QuerySet[Any] = super().get_queryset(request).annotate(now=Now())
        return rows.using(databases.selected_alias(request))

    def attach_details(self, request: HttpRequest, rows: list[Any]) -> None:
        """Load whatever else the columns need for the rows of one page of the list."""

    def find(self, request: HttpRequest, object_id: str) -> Any:
        """Return the object that a URL refers to, with its alias as `database`, or None if there is none."""
        return self.get_object(request, object_id)

    def get_object(self, request: HttpRequest, object_id: str, from_field: Any = None) -> Any:
        """Look up an object by id in every task database. Ids are unique across databases."""
        try:
            key = self.opts.pk.to_python(object_id)
        except ValidationError:
            return None

        def look(alias: str) -> Any:
            if obj := self.get_queryset(request).using(alias).filter(pk=key).first():
                obj.database = alias
                for field in self.escaped_fields:
                    setattr(obj, field, visible(getattr(obj, field)))
            return obj

        return shards.search(shards.databases_to_search(key, request.GET.get(databases.PARAMETER, "")), look)

    def render_page(self, request: HttpRequest, template: str, context: Mapping[str, Any]) -> TemplateResponse:
        """Render a template with the context that the admin's base templates need."""
        request.current_app = self.admin_site.name
        base_context = {"opts": self.opts, "media": self.media, "app_label": self.opts.app_label}
        base_context["dhara_site"] = self.admin_site
        return TemplateResponse(request, template, {**self.admin_site.each_context(request), **base_context, **context})

    def breadcrumbs(self, *more: tuple[str, str], **query: str) -> dict[str, Any]:
        """Return the context for `breadcrumbs.html`: a link to the list page, followed by any intermediate pages.

        Args:
            more: the labels and URLs of the intermediate pages.
            query: query parameters for the URL of the list.
        """
        links = [(capfirst(str(self.opts.verbose_name_plural)), with_query(self.changelist_url, query)), *more]
        return {"links": links}

    @property
    def changelist_url(self) -> str:
        return reverse(f"admin:dhara_{self.opts.model_name}_changelist", current_app=self.admin_site.name)

    def object_url(self, key: Any, view: str = "change") -> str:
        """Return the URL of an object's detail page, or of another of its views."""
        return reverse(f"admin:dhara_{self.opts.model_name}_{view}", args=[key], current_app=self.admin_site.name)

    def redirect_with_warning(self, request: HttpRequest, message: str, url: str = "") -> HttpResponse:
        """Redirect to `url`, or else to the list page, and show the text `message` there as a warning."""
        self.message_user(request, message, messages.WARNING)
        return HttpResponseRedirect(url or self.changelist_url)

    def changelist_view(self, request: HttpRequest, extra_context: Any = None) -> HttpResponse:
        if request.method == "POST":
            return self._handle_list_action(request, extra_context)
        try:
            with databases.time_limit(databases.selected_alias(request), TIMEOUT_SECONDS):
                return super().changelist_view(request, {"now": timezone.now(), **(extra_context or {})})
        except databases.TooSlow:
            if not request.GET:
                raise
        message = (
            _("The query timed out after %g seconds. Filter by state or search by id to narrow it down.")
            % TIMEOUT_SECONDS
        )
        return self.redirect_with_warning(request, message, request.path)

    def _handle_list_action(self, request: HttpRequest, extra_context: Any) -> HttpResponse:
        name, choices = request.POST.get("action", ""), dict(self.get_action_choices(request, default_choices=[]))
        self.selected_ids(request)  # only to check them
        if name in self.list_actions and self._lists(name):
            return self.list_actions[name](self, request).respond()
        if name in choices:
            return super().changelist_view(request, extra_context)
        if not choices:
            raise PermissionDenied
        message = _("Nothing was changed. Select at least one row and an action.")
        return self.redirect_with_warning(request, message, request.get_full_path())

    def selected_ids(self, request: HttpRequest) -> list[Any]:
        """Return the ids of the selected rows, without duplicates.

        Raise `BadRequest` if a selected id is invalid. Without this check, Django would fail with a 500 error.
        """
        try:
            return list(dict.fromkeys(map(self.opts.pk.to_python, request.POST.getlist(ACTION_CHECKBOX_NAME))))
        except ValidationError as error:
            raise BadRequest("Invalid id.") from error


class DetailAdmin(ReadOnlyAdmin):
    """Replaces Django's change form with a page that also shows the object's history."""

    def changeform_view(
        self, request: HttpRequest, object_id: str | None = None, form_url: str = "", extra_context: Any = None
    ) -> HttpResponse:
        self.check_read_access(request)
        if object_id is None:
            raise PermissionDenied
        try:
            found = self.find(request, object_id)
            context = found and self.detail_context(request, found)
        except Refusal as refusal:
            return self.redirect_with_warning(request, refusal.result.message, refusal.result.url)
        if context is None:
            return self.redirect_with_warning(request, self.missing_message(unquote(object_id)))
        return self.render_page(request, str(self.change_form_template), context | (extra_context or {}))

    def detail_context(self, request: HttpRequest, found: Any, /) -> dict[str, Any] | None:
        """Return the context for what `find()` has returned, or None if it does not exist. Raise `Refusal` to leave."""
        raise NotImplementedError

    def history_view(self, request: HttpRequest, object_id: str, extra_context: Any = None) -> HttpResponse:
        return HttpResponseRedirect(self.object_url(object_id))


class NamedAdmin(DetailAdmin):
    """The pages of objects that are known by their backend and name, and need not have a row."""

    def find(self, request: HttpRequest, object_id: str) -> Any:
        return locate(unquote(object_id), databases.selected_alias(request))

    def changelist_view(self, request: HttpRequest, extra_context: Any = None) -> HttpResponse:
        self.check_read_access(request)
        context = self.list_context(request, databases.selected_alias(request))
        return self.render_page(request, self.change_list_template, context | (extra_context or {}))

    def list_context(self, request: HttpRequest, alias: str) -> dict[str, Any]:
        raise NotImplementedError
