"""Keeps a replay on the path that the function has taken after an exception.

While nothing has followed a failed step, a retry may run that step again. Once another step has followed, the failure
is part of the task's history: it is stored before that step starts, and every replay raises it again. Cleanup steps
would thus end all retries, so they wait for the last attempt.
"""

from __future__ import annotations

import sys
from asyncio import CancelledError
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

from django_dhara.encoding import payload
from django_dhara.errors import (
    Cancel,
    Discard,
    LeaseLost,
    Snooze,
    SoftTimeout,
    StepError,
    Suspended,
    TaskCanceled,
    WaitTimeout,
)
from django_dhara.run import backoff
from django_dhara.run.state import Attempt
from django_dhara.run.unwinding import MAX_CHAIN, Fate, find_unwinding
from django_dhara.states import StepKind
from django_dhara.steps import failures
from django_dhara.steps.records import Record

if TYPE_CHECKING:
    from django_dhara.run.steps import Steps

_FINAL = (
    "A retry cannot take another path, because the task's stored steps depend on this exception. To try again all the "
    "same, retry the task from its failed step."
)


@dataclass(frozen=True, slots=True)
class _Failure:
    """An exception that the function has been given, or has raised between its steps."""

    error: BaseException
    #: The attempt in which it first happened, if that is known.
    attempt: Attempt | None
    #: Stores it, with the given details. None if it is stored already.
    store: Callable[[BaseException, dict[str, Any]], object] | None = None
    #: True if a step has followed it, in this run or an earlier one.
    is_final: bool = False


