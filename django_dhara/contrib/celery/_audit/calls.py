"""Rules for options, results, transactions, schedules and threads."""

from __future__ import annotations

import ast
import asyncio
import decimal
import locale
import os
import re
import signal
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.urls import set_script_prefix
from django.utils import timezone, translation

from django_dhara.compat import signature
from django_dhara.contrib.celery import _arguments, _lookup, _sending, canvas, states
from django_dhara.contrib.celery._audit.hooks import is_after_run
from django_dhara.contrib.celery._audit.module import (
    SENDERS,
    Finding,
    Function,
    Module,
    argument_of,
    attribute_of,
    is_a,
    keywords_of,
    layer_classes,
    method_of,
)
from django_dhara.contrib.celery._options import get_own_option
from django_dhara.contrib.celery._unmapped import REMEDIES
from django_dhara.contrib.celery.app import Celery
from django_dhara.contrib.celery.app.control import Inspect
from django_dhara.contrib.celery.app.task import Context, Task
from django_dhara.contrib.celery.exceptions import Retry
from django_dhara.contrib.celery.result import AsyncResult, ResultSet, is_track_started_enabled
from django_dhara.contrib.celery.schedules import crontab

_TAKE_OPTIONS = ("apply_async", "apply_async_on_commit", "send_task", "retry", "set", "signature", "subtask")
_PARAMETERS = {*signature(Task.retry).parameters, "app", "body", "header", "immutable", "name", "producer", "task"}
_BUILDERS = (canvas.signature, canvas.Signature, canvas.chain, canvas.chord, canvas.group)
_TIMERS = [getattr(signal, name) for name in ("alarm", "setitimer") if hasattr(signal, name)]  # Windows has neither
_PROCESS_WIDE = (asyncio.get_event_loop, os.chdir, *_TIMERS, signal.signal)
_SETS_CONTEXT = (decimal.setcontext, set_script_prefix)
_DATABASE_ERROR_RE = re.compile(r"(?<!kombu.exceptions.)\b(Data|Database|Integrity|Operational)Error\b")
_WRITES = {"bulk_create", "create", "save"}
_WITH_SAVEPOINT = {"get_or_create", "update_or_create"}
_INSPECTIONS = {
    "active": "may still list a task for a moment after its function has returned",
    "reserved": "is nearly always empty, since tasks wait in the database",
    "stats": "includes no task counts or broker details",
}
#: Functions whose results differ between workers.
_VARYING = ("choice", "gethostname", "getpid", "hash", "now", "randbelow", "randint", "random", "randrange", "uniform")
_COLLECTIONS = ast.GeneratorExp | ast.List | ast.ListComp | ast.Tuple
_CHANGES = ("append", "extend", "freeze", "link", "link_error", "on_error", "set", "set_immutable", "update")
USE_PROCESSES = "Start workers with --processes."


def check_options(module: Module, node: ast.Call) -> Iterator[Finding]:
    owner, method, options = module.owner(node), method_of(node), keywords_of(node)
    is_method = is_a(owner, Task | canvas.Signature | Celery) and method in _TAKE_OPTIONS
    is_builder = any(module.value(node.func) is each for each in _BUILDERS)
    if not (is_method or is_builder):
        return
    is_overridden = is_a(owner, Task) and type(owner).apply_async is not Task.apply_async
    for name in sorted(options.keys() - _sending.KNOWN_OPTIONS - _PARAMETERS):
        if name in REMEDIES or not is_overridden:
            yield Finding("W143", f"The option {name!r} has no effect.", REMEDIES.get(name, "Remove it."))
    if "connection" in options:
        yield Finding("W143", "The option 'connection' has no effect: the task goes to the database.", "Remove it.")
    if module.text(options.get("serializer")) not in ("", "json"):
        yield Finding("W145", "The option 'serializer' has no effect.", REMEDIES["serializer"])
    queue, queues = module.text(options.get("queue")), _lookup.get_backend().queues
    if queue and queues and queue not in (*queues, "celery"):
        yield Finding("W143", f"The queue {queue!r} is refused.", "Add it to QUEUES in TASKS, or set QUEUES to [].")


