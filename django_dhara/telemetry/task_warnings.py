"""A *warning* records damage that a worker has noticed, and that the state of the task does not show.

`logs/warn.py` reports warnings, `logs/warning_store.py` stores them, and `access/logs.py` redacts them for display.
"""

from __future__ import annotations

from datetime import datetime
from typing import NamedTuple

from django.db.models import TextChoices
from django.utils.translation import gettext_lazy as _

#: A task keeps this many different warnings of each kind. A further one replaces the last of them.
MAX_PER_KIND = 5
MAX_MESSAGE_BYTES = 8000


class WarningKind(TextChoices):
    """What has happened. The values are stored."""

    #: No run writes these three kinds, but table formats 5 and 6 have such warnings.
    PATH_CHANGED = "path_changed", _("A replay took another path")
    VALUE_CHANGED = "value_changed", _("A value was changed to be stored")
    RESULT_COPIED = "result_copied", _("A step keeps a result that was to be erased")

    FAILED_AFTER_COMMIT = "failed_after_commit", _("The run failed after its commit")
    TRANSACTION_ENDED = "transaction_ended", _("Raw SQL ended a transaction")
    WRITES_LOST = "writes_lost", _("An open transaction was rolled back")
    SUBTASKS_REPEATED = "subtasks_repeated", _("Subtasks were added again")
    CHECKPOINTS_LOST = "checkpoints_lost", _("All checkpoints of a run were rolled back")
    RECIPIENTS_REFUSED = "recipients_refused", _("Some recipients were refused")
    RESULT_LOST = "result_lost", _("The result could not be stored")
    WAIT_CAUGHT = "wait_caught", _("The function went on after a wait")
    CLEANUP_UNFINISHED = "cleanup_unfinished", _("An interrupted run did not finish its cleanup")
    ENQUEUED_BEFORE_FAILURE = "enqueued_before_failure", _("A retry may repeat tasks")
    MAIL_SUPPRESSED = "mail_suppressed", _("Email from an earlier run was not enqueued again")
    VALUES_DELETED = "values_deleted", _("Some collected values refer to deleted rows")
    FUNCTION_UNKNOWN = "function_unknown", _("No worker has the function")
    QUERY_REFUSED = "query_refused", _("A query was refused after a timeout")


#: These kinds are often harmless, so by default they cause no alert. A task that needs a lost result fails by itself.
MINOR_KINDS = frozenset(
    {
        WarningKind.RESULT_LOST,
        WarningKind.VALUE_CHANGED,
        WarningKind.WAIT_CAUGHT,
        WarningKind.CLEANUP_UNFINISHED,
        WarningKind.RESULT_COPIED,
        WarningKind.MAIL_SUPPRESSED,
        WarningKind.VALUES_DELETED,
    }
)
#: These kinds are minor until a task gets one in two runs. Their messages name the run, so that they are not merged.
PER_RUN_KINDS = (WarningKind.ENQUEUED_BEFORE_FAILURE, WarningKind.QUERY_REFUSED)


class TaskWarning(NamedTuple):
    """One warning of a task."""

    #: The value of a `WarningKind`. A later version may store others.
    kind: str
    #: The details, which may end with a traceback. This is empty once the task has been erased.
    message: str
    #: When it last happened.
    at: datetime


def describe_kind(kind: str) -> str:
    """Return the title for a kind of warning, in the active language."""
    return str(dict(WarningKind.choices).get(kind, kind))


def max_kept(kind: str) -> int:
    return 2 if kind in PER_RUN_KINDS else MAX_PER_KIND


def with_warning(warnings: tuple[TaskWarning, ...], new: TaskWarning) -> tuple[TaskWarning, ...]:
    """Add a warning in memory, by the same rules as in the database."""
    similar = [each for each in warnings if each.kind == new.kind]
    replaced = [each for each in similar if each.message == new.message] or similar[max_kept(new.kind) - 1 :]
    return (*(each for each in warnings if each not in replaced), new)
