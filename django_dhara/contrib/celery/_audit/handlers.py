"""Rules for `except` clauses."""

from __future__ import annotations

import ast
import builtins
from collections.abc import Iterator
from typing import Any

from django_dhara.contrib.celery._audit.calls import USE_PROCESSES, is_in_task, waits
from django_dhara.contrib.celery._audit.module import Finding, Module
from django_dhara.contrib.celery.exceptions import CeleryError, TaskError, Terminated
from django_dhara.errors import TaskCanceled, TaskTimeout, WaitTimeout


def check_soft_limit(module: Module, node: ast.ExceptHandler) -> Iterator[Finding]:
    if node.type and "SoftTimeLimitExceeded" in ast.unparse(node.type):
        difference = "A soft time limit does not interrupt a query. On threads, it interrupts no blocking call."
        yield Finding("W143", difference, f"{USE_PROCESSES} For slow queries, set PostgreSQL's statement_timeout.")


def check_caught_class(module: Module, node: ast.ExceptHandler) -> Iterator[Finding]:
    block: Any = module.parent(node)
    caught = _caught_by(module, node)
    if caught.get("Terminated") is Terminated and "TaskRevokedError" not in caught:
        difference = "Terminated is the same class as TaskRevokedError, so a clause for either catches both."
        yield Finding("W143", difference, "To tell them apart, check `result.native.last_attempted_at`.")
    handlers = block.handlers[: block.handlers.index(node) + 1]
    handled = {id(cls) for each in handlers for cls in _caught_by(module, each).values()}
    classes = {*map(id, caught.values())}
    if classes & {id(OSError), id(TimeoutError)} and not handled >= {id(WaitTimeout), id(TaskTimeout)}:
        difference = "This also catches Celery's TimeoutError and TimeLimitExceeded, which are now OSErrors."
    elif classes & {id(CeleryError), id(TaskError)} and not handled >= {id(WaitTimeout), id(TaskCanceled)}:
        difference = "This no longer catches Celery's TimeoutError and TaskRevokedError."
    else:
        return
    if any(waits(module, each) for statement in block.body for each in ast.walk(statement)):
        yield Finding("W143", difference, "Catch both by name, in an earlier `except` clause.")


def _caught_by(module: Module, handler: ast.ExceptHandler) -> dict[str, Any]:
    """Return the classes of an `except` clause by their last names."""
    caught = {}
    for node in filter(None, getattr(handler.type, "elts", [handler.type])):
        name = ast.unparse(node).rpartition(".")[2]
        is_builtin = isinstance(node, ast.Name) and module.origin(node) is node
        caught[name] = getattr(builtins, name, None) if is_builtin else module.value(node)
    return caught


def check_exit(module: Module, node: ast.ExceptHandler) -> Iterator[Finding]:
    if node.type and "SystemExit" in ast.unparse(node.type) and is_in_task(module, node):
        difference = (
            "A terminated task gets CancelledError instead of SystemExit, and a hard time limit raises nothing."
        )
        yield Finding("W143", difference, "Clean up in `finally`, and set a soft time limit.")


RULES = (
    (ast.ExceptHandler, check_soft_limit),
    (ast.ExceptHandler, check_caught_class),
    (ast.ExceptHandler, check_exit),
)