def check_task_id(module: Module, node: ast.Call) -> Iterator[Finding]:
    task_id, method = keywords_of(node).get("task_id"), method_of(node)
    is_call = is_a(module.owner(node), Task | canvas.Signature | Celery) and method in _TAKE_OPTIONS
    if not (task_id and is_call) or method == "retry" or ast.unparse(task_id) == "None":
        return
    if not any(method_of(each) in ("uuid", "uuid4") for each in module.with_origins([task_id])):
        difference = "While a task with this id is waiting, the call adds no task and changes no time. Celery adds one."
        remedy = "If the id can repeat, revoke the waiting task first. A new call does not keep the id's progress."
        yield Finding("W143", difference, remedy)


def check_control(module: Module, node: ast.Call) -> Iterator[Finding]:
    method = method_of(node)
    if method in ("revoke", "terminate") and "signal" in keywords_of(node) and layer_classes(module.owner(node)):
        remedy = f"{USE_PROCESSES} A function that has to clean up can check self.request.dhara.canceled."
        yield Finding("W143", f"{method}() cancels the task, but sends it no signal.", remedy)
    elif (method == "terminate" and layer_classes(module.owner(node))) or (
        method == "revoke" and module.value(keywords_of(node).get("terminate")) is True
    ):
        yield Finding("W147", "A thread cannot be terminated, so the task runs on and may succeed.", USE_PROCESSES)
    elif _revokes(module, node):
        difference = "If the task is running at this moment, it can still retry. Celery drops its retries."
        yield Finding("W143", difference, "If the task retries, pass terminate=True.")
    if method in _INSPECTIONS and is_a(module.owner(node), Inspect):
        remedy = "Query django_dhara.models.Task. To avoid duplicates, use dhara={'unique': Unique(...)}."
        yield Finding("W143", f"{method}() {_INSPECTIONS[method]}.", remedy)


def check_update_state(module: Module, node: ast.Call) -> Iterator[Finding]:
    if method_of(node) == "update_state" and (is_a(module.owner(node), Task) or _is_on_signal_sender(module, node)):
        task_id = module.origin(argument_of(node, 0, "task_id"))
        is_other = isinstance(task_id, ast.AST) and not ast.unparse(task_id).endswith(("request.id", "None"))
        is_hook = module.class_around(node) or is_after_run(module, node)
        is_of_hook = is_hook and isinstance(task_id, ast.arg) and task_id.arg == "task_id"
        if (is_other and not is_of_hook) or module.text(argument_of(node, 1, "state")) in states.READY_STATES:
            remedy = "To end the task, return a value or raise an exception. Store permanent state in a model."
            yield Finding("W141", "update_state() refuses a final state, and the id of another task.", remedy)
        elif is_after_run(module, node):
            difference = "A state that is reported at this point is replaced by SUCCESS, FAILURE or RETRY."
            yield Finding("W143", difference, "Poll for those states, or store the state in a model.")


def _is_on_signal_sender(module: Module, node: ast.Call) -> bool:
    owner = module.origin(getattr(node.func, "value", None))
    return isinstance(owner, ast.arg) and owner.arg in ("sender", "task") and is_after_run(module, node)


def _later_steps(module: Module, node: ast.Call | ast.BinOp) -> list[Any]:
    later_steps = [*_steps(module, node)[1:], *(keywords_of(node).get(name) for name in ("link", "body"))]
    if isinstance(node, ast.Call) and "chord" in (method_of(node), method_of(node.func)):
        later_steps += node.args[method_of(node) == "chord" :]
    steps = map(module.origin, later_steps)
    return [step for step in steps if isinstance(step, ast.Call) and is_a(module.value(step), canvas.Signature)]


def check_later_arguments(module: Module, node: ast.Call | ast.BinOp) -> Iterator[Finding]:
    for step in _later_steps(module, node):
        task, is_inline = module.owner(step), node in module.ancestors(step)  # a variable may have been made immutable
        if not (is_inline and method_of(step) == "s" and isinstance(task, Task)):
            continue
        args, kwargs = [each for each in step.args if not isinstance(each, ast.Starred)], keywords_of(step)
        if _accepts(task, args, kwargs) and not _accepts(task, ["previous result", *args], kwargs):
            difference = (
                f"{task.name} cannot take the result of a task before it, so the whole call raises ArgumentsError. "
                "Celery runs the earlier tasks, and fails only at this one."
            )
            yield Finding("W141", difference, "Use si() instead of s().")


