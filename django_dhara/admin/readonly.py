"""The base class of all pages. None of them uses Django's forms to save a row."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar
from urllib.parse import urlencode

import django
from django.contrib import admin, messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.core.exceptions import BadRequest, ValidationError
from django.db.models import Model, QuerySet
from django.http import HttpRequest, HttpResponse, HttpResponseNotAllowed, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import reverse
from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.admin import databases
from django_dhara.admin.lists import BoundedChangeList, CappedPaginator
from django_dhara.admin.text import visible

#: Seconds after which a query of a list is canceled.
TIMEOUT_SECONDS = 3.0


class ReadOnlyAdmin(admin.ModelAdmin):  # type: ignore[type-arg]
    """Rows cannot be added, edited or deleted by hand. All queries use the chosen database."""

    paginator = CappedPaginator
    show_full_result_count = False
    show_facets = admin.ShowFacets.NEVER
    sortable_by = ()
    #: The singular and plural verbose names. They are set here because changing the model would need a migration.
    names: ClassVar[tuple[Any, Any]]
    #: The fields whose invisible characters `shown()` escapes.
    escaped_fields: ClassVar[tuple[str, ...]] = ()

    def __init__(self, model: Any, admin_site: Any) -> None:
        super().__init__(model, admin_site)
        self.opts.verbose_name, self.opts.verbose_name_plural = self.names

    class Media:
        css: ClassVar = {"all": ("dhara/admin.css",)}

    def has_add_permission(self, request: HttpRequest) -> bool:
        return False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return False

    def lookup_allowed(self, lookup: str, value: Any, request: Any = None) -> bool:
        """Allow only the declared filters, because other lookups could scan the whole table."""
        return lookup in {filter_.parameter_name for filter_ in self.list_filter}  # type: ignore[union-attr]

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> Any:
        return BoundedChangeList

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        return super().get_queryset(request).using(databases.selected_alias(request))

    def get_object(self, request: HttpRequest, object_id: str, from_field: Any = None) -> Any:
        """Look up a row by id in all databases. Ids are unique across them."""
        try:
            key = self.opts.pk.to_python(object_id)
        except ValidationError:
            return None
        for alias in databases.database_aliases():
            if found := self.get_queryset(request).using(alias).filter(pk=key).first():
                found.database = alias
                return self.shown(found)
        return None

    def render_page(self, request: HttpRequest, template: str, context: Mapping[str, Any]) -> TemplateResponse:
        """Render a template with the context that the admin's base templates need."""
        request.current_app = self.admin_site.name
        common = {"opts": self.opts, "media": self.media, "app_label": self.opts.app_label}
        return TemplateResponse(request, template, {**self.admin_site.each_context(request), **common, **context})

    def trail(self, *more: tuple[str, str], **query: str) -> dict[str, Any]:
        """Return the context for `breadcrumbs.html`: the list page, followed by any intermediate pages.

        Args:
            more: the labels and URLs of the intermediate pages.
            query: query parameters for the URL of the list.
        """
        whole = f"{self.list_address}?{urlencode(query)}" if query else self.list_address
        links = [(capfirst(str(self.opts.verbose_name_plural)), whole), *more]
        return {"is_list": django.VERSION >= (6, 1), "links": links}

    @property
    def list_address(self) -> str:
        return reverse(f"admin:dhara_{self.opts.model_name}_changelist", current_app=self.admin_site.name)

    def page_of(self, key: Any) -> str:
        """Return the URL of a row's detail page."""
        return reverse(f"admin:dhara_{self.opts.model_name}_change", args=[key], current_app=self.admin_site.name)

    def gone(self, request: HttpRequest, told: str) -> HttpResponse:
        """Redirect to the list with a warning, for example because the row no longer exists."""
        self.message_user(request, told, messages.WARNING)
        return HttpResponseRedirect(self.list_address)

    def not_pressed(self, request: HttpRequest, page: str) -> HttpResponse:
        """Respond to a request for a button's URL that is not a POST.

        Args:
            page: the page with the button. A user who had to log in after pressing it arrives here with a GET.
        """
        if request.method != "GET":
            return HttpResponseNotAllowed(["POST"])
        self.message_user(
            request, _("Nothing was changed. If you had to log in, press the button again."), messages.WARNING
        )
        return HttpResponseRedirect(page)

    def shown(self, row: Model) -> Model:
        """Escape invisible characters in a row, because Django's own templates would print them as they are."""
        for field in self.escaped_fields:
            setattr(row, field, visible(getattr(row, field)))
        return row

    @admin.display(description=gettext_lazy("select"))
    def action_checkbox(self, obj: Any) -> Any:
        return super().action_checkbox(self.shown(obj))

    def changelist_view(self, request: HttpRequest, extra_context: Any = None) -> HttpResponse:
        if request.method == "POST":
            self._check_selection(request)
            return super().changelist_view(request, extra_context)
        try:
            with databases.time_limit(databases.selected_alias(request), TIMEOUT_SECONDS):
                return super().changelist_view(request, extra_context)
        except databases.TooSlow:
            if not request.GET:
                raise
        message = _("The query was canceled after %g seconds. Choose a state, or search by id.") % TIMEOUT_SECONDS
        self.message_user(request, message, messages.ERROR)
        return HttpResponseRedirect(request.path)

    def _check_selection(self, request: HttpRequest) -> None:
        """Return 400 if a selected id is invalid. Django would return 500."""
        try:
            for key in request.POST.getlist(ACTION_CHECKBOX_NAME):
                self.opts.pk.to_python(key)
        except ValidationError as error:
            raise BadRequest("Invalid id.") from error
