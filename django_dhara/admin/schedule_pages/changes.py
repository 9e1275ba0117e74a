"""The admin's actions on schedules: run now, pause, resume and delete."""

from __future__ import annotations

from functools import cached_property
from typing import Any, ClassVar

from django.contrib.admin.utils import unquote
from django.utils.translation import gettext_lazy as _
from django.utils.translation import ngettext_lazy

from django_dhara.admin import audit, databases
from django_dhara.admin.actions.action import Result
from django_dhara.admin.actions.rows import DONE, MISSING, RowAction
from django_dhara.admin.run_pages.functions import find_backend
from django_dhara.admin.schedule_pages import schedule_data
from django_dhara.admin.schedule_pages.schedule_text import format_times, joined_badges
from django_dhara.admin.text import format_name
from django_dhara.database import sql
from django_dhara.models import Schedule
from django_dhara.schedules import change as changes
from django_dhara.tasks.backends import wake_at_commit


class ScheduleAction(RowAction):
    #: The CSS classes of the action's button.
    look = ""

    @staticmethod
    def applies(row: Any) -> bool:
        """Whether a schedule's page offers the action."""
        raise NotImplementedError

    @cached_property
    def database(self) -> str:
        selected = databases.selected_alias(self.request)
        return (schedule_data.parse_key(unquote(self.object_id), selected) or (selected,))[0]

    @cached_property
    def rows(self) -> list[Any]:
        rows = super().rows
        schedule_data.attach_details(self.database, [] if self.object_id else rows)
        return rows

    def describe(self, row: Any) -> tuple[Any, Any, Any]:
        return joined_badges(row), format_name(row.name), format_times(row)

    def entry(self, row: Any) -> audit.Entry:
        return audit.Entry(Schedule, row.key, row.name, self.logged)


class RunNow(ScheduleAction):
    permission, label, logged, look = "run_schedule", _("Run now"), "Run by hand.", "default"
    outcomes: ClassVar = {
        DONE: ngettext_lazy("%(count)s task enqueued", "%(count)s tasks enqueued", "count"),
        "duplicate": ngettext_lazy(
            "%(count)s schedule already has an equal task, and its function is unique",
            "%(count)s schedules already have an equal task, and their functions are unique",
            "count",
        ),
        "unknown": ngettext_lazy(
            "%(count)s schedule has a function or a backend that this site does not know",
            "%(count)s schedules have a function or a backend that this site does not know",
            "count",
        ),
    }
    question = ngettext_lazy("Run %(count)s schedule now?", "Run %(count)s schedules now?", "count")
    warning = _(
        "Each schedule will enqueue a task immediately, even if the schedule is paused. Its regular run "
        "times are not affected."
    )

    @staticmethod
    def applies(row: Any) -> bool:
        return not row.is_unknown

    def needs_confirmation(self) -> bool:
        return not self.object_id

    def change(self, row: Any) -> str:
        backend = find_backend(row.backend)
        if backend is None or row.is_unknown:  # the function defines the task's queue and its other options
            return "unknown"
        if (started := changes.run_now(sql.on(row.database), row.backend, backend.settings, row.pk)) is None:
            return MISSING
        task, is_new = started
        wake_at_commit(row.database, row.backend, task.queue)
        return DONE if is_new else "duplicate"


class Pause(ScheduleAction):
    permission, label, logged = "pause_schedule", _("Pause"), "Paused."
    outcomes: ClassVar = {
        DONE: ngettext_lazy("%(count)s schedule paused", "%(count)s schedules paused", "count"),
        "refused": ngettext_lazy("%(count)s was already paused", "%(count)s were already paused", "count"),
    }

    @staticmethod
    def applies(row: Any) -> bool:
        return row.paused_at is None

    def change(self, row: Any) -> str:
        return DONE if changes.pause(sql.on(row.database), row.pk) else "refused"


class Resume(ScheduleAction):
    permission, label, logged, look = "pause_schedule", _("Resume"), "Resumed.", "default"
    outcomes: ClassVar = {
        DONE: ngettext_lazy("%(count)s schedule resumed", "%(count)s schedules resumed", "count"),
        "refused": ngettext_lazy("%(count)s was not paused", "%(count)s were not paused", "count"),
    }

    @staticmethod
    def applies(row: Any) -> bool:
        return row.paused_at is not None

    def change(self, row: Any) -> str:
        return DONE if changes.resume(sql.on(row.database), row.pk) else "refused"


class Delete(ScheduleAction):
    permission, label, logged, look, is_dangerous = "delete_schedule", _("Delete"), "Deleted.", "dhara-grave", True
    outcomes: ClassVar = {
        DONE: ngettext_lazy("%(count)s schedule deleted", "%(count)s schedules deleted", "count"),
        "refused": ngettext_lazy(
            "%(count)s was created by code, and can only be paused here",
            "%(count)s were created by code, and can only be paused here",
            "count",
        ),
    }
    question = ngettext_lazy("Delete %(count)s schedule?", "Delete %(count)s schedules?", "count")
    warning = _(
        "Deleting a schedule stops it from starting new tasks and deletes its history. Existing tasks are "
        "kept. A schedule that was declared in code or created programmatically can only be deleted if "
        "its function, or a row among its arguments, no longer exists."
    )

    @staticmethod
    def applies(row: Any) -> bool:
        """The code that defines any other schedule would create it again."""
        return bool(row.source == Schedule.Source.ADMIN or row.is_unknown or row.lacks_row)

    def change(self, row: Any) -> str:
        if not self.applies(row):
            return "refused"
        return DONE if changes.remove(sql.on(row.database), row.pk) else MISSING

    def perform(self) -> Result:
        result = super().perform()
        return result._replace(url=self.model_admin.changelist_url) if self.object_id and result.entries else result


BUTTONS: dict[str, type[ScheduleAction]] = {"run": RunNow, "pause": Pause, "resume": Resume, "remove": Delete}
