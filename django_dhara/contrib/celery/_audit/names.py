"""Rules for imports, attributes and overridden methods."""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from inspect import getattr_static
from types import ModuleType, SimpleNamespace
from typing import Any

from django_dhara.contrib.celery import _metadata, _state
from django_dhara.contrib.celery._audit.module import (
    PACKAGE,
    Finding,
    Module,
    attribute_of,
    is_a,
    keywords_of,
    layer_classes,
    method_of,
)
from django_dhara.contrib.celery._libraries import is_standing_in
from django_dhara.contrib.celery._missing import ATTRIBUTE_HINTS, MODULE_HINTS
from django_dhara.contrib.celery._stand_in import BLOCKED_MODULES
from django_dhara.contrib.celery._unmapped import REMEDIES, remedy_for
from django_dhara.contrib.celery.app.task import Context, Task
from django_dhara.contrib.celery.result import AsyncResult
from django_dhara.tasks import sources

_INTERNAL = "It is internal to Celery. Use its public API instead."
_EXCEPTIONS = f"Import the exception from {PACKAGE}.exceptions, since django_dhara never raises this one."
#: What to use instead of the packages around Celery. The longest matching path counts, and "" means that it works.
_COMPANIONS = BLOCKED_MODULES | {
    "billiard": "Use Python's multiprocessing. The workers' child processes do not come from billiard.",
    "billiard.einfo": "",
    "billiard.exceptions": _EXCEPTIONS,
    "django_celery_beat": "Nothing runs its rows. Use django_dhara.schedules.set() with task.native.bind(...).",
    "django_celery_results": "Workers neither add nor update its rows. Use AsyncResult or django_dhara.models.Task.",
    "psycopg2": "Django uses psycopg 3 once it is installed. Take its errors and classes from `psycopg`.",
    "kombu": MODULE_HINTS["app.amqp"],
    "kombu.exceptions": _EXCEPTIONS,
    **dict.fromkeys(("kombu.Exchange", "kombu.Queue", "kombu.entity", "kombu.utils", "kombu.uuid"), ""),
    **dict.fromkeys(("kombu.serialization", "kombu.utils.json"), REMEDIES["serializer"]),
}
_CLASS_PATH_RE = re.compile(rf"(celery|{re.escape(PACKAGE)})(\.\w+)*[.:][A-Z]\w+")
_ABSENT = object()


def check_import(module: Module, node: ast.Import | ast.ImportFrom) -> Iterator[Finding]:
    conditions = (ast.unparse(each.test) for each in module.ancestors(node) if isinstance(each, ast.If))
    if not any(condition in ("TYPE_CHECKING", "typing.TYPE_CHECKING") for condition in conditions):
        for path in sources.imported_names([node]).values():
            yield from _check_path(path.removesuffix(".*"))


def check_string(module: Module, node: ast.Constant) -> Iterator[Finding]:
    if isinstance(node.value, str) and _CLASS_PATH_RE.fullmatch(node.value):
        yield from _check_path(node.value.replace(":", "."))


def _check_path(path: str) -> Iterator[Finding]:
    remedy: str | None
    if prefixes := [prefix for prefix in _COMPANIONS if f"{path}.".startswith(f"{prefix}.")]:
        if remedy := _COMPANIONS[max(prefixes, key=len)]:
            yield Finding("W140", f"django_dhara does not use {path}.", remedy)
    elif f"{path}.".startswith(("celery.", f"{PACKAGE}.")):
        rest = path.partition("celery")[2]
        if remedy := _remedy_for_path(rest):
            yield Finding("W141", f"celery{rest} is not supported.", remedy)
        elif path.startswith("celery") and not is_standing_in():
            difference = f"{path} still comes from Celery, whose tasks, exceptions and signals are not django_dhara's."
            yield Finding("W140", difference, f"Use {PACKAGE}{rest}.")


def _remedy_for_path(rest: str) -> str | None:
    owner: Any = sys.modules[PACKAGE]
    for name in rest.split(".")[1:]:
        if remedy := _remedy_if_missing(owner, name):
            return remedy
        owner = attribute_of(owner, name)
    return None


def _remedy_if_missing(owner: Any, name: str) -> str | None:
    """Return what to use instead, if `owner` belongs to this package and lacks this part of Celery."""
    if is_a(owner, ModuleType):
        if not owner.__name__.startswith(PACKAGE) or hasattr(owner, name):
            return None
        path = owner.__name__.removeprefix(PACKAGE)
        return MODULE_HINTS.get(f"{path}.{name}"[1:]) or remedy_for(name, [f"celery{path}"]) or _INTERNAL
    owners = [cls.__name__ for cls in layer_classes(owner)]
    is_worker = type(owner) is SimpleNamespace and vars(owner).keys() == {"hostname", "app"}
    if not (owners or is_worker) or getattr_static(owner, name, _ABSENT) is not _ABSENT:
        return None
    if is_worker:
        return "The worker that a signal passes has only `hostname` and `app`."
    if owners[0] in ("Context", "Settings"):  # headers and settings can have any other name
        return ATTRIBUTE_HINTS[owners[0]].get(name)
    is_private = name.startswith("_") and not name.startswith("__")
    return remedy_for(name, owners) or (_INTERNAL if is_private else None)


