"""The admin's actions on queues: pause and resume."""

from __future__ import annotations

from functools import cached_property

from django.contrib.admin.utils import unquote
from django.utils.translation import gettext as _

from django_dhara.admin import audit, databases, links
from django_dhara.admin.actions.action import Action, Refusal, Result
from django_dhara.admin.queue_pages import queue_data
from django_dhara.admin.text import visible
from django_dhara.models import Queue
from django_dhara.operate import queues as operations


class Pause(Action):
    permission = "pause_queue"

    @property
    def back(self) -> str:
        if "list" in self.request.POST:
            return self.list_url
        return links.with_query(super().back, self.request.GET.dict())

    @property
    def list_url(self) -> str:
        return links.with_query(self.model_admin.changelist_url, {databases.PARAMETER: self.database})

    @cached_property
    def row(self) -> queue_data.QueueRow:
        if self.found is None or (row := queue_data.find_queue(self.found)[1]) is None:
            raise Refusal(self.model_admin.missing_message(unquote(self.object_id)), self.list_url)
        return row

    def set_paused(self, *, paused: bool) -> list[audit.Entry]:
        row = self.row
        when = operations.set_paused(row.queue, paused=paused, backend=row.backend, database=self.database)
        return [audit.Entry(Queue, row.key, row.queue, "Paused." if paused else "Resumed.", when=when)] if when else []

    def perform(self) -> Result:
        if not (entries := self.set_paused(paused=True)):
            return Result(_("Queue %s was already paused.") % visible(self.row.queue))
        message = _("Queue %s is paused: workers will not claim any more tasks from it.")
        return Result(message % visible(self.row.queue), entries)


class Resume(Pause):
    def perform(self) -> Result:
        row = self.row
        if not (entries := self.set_paused(paused=False)):
            return Result(_("Queue %s was not paused.") % visible(row.queue))
        # A misspelled name would otherwise stay in the list.
        if queue_data.database_for_backend(row.backend) and operations.delete_unused_queue(
            row.queue, backend=row.backend
        ):
            message = _("Queue %s was resumed. It is no longer listed, because it is not in use.")
            return Result(message % visible(row.queue), entries, url=self.list_url)
        return Result(_("Queue %s was resumed.") % visible(row.queue), entries)
