"""Recognizes error reports: messages from `mail_admins()` or a log handler, and messages about a mail task.

A report must not depend on the caller's transaction, which is often about to be rolled back. The database itself may
also be the cause of the error. A report is therefore sent immediately, and is enqueued only if sending fails. Enqueued
reports have their own task function. A report about a failure of that function is never enqueued, because each failed
report could then cause another one.
"""

from __future__ import annotations

import logging
from inspect import currentframe
from typing import NamedTuple

from django_dhara.signals import current_log_fields

_MAIL_TASKS = "django_dhara.mail.tasks."


class Report(NamedTuple):
    #: If the report is about a task, the path of that task's function.
    function: str
    #: If the report is about one of django_dhara's log events, the name of that event.
    event: str = ""

    @property
    def may_be_enqueued(self) -> bool:
        return self.function != f"{_MAIL_TASKS}send_error_report"


def current_report() -> Report | None:
    """Return the error report that the calling code is sending, or None for ordinary mail.

    Django does not mark such messages, so the only way to detect them is to inspect the call stack.
    """
    function = str(current_log_fields.get().get("function", ""))  # set while the receivers of a task's signals run
    is_report = function.startswith(_MAIL_TASKS)
    frame = currentframe()
    while frame := frame and frame.f_back:
        name = frame.f_globals.get("__name__"), frame.f_code.co_name
        if frame.f_code is logging.Handler.handle.__code__:
            record = frame.f_locals["record"]  # with a QueueHandler, only the record identifies the task
            return Report(function or getattr(record, "dhara_function", ""), getattr(record, "dhara_event", ""))
        is_report |= name == ("django.core.mail", "mail_admins")
    return Report(function) if is_report else None
