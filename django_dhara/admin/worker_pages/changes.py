"""The admin's actions on workers: drain, and show stacks."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, ClassVar

from django.utils.translation import gettext_lazy as _
from django.utils.translation import ngettext_lazy

from django_dhara.admin import audit
from django_dhara.admin.actions.action import with_count
from django_dhara.admin.actions.rows import DONE, RowAction
from django_dhara.admin.text import worker_name
from django_dhara.admin.worker_pages.profile import format_queues, worker_badge
from django_dhara.models import Command, Task, Worker
from django_dhara.operate import fleet
from django_dhara.states import State

_RUNNING = ngettext_lazy(
    "%(count)s task is running. If it does not finish in time, it is interrupted and queued again.",
    "%(count)s tasks are running. Those that do not finish in time are interrupted and queued again.",
    "count",
)
_GONE = ngettext_lazy("%(count)s is no longer running", "%(count)s are no longer running", "count")


class WorkerCommand(RowAction):
    verb: Command.Verb

    def change(self, row: Any) -> str:
        if fleet.send_command(self.database, self.verb, [row.pk]):
            return DONE
        return "asked" if row.status in fleet.PRESENT else "gone"

    def entry(self, row: Any) -> audit.Entry:
        return audit.Entry(Worker, str(row.pk), row.name, self.logged)


class Drain(WorkerCommand):
    verb, permission, label, logged = Command.Verb.DRAIN, "drain_worker", _("Drain"), "Asked to drain."
    outcomes: ClassVar = {
        DONE: ngettext_lazy("%(count)s worker asked to drain", "%(count)s workers asked to drain", "count"),
        "asked": ngettext_lazy("%(count)s is already draining", "%(count)s are already draining", "count"),
        "gone": _GONE,
    }
    question = ngettext_lazy("Drain %(count)s worker?", "Drain %(count)s workers?", "count")
    warning = _(
        "These workers will claim no more tasks, let running tasks finish within the drain timeout, and exit. "
        "A supervisor such as systemd or Kubernetes then starts new ones. Without a supervisor, they are not "
        "replaced."
    )
    confirming_label = _("Yes, drain")

    def describe(self, row: Any) -> tuple[Any, Any, Any]:
        return worker_badge(row), worker_name(row), format_queues(row)

    def consequences(self) -> Iterator[str]:
        tasks = Task.objects.using(self.database).filter(state=State.RUNNING)
        if count := tasks.filter(worker_id__in=[row.pk for row in self.rows]).count():
            yield with_count(_RUNNING, count)


class ShowStacks(WorkerCommand):
    verb, permission, label, logged = Command.Verb.STACKS, "view_stacks", _("Show stacks"), "Asked for its stacks."
    outcomes: ClassVar = {
        DONE: ngettext_lazy(
            "%(count)s worker asked for its stacks", "%(count)s workers asked for their stacks", "count"
        ),
        "asked": ngettext_lazy(
            "%(count)s has not answered the previous request",
            "%(count)s have not answered the previous request",
            "count",
        ),
        "gone": _GONE,
    }
