"""Rules for code that decides whether a call is sent: overrides of `apply_async()`, and locks in the cache."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

from django.db import DEFAULT_DB_ALIAS

from django_dhara.contrib.celery import _lookup
from django_dhara.contrib.celery._audit.module import (
    SENDERS,
    Finding,
    Function,
    Module,
    is_a,
    keywords_of,
    layer_classes,
    method_of,
)
from django_dhara.contrib.celery.app import Celery
from django_dhara.contrib.celery.app.task import Task
from django_dhara.contrib.celery.canvas import Signature

_SENDER_RE = re.compile(r"(apply_async|send_task|\._?(apply|delay)|(self|super\(\))\._?(send|enqueue|dispatch))$")
#: Functions that keep a callable for later.
_KEEPERS = ("add", "append", "appendleft", "extend", "insert", "partial", "put", "setdefault")
#: The options that Celery passes to `apply_async()` for a task of a flow.
_FLOW_IDS = ("chain", "chord", "group_id", "group_index", "parent_id", "root_id", "task_id")
STUCK_LOCK = (
    "If the class takes a lock, that lock stays set after a rollback, or if an earlier task of the flow fails or is "
    "revoked, so other calls may be dropped. Later tasks of two flows may also count as duplicates."
)


def check_skipped_override(module: Module, node: ast.FunctionDef) -> Iterator[Finding]:
    owner = {"apply_async": Task, "send_task": Celery}.get(node.name)
    if owner is None or owner not in layer_classes(module.value(module.parent(node))):
        return
    if "retries" in (source := ast.unparse(node)) or "on_commit" not in source:
        difference = (
            f"Beat's entries and rows, and retries with the same arguments and options, skip this {node.name}()."
        )
        yield Finding("W142", difference, "Override retry() too, and add what it supplies to each entry and row.")


def check_override(module: Module, node: ast.FunctionDef) -> Iterator[Finding]:
    if node.name != "apply_async" or Task not in layer_classes(module.value(module.parent(node))):
        return
    inner = list(ast.walk(node))
    if not (node.args.kwarg and any(isinstance(each, ast.keyword) and each.arg is None for each in inner)):
        difference = "This apply_async() drops options, so its tasks cannot come later in a chain, or be callbacks."
        yield Finding("W142", difference, "Pass all **options on to super().apply_async().")
    limit = int(_lookup.get_backend().settings.database == DEFAULT_DB_ALIAS)
    if sum(method_of(each) == "on_commit" for each in inner) > limit:
        difference = "Chains and groups cannot wait for a task that this apply_async() puts off."
        yield Finding("W142", difference, "Use at most one on_commit() here, and only for the queue's database.")
    if not _always_sends(module, node.body):
        difference = "If this apply_async() holds a call back, a flow with that task fails or loses the task."
        yield Finding("W142", difference, f"In flows and links, use a class that always enqueues at once. {STUCK_LOCK}")


def check_override_inputs(module: Module, node: ast.FunctionDef) -> Iterator[Finding]:
    if node.name != "apply_async" or Task not in layer_classes(module.value(module.parent(node))):
        return
    parameters = [each.arg for each in (*node.args.posonlyargs, *node.args.args, node.args.vararg) if each]
    parameters += [each.arg for each in node.args.kwonlyargs]
    variables = [each for each in ast.walk(node) if isinstance(each, ast.Name)]
    read = {each.id for each in variables if isinstance(each.ctx, ast.Load) and not _is_passed_on(module, each)}
    if read.intersection(parameters[1:2]):
        difference = (
            "In a flow, the positional arguments of this apply_async() lack the previous task's result. "
            "Dhara inserts it as the first argument when the task runs."
        )
        yield Finding("W142", difference, "Read and add only keyword arguments, or keep these tasks out of flows.")
    keys = set(_option_keys(module, node))
    if ids := [f"`{name}`" for name in _FLOW_IDS if name in keys or (name in read and name in parameters)]:
        difference = f"This apply_async() uses {', '.join(ids)}, which Celery sets in a flow, but Dhara does not."
        yield Finding("W142", difference, "To tell whether the task is part of a flow, read self.request in the task.")
    given = {each.id for each in variables if not isinstance(module.parent(each), ast.Call | ast.keyword)}
    given = {name for name in given if name in parameters or name == "link_error"}  # a local `link` may be a URL
    if {*keys, *given, *map(module.text, ast.walk(node))} & {"link", "link_error"}:
        difference = "If this apply_async() adds a link, the link runs twice when its task replaces another."
        yield Finding("W142", difference, "If these tasks are passed to replace(), use on_success() or on_failure().")


def _option_keys(module: Module, function: ast.FunctionDef) -> Iterator[str]:
    """Yield the options that an override reads from its `**options`, sets there, or passes with a value of its own."""
    options = function.args.kwarg and function.args.kwarg.arg
    for node in ast.walk(function):
        if isinstance(node, ast.Name) and node.id == options:
            user = module.parent(node)
            user = module.parent(user) if isinstance(user, ast.Attribute | ast.keyword) else user
            yield from map(module.text, [*ast.iter_child_nodes(user), *getattr(user, "keys", ())])
            yield from (key for key, value in keywords_of(user).items() if ast.unparse(value) != key)


def _is_passed_on(module: Module, node: ast.AST) -> bool:
    """Return whether this use of a value only sends it, or gives it a default."""
    user = module.parent(node)
    match user:
        case ast.BoolOp() | ast.IfExp() | ast.Call(ast.Name("list" | "tuple")) | ast.keyword() | ast.Starred():
            return _is_passed_on(module, user)
        case ast.Call():
            return _sends(module, user)
        case ast.Compare(ops=[ast.Is() | ast.IsNot()]) | ast.UnaryOp():
            return _only_sets_default(module, user)
        case ast.Subscript():  # under `*args`, the second item holds the keyword arguments
            varargs = getattr(module.parent(module.origin(node)), "vararg", None)
            return varargs is module.origin(node) and module.value(user.slice) == 1
        case ast.Tuple() if isinstance(assignment := module.parent(user), ast.Assign):
            return isinstance(assignment.targets[0], ast.Tuple) and _assigns_itself(assignment, node)
    return isinstance(user, ast.Assign) and _assigns_itself(user, node)


def _only_sets_default(module: Module, test: ast.expr) -> bool:
    """Return whether a test such as `args is None` only decides what is assigned to that variable."""
    user = module.parent(test)
    if isinstance(user, ast.If):
        return all(isinstance(each, ast.Assign) and _assigns_itself(each, test) for each in (*user.body, *user.orelse))
    return isinstance(user, ast.IfExp) and _is_passed_on(module, user)


def _assigns_itself(assignment: ast.Assign, value: ast.AST) -> bool:
    targets = {each.id for each in ast.walk(assignment.targets[0]) if isinstance(each, ast.Name)}
    return any(getattr(each, "id", "") in targets for each in ast.walk(value))


def _always_sends(module: Module, body: list[ast.stmt]) -> bool | None:
    """Return whether each path sends the call or raises an error, or None if a path goes on without having done so."""
    for statement in body:
        sends: bool | None = None
        if branches := _branches(statement):
            has_sent = any(
                _sends(module, each) for each in ast.iter_child_nodes(statement) if isinstance(each, ast.expr)
            )
            results = {has_sent or _always_sends(module, branch) for branch in branches}
            sends = False if False in results else (results == {True} or None)
        elif isinstance(statement, ast.Raise) or (not isinstance(statement, Function) and _sends(module, statement)):
            sends = True
        elif isinstance(statement, ast.Return):
            sends = False
        if sends is not None:
            return sends
    return None


def _branches(statement: ast.stmt) -> list[list[ast.stmt]]:
    if isinstance(statement, ast.Try):
        paths = [[*statement.body, *statement.orelse], *(handler.body for handler in statement.handlers)]
        return [[*path, *statement.finalbody] for path in paths]
    if isinstance(statement, ast.Match):
        last_case = statement.cases[-1]
        has_default = isinstance(last_case.pattern, ast.MatchAs) and not (last_case.pattern.pattern or last_case.guard)
        return [*(case.body for case in statement.cases), *([] if has_default else [[]])]
    if isinstance(statement, ast.If):
        return [statement.body, statement.orelse]
    return [statement.body] if isinstance(statement, ast.With) else []


def _sends(module: Module, node: ast.AST) -> bool:
    """Return whether this code sends the call, or passes it to a function that does not just keep it."""
    if isinstance(node, ast.Lambda):
        return False
    if isinstance(node, ast.Call) and method_of(node) not in _KEEPERS:
        used = (each for part in ast.walk(node) for each in ast.walk(_definition(module, part)))
        return any(isinstance(each, ast.Attribute) and _SENDER_RE.search(ast.unparse(each)) for each in used)
    return any(_sends(module, each) for each in ast.iter_child_nodes(node))


def _definition(module: Module, node: ast.AST) -> ast.AST:
    origin = module.origin(node) if isinstance(node, ast.Name) else node
    return origin if isinstance(origin, Function | ast.Lambda | ast.Call) else node


def check_lock_before_call(module: Module, node: ast.Call) -> Iterator[Finding]:
    """Report a lock that the function leaves for the task to release."""
    is_added = method_of(node) == "add" and len(node.args) > 1 and "cache" in ast.unparse(node.func).lower()
    is_lock = is_added or method_of(node) == "setnx" or (method_of(node) == "set" and "nx" in keywords_of(node))
    function = next((each for each in module.ancestors(node) if isinstance(each, Function)), None) if is_lock else None
    if function is None or _releases_lock(function) or _runs_on_commit(module, node, function):
        return
    calls = (each for each in ast.walk(function) if method_of(each) in SENDERS)
    if function.name == "apply_async" or any(is_a(module.owner(each), Task | Signature | Celery) for each in calls):
        difference = "A rollback undoes the enqueue, but not this lock. The task never runs, so it cannot release it."
        remedy = "Take the lock and enqueue in one on_commit() callback, or replace the lock with Dhara's Unique."
        yield Finding("W143", difference, remedy)


def _releases_lock(function: Function) -> bool:
    cleanup = (statement for each in ast.walk(function) for statement in getattr(each, "finalbody", ()))
    return any(method_of(each) in ("delete", "release") for statement in cleanup for each in ast.walk(statement))


def _runs_on_commit(module: Module, node: ast.AST, function: Function) -> bool:
    calls = [each for each in module.nodes if method_of(each) == "on_commit"]
    names = {getattr(part, "id", None) or getattr(part, "attr", None) for each in calls for part in ast.walk(each)}
    return function.name in names - {*SENDERS} or any(each in calls for each in module.ancestors(node))


RULES = (
    (ast.FunctionDef, check_skipped_override),
    (ast.FunctionDef, check_override),
    (ast.FunctionDef, check_override_inputs),
    (ast.Call, check_lock_before_call),
)