def _accepts(task: Task, args: list[Any], kwargs: dict[str, Any]) -> bool:
    try:
        _arguments.accepted_signature(task).bind_partial(*args, **kwargs)
    except TypeError:
        return False
    return True


def check_expiry(module: Module, node: ast.Call | ast.BinOp) -> Iterator[Finding]:
    for step in _later_steps(module, node):
        if "expires" in keywords_of(step) or attribute_of(module.owner(step), "expires"):
            difference = "For a later task, the seconds of `expires` count from the enqueue of the whole flow."
            yield Finding("W143", difference, "Unless it is a datetime, allow for the time of the earlier tasks.")


def check_delayed_expiry(module: Module, node: ast.Call | Function) -> Iterator[Finding]:
    if isinstance(node, ast.Call):
        task, options = _follow_options(module, node)
        is_retry = method_of(node) == "retry" and "countdown" not in options
    else:
        task, options = module.value(node), {}
        is_retry = is_a(task, Task) and task.autoretry_for
    given = {name for name, value in options.items() if not isinstance(value, ast.Constant) or value.value}
    if is_a(task, Task):
        given |= {name for name in {"expires", "priority", "queue"} - {*options} if get_own_option(task, name)}
    if "expires" in given and (is_retry or given & {"countdown", "eta"}) and not given & {"priority", "queue"}:
        difference = "A delayed run of this task waits behind any backlog, and may expire. In Celery it may go first."
        yield Finding("W143", difference, "If its queue can have a backlog, pass another queue or a higher priority.")


def _follow_options(module: Module, node: ast.Call) -> tuple[Any, dict[str, Any]]:
    """Return the task and the options of a call such as `task.s().set(...).apply_async(...)`, if it is the last."""
    is_last = not (isinstance(parent := module.parent(node), ast.Attribute) and parent.attr in _TAKE_OPTIONS)
    if not (
        is_last and is_a(module.owner(node), Task | canvas.Signature | Celery) and method_of(node) in _TAKE_OPTIONS
    ):
        return None, {}
    options = keywords_of(node)
    while isinstance(node.func, ast.Attribute) and isinstance(node.func.value, ast.Call):
        node = node.func.value
        options = (keywords_of(node) if method_of(node) in _TAKE_OPTIONS else {}) | options
    return module.owner(node), options


def check_group(module: Module, node: ast.Call | ast.BinOp) -> Iterator[Finding]:
    steps: list[Any] = [*map(module.origin, _steps(module, node)), getattr(module.parent(node), "right", None)]
    for step, following in pairwise(steps[isinstance(node, ast.BinOp) :]):  # `group() | step` is a chord
        may_be_single = (
            method_of(step) == "group" and len(step.args) == 1 and len(getattr(step.args[0], "elts", [...])) == 1
        )
        if may_be_single and method_of(following) != "si":
            difference = (
                "If this group has one member, it passes on a list of one result, where Celery passes on the result. "
                "Its member cannot stop the chain. "
                "If it is empty, the next task may get other arguments than in Celery."
            )
            yield Finding("W143", difference, "Use chord(header, body), whose body always gets a list.")


def check_nested_options(module: Module, node: ast.Call) -> Iterator[Finding]:
    parent = next(each for each in module.ancestors(node) if not isinstance(each, _COLLECTIONS))
    is_nested = isinstance(parent, ast.BinOp) or method_of(parent) in ("chain", "chord", "group", "replace")
    if is_nested and method_of(node) == "set" and is_a(module.owner(node), canvas.group | canvas.chain):
        difference = "These options apply to the tasks of this flow. Celery may ignore them inside another flow."
        yield Finding("W143", difference, "Remove the options that you do not want.")


