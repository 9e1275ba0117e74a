"""A source file, and what its expressions stand for.

A name is looked up in the modules that are already imported. An expression that has a value only at run time, such as
`task.delay()`, stands for a sample of its class. The project's functions are not called. What is unknown is None.
"""

from __future__ import annotations

import ast
import re
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property, reduce
from importlib.util import resolve_name
from inspect import getattr_static
from pathlib import Path
from types import FunctionType, ModuleType, UnionType
from typing import Any, NamedTuple, Union, get_args, get_origin

from django_dhara.compat import signature
from django_dhara.contrib.celery import _lookup, _relay, _state, canvas
from django_dhara.contrib.celery.app import Celery, shared_task
from django_dhara.contrib.celery.app.control import Inspect
from django_dhara.contrib.celery.app.task import Context, Task
from django_dhara.contrib.celery.result import AsyncResult, GroupResult
from django_dhara.contrib.celery.signals import Signal
from django_dhara.tasks import sources

PACKAGE = "django_dhara.contrib.celery"
#: The methods that enqueue a task at once, and those that return a signature.
SENDERS = ("delay", "apply_async", "send_task")
_SIGNERS = ("s", "si", "signature", "subtask", "set", "clone", "on_error", "map", "starmap", "chunks")
_WORKER_SIGNALS = ("worker_init", "worker_ready", "worker_shutdown", "beat_init")

Function = ast.FunctionDef | ast.AsyncFunctionDef


class Finding(NamedTuple):
    id: str
    difference: str
    remedy: str


def is_a(value: object, classes: Any) -> bool:
    """Like `isinstance`, which would make a lazy object load itself."""
    return issubclass(type(value), classes)


def layer_classes(value: Any) -> list[type]:
    """Return the classes of this package from which a class or an instance derives."""
    cls = value if is_a(value, type) else type(value)
    return [base for base in cls.__mro__ if str(base.__module__).startswith(PACKAGE)]


def method_of(node: ast.AST | None) -> str | None:
    """Return the last name of what a call calls, such as "get" for `result.get()`."""
    return getattr(node.func, "attr", None) or getattr(node.func, "id", None) if isinstance(node, ast.Call) else None


def keywords_of(node: ast.AST) -> dict[str, ast.expr]:
    return {keyword.arg: keyword.value for keyword in getattr(node, "keywords", ()) if keyword.arg}


def argument_of(call: ast.Call, position: int, name: str) -> ast.expr | None:
    return call.args[position] if len(call.args) > position else keywords_of(call).get(name)


def attribute_of(owner: Any, name: str) -> Any:
    if is_a(owner, Task) and name in ("request", "app"):
        return Context() if name == "request" else _state.get_current_app()
    if is_a(owner, Celery) and name in ("Task", "tasks", "current_task", "current_worker_task"):
        return {"Task": Task, "tasks": _state.Tasks()}.get(name, Task())
    value = None if owner is None else getattr_static(owner, name, None)
    if is_a(value, _state.Proxy):
        return Task() if value is _state.current_task else _state.get_current_app()
    return value.__func__ if is_a(value, staticmethod) else value  # type: ignore[union-attr]


def _sample(cls: Any) -> Any:
    if cls is Celery:
        return _state.get_current_app()
    if cls is GroupResult or cls is Inspect:
        return cls()
    if is_a(cls, type) and layer_classes(cls):
        cls = layer_classes(cls)[0] if hasattr(cls, "__del__") else cls
        with suppress(TypeError):  # an exception, or an abstract class
            return dict.__new__(cls) if issubclass(cls, dict) else object.__new__(cls)
    return None


def _expand_partials(tree: ast.AST) -> None:
    """Rewrite `partial(f, x)` as `partial(lambda: f(x))`, so that the rules see the call."""
    for node in list(ast.walk(tree)):
        if isinstance(node, ast.Call) and method_of(node) == "partial" and node.args:
            call = ast.copy_location(ast.Call(node.args[0], node.args[1:], node.keywords), node)
            node.args, node.keywords = [ast.Lambda(ast.arguments([], [], None, [], [], None, []), call)], []