def check_attribute(module: Module, node: ast.Attribute) -> Iterator[Finding]:
    owner = module.value(node.value)
    is_own = node.attr in module.assigned and (is_a(owner, Task) or getattr(node.value, "id", "") == "self")
    if is_a(owner, Task) and not is_own:  # a subclass or an option of the decorator may supply it
        tasks = (task for task in _state.declared.tasks.values() if is_a(task, type(owner)))
        is_own = any(getattr_static(task, node.attr, _ABSENT) is not _ABSENT for task in tasks)
    if not is_own and (remedy := _remedy_if_missing(owner, node.attr)):
        yield Finding("W141", f"{ast.unparse(node)} is not supported.", remedy)
    if is_a(owner, Context):
        yield from _check_request_field(module, node, node.value, node.attr)


def check_lookup(module: Module, node: ast.Call | ast.Subscript) -> Iterator[Finding]:
    """Report an attribute that is read by its name in a string. Most of these reads raise no error if it is missing."""
    if not (lookup := _owner_and_name(module, node)) or not (name := module.text(lookup[1])):
        return
    owner = module.value(lookup[0])
    is_own = name in module.assigned or is_a(owner, Task)  # a project's tasks have their own options
    if not is_own and (remedy := _remedy_if_missing(owner, name)):
        yield Finding("W141", f"{ast.unparse(lookup[0])}.{name} is not supported, so it counts as missing.", remedy)
    if is_a(owner, Context) and method_of(node) != "hasattr":
        yield from _check_request_field(module, node, lookup[0], name)


def _owner_and_name(module: Module, node: ast.AST) -> tuple[ast.expr, ast.expr] | None:
    match node:
        case ast.Call(ast.Name("getattr" | "hasattr"), [owner, name, *_]):
            return owner, name
        case ast.Call(ast.Attribute(holder, "get"), [name, *_]) | ast.Subscript(holder, name, ast.Load()):
            match module.origin(holder):
                case ast.Call(ast.Name("vars"), [owner]) | ast.Attribute(owner, "__dict__"):
                    return owner, name
            return (holder, name) if is_a(module.value(holder), Context) else None
    return None


def _check_request_field(module: Module, node: ast.expr, request: ast.expr, name: str) -> Iterator[Finding]:
    field = f"{ast.unparse(request)}.{name}"
    if name in ("chord", "origin") and not isinstance(getattr(node, "ctx", None), ast.Store | ast.Del):
        yield Finding("W141", f"{field} is always None.", "Pass what the task needs in headers={...}.")
    if name in _metadata.FOLLOWERS and _uses_items(module, module.parent(node)):
        difference = f"The tasks in {field} cannot be read or changed, because they are already enqueued."
        yield Finding("W141", difference, "Set it to None to cancel them, or use self.replace().")


def _uses_items(module: Module, parent: Any) -> bool:
    if isinstance(parent, ast.Subscript) and ast.unparse(parent.slice) == ":":
        parent = module.parent(parent)
    if isinstance(parent, ast.Assign):
        return ast.unparse(parent.value) not in ("None", "[]", "()")
    is_test = isinstance(parent, ast.If | ast.IfExp | ast.BoolOp | ast.UnaryOp | ast.Compare | ast.Delete)
    return not (is_test or method_of(parent) in ("len", "bool") or getattr(parent, "attr", "") == "clear")


def check_called(module: Module, node: ast.Call) -> Iterator[Finding]:
    called, keywords = module.value(node.func), keywords_of(node)
    if remedy := attribute_of(called, "celery_remedy"):
        yield Finding("W141", f"{ast.unparse(node.func)}() is not supported.", remedy)
    renamed = attribute_of(attribute_of(called, "__init__") if is_a(called, type) else called, "celery_keywords") or {}
    for name in (name for name in keywords if renamed.get(name, name) is None):
        yield Finding("W141", f"{method_of(node)}() does not accept {name!r}.", "Remove the argument.")
    match node.func:
        case ast.Attribute(ast.Attribute(result, "parent"), "save") if is_a(module.value(result), AsyncResult):
            yield Finding("W141", "GroupResult.save() is not supported.", REMEDIES["save"])
    is_named = method_of(node) == "register_task" or (module.declares_task(node.func) and "name" in keywords)
    if is_named and called is not None and module.name not in sys.modules:
        difference = "Workers cannot find this task by its name, because they do not import its module."
        yield Finding("W146", difference, f"Add {module.name!r} to CELERY_IMPORTS.")


def check_method(module: Module, node: ast.FunctionDef) -> Iterator[Finding]:
    """Report a method that Celery would call, but that nothing calls here."""
    cls: Any = module.value(module.parent(node)) if isinstance(module.parent(node), ast.ClassDef) else None
    ours = layer_classes(cls) if is_a(cls, type) else []
    if not ours or ours[0].__module__.endswith((".bootsteps", ".request")):
        return
    inherited = [vars(base)[node.name] for base in {*cls.__mro__[1:], *ours} if node.name in vars(base)]
    if inherited:
        remedy = attribute_of(inherited[0], "celery_remedy")
    else:
        remedy = next(filter(None, (ATTRIBUTE_HINTS.get(base.__name__, {}).get(node.name) for base in ours)), None)
        if not remedy and any(method_of(each) == node.name and _is_on_super(each) for each in ast.walk(node)):
            remedy = f"Move its code to a public method or property of {ours[0].__name__}."
            remedy += " Every read of the task passes through `native`." if AsyncResult in ours else ""
    if remedy:
        yield Finding("W142", f"django_dhara never calls {node.name}().", remedy)


def _is_on_super(call: Any) -> bool:
    return method_of(getattr(call.func, "value", None)) == "super"


RULES = (
    (ast.Import | ast.ImportFrom, check_import),
    (ast.Constant, check_string),
    (ast.Attribute, check_attribute),
    (ast.Call | ast.Subscript, check_lookup),
    (ast.Call, check_called),
    (ast.FunctionDef, check_method),
)