def check_late_change(module: Module, node: ast.Call | ast.Subscript) -> Iterator[Finding]:
    is_change = isinstance(node.ctx, ast.Store) if isinstance(node, ast.Subscript) else method_of(node) in _CHANGES
    changed: Any = node.value if isinstance(node, ast.Subscript) else getattr(node.func, "value", None)
    changed = changed.value if getattr(changed, "attr", "") in ("kwargs", "options") else changed
    if not (is_change and isinstance(changed, ast.Name)):
        return
    ancestors = list(module.ancestors(node))
    loops = (each for each in ancestors if isinstance(each, ast.For) and ast.unparse(each.target) == changed.id)
    first_line = next((each.lineno for each in ancestors if isinstance(each, Function)), 0)
    for name in (changed.id, *(ast.unparse(loop.iter) for loop in loops)):
        uses = [each for each in module.uses[name] if first_line <= each.lineno < node.lineno]
        assignments: list[Any] = [module.parent(each) for each in uses if isinstance(each.ctx, ast.Store)]
        assigned_at = max((_last_line(each) for each in assignments), default=0)
        if any(each.lineno > assigned_at and _is_in_kept_flow(module, each) for each in uses):
            difference = f"The flow has a copy of {name}, so this change does not reach it. In Celery it may."
            yield Finding("W143", difference, "Make the change before you build the flow.")


def _last_line(assignment: Any) -> int:
    """Return the line on which a name has got its value. For a loop, that is the first one."""
    is_plain = isinstance(assignment, ast.Assign | ast.AugAssign | ast.AnnAssign)
    return int(getattr(assignment, "end_lineno" if is_plain else "lineno", 0))


def _is_in_kept_flow(module: Module, node: ast.AST) -> bool:
    """Return whether the node is a member of a flow that is assigned to a variable, and so is called later."""
    flow = next(each for each in module.ancestors(node) if not isinstance(each, _COLLECTIONS | ast.Starred))
    is_pipe = isinstance(flow, ast.BinOp) and is_a(module.value(flow), canvas.Signature)
    is_flow = is_pipe or method_of(flow) in ("chain", "chord", "group")
    statement = next((each for each in module.ancestors(node) if isinstance(each, ast.stmt)), None)
    return is_flow and isinstance(statement, ast.Assign) and is_a(module.value(statement.value), canvas.Signature)


def _steps(module: Module, node: ast.Call | ast.BinOp) -> list[ast.expr]:
    if isinstance(node, ast.Call):
        return node.args if module.value(node.func) is canvas.chain else []
    return [node.left, node.right] if is_a(module.value(node), canvas.chain) else []


def check_state(module: Module, node: Any) -> Iterator[Finding]:
    if getattr(node.left, "attr", "") in ("state", "status") and is_a(module.value(node.left.value), AsyncResult):
        function = next((each for each in module.ancestors(node) if isinstance(each, Function)), node)
        compared, nearby = ({module.text(each) for each in ast.walk(tree)} for tree in (node, function))
        if states.PENDING in compared and states.STARTED not in nearby and not is_track_started_enabled():
            difference = "A running task is STARTED. Without track_started, Celery reports it as PENDING."
            yield Finding("W143", difference, "Compare with both states, or use ready().")


def check_revoked(module: Module, node: ast.Compare) -> Iterator[Finding]:
    if any(module.text(each) == states.REVOKED for each in ast.walk(node)) and is_in_task(module, node):
        difference = "A running task is never REVOKED, so it cannot notice revoke() in this way."
        yield Finding("W143", difference, "Revoke it with terminate=True, and check self.request.dhara.canceled.")


def check_own_info(module: Module, node: ast.Attribute) -> Iterator[Finding]:
    if node.attr not in ("info", "result", "traceback") or not is_a(module.value(node.value), AsyncResult):
        return
    function = next((each for each in module.ancestors(node) if isinstance(each, Function)), node)
    calls = (each for each in ast.walk(function) if isinstance(each, ast.Call) and each.lineno < node.lineno)
    if "update_state" in map(method_of, calls):
        return  # it reads what the run has stored
    if "request.id" in ast.unparse(module.origin(node.value) or node.value) and is_in_task(module, node):
        difference = f"While the task runs, `{node.attr}` has neither its last exception nor its pid, unlike in Celery."
        yield Finding("W143", difference, "Pass what the next run needs as an argument of retry().")


