"""Finds the classes that appear in a function's annotations.

A stored task refers to an enum, a dataclass or a model by name only. The name is looked up among the annotated classes
and is never imported. A row therefore cannot make a worker instantiate a class that is not in the function's
annotations.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from functools import cached_property, lru_cache
from inspect import Parameter, unwrap
from types import GenericAlias, UnionType
from typing import Any, Self, TypeVar, Union, get_args, get_origin, get_type_hints, is_typeddict

from django.apps import apps

from django_dhara.compat import get_annotations, signature


class UnresolvedAnnotation(TypeError):
    """Raised when an annotation cannot be evaluated, usually because a name is imported only for type checking."""


@dataclass(eq=False, repr=False)
class Annotation:
    """The annotation of a parameter, a return value or a field. It is evaluated on first use."""

    #: How error messages refer to the annotated parameter or field.
    label: str
    #: The annotation as it is written, which may be a string, and the globals of the module that contains it.
    source: object = Any
    namespace: dict[str, Any] = field(default_factory=dict)
    #: For a field: the annotations that a type variable in it may stand for, and the class that `Self` stands for.
    type_arguments: tuple[object, ...] = ()
    owner: type | None = None
    _known: tuple[object, tuple[type, ...]] = field(default=(None, ()), init=False)

    @cached_property
    def value(self) -> Any:
        """The evaluated annotation. Raises UnresolvedAnnotation if it cannot be evaluated."""
        return evaluate(self.source, self.namespace, self.label)

    @cached_property
    def classes(self) -> tuple[type, ...]:
        """All classes in the annotation, at any depth, such as `Order` in `dict[str, list[Order | None]]`."""
        parts = [*_iter_parts(self.value, self.namespace, self.label, [])]
        if any(isinstance(part, TypeVar) for part in parts):
            for argument in self.type_arguments:
                parts += _iter_parts(argument, self.namespace, self.label, [])
        parts = [self.owner if part is Self else part for part in parts]
        return tuple(dict.fromkeys(part for part in parts if isinstance(part, type)))

    @property
    def known_classes(self) -> tuple[type, ...]:
        """Like `classes`, but without those that are not defined at run time. This never raises an error."""
        progress = apps.models_ready, len(self.namespace)  # a module that is being imported still gains names
        if self._known[0] != progress:
            self._known = progress, self._find_known_classes()
        return self._known[1]

    def _find_known_classes(self) -> tuple[type, ...]:
        try:
            return self.classes
        except UnresolvedAnnotation as error:
            name = error.__cause__.name if isinstance(error.__cause__, NameError) else None
        if name is None or name in self.namespace:
            return ()
        namespace = self.namespace | {name: _Undefined(name, (), {})}
        return Annotation(self.label, self.source, namespace, self.type_arguments, self.owner).known_classes

    @property
    def is_resolved(self) -> bool:
        return bool(self.known_classes) and "classes" in vars(self)  # it is cached only if it has not raised

    @cached_property
    def members(self) -> list[Annotation]:
        """The members of a union, or else the annotation itself."""
        hints = get_args(self.value) if get_origin(self.value) in (Union, UnionType) else (self.value,)
        return [Annotation(self.label, hint, self.namespace, self.type_arguments, self.owner) for hint in hints]

    def expects_plain(self, choice: object, name: str) -> bool:
        """Return whether an unresolved annotation asks for the plain value of a choice, not for its class `name`."""
        has_base = any(isinstance(choice, cls) and {cls, Any, object} & {*self.known_classes} for cls in (str, int))
        names = [*re.findall(r"\w+", str(self.source)), *(cls.__name__ for cls in self.known_classes)]
        return has_base and not self.is_resolved and name not in names

    def evaluate(self, source: object) -> Any:
        """Evaluate another annotation, such as the value of a type alias, in this annotation's namespace."""
        return evaluate(source, self.namespace, self.label)

    def of_field(self, cls: type, name: str) -> Annotation:
        """Return the annotation of a field of `cls`, which is one of this annotation's classes."""
        return _field_annotation(cls, name, self.known_classes)


class _Undefined(type):
    """Stands for a name that is imported only under `TYPE_CHECKING`, which may be a generic class or a module."""

    def __getitem__(cls, arguments: Any) -> GenericAlias:
        return GenericAlias(cls, arguments)

    def __getattr__(cls, name: str) -> type:
        if name.startswith(("_", "model_")):  # `classes.kind_of()` recognizes classes by such attributes
            raise AttributeError(name)
        return cls


