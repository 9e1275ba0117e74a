"""Rules for the parameters and results of tasks that used pickle, or any other serializer than JSON."""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import fields, is_dataclass
from datetime import datetime
from enum import Enum
from inspect import getattr_static
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, is_typeddict

from django.core.files import File

from django_dhara.compat import get_annotations, signature
from django_dhara.contrib.celery import _arguments, _options, _state
from django_dhara.contrib.celery._audit.module import Finding, Module, attribute_of, is_a
from django_dhara.contrib.celery.app.task import Task
from django_dhara.encoding.annotations import Annotation, FunctionAnnotations, UnresolvedAnnotation, underlying_types
from django_dhara.encoding.classes import kind_of, needs_note

_CONTAINERS = (dict, list, tuple, set, frozenset, Collection, Iterable, Mapping, Sequence)
#: Each difference from pickle, with its remedy.
_UNKNOWN = (
    "has no precise annotation. Tuples in it become lists, keys become strings, and most objects are refused",
    "Look at what the callers pass, annotate it, as in list[int], dict[str, str] or Order, and run this check again.",
)
_MODEL = (
    (
        "has a model instance, which is loaded again. Unsaved changes and annotations are lost, "
        "and the task is DEAD if the row is deleted"
    ),
    "If that can happen, pass the id or the values that the task needs.",
)
_KEYS = ("has a dict whose keys become strings", "Convert the keys in the function, or pass a list of pairs.")
_TUPLE = ("has a tuple, which becomes a list", "Convert it in the function, and annotate it as a list.")
_ZONE = ("has a datetime, whose time zone becomes a fixed offset", "Call astimezone() before you add days to it.")
_FILE = ("has a file, which cannot be stored", "Save it to a storage that workers can read, and pass its name.")
_HIDDEN = (
    "cannot use its annotation, because the task is a class, has typing=False or is behind a decorator",
    "Pass ids and JSON values.",
)


def check_task(module: Module, node: ast.FunctionDef) -> Iterator[Finding]:
    for task in _tasks_defined_by(module, node):
        if _options.get_option(task, "serializer") == "json" and task.app.conf.result_serializer in (None, "json"):
            continue
        function = getattr(task, "__wrapped__", None) or getattr_static(type(task), "run").__get__(task, type(task))
        annotations, accepted = FunctionAnnotations(function, False), _arguments.accepted_signature(task).parameters
        used = {each.id for each in ast.walk(node) if isinstance(each, ast.Name)}
        for name in (name for name in signature(function).parameters if name in used):
            annotation = annotations.of_parameter(name)
            is_hidden = name not in accepted and any(map(kind_of, annotation.known_classes))
            for difference, remedy in [_HIDDEN] if is_hidden else _differences(annotation):
                yield Finding("W145", f"Nothing is pickled, and {name!r} of {node.name}() {difference}.", remedy)
        has_result = any(isinstance(each, ast.Return) and each.value for each in ast.walk(node))
        if has_result and task.app.conf.result_serializer not in (None, "json"):
            for difference, remedy in _differences(annotations.result):
                yield Finding("W145", f"Nothing is pickled, and the result of {node.name}() {difference}.", remedy)


def _tasks_defined_by(module: Module, node: ast.FunctionDef) -> list[Task]:
    if node.name == "run" and isinstance(parent := module.parent(node), ast.ClassDef):
        cls = type(value) if is_a(value := module.value(parent), Task) else value  # a decorator may have registered it
        return [task for task in _state.declared.tasks.values() if type(task).run is attribute_of(cls, "run")]
    return [task] if is_a(task := module.value(node), Task) and task.name else []


def _differences(annotation: Annotation, outer: tuple[type, ...] = ()) -> Iterator[tuple[str, str]]:
    """`outer` has the classes of which this is a field. Inside a dataclass, tuples, keys and enums are kept."""
    try:
        yield from _of_hint(annotation.value, annotation, outer)
    except UnresolvedAnnotation as error:
        yield "has an annotation that cannot be read at run time", str(error)
    except RecursionError:  # a type alias that refers to itself
        yield _UNKNOWN


def _of_hint(hint: Any, annotation: Annotation, outer: tuple[type, ...]) -> Iterator[tuple[str, str]]:
    hint = annotation.evaluate(getattr(hint, "__supertype__", hint))
    cls, arguments = get_origin(hint) or hint, get_args(hint)
    is_kept = any(map(is_dataclass, outer))
    if cls in (Literal, None, NoneType, ..., str, int, float, bool, bytes, Path, *outer):
        return
    if cls in (Any, object) or (cls in _CONTAINERS and not arguments):
        yield from [] if is_kept else [_UNKNOWN]
    elif cls in (*_CONTAINERS, Union, UnionType) or not isinstance(cls, type):
        if not is_kept and (cls is tuple or (cls in (dict, Mapping) and arguments[0] is not str)):
            yield _TUPLE if cls is tuple else _KEYS
        aliased = underlying_types(cls, annotation.label) if type(cls).__name__ == "TypeAliasType" else ()
        for part in (*arguments, *aliased):
            yield from _of_hint(part, annotation, outer)
    elif issubclass(cls, tuple) or (issubclass(cls, Enum) and issubclass(cls, str | int | float)):
        if not is_kept:
            yield f"has an instance of {cls.__name__}, which becomes a plain value", "Convert it back in the function."
    else:
        yield from _of_class(cls, annotation, outer)


def _of_class(cls: type, annotation: Annotation, outer: tuple[type, ...]) -> Iterator[tuple[str, str]]:
    if is_dataclass(cls) or is_typeddict(cls):
        if hasattr(cls, "__post_init__"):
            remedy = "Make sure that it can run again. If it raises, as for a file that has gone, the task fails."
            yield f"has an instance of {cls.__name__}, whose __post_init__() runs again in the worker", remedy
        for name in [field.name for field in fields(cls)] if is_dataclass(cls) else get_annotations(cls):
            yield from _differences(annotation.of_field(cls, name), (*outer, cls))
    else:
        yield from _of_leaf(cls, is_kept=any(map(is_dataclass, outer)))


def _of_leaf(cls: type, *, is_kept: bool) -> Iterator[tuple[str, str]]:
    if kind_of(cls) == "model":
        yield _MODEL
    elif cls is datetime and not is_kept:
        yield _ZONE
    elif issubclass(cls, File):
        yield _FILE
    elif issubclass(cls, dict | list | str):
        yield f"has an instance of {cls.__name__}, which becomes a plain value", "Convert it back in the function."
    elif not needs_note(cls):
        remedy = "When you enqueue the task, pass ids or plain values."
        yield f"has an instance of {cls.__name__}, which cannot be stored", remedy


RULES = ((ast.FunctionDef, check_task),)
