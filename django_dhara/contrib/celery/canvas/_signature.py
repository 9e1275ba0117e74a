"""`Signature`: a task with its arguments and options, to be called later."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import copy
from dataclasses import replace
from typing import TYPE_CHECKING, Any, ClassVar, Self

from django_dhara.contrib.celery import _loading, _options, _sending, _state, _tenants
from django_dhara.contrib.celery._batch import Batch, batchable, is_batchable
from django_dhara.contrib.celery._unmapped import map_keywords, missing_attribute, warn
from django_dhara.contrib.celery.exceptions import NotSupported
from django_dhara.contrib.celery.result import AsyncResult
from django_dhara.contrib.celery.utils import uuid

if TYPE_CHECKING:
    from django_dhara.contrib.celery.app.task import Task


def item_property(key: str) -> Any:
    return property(lambda self: self[key], lambda self, value: self.__setitem__(key, value))


def _option_property(key: str) -> Any:
    return property(lambda self: self.options.get(key), lambda self, value: self.set(**{key: value}))


class Signature(dict[str, Any]):
    """A deferred call of a task.

    A signature is a dict, so it can be passed to a task as an argument. `signature()` converts the plain dict back to a
    signature.
    """

    #: The subclasses that `from_dict` can create, keyed by `subtask_type`, or by task name for Celery's built-in types.
    TYPES: ClassVar[dict[str, Any]] = {}
    #: The default of `subtask_type`.
    _kind: str | None = None

    task = name = item_property("task")
    args, kwargs = item_property("args"), item_property("kwargs")
    options, immutable = item_property("options"), item_property("immutable")
    id, parent_id, root_id = _option_property("task_id"), _option_property("parent_id"), _option_property("root_id")
    AsyncResult = AsyncResult
    __getattr__ = missing_attribute

    def __init__(  # noqa: PLR0917 - same parameters as in Celery
        self,
        task: Any,
        args: Any = None,
        kwargs: Any = None,
        options: Any = None,
        type: Task | None = None,  # noqa: A002
        subtask_type: str | None = None,
        immutable: bool = False,
        app: Any = None,
        **more: Any,
    ) -> None:
        self._task: Task | None = type if isinstance(task, (str, Mapping)) else task
        if isinstance(task, Mapping):
            self.update({"args": (), "kwargs": {}, "options": {}, "immutable": False, **task})
            return
        self.update(task=getattr(task, "name", task), args=tuple(args or ()), kwargs=dict(kwargs or {}))
        self.update(options={**(options or {}), **more}, immutable=immutable)
        if subtask_type:  # Celery always has this key, but adding it would change the keys of unique tasks and locks
            self.subtask_type = subtask_type

    def __repr__(self) -> str:
        return self.reprcall()

    def __copy__(self) -> Self:
        """Flows copy each signature several times, and the default way of copying a dict subclass is slow."""
        new_signature = dict.__new__(type(self))
        vars(new_signature).update(vars(self))
        new_signature.update(self)
        return new_signature

    def __or__(self, other: Signature) -> Any:  # type: ignore[override]  # builds a chain, unlike dict
        return self.TYPES["celery.chain"].from_pair(self, other)

    def __ior__(self, other: Signature) -> Any:  # type: ignore[override]
        return self | other

    def __invert__(self) -> Any:
        return self.delay().get()

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        call = self.clone(args, kwargs)
        return self.type(*call.args, **call.kwargs)

    @classmethod
    def register_type(cls, name: str | None = None) -> Callable[[Any], Any]:
        """Decorate a subclass, so that `from_dict` uses it for dicts with this `subtask_type`."""

        def register(subclass: Any) -> Any:
            cls.TYPES[name or subclass.__name__] = subclass
            return subclass

        return register

    @classmethod
    def from_dict(cls, d: Mapping[str, Any], app: Any = None) -> Signature:
        """Rebuild a signature from its dict form, as written by this package or by Celery."""
        if "task" not in d:
            raise TypeError(f"Expected a signature such as task.s(...), not a dict with the keys {list(d)}.")
        subclass = cls.TYPES.get(d.get("subtask_type") or "") or cls.TYPES.get(d["task"])
        if subclass is None and "tasks" in d:  # table format 2 has the subclass's name as the task name
            subclass = cls.TYPES["celery.chain"]
        instance: Signature = (subclass or Signature)(d) if subclass in (None, cls) else subclass.from_dict(d, app=app)
        return instance

    @property
    def subtask_type(self) -> str | None:
        return self.get("subtask_type", self._kind)

    @subtask_type.setter
    def subtask_type(self, name: str) -> None:
        self["subtask_type"] = name

    @property
    def app(self) -> Any:
        return _state.get_current_app() if self._task is None else self._task.app

    @property
    def type(self) -> Task:
        return self._task or _loading.task_named(self.task)

    def reprcall(self, *args: Any, **kwargs: Any) -> str:
        keywords = (f"{name}={value!r}" for name, value in (self.kwargs | kwargs).items())
        return f"{self.task}({', '.join([*map(repr, (*args, *self.args)), *keywords])})"

    # ---------------------------------------------------------------------------------------------------------- changes

    def clone(self, args: Any = None, kwargs: Any = None, **options: Any) -> Self:
        """Return a copy with extra options. Extra arguments are prepended unless the signature is immutable."""
        new_signature = copy(self)
        args, kwargs = ((), {}) if self.immutable else (args or (), kwargs or {})
        new_signature.update(args=(*args, *self.args), kwargs={**self.kwargs, **kwargs}, options=self.options | options)
        return new_signature

    partial = clone

    def replace(self, args: Any = None, kwargs: Any = None, options: Any = None) -> Self:
        """Return a copy in which the given arguments or options replace the existing ones."""
        new_signature = self.clone()
        new_signature.update(_options.without_none({"args": args, "kwargs": kwargs, "options": options}))
        return new_signature

    def set(self, immutable: bool | None = None, **options: Any) -> Self:
        if immutable is not None:
            self.set_immutable(immutable)
        self.options = self.options | options
        return self

    def set_immutable(self, immutable: bool) -> None:
        self.immutable = immutable

    def freeze(self, _id: str | None = None, **ids: Any) -> Any:
        """Assign the task id before the task is enqueued, and return an `AsyncResult` for that id."""
        self.set(**_options.without_none(ids), task_id=self.id or _id or uuid())
        return AsyncResult(self.id)

    @property
    def can_be_frozen(self) -> bool:
        """Whether the task id can be assigned in advance. False if the signature contains a unique task."""
        return "unique" not in (self.type.dhara or {})

    # ------------------------------------------------------------------------------------------------------------ links

    def link(self, callback: Signature) -> Any:
        """Call `callback` with the result if the task succeeds."""
        return self.append_to_list_option("link", callback)

    def link_error(self, errback: Signature) -> Any:
        """Call `errback` if the task fails.

        The errback receives the task id, or `request, exc, traceback` if it accepts several positional arguments.
        """
        return self.append_to_list_option("link_error", errback)

    def on_error(self, errback: Signature) -> Self:
        self.link_error(errback)
        return self

    def append_to_list_option(self, key: str, value: Any) -> Any:
        if value not in _options.as_list(self.options.get(key)):
            self.extend_list_option(key, [value])
        return value

    def extend_list_option(self, key: str, value: Any) -> None:
        if new_values := _options.as_list(value):
            self.options = self.options | {key: [*_options.as_list(self.options.get(key)), *new_values]}

    def flatten_links(self) -> list[Signature]:
        """Return this signature and all its callbacks, recursively."""
        links = _options.as_list(self.options.get("link"))
        return [self, *(callback for link in links for callback in signature(link).flatten_links())]

    # ------------------------------------------------------------------------------------------------------------ calls

    def delay(self, /, *args: Any, **kwargs: Any) -> Any:
        return self.apply_async(args, kwargs)

    @batchable
    def apply_async(self, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        call = self.clone(args, kwargs, **_options.without_none(options))
        return self.type.apply_async(call.args, call.kwargs, **call.options)

    def apply(self, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        call = self.clone(args, kwargs, **_options.without_none(options))
        return self.type.apply(call.args, call.kwargs, **call.options)

    def can_join(self, batch: Batch) -> bool:
        return is_batchable(self.apply_async) and batch.accepts(self.type)

    def enqueue(self, place: _sending.FlowPosition) -> Any:
        """Enqueue this signature as a step of a flow. `place` is its position in the flow."""
        if place.batch and not self.can_join(place.batch):
            place.batch.insert()
            place = replace(place, batch=None)
        if not place.is_required:
            return _sending.enqueue_step(self.task, place, self.apply_async)
        place = replace(place, inputs=()) if self.immutable else place
        place = replace(place, schema=None) if _tenants.get_schema(self.options) else place
        options: dict[str, Any] = {"dhara_place": place}
        if place.schema:
            options["headers"] = {**(self.options.get("headers") or {}), _tenants.HEADER: place.schema}
        result = _sending.enqueue_step(self.task, _sending.FlowPosition(), lambda: self.apply_async(**options))
        if isinstance(result, AsyncResult) and result.get_enqueued and not result.is_placed:
            raise NotSupported(
                f"{self.task} would run out of order, because its apply_async() drops options. "
                "Pass all **options on to super().apply_async()."
            )
        # If another step follows, that step raises an error instead.
        if _sending.was_held_back(result) and not place.followers.get("chain"):
            warn(
                f"The apply_async() of {self.task} did not enqueue it with the rest of its flow, so it may be lost. "
                "For a later task of a flow, use a class that does not hold calls back."
            )
        return result


def signature(task: Any, *args: Any, **options: Any) -> Signature:
    """Return a signature for a task, a task name, or a serialized signature."""
    if isinstance(task, Signature):
        return task.clone()
    if isinstance(task, Mapping):
        return Signature.from_dict(task)
    if not (isinstance(task, str) or hasattr(task, "apply_async")):
        raise TypeError(f"Expected a signature such as task.s(...), not {task!r}.")
    return Signature(task, *args, **options)


@map_keywords(d="given")
def maybe_signature(given: Any, app: Any = None, clone: bool = False) -> Signature | None:
    return given if given is None or (isinstance(given, Signature) and not clone) else signature(given)
