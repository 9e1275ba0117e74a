"""Makes a run wait for a rate between its transactions, or ends the run if that wait would be long.

The rate's key is then added to the task's limit keys, so the task is HELD until the rate has a token. It sees a resume
or a new maximum as soon as any other held task does, and the admin explains its wait in the same way.
"""

from __future__ import annotations

from math import inf
from time import sleep
from typing import TYPE_CHECKING, NoReturn

from django_dhara.errors import Suspended
from django_dhara.limits import keys, rate_tokens

if TYPE_CHECKING:
    from django_dhara.steps.running.steps import Steps
    from django_dhara.tasks.limits import Rate

#: A longer wait ends the run.
MAX_WAIT_SECONDS = 5.0
#: A rate of another backend cannot hold a task, so the task checks this often whether its pause has ended.
RECHECK_SECONDS = 10.0


class Pacing:
    """The waits of one run for rates."""

    def __init__(self, steps: Steps) -> None:
        self._steps = steps
        #: The task's new limit keys, if the run has ended to wait for a rate.
        self._held_by: str | None = None
        #: The backend, rate and key of a pause that the run has passed in a transaction, and has yet to wait for.
        self.passed_pause: tuple[str, Rate, str] | None = None

    def take(self, rate: Rate, key: str, most: int) -> int:
        """Wait until the rate allows some rows, and return their number."""
        steps = self._steps
        while True:
            is_prepaid = key in keys.split_line(steps.run.claim.line or "") and key not in steps.run.activity.taken_keys
            rows, seconds = steps.store.take_tokens(rate, key, most, prepaid=int(is_prepaid))
            if rows:
                steps.run.activity.taken_keys |= {key}
                return rows
            if steps.may_pause and seconds > min(MAX_WAIT_SECONDS, steps.seconds_left):
                self._hold(rate, key)
            self._sleep(seconds)
            steps.store.check_pause()
            steps.stop_if_needed()

    def meet_pause(self, alias: str, rate: Rate, key: str) -> bool:
        """End the run of a step or an atomic task, because `take()` cannot wait for a paused rate.

        Return True if the run cannot restart, and so finishes its step. Return False if the run must not end here.
        """
        steps = self._steps
        if not steps.may_pause:
            self.passed_pause = (alias, rate, key) if steps.active else None
            return bool(steps.active)
        if not (steps.active or steps.run.is_atomic):  # the function would repeat what it has committed
            return False
        if alias == steps.run.alias:
            self._hold(rate, key)
        raise steps.decision.refuse(Suspended(RECHECK_SECONDS, steps.active or ""))

    def new_line(self) -> str | None:
        """Return the task's limit keys for its next run, if they change. Its later steps need no token of a rate."""
        run, own_names = self._steps.run, {limit.name for limit in getattr(self._steps.run.task, "limits", ())}
        old_keys = keys.split_line(run.claim.line or "")
        used_keys = {
            key for key in run.activity.taken_keys.intersection(old_keys) if keys.split_key(key)[0] not in own_names
        }
        if self._held_by or not used_keys:
            return self._held_by
        return "".join(f"{key}\n" for key in old_keys if key not in used_keys)

    def wait_for_passed_pause(self) -> None:
        while self.passed_pause and rate_tokens.is_paused(*self.passed_pause):
            self._sleep(inf)
        self.passed_pause = None

    def _sleep(self, seconds: float) -> None:
        sleep(min(seconds, rate_tokens.POLL_SECONDS))
        self._steps.run.raise_if_due()
        self._steps.stop_if_canceled()

    def _hold(self, rate: Rate, key: str) -> NoReturn:
        steps = self._steps
        steps.decision.raise_if_decided()
        rate_tokens.declare(steps.run.alias, rate)  # claims must know it, and its row may have been pruned
        limits = getattr(steps.run.task, "limits", None) or ()
        self._held_by = keys.with_key(steps.run.claim.line or "", limits, key)
        raise steps.decision.refuse(Suspended(0.0, steps.active or ""))
