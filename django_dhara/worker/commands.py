"""Carries out commands to this worker: rows of `dhara_command`, which the claiming statement returns.

Most commands are answered at once. Stacks are collected on another thread, so that the control loop never waits, and
the answer is written later. Until then each claim returns the same command again, which is ignored.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from time import monotonic
from typing import Any
from uuid import UUID

from django_dhara.database.sql import Execute
from django_dhara.lifecycle import WorkerCommand
from django_dhara.models import Command
from django_dhara.run import stacks
from django_dhara.worker.claimed_runs import ClaimedRuns

#: If collecting a stack takes longer than this, the answer is "silent".
ANSWER_SECONDS = 1.5

_ANSWER = """/* dhara:answer */
UPDATE dhara_command AS command SET answered_at = statement_timestamp(), answer = reply.answer
FROM unnest(%(id)s::bigint[], %(answer)s::text[]::jsonb[]) AS reply(id, answer)
WHERE command.id = reply.id AND command.answered_at IS NULL
"""


class Commands:
    """Carries out commands to this worker and writes the answers.

    Args:
        hand: the worker's runs.
        stop: drains the worker.
        ring: wakes the control loop.
    """

    def __init__(self, hand: ClaimedRuns, stop: Callable[[], None], ring: Callable[[], None]) -> None:
        self._claimed, self._stop, self._ring = hand, stop, ring
        #: The deadline of each command that is still waiting for its answer, by id.
        self._awaited: dict[int, float] = {}
        #: Answers from other threads.
        self._arrived: deque[tuple[int, Any]] = deque()
        self._answers: dict[int, str] = {}

    @property
    def has_news(self) -> bool:
        return bool(self._arrived)

    def obey(self, execute: Execute, orders: Iterable[WorkerCommand]) -> None:
        """Carry out these commands, and write the answers that are already available."""
        for command in orders:
            if command.id not in self._awaited and command.id not in self._answers:
                self._handle(command)
        self.answer(execute)

    def answer(self, execute: Execute) -> None:
        """Write new answers in one statement. If it fails, they are kept for the next attempt."""
        while self._arrived:
            id_, answer = self._arrived.popleft()
            if self._awaited.pop(id_, None) is not None:
                self._answers[id_] = json.dumps(answer)
        self._expire_unanswered()
        if answers := dict(self._answers):
            execute(_ANSWER, {"id": list(answers), "answer": list(answers.values())})
            self._answers.clear()

    def _expire_unanswered(self) -> None:
        now = monotonic()
        for id_ in [id_ for id_, until in self._awaited.items() if until < now]:
            del self._awaited[id_]
            self._answers[id_] = json.dumps(stacks.SILENT)

    def _handle(self, command: WorkerCommand) -> None:
        """Carry out one command. Its row can contain anything, and a malformed command must not stop the worker."""
        try:
            answer = self._dispatch(command)
        except (LookupError, TypeError, ValueError, AttributeError) as error:
            answer = f"this worker does not understand the argument: {type(error).__name__}"
        if command.id not in self._awaited:
            self._answers[command.id] = json.dumps(answer)

    def _dispatch(self, command: WorkerCommand) -> Any:
        match command.verb:
            case Command.Verb.CANCEL:
                return self._cancel(command.argument)
            case Command.Verb.DRAIN:
                self._stop()
                return "draining"
            case Command.Verb.STACKS:
                return self._collect_stacks(command)
        return f"this worker does not know the command {command.verb}"

    def _find_run(self, argument: Any) -> Any:
        return self._claimed.find(UUID(argument["task"]), int(argument["lease"]))

    def _cancel(self, argument: Any) -> str:
        run = self._find_run(argument)
        if run is None:
            return "not running here"
        self._claimed.cancel(run)
        return "told"

    def _collect_stacks(self, command: WorkerCommand) -> Any:
        """Collect the stack of one run, if the argument names a task and a lease, or else those of all threads."""
        if command.argument is not None:
            run = self._find_run(command.argument)
            if run is None:
                return stacks.ELSEWHERE
            self._request_stacks(command, lambda tell: self._claimed.show_stack(run, tell))
        else:
            self._request_stacks(command, lambda tell: stacks.request_stack(tell, stacks.format_all_stacks))
        return None

    def _request_stacks(self, command: WorkerCommand, ask: Callable[[stacks.AnswerCallback], None]) -> None:
        self._awaited[command.id] = monotonic() + ANSWER_SECONDS
        try:
            ask(partial(self._on_answer, command.id))
        except RuntimeError:  # the system cannot start a thread
            self._on_answer(command.id, stacks.SILENT)

    def _on_answer(self, id_: int, answer: Any) -> None:
        self._arrived.append((id_, answer))
        self._ring()
