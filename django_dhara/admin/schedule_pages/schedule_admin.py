"""Admin views for schedules: the list and the detail page."""

from __future__ import annotations

from typing import Any, ClassVar

from django.contrib import admin
from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.utils import quote, unquote
from django.db.models import Q, QuerySet
from django.db.models.functions import Now
from django.http import HttpRequest, HttpResponse
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.access import starts
from django_dhara.admin import databases, links
from django_dhara.admin.lists import BoundedChangeList, CappedPaginator, DatabaseFilter, Filter
from django_dhara.admin.readonly import DetailAdmin
from django_dhara.admin.registration import PAGES, replace_stand_in
from django_dhara.admin.schedule_pages import schedule_data
from django_dhara.admin.schedule_pages.changes import BUTTONS
from django_dhara.admin.schedule_pages.editing import AddSchedule, EditSchedule, may_edit
from django_dhara.admin.schedule_pages.profile import format_last_run, page_context
from django_dhara.admin.schedule_pages.schedule_text import format_times, joined_badges
from django_dhara.admin.text import NAME_LENGTH, exact_time, format_name, relative_time_html
from django_dhara.models import Schedule

#: The number of past runs (slots) on each page of a schedule's history.
SLOTS_PER_PAGE = 25


class StatusFilter(Filter):
    title = gettext_lazy("status")
    parameter_name = "status"

    def lookups(self, request: HttpRequest, model_admin: Any) -> Any:
        return [("trouble", _("Needs attention")), ("active", _("Active")), ("paused", _("Paused"))]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        match self.value():
            case None:
                return queryset
            case "trouble":
                return queryset.filter(schedule_data.needs_attention_filter(queryset.db))
            case "active":
                return queryset.filter(paused_at=None, next_slot__isnull=False)
            case "paused":
                return queryset.filter(paused_at__isnull=False)
        raise IncorrectLookupParameters("status")


class SourceFilter(Filter):
    title = gettext_lazy("source")
    parameter_name = "source"

    def lookups(self, request: HttpRequest, model_admin: Any) -> Any:
        return Schedule.Source.choices

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        if self.value() not in (None, *Schedule.Source.values):
            raise IncorrectLookupParameters("source")
        return queryset.filter(Q(source=self.value()) if self.value() else Q())


class ScheduleChangeList(BoundedChangeList):
    """The schedule list. It loads the most recent task of every schedule in a single query."""

    def get_results(self, request: HttpRequest) -> None:
        super().get_results(request)
        self.result_list = list(self.result_list)
        schedule_data.attach_details(databases.selected_alias(request), self.result_list)


class ScheduleAdmin(DetailAdmin):
    names = PAGES[Schedule].names
    escaped_fields = ("name",)
    list_display = ("name_", "times_", "next_", "last_")
    changelist_class = ScheduleChangeList
    list_filter = (DatabaseFilter, StatusFilter, SourceFilter)
    search_fields = ("name", "function")
    search_help_text = gettext_lazy("Search by name or function.")
    ordering = ("backend", "name")
    routed_actions: ClassVar = {"edit": EditSchedule, **BUTTONS}
    list_actions, actions = BUTTONS, (*BUTTONS,)
    missing = gettext_lazy("Schedule %s does not exist.")

    # The list page

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        rows: QuerySet[Any] = super().get_queryset(request).annotate(now=Now())
        return rows

    @admin.display(description=gettext_lazy("schedule"))
    def name_(self, row: Any) -> SafeString:
        """Show the schedule's name and status. The function is also shown if it differs from the name."""
        link = links.link_or_text(self.schedule_url(row.key), format_name(row.name, NAME_LENGTH))
        function = format_name(row.function) if row.function != row.name else ""
        return format_html('{} <span class="dhara-quiet">{}</span> {}', link, function, joined_badges(row))

    @admin.display(description=gettext_lazy("times"))
    def times_(self, row: Any) -> SafeString:
        return format_times(row)

    @admin.display(description=gettext_lazy("next run"))
    def next_(self, row: Any) -> SafeString | str:
        if row.paused_at or row.lacks_row or row.due_at is None:
            return "–"
        return format_html(
            '{} <span class="dhara-quiet">{}</span>', relative_time_html(row.due_at, row.now), exact_time(row.due_at)
        )

    @admin.display(description=gettext_lazy("last run"))
    def last_(self, row: Any) -> SafeString | str:
        return format_last_run(row, self.admin_site.name)

    # The other pages

    def has_add_permission(self, request: HttpRequest) -> bool:
        return self.may(request, "add_schedule") and starts.may_run(request, None, self.admin_site)

    def add_view(self, request: HttpRequest, form_url: str = "", extra_context: Any = None) -> HttpResponse:
        return AddSchedule(self, request).respond()

    def schedule_url(self, key: str, verb: str = "change") -> str:
        """Return the URL of the view named by `verb` for the schedule with this key."""
        return self.object_url(quote(key), verb)

    def detail_view(self, request: HttpRequest, object_id: str, extra_context: Any) -> HttpResponse:
        """Show the detail page of a schedule."""
        row = schedule_data.find(unquote(object_id), databases.selected_alias(request))
        if row is None:
            return self.redirect_with_warning(request, self.missing_message(unquote(object_id)))
        slots = CappedPaginator(schedule_data.history(row), SLOTS_PER_PAGE).get_page(request.GET.get("p"))
        context = {
            **page_context(row, slots, self.admin_site.name),
            "buttons": [
                (action.label, self.schedule_url(row.key, key), action.look)
                for key, action in BUTTONS.items()
                if action.applies(row) and self.offers(request, key)
            ],
            "edit": self.schedule_url(row.key, "edit") if may_edit(self, request, row) else "",
        }
        return self.render_page(request, "admin/dhara/schedule/page.html", {**context, **extra_context})


replace_stand_in(Schedule, ScheduleAdmin)
