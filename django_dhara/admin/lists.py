"""Base classes for the admin's list pages, which have a fixed ordering and a maximum number of rows."""

from __future__ import annotations

from functools import cached_property
from typing import Any

from django.contrib.admin import SimpleListFilter
from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.views.main import ChangeList
from django.core.paginator import Paginator
from django.db.models import QuerySet
from django.http import HttpRequest
from django.utils.text import capfirst
from django.utils.translation import gettext_lazy

from django_dhara.admin import databases

#: The maximum number of rows that a list page counts. Rows beyond this limit are not shown on any page.
MAX_ROWS = 10_000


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

    def __init__(self, request: HttpRequest, params: dict[str, Any], model: Any, model_admin: Any) -> None:
        super().__init__(request, params, model, model_admin)
        if "\x00" in (self.value() or ""):
            raise IncorrectLookupParameters("NUL")


class DatabaseFilter(Filter):
    """A filter that selects the database. It is hidden if there is only one database."""

    title = gettext_lazy("database")
    parameter_name = databases.PARAMETER

    def lookups(self, request: HttpRequest, model_admin: Any) -> Any:
        aliases = databases.database_aliases()
        return [(alias, alias) for alias in aliases] if len(aliases) > 1 else []

    def choices(self, changelist: ChangeList) -> Any:
        for alias, display in self.lookup_choices:
            yield {
                "selected": alias == databases.selected_alias(self.request),
                "query_string": changelist.get_query_string({self.parameter_name: alias}),
                "display": display,
            }

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> None:
        """Do nothing, because the admin's `get_queryset()` already uses the selected database."""


class BoundedChangeList(ChangeList):
    """A change list with a fixed ordering. Users cannot re-sort it, so the query can always use an index."""

    def __init__(self, request: HttpRequest, *args: Any) -> None:
        self.request = request
        super().__init__(request, *args)
        self.title = capfirst(str(self.opts.verbose_name_plural))

    def get_ordering(self, request: HttpRequest, queryset: QuerySet[Any]) -> list[Any]:
        return [*self.model_admin.get_ordering(request)]