class Module:
    def __init__(self, name: str, path: Path, source: str) -> None:
        self.name, self._tree = name, sources.parse(source)
        self._package = name if path.name == "__init__.py" else name.rpartition(".")[0]
        if "partial" in source:
            _expand_partials(self._tree)
        self._parents = {child: node for node in ast.walk(self._tree) for child in ast.iter_child_nodes(node)}
        self.nodes = list(self._parents)
        #: The attributes that the file sets on any object.
        self.assigned = {
            node.attr for node in self.nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        }
        self._values: dict[ast.AST, Any] = {}
        self._origins: dict[ast.AST, Any] = {}
        #: For each scope and name, the nodes that bind it. For an import, this is the dotted path.
        self._bindings: dict[tuple[ast.AST, str], list[Any]] = {}
        for node in self.nodes:
            for bound_name, binding in self._bound_by(node).items():
                self._bindings.setdefault((next(self._scopes(node)), bound_name), []).append(binding)

    @cached_property
    def connections(self) -> dict[Any, list[ast.AST]]:
        """The calls of `connect()`, by each function or value that they name."""
        found: dict[Any, list[ast.AST]] = {}
        for call in (each for each in self.nodes if method_of(each) == "connect"):
            for part in ast.walk(call):
                found.setdefault(self.origin(part), []).append(call)
        return found

    @cached_property
    def uses(self) -> defaultdict[str, list[ast.Name]]:
        """The places where each name appears."""
        found = defaultdict(list)
        for node in self.nodes:
            if isinstance(node, ast.Name):
                found[node.id].append(node)
        return found

    @cached_property
    def database(self) -> str:
        """The alias of the queue's database."""
        return _lookup.get_backend().settings.database

    def parent(self, node: ast.AST) -> Any:
        return self._parents.get(node)

    def ancestors(self, node: ast.AST) -> Iterator[Any]:
        parent = self._parents.get(node)
        while parent:
            yield parent
            parent = self._parents.get(parent)

    def class_around(self, node: ast.AST) -> ast.ClassDef | None:
        return next((each for each in self.ancestors(node) if isinstance(each, ast.ClassDef)), None)

    def origin(self, node: Any) -> Any:
        """For a variable, return what was last assigned to it above this line. Return any other node as it is."""
        if not isinstance(node, ast.Name):
            return node
        if node not in self._origins:
            self._origins[node] = self._find_origin(node)
        return self._origins[node]

    def _find_origin(self, node: ast.Name) -> Any:
        for scope in self._scopes(node):
            if bindings := self._bindings.get((scope, node.id)):
                above = [each for each in bindings if getattr(each, "end_lineno", 0) < node.lineno]
                return max(above or bindings, key=lambda each: getattr(each, "lineno", 0))
        return node

    def value(self, node: ast.AST | None) -> Any:
        if node is not None and node not in self._values:
            self._values[node] = None  # an assignment can refer to its own target
            with suppress(RecursionError):
                self._values[node] = self._evaluate(node)
        return node and self._values[node]

    def text(self, node: ast.AST | None) -> str:
        return str(value) if is_a(value := self.value(node), str) else ""

    def with_origins(self, nodes: list[ast.expr]) -> Iterator[ast.AST]:
        """Return the parts of these expressions, and the parts of the values that were assigned to their variables."""
        origins = [self.origin(each) for node in nodes for each in ast.walk(node)]
        return (each for origin in origins if isinstance(origin, ast.expr) for each in ast.walk(origin))

    def owner(self, call: Any) -> Any:
        """Return the object whose method is called."""
        return self.value(call.func.value) if isinstance(call.func, ast.Attribute) else None

    def task_decorator(self, function: ast.AST) -> ast.expr | None:
        decorators = getattr(function, "decorator_list", ())
        return next((each for each in decorators if self.declares_task(getattr(each, "func", each))), None)

    def declares_task(self, node: ast.AST) -> bool:
        return self.value(node) is shared_task or self.value(node) is Celery.task

    def _scopes(self, node: ast.AST) -> Iterator[ast.AST]:
        scopes = (each for each in self.ancestors(node) if isinstance(each, Function | ast.Lambda | ast.ClassDef))
        yield from (scope for depth, scope in enumerate(scopes) if not (depth and isinstance(scope, ast.ClassDef)))
        yield self._tree

    def _bound_by(self, node: ast.AST) -> dict[str, Any]:
        match node:
            case ast.Import() | ast.ImportFrom():
                names = sources.imported_names([node])
                return names | {(top := name.partition(".")[0]): top for name in names if "." in name}
            case ast.Name(name, ast.Store()):
                parent = self.parent(node)
                return {name: parent.value if isinstance(parent, ast.Assign | ast.AnnAssign | ast.NamedExpr) else node}
            case ast.arg(name) | ast.FunctionDef(name) | ast.ClassDef(name):
                return {name: node}
        return {}

    def _evaluate(self, node: ast.AST) -> Any:
        value: Any = node.value if isinstance(node, ast.Constant) else None
        match node:
            case ast.Name(_, ast.Load()):
                value = self._variable(node.id, self.origin(node))
            case ast.Attribute():
                value = attribute_of(self.value(node.value), node.attr)
            case ast.Call():
                value = self._returned_by(node)
            case ast.BinOp(op=ast.BitOr()) if is_a(self.value(node.right), canvas.Signature):
                value = _sample(canvas.chain)
            case ast.Subscript() if layer_classes(owner := self.value(node.value)):
                value = Task() if is_a(owner, _state.Tasks) else owner if is_a(owner, type) else None
            case ast.arg():
                value = self._parameter(node)
            case ast.FunctionDef() | ast.ClassDef():
                value = self._defined_by(node)
        return value

    def _imported(self, path: str) -> Any:
        try:
            first, *names = resolve_name(path, self._package).split(".")
        except ImportError:  # a relative import that goes beyond the top-level package
            return None
        value: Any = sys.modules.get(first)
        for name in names:
            submodule = sys.modules.get(f"{value.__name__}.{name}") if is_a(value, ModuleType) else None
            value = submodule if (found := attribute_of(value, name)) is None else found
        return value

    def _defined_by(self, node: ast.FunctionDef | ast.ClassDef) -> Any:
        is_global = next(self._scopes(node)) is self._tree
        if is_global and (value := attribute_of(sys.modules.get(self.name), node.name)) is not None:
            return value
        if isinstance(node, ast.ClassDef):
            return next(filter(layer_classes, map(self.value, node.bases)), None)
        return Task() if self.task_decorator(node) else None

    def _returned_by(self, call: ast.Call) -> Any:
        called, owner, method = self.value(call.func), self.owner(call), method_of(call)
        is_ours = is_a(owner, Task | canvas.Signature | Celery)
        if is_a(called, canvas.group | canvas.chain) or (is_ours and method in (*SENDERS, "apply", "freeze")):
            return GroupResult() if is_a(owner, canvas.group) or is_a(called, canvas.group) else AsyncResult("")
        if called is canvas.signature or (is_ours and method in _SIGNERS):
            return owner if is_a(owner, canvas.Signature) else _sample(canvas.Signature)
        if is_a(called, FunctionType):
            with suppress(TypeError, ValueError):  # it has no signature
                return _annotated(signature(called).return_annotation, called.__globals__.get)
        if method == "super":
            return _sample(self.value(self.class_around(call)))
        return Task() if method == "get" and is_a(owner, _state.Tasks) else _sample(called)

    def _parameter(self, node: ast.arg) -> Any:
        arguments, function = self.parent(node), self.parent(self.parent(node))
        if [node] == [*arguments.posonlyargs, *arguments.args][:1]:
            if (decorator := self.task_decorator(function)) and self.value(keywords_of(decorator).get("bind")):
                return self.value(function)
            if node.arg == "self" and isinstance(self.parent(function), ast.ClassDef):
                return _sample(self.value(self.parent(function)))
        for decorator in getattr(function, "decorator_list", ()):
            for value in map(self.value, ast.walk(decorator)):
                if is_a(value, Signal):
                    return _signal_argument(value.name, node.arg)
        return _annotated(ast.unparse(node.annotation), self._global) if node.annotation else None

    def _global(self, name: str) -> Any:
        return self._variable(name, self._bindings.get((self._tree, name), [None])[0])

    def _variable(self, name: str, origin: Any) -> Any:
        """A global variable of a loaded module is known however it was made, as by a factory or `import *`."""
        if isinstance(origin, str):
            return self._imported(origin)
        is_global = getattr(origin, "id", None) == name and isinstance(origin.ctx, ast.Load)
        is_global = is_global or origin in self._bindings.get((self._tree, name), ())
        value = attribute_of(sys.modules.get(self.name), name) if is_global else None
        return value if layer_classes(value) or value is shared_task else self.value(origin)


def _annotated(annotation: Any, look_up: Callable[[str], Any]) -> Any:
    """Return a sample for an annotation that is a class, or text such as "result.AsyncResult | None"."""
    if is_a(annotation, str):
        first, *names = re.sub(r"['\"\]]| \| None|(typing\.)?Optional\[", "", annotation).split(".")
        annotation = reduce(attribute_of, names, look_up(first))
    is_union = type(annotation).__module__ in ("types", "typing") and get_origin(annotation) in (Union, UnionType)
    return _sample(get_args(annotation)[0] if is_union else annotation)


def _signal_argument(signal: str, name: str) -> Any:
    if name == "instance" or (name == "sender" and signal in _WORKER_SIGNALS):
        return _relay.worker_instance("")
    if signal.startswith("task_"):
        return {"sender": Task(), "task": Task(), "request": Context()}.get(name)
    return _state.get_current_app() if name == "sender" and signal.startswith("on_") else None
