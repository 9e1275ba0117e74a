"""Groups, chains and chords.

As in Celery, a step that follows a group is treated as the body of a chord, even without an explicit `chord`. That step
inherits the group's options, and the step's errbacks are called if a task in the group fails.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from datetime import timedelta
from itertools import count
from typing import Any, Self

from django_dhara.contrib.celery import _lookup, _options, _state, states
from django_dhara.contrib.celery._batch import Batch
from django_dhara.contrib.celery._blocking import blocking
from django_dhara.contrib.celery._sending import FlowPosition, Repeat, make_repeat
from django_dhara.contrib.celery._unmapped import map_keywords, warn
from django_dhara.contrib.celery.canvas._signature import Signature, item_property, signature
from django_dhara.contrib.celery.result import AsyncResult, EagerResult, GroupResult, with_parents
from django_dhara.contrib.celery.utils import uuid

_LINK_OPTIONS = ("link", "link_error")


class _Flow(Signature):
    """A signature that is made up of other signatures, and passes its arguments and options on to them."""

    tasks = item_property("tasks")

    def __init__(self, *tasks: Any, **options: Any) -> None:
        is_list = len(tasks) == 1 and isinstance(tasks[0], Iterable) and not isinstance(tasks[0], Mapping)
        super().__init__(f"celery.{self._kind}", **options)
        self["tasks"] = [signature(task) for task in (tasks[0] if is_list else tasks)]

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(map(repr, self['tasks']))})"

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self.apply_async(args, kwargs)

    @classmethod
    def from_dict(cls, d: Mapping[str, Any], app: Any = None) -> Signature:
        """Rebuild a flow from a dict.

        Celery stores the flow's tasks under `kwargs`, whereas this package stores them under `tasks`.
        """
        kwargs = dict(d.get("kwargs") or {})
        if "tasks" in d:
            flow = cls._from_parts(d["tasks"])
        elif "header" in kwargs:
            flow, kwargs = cls._from_parts([kwargs["header"], kwargs.get("body")]), kwargs.get("kwargs") or {}
        else:
            flow = cls._from_parts(kwargs.pop("tasks"))
        return flow.clone(d.get("args"), kwargs, **d.get("options") or {}).set(immutable=d.get("immutable") or None)

    @classmethod
    def _from_parts(cls, parts: list[Any]) -> Signature:
        return cls(parts)

    @property
    def can_be_frozen(self) -> bool:
        return all(task.can_be_frozen for task in self["tasks"])

    def clone(self, args: Any = None, kwargs: Any = None, **options: Any) -> Self:
        new_flow = super().clone(args, kwargs, **options)
        new_flow["tasks"] = [task.clone() for task in self["tasks"]]
        return new_flow

    def apply_async(self, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        if _state.get_current_app().conf.task_always_eager:
            return self.apply(args, kwargs, **options)
        return enqueue_whole(self.clone(args, kwargs, **_options.without_none(options)), FlowPosition())

    def _options_without(self, *names: str) -> dict[str, Any]:
        return {name: value for name, value in self.options.items() if name not in ("task_id", *_LINK_OPTIONS, *names)}

    def _links(self, name: str) -> list[Any]:
        return _options.as_list(self.options.get(name))


@Signature.register_type("celery.group")
class group(_Flow):  # noqa: N801 - Celery's name
    """Runs tasks in parallel. The group's result is a list of their results."""

    _kind = "group"

    def __init__(self, *tasks: Any, **options: Any) -> None:
        super().__init__(*tasks, **options)
        members: list[Signature] = []
        for member in self.tasks:
            if not _is_empty(member):
                members += member.members() if isinstance(member, group) else [member]
        self.tasks = members

    def __call__(self, /, *args: Any, **options: Any) -> Any:
        return self.apply_async(args, **options)

    def __len__(self) -> int:
        return len(self.tasks)

    def __or__(self, other: Signature) -> Any:  # type: ignore[override]
        return self.clone() if _is_empty(other) else chord(self, other)

    def members(self) -> list[Signature]:
        members = [member.clone(self.args, self.kwargs, **self._options_without()) for member in self.tasks]
        for member in members:
            member.extend_list_option("link", self._links("link"))
            _add_errbacks(member, self._links("link_error"))
        return members

    def set_immutable(self, immutable: bool) -> None:
        super().set_immutable(immutable)
        for member in self.tasks:
            member.set_immutable(immutable)

    def skew(self, start: float = 1.0, stop: float | None = None, step: float = 1.0) -> Self:
        """Stagger the members with countdowns that increase by `step` but do not exceed `stop`."""
        countdown = start
        for member, next_countdown in zip(self.tasks, count(start, step), strict=False):
            countdown = next_countdown if not stop or next_countdown <= stop else countdown
            member.set(countdown=countdown)
        return self

    @map_keywords(sig="callback")
    def link(self, callback: Signature) -> Any:
        """Add a callback to the group's first task, as Celery does.

        The callback does not receive a result. To wait for all the tasks in the group, use a chord.
        """
        if not self.tasks:
            raise ValueError("Cannot link a callback to an empty group. Use chord(header, callback).")
        return self.tasks[0].link(signature(callback).set(immutable=True))

    @map_keywords(sig="errback")
    def link_error(self, errback: Signature) -> Any:
        """Call `errback` for each member that fails."""
        return tuple(member.link_error(signature(errback)) for member in self.tasks)

    def freeze(self, _id: str | None = None, **ids: Any) -> GroupResult:
        return GroupResult(super().freeze(_id, **ids).id, [member.freeze() for member in self.tasks])

    def apply_async(self, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        result = super().apply_async(args, kwargs, **options)
        # If the only member is itself a group, Celery returns that group's result, except in eager mode.
        is_wrapper = len(result) == 1 and isinstance(result[0], GroupResult)
        return result[0] if is_wrapper and not _state.get_current_app().conf.task_always_eager else result

    def apply(self, args: Any = None, kwargs: Any = None, **options: Any) -> GroupResult:
        call = self.clone(args, kwargs, **options)
        return GroupResult(call.id or uuid(), [member.apply() for member in call.members()])

    def enqueue(self, place: FlowPosition) -> GroupResult:
        result = GroupResult(self.id or uuid())
        # Normally, a failure in the preceding group (the header) calls the errbacks of this group's members. If another
        # step follows this group, the failure calls the errbacks of that step instead.
        header = () if place.followers.get("chain") else place.header
        member_position = replace(place, continues=None, followers={}, header=header)
        member_position = replace(member_position, inputs=()) if self.immutable else member_position
        attributes = {**place.attributes, "group": result.id}
        result.results += _enqueue_members(self.members(), replace(member_position, attributes=attributes))
        result.header = place.header
        return result


@Signature.register_type("celery.chain")
class chain(_Flow):  # noqa: N801 - Celery's name
    """Runs tasks in sequence, passing each result to the next task. The last result is the chain's result."""

    _kind = "chain"

    def __init__(self, *tasks: Any, **options: Any) -> None:
        super().__init__(*tasks, **options)
        steps = [subtask for task in self["tasks"] for subtask in (task.steps() if type(task) is chain else [task])]
        self["tasks"] = _without_empty(steps)

    def __or__(self, other: Signature) -> Any:  # type: ignore[override]
        *earlier_steps, last_step = self.tasks or [None]
        if earlier_steps and _is_empty(last_step) and not isinstance(other, group):
            return chain(self, chord([], other))
        return chain(self, other)

    @classmethod
    def from_pair(cls, first: Signature, second: Signature) -> chain:
        """Build the chain `first | second`.

        If `second` is an empty group, it is kept, because Celery passes that group's result (an empty list) to the next
        step.
        """
        pair = cls(first, second)
        if isinstance(second, group) and _is_empty(second):
            pair.tasks.append(group())
        return pair

    def steps(self) -> Iterator[Signature]:
        """Yield a copy of each step, with the relevant arguments and options of the chain applied."""
        tasks, options = _without_empty(self["tasks"]), self._options_without()
        for index, task in enumerate(tasks):
            step = task.clone(**options) if index else task.clone(self.args, self.kwargs, **options)
            is_last, is_header = index == len(tasks) - 1, _contains_only_groups(task)
            if is_last:
                if self.id and not step.id:
                    step.id = self.id
                self._link_last_step(step)
            elif not is_header:
                _add_errbacks(step, self._links("link_error"))
            elif _state.get_current_app().conf.task_allow_error_cb_on_chord_header:
                _add_errbacks(step, [signature(link).set(immutable=True) for link in self._links("link_error")])
            options = _options_for_body(options) if is_header else {}
            yield step

    def unchain_tasks(self) -> list[Signature]:
        return list(self.steps())

    def _link_last_step(self, last_step: Signature) -> None:
        last_step.extend_list_option("link", self._links("link"))
        _add_errbacks(last_step, self._links("link_error"))

    def _steps_to_run(self, *, has_inputs: bool = False) -> list[Signature]:
        """Return the steps to run. A leading empty group is dropped if the chain has arguments for the next step."""
        call = self
        if len(self.tasks) > 1 and _is_empty(self.tasks[0]) and (has_inputs or self.args):
            call = self.clone()
            del call.tasks[0]
        steps = list(call.steps())
        for step, next_step in zip(steps, [*steps[1:], None], strict=False):
            if isinstance(step, group) and len(step) == 1 and not (next_step is not None and next_step.immutable):
                warn(
                    f"{step!r} has one member and is part of a chain. django_dhara returns its result as a one-item "
                    "list, whereas Celery returns the value itself. "
                    "Remove group(), or use chord([...], body) if you need a list."
                )
        return steps

    def freeze(self, _id: str | None = None, **ids: Any) -> Any:
        steps, last_result = _without_empty(self["tasks"]), None
        for step in steps[:-1]:
            last_result = _attach_parent(step.freeze(), last_result) if step.can_be_frozen else None
        if steps:
            last_result = _attach_parent(steps[-1].freeze(_id or self.id, **ids), last_result)
            self.id = last_result.id
        return last_result

    def apply(self, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        call, last_result = self.clone(args, kwargs, **options), None
        # As in Celery, an eager chain passes its options to all steps.
        step_options = call._options_without()  # noqa: SLF001
        for step in call._steps_to_run():  # noqa: SLF001
            inputs = () if last_result is None else (last_result.get(),)
            last_result = _attach_parent(step.apply(inputs, **step_options), last_result)
            if _ends_chain(last_result):
                break
        return last_result

    def enqueue(self, place: FlowPosition) -> Any:
        place = replace(place, inputs=()) if self.immutable else place
        steps, last_result = self._steps_to_run(has_inputs=bool(place.inputs)), None
        attributes = _options.without_keys(place.attributes, "group", "group_index")
        position = replace(place, continues=None, attributes=attributes)
        for index, step in enumerate(steps):
            if was_dropped(last_result):  # as in Celery, the rest of the flow is dropped with it
                return last_result if _ends_chain(last_result) else EagerResult(uuid(), None, states.REJECTED)
            position = position.following(last_result, "chain") if index else position
            if remaining_steps := len(steps) - index - 1:
                followers = {"chain": remaining_steps + place.followers.get("chain", 0)}
                step_position = replace(position, followers=followers)
            else:
                attributes = {**place.attributes, **position.attributes}
                step_position = replace(position, continues=place.continues, attributes=attributes)
            last_result = _attach_parent(step.enqueue(step_position), last_result)
        return last_result


@Signature.register_type("celery.chord")
class chord(chain):  # noqa: N801 - Celery's name
    """A group (the header), followed by a call (the body) that receives the list of the group's results."""

    _kind = "chord"

    def __init__(self, header: Any, body: Any = None, **options: Any) -> None:
        _Flow.__init__(self, [group(header), *([] if body is None else [body])], **options)

    def __call__(self, body: Any = None, *args: Any, **options: Any) -> Any:
        if body is not None and not (isinstance(body, Signature) or self.body is None):
            return self.apply_async((body, *args), options)  # `header | body` is called like a chain
        new_flow = self.clone()
        if body is not None:
            new_flow.body = body
        return new_flow.apply_async(**options)

    def __or__(self, other: Signature) -> Any:  # type: ignore[override]
        return chain.from_pair(self, other)

    @classmethod
    def _from_parts(cls, parts: list[Any]) -> Signature:
        header, *body = parts
        return cls(header, chain(body) if len(body) > 1 else next(iter(body), None))

    @property
    def tasks(self) -> Any:
        """The members of the header."""
        return self["tasks"][0].tasks

    @tasks.setter
    def tasks(self, header: Any) -> None:
        self["tasks"] = [group(header), *self["tasks"][1:]]

    @property
    def body(self) -> Any:
        return next(iter(self["tasks"][1:]), None)

    @body.setter
    def body(self, body: Any) -> None:
        self["tasks"] = [self["tasks"][0], signature(body)]

    def set_immutable(self, immutable: bool) -> None:
        super().set_immutable(immutable)
        self["tasks"][0].set_immutable(immutable)

    def apply_async(self, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        """Enqueue the chord. `link` and `link_error` add to its existing links instead of replacing them."""
        call = self.clone()
        call.extend_list_option("link", options.pop("link", None))
        _add_errbacks(call, _options.as_list(options.pop("link_error", None)))
        return chain.apply_async(call, args, kwargs, **options)

    def _link_last_step(self, last_step: Signature) -> None:
        """Pass the chord's links to its body.

        Unlike a chain, a chord adds the links by calling the body's `link()`. This ensures that each callback runs only
        once, even if the body is a group.
        """
        for callback in self._links("link"):
            last_step.link(callback)
        _add_errbacks(last_step, self._links("link_error"))

    def _steps_to_run(self, *, has_inputs: bool = False) -> list[Signature]:
        return list(self.steps())


@blocking
def enqueue_whole(flow: Signature, place: FlowPosition) -> Any:
    """Enqueue all tasks of a signature in one transaction. `place` is its position in an enclosing flow."""
    with _state.cached_settings(), _lookup.get_backend().atomic():
        batch = Batch()
        result = flow.enqueue(place if place.part_of else replace(place, batch=batch))  # `Context.add()` takes calls
        batch.insert()
    return result


def _enqueue_members(members: list[Signature], place: FlowPosition) -> Iterator[Any]:
    """Yield the result of each member. Options are translated only once for members that differ only in arguments."""
    repeats: dict[tuple[Any, ...], tuple[dict[str, Any], Repeat | None]] = {}
    for index, member in enumerate(members):
        is_plain = type(member) is Signature and not member.options.keys() & {"task_id", *_LINK_OPTIONS}
        key = (member.type, member.immutable, repr(member.options)) if is_plain else ()
        options, repeat = repeats.get(key, (None, None))
        if repeat and options == member.options:
            yield repeat(member.args, member.kwargs, index)
            continue
        result = member.enqueue(replace(place, attributes={**place.attributes, "group_index": index}))
        if is_plain and place.batch and member.can_join(place.batch):
            inputs = () if member.immutable else place.inputs
            repeats[key] = member.options, make_repeat(member.type, result, inputs, place.batch)
        yield result


def _add_errbacks(step: Signature, errbacks: list[Any]) -> None:
    """Add the errbacks that the step does not have yet. Celery drops repeated errbacks, but not repeated callbacks."""
    for errback in errbacks:
        step.append_to_list_option("link_error", errback)


def _options_for_body(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options that a header passes on. A relative expiry is left out, since it would count from now."""
    is_relative = isinstance(options.get("expires"), int | float | timedelta)
    return _options.without_keys(options, "countdown", "eta", *["expires"] * is_relative)


def _is_empty(step: object) -> bool:
    return isinstance(step, _Flow) and not step["tasks"]


def _without_empty(steps: list[Signature]) -> list[Signature]:
    """Remove empty groups from a list of steps, except in the first position."""
    return [step for index, step in enumerate(steps) if not (index and _is_empty(step))]


def _contains_only_groups(step: Signature) -> bool:
    """Return whether the step consists only of groups. Such a step acts as the chord header for the next step."""
    return isinstance(step, group) or (isinstance(step, _Flow) and all(map(_contains_only_groups, step["tasks"])))


def was_dropped(result: object) -> bool:
    """Return whether a step, or a member of it, was not enqueued because another call holds its lock."""
    if isinstance(result, GroupResult):
        return any(map(was_dropped, result))
    return _ends_chain(result) or (isinstance(result, AsyncResult) and result.is_duplicate)


def _ends_chain(result: object) -> bool:
    """Return whether the chain must stop, because the step raised `Ignore` in eager mode or could not get its lock."""
    return isinstance(result, EagerResult) and result.state in (states.IGNORED, states.REJECTED)


def _attach_parent(result: Any, parent: Any) -> Any:
    if steps := list(with_parents(result)):
        steps[-1].parent = parent
    return result
