"""`RowAction`, which applies to the object of a page, or to the selected rows of a list."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import Any, ClassVar

from django.contrib.admin.options import IncorrectLookupParameters
from django.core.exceptions import BadRequest
from django.utils.translation import gettext as _
from django.utils.translation import ngettext_lazy

from django_dhara.admin import audit
from django_dhara.admin.actions.action import Action, Refusal, Result, summarize, with_count
from django_dhara.admin.lists import MAX_ROWS
from django_dhara.admin.text import visible

#: The outcomes of a row that was changed, and of one that was deleted after its page was shown.
DONE, MISSING = "done", "missing"
MISSING_TEXT = ngettext_lazy("%(count)s no longer exists", "%(count)s no longer exist", "count")


class RowAction(Action):
    """A subclass implements `change()`, and `describe()` if it has a `question`."""

    #: The plural message of each outcome of `change()`, beginning with `DONE`.
    outcomes: ClassVar[Mapping[str, Any]]
    #: The log entry of each row that was changed.
    logged: str
    #: The plural title of the confirmation, if the action needs one, its text and its button.
    question: Any = None
    warning: Any = ""
    confirming_label: Any = ""
    is_dangerous = False

    def change(self, row: Any) -> str:
        """Change one row, and return the outcome."""
        raise NotImplementedError

    def describe(self, row: Any) -> tuple[Any, Any, Any]:
        """Return the badge, the name and a note for the confirmation."""
        raise NotImplementedError

    def consequences(self) -> Iterable[str]:
        """Return a sentence for each further effect of the action."""
        return ()

    def entry(self, row: Any) -> audit.Entry:
        return audit.entry_for(row, self.logged)

    @cached_property
    def rows(self) -> list[Any]:
        """The rows that still exist."""
        if self.object_id:
            return [self.target]
        if self.request.POST.get("select_across") == "1":
            try:
                return [*self.model_admin.get_changelist_instance(self.request).queryset[:MAX_ROWS]]
            except IncorrectLookupParameters:
                raise BadRequest("Invalid filter.") from None
        return [*self.model_admin.get_queryset(self.request).filter(pk__in=self.model_admin.selected_ids(self.request))]

    def is_ready(self) -> bool:
        if not self.rows:
            raise Refusal(_("Nothing was changed. Select at least one row and an action."))
        return super().is_ready()

    def needs_confirmation(self) -> bool:
        return self.question is not None

    def context(self) -> dict[str, Any]:
        return {
            "title": with_count(self.question, len(self.rows)),
            "description": self.warning,
            "consequences": [*self.consequences()],
            "subjects": [self.describe(row) for row in self.rows],
            "ids": [] if self.object_id else [row.pk for row in self.rows],
            "hidden": {"action": self.request.POST.get("action", "")},
            "button": self.confirming_label,
            "is_dangerous": self.is_dangerous,
            "trail": self.model_admin.breadcrumbs(*[(visible(self.rows[0].name), self.back)] * bool(self.object_id)),
        }

    def perform(self) -> Result:
        outcomes = [self.change(row) for row in self.rows]
        counts = Counter(outcomes)
        counts[MISSING] += len({*self.model_admin.selected_ids(self.request)} - {row.pk for row in self.rows})
        entries = [self.entry(row) for row, outcome in zip(self.rows, outcomes, strict=True) if outcome == DONE]
        message = summarize({**self.outcomes, MISSING: MISSING_TEXT}, counts)
        return Result(message, entries, is_complete=counts[DONE] == counts.total())
