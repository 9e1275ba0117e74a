"""The admin's actions on a whole flow: retry, cancel and delete."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import Any
from uuid import UUID

from django.contrib.admin.models import CHANGE, DELETION
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.admin import audit, databases, links
from django_dhara.admin.actions.action import Refusal, Result
from django_dhara.admin.flow_page import boxes, steps
from django_dhara.admin.queue_pages.queue_data import database_for_backend
from django_dhara.admin.task_list.actions import TaskChange
from django_dhara.admin.task_list.operations import CANCEL, DELETE, RETRY, format_summary
from django_dhara.admin.text import unknown_backend_message, visible
from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.flows import Flow
from django_dhara.operate.consequences import Consequences
from django_dhara.operate.flows import revivable_in_flow
from django_dhara.search import flow
from django_dhara.states import FINAL, QUEUED, State

#: The timeout for statements that count or change all tasks of a flow.
TIMEOUT_SECONDS = 10.0

VERBS = (
    RETRY._replace(label_of_one=gettext_lazy("Retry flow…")),
    CANCEL._replace(label_of_one=gettext_lazy("Cancel flow…")),
    DELETE._replace(label_of_one=gettext_lazy("Delete flow…")),
)
#: For each method of `Flow`, the question on the confirmation page and the message for the admin log.
_TEXTS = {
    "revive": (gettext_lazy("Retry all dead and canceled tasks in this flow?"), "Retried its flow"),
    "cancel": (gettext_lazy("Cancel all tasks in this flow?"), "Canceled its flow"),
    "delete": (gettext_lazy("Delete all tasks in this flow?"), "Deleted its flow"),
}
TOO_LARGE = gettext_lazy(
    "This flow is too large for the admin, so nothing was changed. Use the Flow class in a Django shell instead."
)
NO_FLOW = gettext_lazy("This task is not part of a flow.")


class ChangeFlow(TaskChange):
    """Changes the flow of a task in one transaction, and writes a single log entry for that task."""

    are_several = False

    @property
    def back(self) -> str:
        return str(self.model_admin.object_url(self.object_id, "flow"))

    @cached_property
    def ids(self) -> Sequence[UUID]:
        return revivable_in_flow(self.database, self.task.pk) if self.verb.is_retry else []

    @contextmanager
    def _open_flow(self) -> Iterator[Flow]:
        task, page = self.task, self.model_admin.object_url(self.object_id)
        if not flow.is_linked(self.database, task.pk):
            raise Refusal(str(NO_FLOW), page)
        if database_for_backend(task.backend) != self.database:
            raise Refusal(unknown_backend_message().format(task.backend), page)
        try:
            with databases.time_limit(self.database, TIMEOUT_SECONDS, jit="off"):
                yield Flow(task.pk, backend=task.backend)
        except databases.TooSlow:
            raise Refusal(str(TOO_LARGE), page) from None
        except TaskResultDoesNotExist:
            raise self.missing() from None

    @cached_property
    def consequences(self) -> Consequences | None:
        """The parts belong to the flow, whose tasks the page counts."""
        return (found := super().consequences) and found._replace(parts=0)

    def question(self) -> str:
        return str(_TEXTS[self.verb.change][0])

    def context(self) -> dict[str, Any]:
        with self._open_flow() as whole:
            return super().context() | {
                "states": boxes.state_badges(self._count_whole_flow(whole)),
                "is_resolved": False,  # a flow's retry leaves out the tasks that copies have replaced
                "is_repeat": False,
                "trail": self.model_admin.breadcrumbs((_("Flow"), self.back)),
                "form_url": links.with_query(self.request.path, databases.query_params(self.database)),
            }

    def _count_whole_flow(self, whole: Flow) -> Counter[str]:
        """Count all tasks. Those that are queued are told apart, unless the flow is too large for that."""
        counts = Counter[str](whole.counts())
        if queued := sum(counts[state] for state in QUEUED):
            members = flow.read_graph(self.database, self.task.pk).members.values()
            shown = steps.count_by_shown_state(each for each in members if each.state in QUEUED)
            if shown.total() == queued:
                del counts[State.PENDING], counts[State.HELD]
                counts += shown
        return counts

    def perform(self) -> Result:
        try:
            with self._open_flow() as whole:
                count: int = getattr(whole, self.verb.change)()
        except ValueError:
            raise Refusal(self._explain_refusal(), self.model_admin.object_url(self.object_id)) from None
        is_deleted = self.verb.change == "delete"
        logged = f"{_TEXTS[self.verb.change][1]} (tasks: {count}). {visible(self.form.reason)}".strip()
        entries = [audit.entry_for(self.task, logged, DELETION if is_deleted else CHANGE)] if count else []
        summary = format_summary(self.verb, {next(iter(self.verb.answers)): count})
        return Result(summary, entries, url=self.model_admin.changelist_url if is_deleted else "")

    def _explain_refusal(self) -> str:
        if self.verb.is_retry:
            return _("Nothing was retried, because canceled tasks of this flow are still running. Try again later.")
        counts = steps.count_by_state(flow.read_graph(self.database, self.task.pk).members.values())
        if counts.keys() <= {*FINAL, ""}:
            return _("Nothing was deleted: another task still depends on a task in this flow.")
        return _("Nothing was deleted, because this flow has not finished. Cancel it first.")