def check_listeners(module: Module, node: ast.Call) -> Iterator[Finding]:
    if method_of(node) not in ("get", "wait", "join", "join_native"):
        return
    if "on_message" in keywords_of(node):
        difference = "`on_message` gets the latest state about once a second. Celery passes it every update."
        yield Finding("W143", difference, "If it needs every update, store them in a model.")
    if "callback" in keywords_of(node) and is_a(module.owner(node), ResultSet):
        difference = "`callback` is called in the order of the members. Celery calls it as they finish."
        yield Finding("W143", difference, "To act on the first result, poll ready() of each member.")


def check_wait(module: Module, node: Any) -> Iterator[Finding]:
    if not (waits(module, node) and _enqueues(module, enqueue := module.origin(node.func.value))):
        return
    if is_a(task := module.owner(enqueue), Task) and _sending.ignores_result(task, keywords_of(enqueue)):
        difference = "This waits for the result despite ignore_result. Celery returns None at once."
        yield Finding("W143", difference, "Remove ignore_result, or do not wait.")
    if _transactions(module, node) & _transactions(module, enqueue):
        error = "TimeoutError" if argument_of(node, 0, "timeout") else "NotCommitted"
        difference = f"This raises {error} at once, because the task cannot start before the transaction commits."
        yield Finding("W144", difference, "Wait after the commit, or call the function directly.")


def check_rollback(module: Module, node: ast.Raise | ast.Expr | ast.Return) -> Iterator[Finding]:
    if not (isinstance(node, ast.Raise) or _rolls_back(module, node.value)):
        return
    blocks = (getattr(module.parent(node), name, []) for name in ("body", "orelse", "finalbody"))
    statements = next(block for block in blocks if node in block)
    values = [getattr(each, "value", None) for each in statements]  # at a `yield`, the caller can enqueue
    if any(isinstance(each, ast.Yield) or _enqueues(module, each) for each in values) and _transactions(module, node):
        difference = "If this rolls back the transaction, a task that was enqueued in it is lost. Celery would run it."
        yield Finding("W144", difference, "Enqueue it after the transaction has ended.")
    elif any(_revokes(module, each) for each in values) and _transactions(module, node):
        difference = "If this rolls back the transaction, a task that was revoked in it still runs."
        yield Finding("W144", difference, "Revoke it after the transaction has ended.")


def check_broken_transaction(module: Module, node: ast.ExceptHandler) -> Iterator[Finding]:
    calls = {method_of(each) for statement in module.parent(node).body for each in ast.walk(statement)}
    caught = ast.unparse(node.type) if node.type else "Exception"
    is_caught = _DATABASE_ERROR_RE.search(caught) or (caught == "Exception" and calls & _WRITES)
    if not is_caught or "atomic" in calls or (calls & _WITH_SAVEPOINT and not calls & _WRITES):
        return
    if _transactions(module, node) and any(_enqueues(module, each) for each in ast.walk(node)):
        difference = "A database error breaks the transaction, so an enqueue here then fails. Celery sends the task."
        yield Finding("W144", difference, "Put the statements that may fail in an atomic() block of their own.")


def check_atomic_class(module: Module, node: ast.Call) -> Iterator[Finding]:
    runs_task = method_of(node) in ("__call__", "run") and is_a(module.owner(node), Task)
    if runs_task and _is_in_task_class(module, node) and _transactions(module, node):
        difference = "If a task of this class raises an exception, the tasks that it has enqueued are rolled back."
        yield Finding("W144", difference, "Enqueue failure reports in on_failure(), or after the transaction.")


