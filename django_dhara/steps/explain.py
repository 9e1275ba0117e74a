"""Describes what a durable task is waiting for."""

from __future__ import annotations

from django.utils.translation import gettext as _

from django_dhara.humanize import format_duration, isolate_name
from django_dhara.states import StepKind, StepState
from django_dhara.steps.records import Record

#: The kinds of steps at which a task can wait.
WAIT_KINDS = (StepKind.MESSAGE, StepKind.SLEEP, StepKind.CALL)


def describe_wait(record: Record) -> str:
    """Describe an open wait, such as "the message “paid”, for up to 23 h".

    The step's name is wrapped with `humanize.isolate_name`.
    """
    subject = describe_subject(record.kind, record.name)
    if record.state == StepState.SENT:
        return _("%(wait)s (answered)") % {"wait": subject}
    if record.seconds_left is None or record.is_due:
        return subject
    text = _("%(wait)s, in %(time)s") if record.kind == StepKind.SLEEP else _("%(wait)s, for up to %(time)s")
    return text % {"wait": subject, "time": format_duration(record.seconds_left)}


def describe_subject(kind: str, name: str) -> str:
    """Describe a wait without its deadline, such as "the message “paid”"."""
    texts: dict[str, str] = {
        StepKind.MESSAGE: _("the message “%(name)s”"),
        StepKind.SLEEP: _("the end of the sleep “%(name)s”"),
        StepKind.CALL: _("the tasks of the call “%(name)s”"),
    }
    return texts[kind] % {"name": isolate_name(name)}
