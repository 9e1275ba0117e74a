"""Admin views for schedules: the list and the detail page."""

from __future__ import annotations

from typing import Any, ClassVar

from django.contrib import admin
from django.contrib.admin.utils import quote, unquote
from django.db.models import Q
from django.http import HttpRequest, HttpResponse
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext_lazy

from django_dhara.access import starts
from django_dhara.admin import databases, links
from django_dhara.admin.lists import CappedPaginator, DatabaseFilter, Filter, column
from django_dhara.admin.readonly import DetailAdmin
from django_dhara.admin.registration import replace_stand_in
from django_dhara.admin.schedule_pages import schedule_data
from django_dhara.admin.schedule_pages.changes import BUTTONS
from django_dhara.admin.schedule_pages.editing import AddSchedule, EditSchedule, may_edit
from django_dhara.admin.schedule_pages.profile import format_last_run, page_context
from django_dhara.admin.schedule_pages.schedule_text import format_times, joined_badges
from django_dhara.admin.text import NAME_LENGTH, exact_time, format_name, relative_time_html, with_note
from django_dhara.models import Schedule, Slot

#: The number of past runs (slots) on each page of a schedule's history.
SLOTS_PER_PAGE = 25


class StatusFilter(Filter):
    title = gettext_lazy("status")
    parameter_name = "status"
    options: ClassVar = {
        "trouble": (gettext_lazy("Needs attention"), schedule_data.needs_attention_filter),
        "active": (gettext_lazy("Active"), Q(paused_at=None, next_slot__isnull=False)),
        "paused": (gettext_lazy("Paused"), Q(paused_at__isnull=False)),
    }


class SourceFilter(Filter):
    title = gettext_lazy("source")
    parameter_name = "source"
    options: ClassVar = {source: (label, Q(source=source)) for source, label in Schedule.Source.choices}


class ScheduleAdmin(DetailAdmin):
    change_form_template = "admin/dhara/schedule/page.html"
    list_display = ("name_", "times_", "next_", "last_")
    list_filter = (DatabaseFilter, StatusFilter, SourceFilter)
    search_fields = ("name", "function")
    search_help_text = gettext_lazy("Search by name or function.")
    ordering = ("backend", "name")
    routed_actions: ClassVar = {"edit": EditSchedule, **BUTTONS}
    list_actions, actions = BUTTONS, (*BUTTONS,)
    missing = gettext_lazy("Schedule %s does not exist.")

    # The list page

    def attach_details(self, request: HttpRequest, rows: list[Any]) -> None:
        schedule_data.attach_details(databases.selected_alias(request), rows)

    @admin.display(description=gettext_lazy("schedule"))
    def name_(self, row: Any) -> SafeString:
        """Show the schedule's name and status. The function is also shown if it differs from the name."""
        link = links.link_or_text(self.schedule_url(row.key), format_name(row.name, NAME_LENGTH))
        function = format_name(row.function) if row.function != row.name else ""
        return format_html('{} <span class="dhara-quiet">{}</span> {}', link, function, joined_badges(row))

    times_ = column(gettext_lazy("times"), format_times)

    @admin.display(description=gettext_lazy("next run"))
    def next_(self, row: Any) -> SafeString | str:
        if row.paused_at or row.lacks_row or row.due_at is None:
            return "–"
        return with_note(relative_time_html(row.due_at, row.now), exact_time(row.due_at))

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

    def find(self, request: HttpRequest, object_id: str) -> Any:
        return schedule_data.find(unquote(object_id), databases.selected_alias(request))

    def detail_context(self, request: HttpRequest, row: Any) -> dict[str, Any]:
        history = Slot.objects.using(row.database).filter(schedule_id=row.pk).order_by("-slot")
        slots = CappedPaginator(history, SLOTS_PER_PAGE).get_page(request.GET.get("p"))
        return {
            **page_context(row, slots, self.admin_site.name),
            "buttons": [
                (action.label, self.schedule_url(row.key, key), action.look)
                for key, action in BUTTONS.items()
                if action.applies(row) and self.offers(request, key)
            ],
            "edit": self.schedule_url(row.key, "edit") if may_edit(self, request, row) else "",
        }


replace_stand_in(Schedule, ScheduleAdmin)
