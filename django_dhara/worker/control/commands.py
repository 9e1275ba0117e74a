"""Executes the commands sent to this worker. They are stored in `dhara_command` and fetched with each claim.

Most commands get an immediate response. Stacks are collected on another thread, so that the control loop never waits,
and that response is written later. Until then, each claim returns the same command again, and the worker ignores the
repeats.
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
from django_dhara.lifecycle.claim import WorkerCommand
from django_dhara.models import Command
from django_dhara.run.host import stacks
from django_dhara.worker.runs import ClaimedRuns

#: If collecting a stack trace takes longer than this, the worker responds with the error code "silent" instead.
STACK_TIMEOUT_SECONDS = 1.5

_WRITE_RESPONSES = """/* dhara:answer */
UPDATE dhara_command AS command SET answered_at = statement_timestamp(), answer = reply.answer
FROM unnest(%(id)s::bigint[], %(answer)s::text[]::jsonb[]) AS reply(id, answer)
WHERE command.id = reply.id AND command.answered_at IS NULL
"""

#: The stored answer to a cancel command whose run has been asked to stop.
_CANCEL_DELIVERED = "told"


class Commands:
    """Executes the commands sent to this worker and stores the responses.

    Args:
        stop: a callback that starts a graceful shutdown.
    """

    def __init__(self, runs: ClaimedRuns, stop: Callable[[], None], wake: Callable[[], None]) -> None:
        self._runs, self._stop, self._wake = runs, stop, wake
        #: The deadline of each command that is still waiting for its response, by command id.
        self._deadlines: dict[int, float] = {}
        #: The (command id, response) pairs that other threads have produced.
        self._incoming: deque[tuple[int, Any]] = deque()
        self._responses: dict[int, str] = {}

    @property
    def has_responses(self) -> bool:
        return bool(self._incoming)

    def execute_commands(self, execute: Execute, commands: Iterable[WorkerCommand]) -> None:
        """Execute the commands, and write the responses that are already available."""
        for command in commands:
            if command.id not in self._deadlines and command.id not in self._responses:
                self._handle(command)
        self.write_responses(execute)

    def write_responses(self, execute: Execute) -> None:
        """Write new responses in one statement. If it fails, they are kept for the next attempt."""
        while self._incoming:
            id_, response = self._incoming.popleft()
            if self._deadlines.pop(id_, None) is not None:
                self._responses[id_] = json.dumps(response)
        now = monotonic()
        for id_ in [id_ for id_, deadline in self._deadlines.items() if deadline < now]:
            del self._deadlines[id_]
            self._responses[id_] = json.dumps(stacks.SILENT)
        if self._responses:
            execute(_WRITE_RESPONSES, {"id": list(self._responses), "answer": list(self._responses.values())})
            self._responses.clear()

    def _handle(self, command: WorkerCommand) -> None:
        """Execute one command. The row may hold arbitrary data, so a malformed command must not crash the worker."""
        try:
            response = self._dispatch(command)
        except (LookupError, TypeError, ValueError, AttributeError) as error:
            response = f"the command has an invalid argument: {type(error).__name__}"
        if command.id not in self._deadlines:
            self._responses[command.id] = json.dumps(response)

    def _dispatch(self, command: WorkerCommand) -> Any:
        match command.verb:
            case Command.Verb.CANCEL:
                if (run := self._find_run(command.argument)) is None:
                    return "not running here"
                self._runs.cancel(run)
                return _CANCEL_DELIVERED
            case Command.Verb.DRAIN:
                self._stop()
                return "draining"
            case Command.Verb.STACKS:
                return self._collect_stacks(command)
        return f"this worker does not support the command {command.verb}"

    def _find_run(self, argument: Any) -> Any:
        return self._runs.find(UUID(argument["task"]), int(argument["lease"]))

    def _collect_stacks(self, command: WorkerCommand) -> Any:
        """Collect the stacks of all threads or, if the argument specifies a task and a lease, the stack of that run."""
        if command.argument is None:
            request = partial(stacks.request_stack, capture=stacks.format_all_stacks)
        elif (run := self._find_run(command.argument)) is None:
            return stacks.ELSEWHERE
        else:
            request = partial(self._runs.show_stack, run)
        self._deadlines[command.id] = monotonic() + STACK_TIMEOUT_SECONDS
        try:
            request(partial(self._on_response, command.id))
        except RuntimeError:  # the system cannot start a thread
            self._on_response(command.id, stacks.SILENT)
        return None

    def _on_response(self, id_: int, response: Any) -> None:
        self._incoming.append((id_, response))
        self._wake()
