"""The words for the state of a task that a search accepts, and their synonyms."""

from __future__ import annotations

from django_dhara.states import State

#: The values that the `is:` field accepts.
KINDS = ("ready", "scheduled", "retrying", "suspect", "late", "stopping", "awaiting", "in_line", "waiting")
STATES = tuple(state.lower() for state in State.values)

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
    if lowercase in STATES:
        return f"state:{lowercase}"
    if lowercase in KINDS:
        return f"is:{lowercase}"
    return next((term for term, words in _SYNONYMS.items() if lowercase in words), "")