@lru_cache(maxsize=10_000)
def _field_annotation(cls: type, name: str, outer_classes: tuple[type, ...]) -> Annotation:
    """Return the annotation of a field. It is cached, so that all instances in a nested structure share one object."""
    owner = next((base for base in cls.__mro__ if name in get_annotations(base)), cls)
    source = get_annotations(owner).get(name, Any)
    if info := getattr(cls, "__pydantic_fields__", {}).get(name):
        source = info.annotation
    bases = [base for ancestor in cls.__mro__ for base in vars(ancestor).get("__orig_bases__", ())]
    arguments = (*outer_classes, *(argument for base in bases for argument in get_args(base)))
    return Annotation(f"the field {cls.__qualname__}.{name}", source, _namespace_of(owner), arguments, cls)


class _AnyClass(Annotation):
    def of_field(self, cls: type, name: str) -> Annotation:
        return self


#: An annotation that allows every class. It is used for values that are not tied to one function, such as the arguments
#: of an event.
ANY_CLASS: Annotation = _AnyClass("any value")


class FunctionAnnotations:
    """The annotations of a function, which can be looked up by argument position or name."""

    def __init__(self, function: Callable[..., Any], takes_context: bool) -> None:
        namespace = getattr(unwrap(function), "__globals__", {})
        if parameters := _type_parameters(unwrap(function)):
            namespace = namespace | parameters
        declared = signature(function)
        self.result = Annotation("the function's return value", _or_any(declared.return_annotation), namespace)
        self._positional: list[Annotation] = []
        self._by_name: dict[str, Annotation] = {}
        self._by_parameter: dict[str, Annotation] = {}
        #: The positions and names of the parameters that accept None as their default, as in `note: str = None`.
        self.optional: set[int | str] = set()
        self._other_positional = self._other_keywords = Annotation("the parameter")
        for parameter in [*declared.parameters.values()][takes_context:]:
            annotation = Annotation(f"the parameter {parameter.name!r}", _or_any(parameter.annotation), namespace)
            self._by_parameter[parameter.name] = annotation
            if parameter.default is None:
                is_keyword = parameter.kind is Parameter.KEYWORD_ONLY
                self.optional |= {parameter.name} if is_keyword else {parameter.name, len(self._positional)}
            if parameter.kind is Parameter.VAR_POSITIONAL:
                self._other_positional = annotation
            if parameter.kind is Parameter.VAR_KEYWORD:
                self._other_keywords = annotation
            if parameter.kind in (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD):
                self._positional.append(annotation)
            if parameter.kind in (Parameter.KEYWORD_ONLY, Parameter.POSITIONAL_OR_KEYWORD):
                self._by_name[parameter.name] = annotation

    def of_parameter(self, name: str) -> Annotation:
        """Return the annotation of a parameter of any kind. For `*args` and `**kwargs`, it applies to each item."""
        return self._by_parameter[name]

    def count_other_keywords(self, names: Iterable[str]) -> int:
        """Return how many of these keyword arguments go to `**kwargs`."""
        return sum(name not in self._by_name for name in names)

    def __getitem__(self, argument: int | str) -> Annotation:
        if isinstance(argument, str):
            return self._by_name.get(argument, self._other_keywords)
        return self._positional[argument] if argument < len(self._positional) else self._other_positional


def annotations_of(task: Any) -> FunctionAnnotations:
    """Return the annotations of a task's function. The result is cached."""
    return _cached_annotations(task.func, bool(task.takes_context))


_cached_annotations = lru_cache(maxsize=10_000)(FunctionAnnotations)


def _or_any(annotation: object) -> object:
    return Any if annotation is Parameter.empty else annotation


def _namespace_of(cls: type) -> dict[str, Any]:
    """Return the namespace for evaluating a class's annotations, including its nested classes and type parameters."""
    nested = {name: value for name, value in vars(cls).items() if isinstance(value, type)}
    module = getattr(sys.modules.get(cls.__module__), "__dict__", {})
    return {cls.__name__: cls, **module, **nested, **_type_parameters(cls)}


def _type_parameters(owner: object) -> dict[str, Any]:
    return {variable.__name__: variable for variable in getattr(owner, "__type_params__", ())}


