"""Signatures, chains, groups and chords. All their tasks are enqueued at once, and wait for each other by `after`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from copy import copy
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Self

from django_dhara.contrib.celery import _loading, _lookup, _state, states
from django_dhara.contrib.celery._blocking import blocking
from django_dhara.contrib.celery._sending import Place, refuse_links
from django_dhara.contrib.celery._unmapped import missing_attribute, refusing
from django_dhara.contrib.celery.exceptions import NotSupported
from django_dhara.contrib.celery.result import AsyncResult, EagerResult, GroupResult, enqueued_by
from django_dhara.contrib.celery.utils import uuid
from django_dhara.dependencies.after import after_of

if TYPE_CHECKING:
    from django_dhara.contrib.celery.app.task import Task

__all__ = [
    "Signature",
    "chain",
    "chord",
    "chunks",
    "group",
    "maybe_signature",
    "signature",
    "subtask",
    "xmap",
    "xstarmap",
]

chunks, xmap, xstarmap = refusing("chunks"), refusing("xmap"), refusing("xstarmap")


def _item(key: str) -> Any:
    return property(lambda self: self[key], lambda self, value: self.__setitem__(key, value))


class Signature(dict[str, Any]):
    """A call for later. It is a dict, so it can be an argument of a task; `signature()` turns that back."""

    task = name = _item("task")
    args, kwargs, options, immutable = _item("args"), _item("kwargs"), _item("options"), _item("immutable")
    link, link_error, on_error = refusing("link"), refusing("link_error"), refusing("on_error")
    __getattr__ = missing_attribute

    def __init__(
        self,
        task: Any,
        args: Any = None,
        kwargs: Any = None,
        options: Any = None,
        *,
        immutable: bool = False,
        app: Any = None,
        **more: Any,
    ) -> None:
        self._task: Task | None = None if isinstance(task, (str, Mapping)) else task
        if isinstance(task, Mapping):
            self.update({"args": (), "kwargs": {}, "options": {}, "immutable": False, **task})
            return
        self.update(task=getattr(task, "name", task), args=tuple(args or ()), kwargs=dict(kwargs or {}))
        self.update(options={**(options or {}), **more}, immutable=immutable)

    def __repr__(self) -> str:
        arguments = [*map(repr, self.args), *(f"{name}={value!r}" for name, value in self.kwargs.items())]
        return f"{self.task}({', '.join(arguments)})"

    def __or__(self, other: Signature) -> chain:  # type: ignore[override]  # not the union of dicts
        return chain(self, other)

    __ior__ = __or__  # type: ignore[assignment]

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        call = self.clone(args, kwargs)
        return self.type(*call.args, **call.kwargs)

    @property
    def type(self) -> Task:
        return self._task or _loading.task_named(self.task)

    @property
    def id(self) -> Any:
        return self.options.get("task_id")

    def clone(self, args: Any = None, kwargs: Any = None, **options: Any) -> Self:
        """A copy with further options and, unless it is immutable, with further arguments before its own."""
        made = copy(self)
        args, kwargs = ((), {}) if self.immutable else (args or (), kwargs or {})
        made.update(args=(*args, *self.args), kwargs={**self.kwargs, **kwargs}, options=self.options | options)
        return made

    def set(self, immutable: bool | None = None, **options: Any) -> Self:
        self.update(options=self.options | options, immutable=self.immutable if immutable is None else immutable)
        return self

    def freeze(self, _id: str | None = None) -> Any:
        """Choose the id before the enqueue, and return the result."""
        return AsyncResult(self.options.setdefault("task_id", _id or uuid()))

    def delay(self, /, *args: Any, **kwargs: Any) -> Any:
        return self.apply_async(args, kwargs)

    def apply_async(self, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        call = self.clone(args, kwargs, **options)
        return self.type.apply_async(call.args, call.kwargs, **call.options)

    def apply(self, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        call = self.clone(args, kwargs, **options)
        return self.type.apply(call.args, call.kwargs, **call.options)

    def enqueue(self, place: Place) -> Any:
        """Enqueue it as a step of a flow."""
        if place == Place():
            return self.apply_async()
        result = self.apply_async(dhara_place=replace(place, inputs=()) if self.immutable else place)
        if isinstance(result, AsyncResult) and result.enqueued is not None and not result.is_placed:
            raise NotSupported(f"{self.task} would run out of turn: let its apply_async() pass on all **options.")
        return result


class _Compound(Signature):
    """A signature that consists of others. It passes its arguments and options on to them."""

    tasks = _item("tasks")

    def __init__(self, *tasks: Any, **options: Any) -> None:
        is_list = len(tasks) == 1 and isinstance(tasks[0], Iterable) and not isinstance(tasks[0], Mapping)
        super().__init__(f"celery.{type(self).__name__}", **options)
        self.tasks = [signature(each) for each in (tasks[0] if is_list else tasks)]

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(map(repr, self.tasks))})"

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self.apply_async(args, kwargs)

    def apply_async(self, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        if _state.get_current_app().conf.task_always_eager:
            return self.apply(args, kwargs, **options)
        return enqueue_whole(self.clone(args, kwargs, **options), Place())

    def _options_without(self, *names: str) -> dict[str, Any]:
        refuse_links(self.options)
        return {name: value for name, value in self.options.items() if name not in names}


class group(_Compound):  # noqa: N801 - Celery's name
    """Calls that run side by side. Its result is the list of theirs."""

    def __init__(self, *tasks: Any, **options: Any) -> None:
        super().__init__(*tasks, **options)
        self.tasks = [inner for each in self.tasks for inner in (each.members() if isinstance(each, group) else [each])]

    def __call__(self, /, *args: Any, **options: Any) -> Any:
        return self.apply_async(args, **options)

    def members(self) -> list[Signature]:
        return [each.clone(self.args, self.kwargs, **self._options_without("task_id")) for each in self.tasks]

    def freeze(self, _id: str | None = None) -> GroupResult:
        return GroupResult(super().freeze(_id).id, [each.freeze() for each in self.tasks])

    def apply(self, args: Any = None, kwargs: Any = None, **options: Any) -> GroupResult:
        return GroupResult(self.id or uuid(), [each.apply() for each in self.clone(args, kwargs, **options).members()])

    def enqueue(self, place: Place) -> GroupResult:
        return GroupResult(self.id or uuid(), [each.enqueue(place) for each in self.members()])


class chain(_Compound):  # noqa: N801 - Celery's name
    """Calls that run one after another, each with the result of the one before it. Its result is that of the last."""

    def __init__(self, *tasks: Any, **options: Any) -> None:
        super().__init__(*tasks, **options)
        self.tasks = [inner for each in self.tasks for inner in (each.steps() if type(each) is chain else [each])]

    def steps(self) -> Iterator[Signature]:
        """The first step gets the arguments and times of the chain, the last one its id, and all the other options."""
        tasks = self._needed()
        shared = self._options_without("task_id", "countdown", "eta", "expires")
        for index, each in enumerate(tasks):
            if index:
                step = each.clone(**shared | each.options)
            else:
                step = each.clone(self.args, self.kwargs, **self._options_without("task_id"))
            yield step.set(task_id=self.id) if self.id and index == len(tasks) - 1 else step

    def _needed(self) -> list[Signature]:
        """An empty group after another step is skipped."""
        return [each for index, each in enumerate(self.tasks) if not index or each.get("tasks") != []]

    def freeze(self, _id: str | None = None) -> Any:
        return self.tasks[-1].freeze(_id or self.id)

    def apply(self, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        last = None
        for step in self.clone(args, kwargs, **options).steps():
            last = _with_parent(step.apply(() if last is None else (last.get(),)), last)
            if _ends_chain(last):
                break
        return last

    def enqueue(self, place: Place) -> Any:
        last = None
        for index, step in enumerate(self.steps()):
            if _ends_chain(last):
                break
            if index:
                before = enqueued_by(last)
                place = replace(place, after=after_of(before) if before else place.after, inputs=(before,))
            last = _with_parent(step.enqueue(place), last)
        return last


class chord(chain):  # noqa: N801 - Celery's name
    """A group, and a call that gets the list of its results."""

    def __init__(self, header: Any, body: Any = None, **options: Any) -> None:
        super().__init__([group(header), *([] if body is None else [body])], **options)

    def __call__(self, body: Any = None, **options: Any) -> Any:
        whole = self if body is None else chord(self.tasks[0], body, **self.options)
        return whole.apply_async(**options)


@blocking
def enqueue_whole(flow: Signature, place: Place) -> Any:
    """Enqueue all tasks of a signature, or none."""
    with _lookup.backend().atomic():
        return flow.enqueue(place)


def _ends_chain(result: object) -> bool:
    """An eager step was ignored, or a task class with a lock has declined the call."""
    return isinstance(result, EagerResult) and result.state in (states.IGNORED, states.REJECTED)


def _with_parent(result: Any, parent: Any) -> Any:
    first = result
    while isinstance(first, (AsyncResult, GroupResult)):
        if first.parent is None:
            first.parent = parent
            break
        first = first.parent
    return result


def signature(task: Any, *args: Any, **options: Any) -> Signature:
    """The signature of a task or of its name, or the one that has become this dict."""
    if isinstance(task, Signature):
        return task.clone()
    if isinstance(task, Mapping) and "tasks" in task:
        compound: Signature = {"celery.group": group, "celery.chord": chord}.get(task["task"], chain)(*task["tasks"])
        return compound.clone(task["args"], task["kwargs"], **task["options"])
    if not (isinstance(task, (str, Mapping)) or hasattr(task, "apply_async")):
        raise TypeError(f"Expected a signature such as task.s(...), not {task!r}.")
    return Signature(task, *args, **options)


subtask = signature


def maybe_signature(given: Any, app: Any = None) -> Signature | None:
    return None if given is None else signature(given)
