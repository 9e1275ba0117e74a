"""The search box, filters, actions and pages that all lists share. `list/base.html` renders them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, ClassVar, NamedTuple
from urllib.parse import urlencode

from django.contrib.admin import SimpleListFilter, display
from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.utils import label_for_field, lookup_field
from django.contrib.admin.views.main import PAGE_VAR, SEARCH_VAR, ChangeList
from django.core.paginator import Page, Paginator
from django.db.models import Q, QuerySet
from django.http import HttpRequest
from django.utils.safestring import SafeString
from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.admin import databases
from django_dhara.admin.text import format_name, format_number, visible

#: The maximum number of rows that a list page counts. Rows beyond this limit are not shown on any page.
MAX_ROWS = 10_000
#: The number of rows on one page of a `MemoryList`.
ROWS_PER_PAGE = 100
#: What an empty list says, by the name of its model. Other lists say it in their templates.
_NEXT_STEPS = {
    "worker": gettext_lazy(
        "No worker is running. Start one with “manage.py dhara_worker”. Earlier ones are under All."
    ),
    "schedule": gettext_lazy("There are no schedules. Add one here, or declare one in code and start a worker."),
    "token": gettext_lazy("There are no tokens. Add one to give a program access to the HTTP API."),
    "bulkchange": gettext_lazy("There are no bulk changes. To start one, apply an action to all tasks of a search."),
}


class Choice(NamedTuple):
    """One choice in a filter. `address` is the URL that it links to."""

    label: str
    address: str
    selected: bool

    @property
    def shown(self) -> SafeString:
        return format_name(self.label)


class Group(NamedTuple):
    """A filter and its choices."""

    title: str
    choices: list[Choice]
    #: The search field that is set by the filter's text input, and an example value for it. Both are empty if the
    #: filter has no text input.
    entry: str = ""
    example: str = ""
    #: The current search text, with all terms for this field removed. Submitting the filter's form adds a new term to
    #: this text.
    rest: str = ""

    @property
    def is_active(self) -> bool:
        return not self.choices[0].selected


def database_choices(request: HttpRequest, **query: str) -> list[Choice]:
    """Return a link to each database, or no links if there is only one. `query` has the parameters to keep."""
    aliases, selected = databases.database_aliases(), databases.selected_alias(request)
    links = [(alias, urlencode({**query, databases.PARAMETER: alias})) for alias in aliases if len(aliases) > 1]
    return [Choice(alias, f"?{text}", alias == selected) for alias, text in links]


class ListControls:
    """The controls around a list. A subclass provides the rows as `result_list`, and the filters as `groups`."""

    request: HttpRequest
    opts: Any
    #: The name and label of each action that the user may apply to selected rows.
    actions: Sequence[tuple[str, Any]] = ()

    @cached_property
    def alias(self) -> str:
        return databases.selected_alias(self.request)

    @cached_property
    def text(self) -> str:
        """The text in the search box."""
        return self.request.GET.get(SEARCH_VAR, "")

    @property
    def kept(self) -> list[tuple[str, str]]:
        """The query parameters that a new search keeps."""
        return [(name, value) for name, value in self._query().items() if name != SEARCH_VAR]

    @property
    def is_narrowed(self) -> bool:
        return any(name not in ("o", databases.PARAMETER) for name in self._query())

    @property
    def next_step(self) -> str:
        return str(_NEXT_STEPS[self.opts.model_name])

    @property
    def all(self) -> str:
        """The URL of the list without a search or filters."""
        return f"?{urlencode({name: value for name, value in self.kept if name == databases.PARAMETER})}"

    @property
    def databases(self) -> list[Choice]:
        return database_choices(self.request, **{SEARCH_VAR: self.text} if self.text else {})

    def url_with(self, name: str, value: str) -> str:
        """Return the URL of the list's first page, with one query parameter changed. An empty value removes it."""
        return f"?{urlencode({key: text for key, text in {**self._query(), name: value}.items() if text})}"

    def _query(self) -> dict[str, str]:
        parameters = self.request.GET.dict().items()
        return {name: str(value) for name, value in parameters if value and name not in (PAGE_VAR, "e")}

    def _summarize(self, count: int, total: str) -> str:
        return f"{total} {self.opts.verbose_name if count == 1 else self.opts.verbose_name_plural}"


class MemoryList(ListControls):
    """A list whose rows have been loaded already, because they do not come from one table.

    Args:
        text_of: returns the text of a row, which must contain each word of the search.
        statuses: the label and the test for each value of the status filter.
    """

    def __init__(
        self,
        request: HttpRequest,
        opts: Any,
        rows: Sequence[Any],
        *,
        text_of: Callable[[Any], str],
        placeholder: str = "",
        statuses: Mapping[str, tuple[str, Callable[[Any], Any]]] | None = None,
    ) -> None:
        self.request, self.opts, self.placeholder = request, opts, placeholder or _("Search by name.")
        words, status = self.text.casefold().split(), request.GET.get("status", "")
        rows = [row for row in rows if all(word in text_of(row).casefold() for word in words)]
        self.groups: list[Group] = []
        if statuses:
            options: dict[str, tuple[str, Callable[[Any], Any]]] = {"": (_("All"), lambda row: True), **statuses}
            status = status if status in options else ""
            choices = [Choice(options[key][0], self.url_with("status", key), key == status) for key in options]
            self.groups.append(Group(_("Status"), choices))
            rows = [row for row in rows if options[status][1](row)]
        self.numbered_page = Paginator(rows, ROWS_PER_PAGE).get_page(request.GET.get(PAGE_VAR))
        self.result_list = self.numbered_page.object_list
        self.summary = self._summarize(len(rows), format_number(len(rows)))