def evaluate(source: object, namespace: dict[str, Any], label: str) -> Any:
    """Evaluate an annotation, resolving any forward references (strings) in it.

    Projects often import models only under `TYPE_CHECKING`, to avoid a circular import. If a name is undefined, it is
    therefore looked up among the installed models. Labels such as `settings.AUTH_USER_MODEL` are resolved too.

    Raises:
        UnresolvedAnnotation: the message refers to the annotation by `label`.
    """
    holder = type("Holder", (), {"__annotations__": {"value": source}})
    models: dict[str, object] = {}
    while True:
        try:
            return get_type_hints(holder, namespace, models)["value"]
        except NameError as error:
            name = error.name or ""
            match = _find_model_or_app(name)
            if match is None or name in models:
                raise _undefined_name(label, error) from error
            models[name] = match
        except Exception as error:
            app_label = _shadowed_app_label(error, namespace)
            if app_label is None or app_label in models:
                raise UnresolvedAnnotation(f"the annotation of {label} cannot be evaluated: {error}") from error
            models[app_label] = _AppModels(app_label, namespace)


def underlying_types(hint: Any, label: str) -> tuple[Any, ...]:
    """Return the value of a type alias, or the bound or constraints of a type variable. Python evaluates them now."""
    try:
        if isinstance(hint, TypeVar):
            return (hint.__bound__,) if hint.__bound__ else hint.__constraints__
        return (hint.__value__,)  # noqa: TRY300 - this is what raises
    except NameError as error:
        raise _undefined_name(label, error) from error


def _undefined_name(label: str, error: NameError) -> UnresolvedAnnotation:
    problem = f"the annotation of {label} uses {error.name!r}, which is not defined at run time"
    return UnresolvedAnnotation(f"{problem}; import it at the top of the module, outside of `if TYPE_CHECKING`")


def _find_model_or_app(name: str) -> object:
    """Return the only installed model with this name, or the models of the app with this label, or None."""
    matches = [model for model in apps.get_models() if model.__name__ == name] if apps.models_ready else []
    if len(matches) == 1:
        return matches[0]
    return _AppModels(name, {}) if name in _app_labels() else None


def _shadowed_app_label(error: Exception, namespace: dict[str, Any]) -> str | None:
    """Return the app label that another object hides, as `from django.contrib import auth` does in "auth.User"."""
    if not isinstance(error, AttributeError):
        return None
    return next((name for name in _app_labels() if name in namespace and namespace[name] is error.obj), None)


def _app_labels() -> list[str]:
    return [*apps.app_configs] if apps.models_ready else []


class _AppModels:
    """Stands for an app's label in an annotation. Its attributes are the app's models."""

    def __init__(self, app_label: str, namespace: dict[str, Any]) -> None:
        self._app_label, self._namespace = app_label, namespace

    def __getattr__(self, name: str) -> object:
        with suppress(LookupError):
            return apps.get_model(self._app_label, name)
        if self._app_label not in self._namespace:
            raise NameError(name=self._app_label)
        return getattr(self._namespace[self._app_label], name)


def is_named_tuple(cls: object) -> bool:
    return isinstance(cls, type) and issubclass(cls, tuple) and hasattr(cls, "_fields")


def _iter_parts(annotation: Any, namespace: dict[str, Any], label: str, seen: list[object]) -> Iterator[object]:
    """Yield an annotation and everything nested in it. `seen` prevents infinite recursion in recursive aliases."""
    if any(annotation is earlier for earlier in seen):
        return
    seen.append(annotation)
    origin = get_origin(annotation)
    if origin is None:
        # The arguments of `Literal` can be enum members. Yield the enum class for those.
        yield type(annotation) if isinstance(annotation, Enum) else annotation
    inner = [*get_args(annotation), origin] if origin else [*_iter_definition(annotation, namespace, label)]
    for part in inner:
        yield from _iter_parts(part, namespace, label, seen)


def _iter_definition(annotation: Any, namespace: dict[str, Any], label: str) -> Iterator[object]:
    """Yield the annotations underlying an alias, a NewType, a type variable, a TypedDict or a generic model."""
    if type(annotation).__name__ == "TypeAliasType" or isinstance(annotation, TypeVar):
        yield from (evaluate(source, namespace, label) for source in underlying_types(annotation, label))
    # `is_typeddict()` does not recognize the TypedDict from typing_extensions, so check the metaclass name too.
    elif is_typeddict(annotation) or type(annotation).__name__ == "_TypedDictMeta":
        for source in get_annotations(annotation).values():
            yield evaluate(source, _namespace_of(annotation), label)
    elif hasattr(annotation, "__supertype__"):
        yield annotation.__supertype__
    elif (generic := getattr(annotation, "__pydantic_generic_metadata__", None)) and generic["origin"]:
        yield from (generic["origin"], *generic["args"])  # `Page(items=...)` is a valid value for `Page[Item]`
