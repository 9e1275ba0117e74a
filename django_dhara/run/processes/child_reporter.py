"""What a child process of either kind does for its runs: it sends their reports, and responds when they should stop.

Each of these messages begins with its kind and the run's key. `sent_run.py` is the worker's side.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import Any
from uuid import UUID

from django_dhara.checkpoints import lease_lost_error
from django_dhara.conf import Options
from django_dhara.lifecycle import Claim
from django_dhara.run import cutoff, interrupts, stops
from django_dhara.run.host import background
from django_dhara.run.state import Run
from django_dhara.run.stops import Means, Place, Stop
from django_dhara.telemetry.task_log import Line
from django_dhara.telemetry.task_warnings import TaskWarning


class ChildReporter:
    """The `Reporter` of all runs in a child process, which also stops them. A subclass talks to the worker."""

    def __init__(self) -> None:
        self._checkpoint_numbers = itertools.count(1)
        self._checkpoint_answers: dict[int, SimpleQueue[bool]] = {}

    def send(self, *message: Any, is_urgent: bool = True) -> None:
        """Send a message to the worker. If it is not urgent, the worker may read it later, together with others."""
        raise NotImplementedError

    @property
    def is_sending(self) -> bool:
        """Whether this thread is in the middle of a message."""
        raise NotImplementedError

    def create_run(
        self, claim: tuple[Any, ...], worker: UUID, backend: type, alias: str, options: Options, lease_ends: float
    ) -> Run:
        run = Run(Claim(UUID(int=claim[0]), *claim[1:]), worker, backend, alias, options, self, lease_ends)
        run.effects.on_change = partial(self.send, "effects", run.key, is_urgent=False)
        return run

    # ---------------------------------------------------------------------------------------------------------- reports

    def start(self, run: Run) -> bool:
        """Always return True, because the worker has already recorded the start."""
        return True

    def progress(self, run: Run, text: str) -> None:
        self.send("progress", run.key, text)

    def log(self, run: Run, line: Line) -> None:
        """Send the line right away, so that it survives if this process is killed.

        A line is dropped if a finalizer or a signal handler logs it while its thread is in the middle of a message.
        """
        if not self.is_sending:
            self.send("log", run.key, *line, is_urgent=False)
            interrupts.raise_after_logging()

    def warn(self, run: Run, warning: TaskWarning) -> None:
        self.send("warning", run.key, warning)

    def checkpoint(self, run: Run, text: str) -> None:
        """Send the checkpoint, and wait for the worker to say whether it was stored."""
        number = next(self._checkpoint_numbers)
        self._checkpoint_answers[number] = answer = SimpleQueue[bool]()
        self.send("checkpoint", run.key, number, text)
        if not answer.get():
            raise lease_lost_error(run)

    def on_answer(self, number: int, is_stored: bool) -> None:
        self._checkpoint_answers.pop(number).put(is_stored)

    # --------------------------------------------------------------------------------------------------------- stopping

    def apply_state(
        self, run: Run, place: Place, raise_canceled: Callable[[Run], None], reasons: frozenset[Stop], at_risk: bool
    ) -> None:
        """Give a run the state that the worker has sent, and respond if it now has another cause to stop.

        A run that is cut off already keeps its error, and is left to clean up unless it is going to be killed. The
        worker kills this process if a cutoff is not confirmed in time; see `SentRun`.
        """
        old_cause, was_stopping = stops.cause_of(run.stop_reasons), run.canceled or run.abandoned
        run.stop_reasons, run.at_risk = run.stop_reasons | reasons, at_risk
        if (cause := stops.cause_of(run.stop_reasons)) is None or cause is old_cause:
            return
        means, error, _ = stops.RESPONSES[cause][place]
        if run.cutoff is None or means is Means.KILL:
            stops.respond(run, cause, place, raise_canceled, was_stopping=was_stopping)
            if error is not None:
                background.start(partial(self._confirm_cutoff, run, cause))

    def _confirm_cutoff(self, run: Run, cause: Stop) -> None:
        cutoff.wait_until_aborted(run)
        self.send("cut off", run.key, cause)