class CappedPaginator(Paginator):  # type: ignore[type-arg]
    """A paginator that counts at most `MAX_ROWS` rows, and has no pages beyond that."""

    @cached_property
    def found(self) -> int:
        """The number of rows, or `MAX_ROWS + 1` if there are more than `MAX_ROWS`."""
        return int(self.object_list[: MAX_ROWS + 1].count())  # type: ignore[attr-defined]

    @cached_property
    def count(self) -> int:
        return min(self.found, MAX_ROWS)


class Filter(SimpleListFilter):
    """A filter with a fixed set of values, so that users cannot send arbitrary lookups."""

    #: The label and the condition of each value. A condition can be a function of the database alias.
    options: ClassVar[Mapping[str, tuple[Any, Q | Callable[[str], Q]]]]
    #: The condition that applies if no value is chosen.
    default = Q()

    def lookups(self, request: HttpRequest, model_admin: Any) -> Any:
        return [(value, label) for value, (label, _condition) in self.options.items()]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        if (value := self.value()) is None:
            return queryset.filter(self.default)
        if value not in self.options:
            raise IncorrectLookupParameters(self.parameter_name)
        _label, condition = self.options[value]
        return queryset.filter(condition(queryset.db) if callable(condition) else condition)


class DatabaseFilter(SimpleListFilter):
    """Makes a list accept the parameter that selects the database. `ListControls.databases` has the links."""

    title = gettext_lazy("database")
    parameter_name = databases.PARAMETER

    def lookups(self, request: HttpRequest, model_admin: Any) -> Any:
        return ()  # Django neither shows nor applies a filter without choices


class BoundedChangeList(ListControls, ChangeList):
    """A change list with a fixed ordering. Users cannot re-sort it, so the query can always use an index."""

    def __init__(self, request: HttpRequest, *args: Any) -> None:
        self.request = request
        super().__init__(request, *args)
        self.title = capfirst(str(self.opts.verbose_name_plural))
        self.placeholder = self.search_help_text
        self.full_result_count = self.result_count  # Unfold adds its own count to the title if these differ

    def get_results(self, request: HttpRequest) -> None:
        super().get_results(request)
        self.result_list = list(self.result_list)
        self.model_admin.attach_details(request, self.result_list)  # type: ignore[attr-defined]

    def get_ordering(self, request: HttpRequest, queryset: QuerySet[Any]) -> list[Any]:
        return [*self.model_admin.get_ordering(request)]

    @cached_property
    def actions(self) -> Sequence[tuple[str, Any]]:  # type: ignore[override]
        return self.model_admin.get_action_choices(self.request, default_choices=[])

    @property
    def can_select_all(self) -> bool:
        """Whether an action can apply to the matching rows of all pages."""
        return self.multi_page

    @property
    def groups(self) -> list[Group]:
        return [Group(capfirst(str(spec.title)), [*self._choices(spec)]) for spec in self.filter_specs]

    def _choices(self, spec: Any) -> Iterator[Choice]:
        return (Choice(each["display"], each["query_string"], each["selected"]) for each in spec.choices(self))

    @property
    def databases(self) -> list[Choice]:
        return super().databases if DatabaseFilter in self.list_filter else []

    @cached_property
    def columns(self) -> list[tuple[str, str]]:
        """The name and label of each column."""
        names: Any = self.model_admin.get_list_display(self.request)
        return [(name, capfirst(str(label_for_field(name, self.model, self.model_admin)))) for name in names]

    @property
    def rows(self) -> Iterator[Any]:
        for row in self.result_list:
            cells = [(name, label, lookup_field(name, row, self.model_admin)[2]) for name, label in self.columns]
            yield {"id": row.pk, "label": _("Select %s") % visible(row), "cells": cells}

    @property
    def numbered_page(self) -> Page[Any]:
        page: Page[Any] = self.paginator.get_page(self.page_num)
        return page

    @property
    def total(self) -> str:
        """The number of rows that match, as text."""
        return format_number(self.result_count) + ("+" if self.paginator.found > MAX_ROWS else "")

    @property
    def summary(self) -> str:
        return self._summarize(self.result_count, self.total)


def column(label: Any, format_cell: Callable[[Any], str]) -> Any:
    """Return a method for `list_display` that passes each row to a function."""
    return display(description=label)(lambda model_admin, row: format_cell(row))
