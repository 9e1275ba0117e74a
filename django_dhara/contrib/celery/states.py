"""The states that `AsyncResult` reports."""

PENDING = "PENDING"
RECEIVED = "RECEIVED"
STARTED = "STARTED"
RETRY = "RETRY"
SUCCESS = "SUCCESS"
FAILURE = "FAILURE"
REVOKED = "REVOKED"
IGNORED = "IGNORED"
REJECTED = "REJECTED"

#: `get()` raises an exception in these states.
PROPAGATE_STATES = frozenset((FAILURE, REVOKED))
EXCEPTION_STATES = PROPAGATE_STATES | {RETRY}
READY_STATES = PROPAGATE_STATES | {SUCCESS}
ALL_STATES = READY_STATES | {PENDING, RECEIVED, STARTED, RETRY}
UNREADY_STATES = (ALL_STATES - READY_STATES) | {REJECTED}

#: The states from highest to lowest precedence. None stands for any custom state.
PRECEDENCE = [SUCCESS, FAILURE, None, REVOKED, STARTED, RECEIVED, REJECTED, RETRY, PENDING]


def precedence(state: str | None) -> int:
    """Return the index of a state in `PRECEDENCE`. A lower index means a higher precedence."""
    return PRECEDENCE.index(state if state in PRECEDENCE else None)


class state(str):  # noqa: N801 - Celery's name
    """A state name that can be compared by precedence, as in `state(SUCCESS) > STARTED`."""

    __slots__ = ()

    def __lt__(self, other: str) -> bool:
        return precedence(other) < precedence(self)

    def __gt__(self, other: str) -> bool:
        return precedence(other) > precedence(self)

    def __le__(self, other: str) -> bool:
        return not self > other

    def __ge__(self, other: str) -> bool:
        return not self < other
