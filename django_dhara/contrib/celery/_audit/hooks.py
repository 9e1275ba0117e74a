"""Rules for hooks, receivers of signals, and changes to the request."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from typing import Any

from django_dhara.contrib.celery import _metadata, signals
from django_dhara.contrib.celery._audit.module import (
    SENDERS,
    Finding,
    Function,
    Module,
    argument_of,
    is_a,
    keywords_of,
    method_of,
)
from django_dhara.contrib.celery.app import Celery
from django_dhara.contrib.celery.app.task import Context
from django_dhara.contrib.celery.result import AsyncResult

_FINAL_HOOKS = ("after_return", "on_failure", "on_retry", "on_success")
_FINAL_SIGNALS = (signals.task_failure, signals.task_postrun, signals.task_retry, signals.task_success)
#: A change to one of these attributes of the request reaches its retry.
_RETRIED_ATTRIBUTES = ("args", "headers", "kwargs", "retries")
_TASK_ID_RE = re.compile(r"task_id|request\.id")
_TIMING_HEADERS = ("eta", "expires", "timelimit")


def check_early_result(module: Module, node: ast.Call) -> Iterator[Finding]:
    is_lookup = method_of(node) == "AsyncResult"
    if not ((is_lookup or method_of(node) in SENDERS) and is_a(module.value(node), AsyncResult)):
        return
    has_id = is_lookup or any(_TASK_ID_RE.search(ast.unparse(each)) for each in module.with_origins([node]))
    if has_id and is_after_run(module, node):
        difference = "This runs before the outcome is stored, so the task's own id still finds a STARTED task."
        yield Finding("W143", difference, "Use the outcome that this function receives, or use link and link_error.")


def check_request_change(module: Module, node: ast.Attribute) -> Iterator[Finding]:
    parent = module.parent(node)
    changes_item = isinstance(parent, ast.Subscript) and not isinstance(parent.ctx, ast.Load)
    calls_method = getattr(parent, "attr", "") in ("clear", "pop", "setdefault", "update")
    is_change = changes_item or calls_method or not isinstance(node.ctx, ast.Load)
    if not (is_change and node.attr in vars(Context) and is_a(module.value(node.value), Context)):
        return
    if node.attr not in (*_RETRIED_ATTRIBUTES, *_metadata.FOLLOWERS):
        difference = f"A change to `request.{node.attr}` may not reach the retry, the result or the flow."
        yield Finding("W143", difference, "Pass options to retry(). To stop a chord, raise Ignore.")
    elif node.attr in _metadata.FOLLOWERS and is_after_run(module, node):
        difference = "This cancels those tasks, so they are REVOKED. In Celery, a change at this point comes too late."
        yield Finding("W143", difference, "Remove the line. A failure stops a chain anyway.")


def check_row_name(module: Module, node: ast.Attribute | ast.Constant) -> Iterator[Finding]:
    if (node.attr if isinstance(node, ast.Attribute) else node.value) == "periodic_task_name":
        difference = "Only the imported rows of django-celery-beat set the header `periodic_task_name`."
        yield Finding("W143", difference, "For an entry of beat_schedule, add it to the option `headers`.")


def is_after_run(module: Module, node: ast.AST) -> bool:
    return any(_follows_run(module, each) for each in module.ancestors(node) if isinstance(each, Function))


def _follows_run(module: Module, function: Function) -> bool:
    """Return whether this is a hook or a receiver that is called at the end of a run."""
    uses = module.connections.get(function, ())
    values = [module.value(each) for use in (*function.decorator_list, *uses) for each in ast.walk(use)]
    return function.name in _FINAL_HOOKS or any(value is each for value in values for each in _FINAL_SIGNALS)


def check_header(module: Module, node: ast.Subscript) -> Iterator[Finding]:
    name = module.text(node.slice)
    if isinstance(node.ctx, ast.Store) and name in _TIMING_HEADERS and "headers" in ast.unparse(node.value):
        difference = f"A change to the header {name!r} has no effect."
        yield Finding("W143", difference, "Pass the option in the call, or override apply_async().")


def check_published_kwargs(module: Module, node: ast.Subscript | ast.Attribute) -> Iterator[Finding]:
    is_write = node.attr in ("setdefault", "update") if isinstance(node, ast.Attribute) else type(node.ctx) is ast.Store
    if is_write and _is_published_kwargs(module, module.origin(node.value)):
        difference = "Every task must accept a keyword argument that is added here, even if task_prerun removes it."
        yield Finding("W143", difference, "Pass the value in `headers`, and read it from `task.request`.")


def _is_published_kwargs(module: Module, node: Any) -> bool:
    targets = module.parent(node)
    if isinstance(targets, ast.Tuple) and targets.elts[1:2] == [node]:  # args, kwargs, embed = body
        body = module.origin(getattr(module.parent(targets), "value", None))
    else:
        body = module.origin(node.value) if isinstance(node, ast.Subscript) and module.value(node.slice) == 1 else None
    is_body = isinstance(body, ast.arg) and body.arg == "body" and module.parent(body).kwarg is not None
    return is_body and any(module.value(each) is signals.before_task_publish for each in module.nodes)


def check_late_receiver(module: Module, node: ast.Attribute) -> Iterator[Finding]:
    if node.attr not in ("on_configure", "on_after_configure") or not is_a(module.value(node.value), Celery):
        return
    if not isinstance(module.origin(node.value), ast.Call | ast.arg):  # the app was created in another module
        difference = f"This receiver is called. Celery may have sent {node.attr} before it imports this module."
        remedy = "If Celery never called it, remove it: its entries would start to run, and replace others by name."
        yield Finding("W143", difference, remedy)


def check_weak_receiver(module: Module, node: ast.Attribute) -> Iterator[Finding]:
    if node.attr != "connect" or not is_a(module.value(node.value), signals.Signal):
        return
    call = module.parent(node)
    receiver: ast.AST | None = argument_of(call, 0, "receiver") if isinstance(call, ast.Call) else None
    if receiver is None:  # a decorator, with or without arguments
        use = module.parent(call) if isinstance(call, ast.Call) else call
        receiver = use if isinstance(use, Function) else None
    options = {name: module.value(value) for name, value in keywords_of(call).items()}
    if receiver and options.get("weak", True) and not options.get("retry") and _is_temporary(module, receiver):
        difference = "This receiver is called. Celery holds only a weak reference to it, and may have lost it at once."
        yield Finding("W143", difference, "If Celery never called it, remove it. To keep it, pass weak=False.")


def _is_temporary(module: Module, receiver: ast.AST) -> bool:
    """Return whether a function, or the object of a method, exists only in this expression or in a local variable."""
    node = receiver.value if isinstance(receiver, ast.Attribute) else receiver
    origin = module.origin(node)
    called = origin.func if isinstance(origin, ast.Call) else None
    is_instance = is_a(module.value(called), type) or isinstance(module.origin(called), ast.ClassDef)
    is_expression = origin is node and isinstance(node, ast.expr)
    is_local = any(isinstance(each, Function) for each in module.ancestors(origin))
    return (is_instance or isinstance(origin, Function | ast.Lambda)) and (is_expression or is_local)


RULES = (
    (ast.Call, check_early_result),
    (ast.Attribute, check_request_change),
    (ast.Attribute | ast.Constant, check_row_name),
    (ast.Subscript, check_header),
    (ast.Subscript | ast.Attribute, check_published_kwargs),
    (ast.Attribute, check_late_receiver),
    (ast.Attribute, check_weak_receiver),
)