class Failures:
    """The exceptions of one run that matter for its replays."""

    def __init__(self, steps: Steps) -> None:
        self._steps = steps
        #: The exception of the most recent step, until the next step starts.
        self._latest: _Failure | None = None
        #: The exceptions that a step has followed, by their `id()`, and those of them that every replay raises again.
        self._followed: dict[int, _Failure] = {}
        self._replayed: set[int] = set()
        self._counts: Counter[str] = Counter()
        #: The steps that the function must get to before it does anything new, each with the reason.
        self._expected: dict[str, str] = {}
        #: The exception that the function was handling when it asked for the current step.
        self._handled: tuple[BaseException, Fate] | None = None
        #: A timeout or a cancellation that has hidden the result of the most recent step from the function.
        self.interruption: BaseException | None = None
        #: True if the function has been told that no attempt follows. Its steps then no longer reset the budgets.
        self.has_promised_end = False

    # ---------------------------------------------------------------------------------------------------- in a step

    def catch(self, name: str, error: BaseException) -> None:
        """Treat an exception as the failure of the current step, unless it is one of Dhara's refusals."""
        if not isinstance(error, StepError | LeaseLost | TaskCanceled | Suspended):
            self.raised(error, partial(self._store, name))

    def raised(self, error: BaseException, store: Callable[..., object] | None = None) -> BaseException:
        """Note that the current step ends with this exception, and return it. See `_Failure` for `store`."""
        self._followed.pop(id(error), None)
        self._latest = _Failure(error, None, store)
        return error

    def timed_out(self, message: str) -> BaseException:
        """Return the exception for a wait that has timed out. No retry can change that, so no attempt follows."""
        attempts = self._steps.run.claim.max_attempts
        self._latest = _Failure(WaitTimeout(message), Attempt(attempts, attempts - 1, is_last=True), is_final=True)
        return self._latest.error

    def is_result(self, error: BaseException) -> bool:
        return self._latest is not None and self._latest.error is error

    def row_name(self, name: str) -> str:
        """Return the name of the row for the current try of a step."""
        return failures.name_of_try(name, self._counts[name])

    def _store(self, name: str, error: BaseException, details: dict[str, Any]) -> None:
        record = failures.to_record(self.row_name(name), error, details | {"error": failures.describe(error)})
        self._counts[name] += 1
        self._steps.insert(record)
        self._steps.committed(record)

    # ------------------------------------------------------------------------------------------------ before a step

    def load(self, records: Iterable[Record]) -> None:
        for record in filter(failures.is_failure, records):
            if record.name.startswith(failures.BEFORE):
                self._expected[record.name.removeprefix(failures.BEFORE)] = (
                    f"In an earlier run, the code between the steps raised {record.value}"
                )

    def look_at_caller(self) -> None:
        """Note which exception the function is handling. Call this on the function's own thread."""
        error = self._handled_error()
        handled = None if error is None else find_unwinding(error)
        self._handled = (error, Fate.CAUGHT) if error and handled and not self._is_own(handled[0]) else handled

    def _handled_error(self) -> BaseException | None:
        error = sys.exception()
        return error if self._is_own(error) else None

    def _is_own(self, error: BaseException | None) -> bool:
        return isinstance(error, Exception | SystemExit) and error is not self._steps.run.outer_error

    def before_step(self, name: str, find: Callable[[], Record | None]) -> None:
        """Settle the exceptions that this step follows. Then raise its own failure, if that is stored.

        Args:
            find: returns the step's record.
        """
        if self._latest or self._handled or self.interruption:
            self._follow(name, is_new=find() is None and self._stored_failure(name) is None)
        self._expected.pop(name, None)
        if (record := self._stored_failure(name)) is not None:
            self._counts[name] += 1
            raise self.replay(record, name)
        if self._expected and find() is None and (error := self.divergence(f"starts {name!r}")):
            raise error

    def _stored_failure(self, name: str) -> Record | None:
        record = self._steps.stored(StepKind.STEP, self.row_name(name))
        return record if record is not None and failures.is_failure(record) else None

    def _follow(self, name: str, *, is_new: bool) -> None:
        """Make the most recent failure and the handled exception final, unless the step has to wait for a retry."""
        latest, is_exact = self._take_latest()
        error, fate = self._handled or (None, Fate.CAUGHT)
        origin = self._origin(error, latest)
        is_marked = self._steps.stored(StepKind.STEP, failures.BEFORE + name) is not None
        could_differ = not is_marked and (_is_pending(origin) if origin else is_new)
        if _is_pending(latest) or (error is not None and could_differ):
            self._steps.stop_if_canceled()  # the cancellation may have caused the exception
        if error is not None and could_differ and fate is Fate.ESCAPES and self._is_retried(error):
            raise self._steps.decision.refuse(error, traceback=error.__traceback__)
        if latest is not None:
            self._follow_step(latest, name, is_exact=is_exact)
        if error is not None and (origin or is_marked or is_new):
            origin = self._origin(error)
            self._followed.setdefault(id(error), _Failure(error, origin and origin.attempt, is_final=True))
            if origin is None and not is_marked:
                self._mark(name, error, fate)

    def _origin(
        self, error: BaseException | None, latest: _Failure | None = None, *, by_context: bool = False
    ) -> _Failure | None:
        """Return the known failure that an exception is or wraps, or with `by_context`, in whose handler it arose."""
        for cause in _causes(error, by_context=by_context):
            if failure := latest if latest and latest.error is cause else self._followed.get(id(cause)):
                return failure
        return None

    def _mark(self, name: str, error: BaseException, fate: Fate) -> None:
        """Store that a step follows an exception of plain code, which cannot be replayed; see `divergence`.

        An exception that the function simply catches is not stored. The step may well prevent it in a replay.
        """
        if fate is not Fate.CAUGHT or isinstance(error, SoftTimeout):
            self._steps.insert(record := failures.to_record(failures.BEFORE + name, error, {}))
            self._steps.committed(record, may_interrupt=False)

    def _take_latest(self) -> tuple[_Failure | None, bool]:
        """Return the failure of the most recent step, and whether the function has seen that very exception."""
        latest, interruption, self._latest, self.interruption = self._latest, self.interruption, None, None
        if latest is not None and isinstance(latest.error, CancelledError):
            # A timeout cancels the step's function, and raises another exception in the task's function.
            seen = (self._handled and self._handled[0], interruption)
            error = next((error for error in seen if isinstance(error, TimeoutError | SoftTimeout)), None)
            return replace(latest, error=error or TimeoutError()), error is not None
        if interruption is not None:  # the step may have succeeded, so only a new run can tell how to go on
            self._steps.stop_if_canceled()
            error = interruption if isinstance(interruption, SoftTimeout) else TimeoutError("a step was interrupted")
            raise self._steps.decision.refuse(error)
        return latest, True

    def _follow_step(self, failure: _Failure, name: str, *, is_exact: bool) -> None:
        attempt = self._steps.run.attempt if failure.store else failure.attempt
        self._followed[id(failure.error)] = _Failure(failure.error, attempt, is_final=True)
        self._replayed.add(id(failure.error))
        if failure.store:
            failure.store(failure.error, {"attempt": attempt, "next": name, "is_exact": is_exact})

    def _is_retried(self, error: BaseException) -> bool:
        run = self._steps.run
        if isinstance(error, Discard | Cancel | Snooze):
            return isinstance(error, Snooze)
        described = payload.describe_exception(error, max_bytes=run.options.max_traceback_bytes)
        return not run.attempt.is_last and backoff.get_retry_delay(run, error, described) is not None

    # ---------------------------------------------------------------------------------------------------- replaying

    def replay(self, record: Record, name: str, error: BaseException | None = None) -> BaseException:
        """Return the exception of a stored failure. It is rebuilt from the record, unless it is given."""
        details = failures.details_of(record)
        if error is None:
            rebuilder = failures.Rebuilder(partial(self._refuse_attribute, name))
            error = rebuilder.rebuild(details["error"])
            if not (rebuilder.is_exact and details["is_exact"]):
                self._expected[details["next"]] = (
                    f"The step {name!r} has failed with {record.value}, which could not be stored completely"
                )
        attempt = Attempt(*details["attempt"]) if details else None
        self._latest = _Failure(error, attempt, is_final=True)
        return error

    def _refuse_attribute(self, name: str, attribute: str) -> NoReturn:
        raise self._steps.decision.refuse(
            StepError(
                f"The attribute {attribute!r} of the exception of {name!r} could not be stored, so a replay cannot "
                "read it. Catch the exception inside the step's function, and return the values that you need."
            )
        )

    def divergence(self, action: str) -> StepError | None:
        """Return an error if the function has not come to a step that followed an exception in an earlier run."""
        for name, reason in self._expected.items():
            return StepError(
                f"{reason}, and the step {name!r} followed. This run {action} instead, so it has taken another path. "
                "Catch exceptions inside a step's function, and return what the task needs to know."
            )
        return None

    # ------------------------------------------------------------------------------------------- for the whole run

    def attempt(self, *, promises: bool) -> Attempt:
        """Return the attempt as the code between steps must see it, so that a replay takes the same path.

        Args:
            promises: the function is asking whether this is the last attempt, and may act on the answer.
        """
        if self._latest is not None and self._latest.attempt is not None:
            return self._latest.attempt
        current, origin = self._steps.run.attempt, self._origin(self._handled_error(), self._latest, by_context=True)
        if origin is not None and origin.is_final:
            return (origin.attempt or current)._replace(is_last=True)
        # After a failed step, the attempt is stored with the failure, and that keeps the promise.
        self.has_promised_end |= promises and current.is_last and not _is_pending(self._latest)
        return current

    def explain_if_final(self, error: BaseException) -> bool:
        """Return whether a retry is pointless or unsafe after this exception, and if so, say why in a note."""
        origin = self._origin(error, self._latest)
        snoozes_forever = isinstance(error, Snooze) and id(error.__context__) in self._replayed
        is_final = snoozes_forever or (origin is not None and origin.is_final)
        if is_final and isinstance(notes := vars(error).setdefault("__notes__", []), list) and _FINAL not in notes:
            notes.append(_FINAL)  # `add_note()` would fail for a frozen dataclass
        return is_final


def _is_pending(failure: _Failure | None) -> bool:
    return failure is not None and failure.store is not None


def _causes(error: BaseException | None, *, by_context: bool) -> Iterator[BaseException]:
    """Yield an exception, and those that it merely wraps: its cause, or the only member of its group."""
    for _ in range(MAX_CHAIN):
        if error is None:
            return
        yield error
        if isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
            error = error.exceptions[0]
        else:
            error = error.__context__ if by_context and error.__cause__ is None else error.__cause__