def check_connection(module: Module, node: ast.Call) -> Iterator[Finding]:
    database = module.database
    is_appended = method_of(node) in ("append", "insert") and "execute_wrappers" in ast.unparse(node.func)
    if is_appended or method_of(node) == "execute_wrapper":
        difference = f"Enqueues and results are queries on {database!r}, so they pass through its execute wrappers."
        yield Finding("W144", difference, "If this one objects to queries, exempt those with 'dhara' or 'pg_notify'.")
    elif method_of(node) == "set_autocommit" and module.value(argument_of(node, 0, "autocommit")) is False:
        difference = "While autocommit is off, a task is lost unless a commit follows its enqueue. Celery would run it."
        yield Finding("W144", difference, "Commit after each enqueue, or turn autocommit on first.")
    elif _enqueues(module, node) and (blocks := _transactions(module, node)):
        heads = (head for block in blocks for head in getattr(block, "items", getattr(block, "decorator_list", ())))
        calls: list[Any] = [getattr(head, "context_expr", head) for head in heads]
        aliases = [argument_of(call, 0, "using") for call in calls if method_of(call) == "atomic"]
        aliases += [None for decorator in calls if module.value(decorator) is transaction.atomic]
        names = [module.text(alias) if alias else DEFAULT_DB_ALIAS for alias in aliases]
        if (all(names) or len(connections.settings) > 1) and len(names) >= len(blocks) and database not in names:
            difference = f"Unless this transaction is on {database!r}, an enqueue after a write is refused."
            yield Finding("W144", difference, "Enqueue in transaction.on_commit(..., using=...) of that database.")


def check_schedule(module: Module, node: ast.Call) -> Iterator[Finding]:
    if module.value(node.func) is not crontab:
        return
    arguments = [*node.args, *(each.value for each in node.keywords if each.arg != "nowfun")]
    if any(method_of(each) in _VARYING for each in module.with_origins(arguments)):
        difference = "Each worker computes this time anew when it starts, so a run can be skipped or repeated."
        yield Finding("W143", difference, "Use a fixed time, or derive it from a setting.")


def check_retry(module: Module, node: ast.Call) -> Iterator[Finding]:
    if module.value(node.func) is Retry and isinstance(module.parent(node), ast.Raise):
        difference = "This retries the task, up to max_retries times. Celery does not run it again."
        yield Finding("W143", difference, "Call self.retry(), or raise Ignore to end the task.")
    if method_of(node) != "retry" or not is_a(module.owner(node), Task):
        return
    if keywords_of(node).keys() & {"link", "link_error"}:
        yield Finding("W143", "A retry ignores `link` and `link_error`.", "Pass them when you first call the task.")
    blocks = (each for each in module.ancestors(node) if isinstance(each, ast.Try))
    handlers = (each for block in blocks if _is_in_body(node, block) for each in block.handlers)
    caught = {ast.unparse(each.type).rpartition(".")[2] if each.type else "Exception" for each in handlers}
    if module.value(keywords_of(node).get("throw")) is False or ("Exception" in caught and "Retry" not in caught):
        difference = "If the function goes on after this retry, its result or error is ignored. Celery uses both."
        yield Finding("W143", difference, "Let Retry end the run, unless nothing depends on that result or error.")


def check_retry_limit(module: Module, node: ast.Call | ast.Attribute) -> Iterator[Finding]:
    if isinstance(node, ast.Attribute):
        is_override = node.attr == "override_max_retries"
    else:
        has_limit = method_of(node) == "retry" and "max_retries" in keywords_of(node)
        is_override = has_limit and is_a(task := module.owner(node), Task) and attribute_of(task, "autoretry_for")
    if is_override:
        difference = "This does not change the limit of later runs, as for autoretry_for. In Celery it may."
        yield Finding("W143", difference, "Set max_retries on the task, or pass it to every retry().")


def check_errback(module: Module, node: ast.Attribute) -> Iterator[Finding]:
    error = module.origin(node.value)
    if isinstance(error, ast.arg) and node.attr != "args" and is_in_task(module, node):
        arguments: Any = module.parent(error)
        if any(first is error and second.arg in ("tb", "traceback") for first, second in pairwise(arguments.args)):
            difference = "An errback gets an exception that was rebuilt from its class and `args`, without attributes."
            yield Finding("W143", difference, "Pass all its values to Exception.__init__(), or use on_failure().")


