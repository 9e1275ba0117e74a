"""Rules for code that behaves differently in Celery 5.6 and 5.7. Dhara mostly follows 5.7."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from typing import Any

from django_dhara.contrib.celery import _links, _loading, _options, canvas
from django_dhara.contrib.celery._audit.module import Finding, Module, argument_of, is_a, keywords_of, method_of
from django_dhara.contrib.celery.app import Celery
from django_dhara.contrib.celery.app.task import Task
from django_dhara.contrib.celery.exceptions import Reject

_ADD_ERRBACK = ("link_error", "on_error")
_ERRBACK_OPTIONS = ("autoretry_for", "expires", "queue", "rate_limit", "soft_time_limit", "time_limit")
_MAX_PARTS = 100


def check_chord_countdown(module: Module, node: ast.Call) -> Iterator[Finding]:
    countdown = keywords_of(node).get("countdown")
    if countdown and ast.unparse(countdown) not in ("0", "None") and _outline(module, node)[:2] in ("gt", "gg"):
        difference = "This countdown delays the header of the chord. In Celery 5.6, it delays the body."
        yield Finding("W143", difference, "Move it to the signatures that should wait, with set(countdown=...).")


def check_chord_errback(module: Module, node: ast.Assign | ast.Expr | ast.Return) -> Iterator[Finding]:
    after_header = _outline(module, node.value).partition("g")[2]
    if node.value is None or after_header in ("", "t"):
        return
    if any(method_of(each) in _ADD_ERRBACK for each in module.with_origins([node.value])):
        difference = "If a member of a group fails, the errbacks of the next step run. Celery 5.6 may skip them here."
        yield Finding("W143", difference, "Make sure that they are safe to run in that case.")


def check_errback_call(module: Module, node: ast.Call) -> Iterator[Finding]:
    """Celery calls an unbound errback with several parameters as a function. Dhara may send it as a task instead."""
    given = argument_of(node, 0, "errback") if method_of(node) in _ADD_ERRBACK else keywords_of(node).get("link_error")
    for errback in getattr(module.origin(given), "elts", [given]) if given else ():
        call: Any = next(_flat_steps(module, errback), None)  # the first signature, without calls such as set()
        task: Any = module.owner(call) if method_of(call) in ("s", "si") else None
        if not (is_a(task, Task) and task.name):
            continue
        changes = {key: value for each in module.with_origins([errback]) for key, value in _set_by(each).items()}
        is_immutable = method_of(call) == "si" or module.value(changes.pop("immutable", None))
        is_chain = type(module.value(errback)) is canvas.chain
        is_called = not is_chain and _links.takes_exception(canvas.Signature(task))
        if is_immutable and is_called and (changes or _has_options(task)):
            difference = "This errback runs as a task, so its options apply. Celery ignores them."
            yield Finding("W143", difference, "Make sure that its queue, limits and expiry let it run.")
        own_call = canvas.Signature(task, call.args, keywords_of(call))
        if not is_immutable and (is_chain or (is_called and not _links.takes_exception(own_call))):
            difference = "This errback gets the task's id. Celery may pass it three arguments, in which case it fails."
            yield Finding("W143", difference, "Make sure that it is safe to run.")


def _set_by(node: ast.AST) -> dict[str, ast.expr]:
    """Return the options that a call such as `set()` or `link()` adds to a signature."""
    if isinstance(node, ast.Call) and method_of(node) in ("link", *_ADD_ERRBACK):
        return {"link": node}
    return keywords_of(node) if method_of(node) == "set" else {}


def _has_options(task: Task) -> bool:
    return bool(_options.find_route(task, None) or any(getattr(task, name) for name in _ERRBACK_OPTIONS))


def _outline(module: Module, node: Any) -> str:
    """Return a letter for each step of a flow: "g" for a group, and "t" for anything else."""
    kinds = (module.value(getattr(step, "func", None)) for step in _flat_steps(module, node))
    return "".join("g" if kind is canvas.group or kind is canvas.chord else "t" for kind in kinds)


def _flat_steps(module: Module, node: Any) -> Iterator[Any]:
    """Yield the steps of a flow in their order, up to `_MAX_PARTS`. A chord stands for its header."""
    pending = [node]
    for _ in range(_MAX_PARTS):
        if not pending:
            break
        node = module.origin(pending.pop())
        called = module.value(getattr(node, "func", None))
        parts = [part for part in _parts(module, node, called) if part]
        if called is canvas.chord or not parts:
            yield node
        pending += reversed(parts)


def _parts(module: Module, node: Any, called: Any) -> list[Any]:
    if called is canvas.chord:
        return [argument_of(node, 1, "body")]
    if called is canvas.chain:
        return [part for each in node.args for part in getattr(each, "elts", [each])]
    if isinstance(node, ast.BinOp) and is_a(module.value(node), canvas.chain):
        return [node.left, node.right]
    if is_a(called, canvas.Signature):
        return [node.func, argument_of(node, 0, "body") if is_a(called, canvas.chord) else None]
    return [node.func.value] if method_of(node) and is_a(module.owner(node), canvas.Signature) else []


def check_sent_options(module: Module, node: ast.Call) -> Iterator[Finding]:
    is_sent = method_of(node) == "send_task" and is_a(module.owner(node), Celery)
    name = argument_of(node, 0, "name") if is_sent else None
    task = _loading.task_named(text) if (text := module.text(name)) else module.value(getattr(name, "value", None))
    if not is_a(task, Task) or task.is_foreign:
        return
    own = {
        "expires": task.expires,
        "priority": task.priority or task.app.conf.task_default_priority,
        "queue": task.queue,
    }
    for option in (option for option, value in own.items() if value and option not in keywords_of(node)):
        difference = f"This call uses the task's own {option!r}. In Celery 5.6, send_task() ignores it."
        yield Finding("W143", difference, f"To keep ignoring it, pass {option}=None.")


def check_map_options(module: Module, node: ast.Call) -> Iterator[Finding]:
    if method_of(node) in ("link", "set", *_ADD_ERRBACK) and is_a(module.owner(node), canvas.Signature):
        kind = method_of(module.origin(getattr(node.func, "value", None)))
        if kind in ("chunks", "map", "starmap"):
            difference = f"{method_of(node)}() takes effect here. Celery 5.6 may ignore it after {kind}()."
            yield Finding("W143", difference, "Remove it if you do not want it.")


def check_reject(module: Module, node: ast.Raise) -> Iterator[Finding]:
    error: Any = node.exc
    is_call = isinstance(error, ast.Call)
    is_requeued = is_call and ast.unparse(argument_of(error, 1, "requeue") or error) in ("1", "True")
    if module.value(error.func if is_call else error) is Reject and not is_requeued:
        difference = "Without requeue, the task fails and its errbacks run. In Celery 5.6, it stays PENDING."
        yield Finding("W143", difference, "To end the task without a failure, raise Ignore.")


RULES = (
    (ast.Call, check_chord_countdown),
    (ast.Assign | ast.Expr | ast.Return, check_chord_errback),
    (ast.Call, check_errback_call),
    (ast.Call, check_sent_options),
    (ast.Call, check_map_options),
    (ast.Raise, check_reject),
)
