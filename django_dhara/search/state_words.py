"""The words for the state of a task: those that pages show, those that a search accepts, and their synonyms."""

from __future__ import annotations

from django.db.models import CharField, TextChoices
from django.db.models.expressions import RawSQL
from django.utils.translation import gettext_lazy as _

from django_dhara.states import State
from django_dhara.steps.waiting import CURRENT_WAIT


class Pending(TextChoices):
    """The names under which a PENDING task is shown. All but READY also apply to a limited task that is not due."""

    READY = "READY", _("Ready")
    SCHEDULED = "SCHEDULED", _("Scheduled")
    RETRYING = "RETRYING", _("Retrying")
    WAITING = "WAITING", _("Waiting")


NOT_DUE = (Pending.SCHEDULED, Pending.RETRYING, Pending.WAITING)
#: The states that badges, tabs and counts show.
SHOWN_STATES: tuple[Pending | State, ...] = (*Pending, *(state for state in State if state != State.PENDING))
#: SQL for the one that a row of `dhara_task` is in. PostgreSQL overestimates its cost, so turn `jit` off for many rows.
SHOWN_STATE = f"""CASE
    WHEN dhara_task.state NOT IN ('PENDING', 'HELD') OR dhara_task.awaits IS NOT NULL THEN dhara_task.state
    WHEN dhara_task.run_at <= statement_timestamp() THEN replace(dhara_task.state, 'PENDING', 'READY')
    WHEN dhara_task.snoozed > 0 AND (SELECT true {CURRENT_WAIT}) THEN 'WAITING'
    WHEN dhara_task.failures > 0 THEN 'RETRYING' ELSE 'SCHEDULED' END"""


def shown_state() -> RawSQL:
    return RawSQL(SHOWN_STATE, (), CharField())  # noqa: S611 - a constant


def state_label(state: str) -> str:
    return str((Pending(state) if state in Pending.values else State(state)).label)


#: The values that the `is:` field accepts.
KINDS = (
    *("ready", "scheduled", "retrying", "suspect", "late", "stopping", "held", "awaiting", "in_line", "waiting"),
    *("failing", "dead_letter"),
)
STATES = tuple(state.lower() for state in (*State.values, *Pending.values))

#: The names that Django and other task queues use for task states. If a search contains one of these names, the error
#: message suggests the correct term.
_SYNONYMS = {
    "state:dead": ("failed", "discarded", "buried"),
    "state:completed": ("successful", "succeeded", "success", "finished", "done"),
    "state:running": ("executing", "active", "started", "processing"),
    "state:pending": ("queued", "enqueued", "available"),
    "state:held": ("blocked", "deferred"),
    "is:retrying": ("retryable", "retry"),
    "is:waiting": ("sleeping", "asleep", "suspended"),
    "is:late": ("stuck", "orphaned"),
}


def suggest_term(word: str) -> str:
    """Return the term that a bare word probably means, such as `state:dead` for `dead`, or an empty string."""
    lowercase = word.lower()
    if lowercase in KINDS and lowercase != "held":
        return f"is:{lowercase}"
    if lowercase in STATES:
        return f"state:{lowercase}"
    return next((term for term, words in _SYNONYMS.items() if lowercase in words), "")