def check_errback_request(module: Module, node: ast.Attribute) -> Iterator[Finding]:
    request = module.origin(node.value)
    if isinstance(request, ast.arg) and node.attr in ("args", "kwargs", "headers") and is_in_task(module, node):
        last_three = getattr(module.parent(request), "args", [])[-3:]
        if len(last_three) == 3 and last_three[0] is request and last_three[2].arg in ("tb", "traceback"):
            difference = f"An errback gets the stored `{node.attr}`, without changes that the failed run has made."
            yield Finding("W143", difference, "If it needs such changes, store them in a model, or use on_failure().")


def check_hostname(module: Module, node: ast.Attribute) -> Iterator[Finding]:
    if node.attr == "hostname" and getattr(node.value, "attr", "") == "request" and is_in_task(module, node):
        difference = "`request.hostname` is the name of the host. It has no `@`, and inspect() does not know it."
        yield Finding("W143", difference, "For the queue, read `request.delivery_info['routing_key']`.")


def check_shortened_id(module: Module, node: ast.Subscript | ast.FormattedValue) -> Iterator[Finding]:
    if _keeps_only_start(node) and _is_task_id(module, node.value):
        difference = "Task ids begin with the time, so tasks that are enqueued close together share this part."
        yield Finding("W143", difference, "Use the whole id, or its last eight characters, which are random.")


def _keeps_only_start(node: ast.AST) -> bool:
    match node:
        case ast.Subscript(_, ast.Slice(None | ast.Constant(0), ast.Constant(int(length)))):
            return length < 32
        case ast.Subscript(_, ast.Slice(None | ast.Constant(0), ast.Name() | ast.Attribute())):
            return True
        case ast.Subscript(ast.Call(ast.Attribute(_, "split" | "partition"), [ast.Constant("-"), *_]), ast.Constant(0)):
            return True
    return (
        isinstance(node, ast.FormattedValue)
        and bool(node.format_spec)
        and bool(re.search(r"\.\d", ast.unparse(node.format_spec or node.value)))
    )


def _is_task_id(module: Module, node: Any, depth: int = 8) -> bool:
    """Return whether an expression is a task's id, perhaps in another form. `depth` ends circular assignments."""
    match node:
        case ast.Attribute(owner, "id"):
            return ast.unparse(owner).split(".")[-1] == "request" or is_a(module.value(owner), AsyncResult | Context)
        case ast.Attribute(_, name) | ast.Name(name) if name.endswith(("task_id", "celery_id", "root_id")):
            return True
        case (
            ast.Call(ast.Attribute(inner, "partition" | "replace" | "split" | "upper"))
            | ast.Call(ast.Name("str" | "UUID"), [inner])
            | ast.BoolOp(_, [inner, *_])
            | ast.Attribute(inner, "hex")
        ):
            return _is_task_id(module, inner, depth)
    return isinstance(node, ast.Name) and depth > 0 and _is_task_id(module, module.origin(node), depth - 1)


def _is_in_body(node: ast.AST, block: ast.Try) -> bool:
    return any(node in ast.walk(statement) for statement in block.body)


def waits(module: Module, node: ast.AST) -> bool:
    return method_of(node) in ("get", "wait", "join") and is_a(module.owner(node), AsyncResult | ResultSet)


def _is_in_task_class(module: Module, node: ast.AST) -> bool:
    return Task in layer_classes(module.value(module.class_around(node)))


def is_in_task(module: Module, node: ast.AST) -> bool:
    return any(Task in layer_classes(module.value(each)) for each in module.ancestors(node))


def check_threads(module: Module, node: ast.Attribute | ast.Call) -> Iterator[Finding]:
    if isinstance(node, ast.Call):
        is_shared = any(module.value(node.func) is function for function in _PROCESS_WIDE)
        if is_shared and is_in_task(module, node):
            yield Finding("W147", f"{method_of(node)}() affects all threads of a worker, or fails.", USE_PROCESSES)
    elif isinstance(node.ctx, ast.Store) and is_a(module.value(node.value), Task):
        function = next((each.name for each in module.ancestors(node) if isinstance(each, Function)), None)
        if function not in (None, "__init__", "ready"):
            remedy = f"{USE_PROCESSES} Alternatively, keep the value on self.request."
            yield Finding("W147", f"All threads of a worker share {ast.unparse(node)}.", remedy)


def check_lasting_setup(module: Module, node: ast.Call) -> Iterator[Finding]:
    called, parent = module.value(node.func), module.parent(node)
    is_assigned = isinstance(getattr(parent, "ctx", None), ast.Store)
    function = next((each.name for each in module.ancestors(node) if isinstance(each, Function)), None)
    sets_locale = called is locale.setlocale and argument_of(node, 1, "locale") is not None
    sets_context = any(called is each for each in _SETS_CONTEXT) or (called is decimal.getcontext and is_assigned)
    if (sets_locale or sets_context) and function != "ready":
        difference = "If a task runs this line, as by a local import, the setting may last only for that run."
        yield Finding("W143", difference, "Make the setting when Django starts, for example in AppConfig.ready().")
    elif (called is translation.activate or called is timezone.activate) and function in (None, "ready"):
        yield Finding("W147", "Tasks on threads do not get what is activated here.", "Activate it in each task.")


def _enqueues(module: Module, node: Any) -> bool:
    is_sent = method_of(node) in SENDERS or is_a(module.value(getattr(node, "func", None)), canvas.Signature)
    return is_sent and is_a(module.value(node), AsyncResult | ResultSet)


def _rolls_back(module: Module, node: Any) -> bool:
    if method_of(node) in ("replace", "retry") and is_a(module.owner(node), Task):  # both raise an exception
        return module.value(keywords_of(node).get("throw")) is not False
    return method_of(node) in ("savepoint_rollback", "set_rollback") and "False" not in ast.unparse(node)


def _revokes(module: Module, node: Any) -> bool:
    return method_of(node) == "revoke" and bool(layer_classes(module.owner(node)))


def _transactions(module: Module, node: ast.AST) -> set[ast.AST]:
    """Return the `with` statements around a node, and its function, as far as they begin a transaction."""

    def uses(expressions: list[Any], function: object) -> bool:
        return any(module.value(each) is function for expression in expressions for each in ast.walk(expression))

    found: set[ast.AST] = set()
    for block in module.ancestors(node):
        if uses(getattr(block, "items", None) or getattr(block, "decorator_list", []), transaction.atomic):
            found.add(block)
        if isinstance(block, Function):
            is_view = "request" in (each.arg for each in block.args.args[:2]) and not module.task_decorator(block)
            is_atomic = connections.settings[module.database]["ATOMIC_REQUESTS"]
            if is_view and is_atomic and not uses(block.decorator_list, transaction.non_atomic_requests):
                found.add(block)
        if isinstance(block, Function | ast.Lambda):
            break
    return found


RULES = (
    (ast.Call, check_options),
    (ast.Call, check_task_id),
    (ast.Call, check_control),
    (ast.Call, check_update_state),
    (ast.Call | ast.BinOp, check_later_arguments),
    (ast.Call | ast.BinOp, check_expiry),
    (ast.Call | Function, check_delayed_expiry),
    (ast.Call | ast.BinOp, check_group),
    (ast.Call, check_nested_options),
    (ast.Call | ast.Subscript, check_late_change),
    (ast.Compare, check_state),
    (ast.Compare, check_revoked),
    (ast.Call, check_schedule),
    (ast.Attribute, check_own_info),
    (ast.Call, check_listeners),
    (ast.Call, check_wait),
    (ast.ExceptHandler, check_broken_transaction),
    (ast.Call, check_atomic_class),
    (ast.Call, check_connection),
    (ast.Raise | ast.Expr | ast.Return, check_rollback),
    (ast.Call, check_retry),
    (ast.Call | ast.Attribute, check_retry_limit),
    (ast.Attribute, check_errback),
    (ast.Attribute, check_errback_request),
    (ast.Attribute, check_hostname),
    (ast.Subscript | ast.FormattedValue, check_shortened_id),
    (ast.Attribute | ast.Call, check_threads),
    (ast.Call, check_lasting_setup),
)
