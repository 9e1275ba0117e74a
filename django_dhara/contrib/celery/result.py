"""Celery's result classes, which read their state from the task's row."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from datetime import datetime
from functools import partial
from itertools import zip_longest
from math import inf
from time import monotonic, sleep
from typing import TYPE_CHECKING, Any, Self
from uuid import UUID

from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.contrib.celery import _arguments, _graph, _lookup, _metadata, _state, states
from django_dhara.contrib.celery._blocking import blocking
from django_dhara.contrib.celery._status import IGNORED_REASON, MissingValue, Status, get_status, revoked_status
from django_dhara.contrib.celery._unmapped import (
    is_called_by_project,
    map_keywords,
    missing_attribute,
    unsupported_stub,
    warn,
)
from django_dhara.contrib.celery.exceptions import NotSupported, TaskRevokedError, UncommittedTimeout
from django_dhara.database.sql import chunks
from django_dhara.encoding.ids import to_task_id
from django_dhara.errors import NotCommitted, ResultMissing, TaskFailed, WaitTimeout
from django_dhara.states import State
from django_dhara.tasks import registry
from django_dhara.tasks.after import After, to_after
from django_dhara.telemetry import log_lines

if TYPE_CHECKING:
    from django_dhara.results import TaskResult

__all__ = ["AsyncResult", "EagerResult", "GroupResult", "ResultSet", "allow_join_result", "result_from_tuple"]

#: A no-op context manager. Unlike in Celery, a task is always allowed to wait for another task's result.
allow_join_result = nullcontext
#: How often `get()` polls the task. Polling is needed because no notification is sent when an earlier step fails or
#: when the task is created.
POLL_SECONDS = 0.5

Observer = Callable[[Status], None]


class AsyncResult:
    """The result of a task. Every attribute access reloads the task. If the id is unknown, the state is PENDING."""

    TimeoutError = WaitTimeout
    #: Returns the value of `enqueued`, which may not be known yet while a flow is being enqueued; see `_batch`.
    get_enqueued: Callable[[], TaskResult] | None = None
    #: True if the task was enqueued with the `dhara_place` option, which holds its position in a flow.
    is_placed = False
    #: True if a library has dropped the call, and has returned the result of the task that holds its lock.
    is_duplicate = False
    #: The schema of the tenant for which the call was made; see `_tenants`.
    schema: str | None = None
    #: True if the task was enqueued with `ignore_result`. The result is stored anyway.
    ignored = False

    __getattr__ = missing_attribute

    #: The task's name, once its state has been read.
    _name: str | None = None
    #: Finds the task, if a `ResultSet` reads it together with its other members.
    _find: Callable[[], TaskResult | None] | None = None

    @map_keywords(task_id="id", task_name=None)
    def __init__(self, id: str, backend: Any = None, app: Any = None, parent: Any = None) -> None:
        self.id: str = _lookup.decode_id(id)
        self.parent = parent

    def __str__(self) -> str:
        return str(self.id)

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: {self.id}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, (AsyncResult, str)) and str(self) == str(other)

    def __hash__(self) -> int:
        return hash(str(self))

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"get_enqueued": None}

    def copy_with(self, **attributes: Any) -> Self:
        result = object.__new__(type(self))
        vars(result).update(vars(self), **attributes)
        return result

    @property
    def enqueued(self) -> TaskResult | None:
        """The underlying django_dhara result. It is set only if this object was returned by enqueuing a task."""
        return self.get_enqueued() if self.get_enqueued else None

    @property
    def task_id(self) -> str:
        return self.id

    @property
    @blocking
    def native(self) -> TaskResult | None:
        """The underlying django_dhara result, or None if the task does not exist."""
        return self._find() if self._find else _lookup.find(self.id)

    @property
    def state(self) -> str:
        state = str(self._get_task_meta()["status"])
        if state == states.STARTED and is_called_by_project() and not is_track_started_enabled(self._name):
            log_lines.CELERY_STARTED_UNTRACKED.log_throttled("")
        return state

    @property
    def result(self) -> Any:
        """The function's return value or exception, or the progress that it last reported."""
        value = self._get_task_meta()["result"]
        if isinstance(value, MissingValue):
            raise value.error
        return value

    status, info = state, result

    @property
    def traceback(self) -> str | None:
        return self._status().traceback

    @property
    def date_done(self) -> datetime | None:
        status = self._status()
        return getattr(status.source, "finished_at", None) if status.state in states.READY_STATES else None

    @property
    @blocking
    def name(self) -> str | None:
        return _latest_call(native).task.module_path if (native := self.native) else None

    @property
    @blocking
    def args(self) -> list[Any] | None:
        return _arguments.decode_from_result(_latest_call(native))[0] if (native := self.native) else None

    @property
    @blocking
    def kwargs(self) -> dict[str, Any] | None:
        return _arguments.decode_from_result(_latest_call(native))[1] if (native := self.native) else None

    def as_list(self) -> list[str]:
        """Return the id of this task and the ids of the steps before it."""
        return _collect_ids(self)

    def as_tuple(self) -> tuple[Any, Any]:
        """Return the ids of this task and its earlier steps in a JSON-serializable form. See `result_from_tuple`."""
        return (self.id, self.parent and self.parent.as_tuple()), None

    @property
    @blocking
    def children(self) -> list[Any] | None:
        """The results of the tasks this task enqueued and, once it has succeeded, of its next steps and callbacks.

        This leaves out the body of a chord and calls with `add_to_parent=False`, and is empty with `trail=False`.
        """
        native = self.native
        if native is None or not native.is_finished:
            return None
        call = _latest_call(native)
        if not _has_trail(call.task.module_path):
            return []
        children = _graph.find_children(call.id, str(self.id))
        if native.state == State.COMPLETED:  # Celery stores a member's result before it sends the chord's body
            children |= _graph.find_followers(native.id, str(self.id), ("chain", "callbacks"))
        return _build_child_results(children, str(self.id))

    def collect(self, intermediate: bool = False, **options: Any) -> Iterator[tuple[Any, Any]]:
        """Yield (result, value) for this task and all its descendants, waiting for each to finish."""
        results = [self]
        for result in results:  # the list grows during the loop
            yield result, result.get(**options)
            results += result.children or ()

    def ready(self) -> bool:
        return self.state in states.READY_STATES

    def successful(self) -> bool:
        return self.state == states.SUCCESS

    def failed(self) -> bool:
        return self.state == states.FAILURE

    @map_keywords(EXCEPTION_STATES=None, PROPAGATE_STATES=None)
    def get(  # noqa: PLR0917 - same parameters as in Celery
        self,
        timeout: float | None = None,
        propagate: bool = True,
        interval: float = POLL_SECONDS,
        no_ack: bool = True,
        follow_parents: bool = True,
        callback: Callable[[str, Any], object] | None = None,
        on_message: Callable[[dict[str, Any]], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        disable_sync_subtasks: bool = True,
    ) -> Any:
        """Wait for the task to finish, and return its value or raise its exception.

        Args:
            callback: called with the task's id and value.
            on_message: called with a dict of `status` and `result` when either changes, at most once per `interval`.
            on_interval: called once per `interval`.

        Raises:
            TimeoutError: the task did not finish within `timeout` seconds.
            ResultMissing: the task succeeded, but its value could not be stored.
            NotCommitted: the task was enqueued in a transaction that is still open. With a `timeout`, the error is
                also a TimeoutError.
        """
        if self.ignored:
            warn(
                "get() waits for the result even though ignore_result is set, whereas Celery returns None "
                "immediately. Remove either ignore_result or the call to get()."
            )
        observe = self._make_observer(on_message, on_interval) if on_message or on_interval else None
        fails_early = propagate and follow_parents and self.parent is not None
        status = self._final_status(inf if timeout is None else timeout, interval, observe, fails_early)
        if isinstance(status.value, MissingValue):
            raise status.value.error
        if propagate and status.state in states.PROPAGATE_STATES:
            raise status.value
        value = status.value if status.state in states.READY_STATES else None
        if callback:
            callback(self.id, value)
        return value

    wait = get

    def maybe_throw(self, propagate: bool = True, callback: Callable[[str, Any], object] | None = None) -> Any:
        """Like `get()`, but return None immediately if the task has not finished."""
        return self.get(propagate=propagate, callback=callback) if self.ready() else None

    def revoke(self, *, terminate: bool = False, **delivery: Any) -> None:
        """Cancel the task if it has not started. With `terminate`, also cancel a running task and its later steps.

        Args:
            delivery: Celery's options for reaching its workers, such as `signal`. They are ignored.
        """
        revoke_all([self.id], terminate=terminate)

    def forget(self) -> None:
        """Delete the task if it has finished, and the steps before it that have succeeded.

        A dead step before it is kept, since its errback may not have run yet.
        """
        _forget_all([self])

    def _get_task_meta(self) -> dict[str, Any]:
        """Return the task's state as a dict. This method is private in Celery too, but projects patch it in tests."""
        return self._build_meta(self._status())

    def _build_meta(self, status: Status) -> dict[str, Any]:
        return {"task_id": self.id, "status": status.state, "result": status.value, "traceback": status.traceback}

    @blocking
    def _status(self) -> Status:
        with suppress(TaskResultDoesNotExist):  # a task that replaced this one was pruned
            if native := self.native:
                self._name = native.task.module_path
                return get_status(native)
        return Status(states.PENDING)

    @blocking
    def _final_status(self, timeout: float, interval: float, observe: Observer | None, fails_early: bool) -> Status:
        # Don't compute a deadline up front. For finished tasks, celery-progress passes a string as `timeout`, which
        # would make that computation fail.
        started_at = monotonic()
        while True:
            status = self._status()
            if observe:
                observe(status)
            status = get_status(status.dead_member) if fails_early and status.dead_member else status
            if status.state in states.READY_STATES:
                return status
            # Check for cancellation separately: a canceled task may keep a custom state that is not in READY_STATES.
            if status.source and status.source.is_canceled:
                return revoked_status(status.source)
            if (time_left := started_at + timeout - monotonic()) <= 0:
                return self._time_out(status, timeout, fails_early)
            try:
                _wait_for_change(status.source, min(time_left, interval) if observe else time_left, interval)
            except NotCommitted as error:
                if timeout == inf:
                    raise
                raise UncommittedTimeout(*error.args) from None

    def _time_out(self, status: Status, timeout: float, fails_early: bool) -> Status:
        """Raise `WaitTimeout`, unless the task was read ahead and has ended since then."""
        if self._find:
            self._find = None
            return self._final_status(0, 0, None, fails_early)
        state = status.state if status.source else "unknown"
        raise WaitTimeout(f"Task {self.id} did not finish within {timeout:g} s. Its state is {state}.")

    def _make_observer(
        self, on_message: Callable[..., object] | None, on_interval: Callable[..., object] | None
    ) -> Observer:
        current_status = repr((states.PENDING, None))

        def observe(status: Status) -> None:
            nonlocal current_status
            # Compare reprs, since exceptions compare by identity.
            previous_status, current_status = current_status, repr((status.state, status.value))
            if on_message and current_status != previous_status:
                on_message(self._build_meta(status))
            if on_interval and status.state not in states.READY_STATES:
                on_interval()

        return observe


@blocking
def revoke_all(task_ids: Sequence[object], *, terminate: bool) -> None:
    """Revoke many tasks at once, so that workers have little time to start them; see `AsyncResult.revoke`."""
    for chunk in chunks([*map(_lookup.decode_id, task_ids)], _lookup.MAX_READ):
        successors = (_lookup.iter_successors(each, skip_pruned=True) for each in _lookup.find_all(chunk))
        found = [row for each in successors for row in each]
        rows = [row for row in found if not row.is_finished]
        # A task that has raised Ignore may still report a state of its own. Without that reason, it is REVOKED.
        _lookup.clear_reasons([to_task_id(row) for row in found if row.reason == IGNORED_REASON])
        if terminate:  # a function on a thread cannot be stopped, and if it completes, its later steps must not run
            later_steps = [id_ for row in rows if row.state == State.RUNNING for id_ in _graph.find_later_steps(row.id)]
            _lookup.cancel([*map(to_task_id, rows), *later_steps])
        else:
            _lookup.cancel_unstarted([to_task_id(row) for row in rows if not _lookup.has_started(row)])


@blocking
def _forget_all(results: Sequence[AsyncResult]) -> None:
    """Delete the last steps first, because they may need the steps before them."""
    for depth, ids in enumerate(zip_longest(*(result.as_list() for result in results))):
        for chunk in chunks([id_ for id_ in ids if id_ is not None], _lookup.MAX_READ):
            found = filter(None, _lookup.find_each(chunk))
            _lookup.delete([to_task_id(each) for each in found if _can_forget(each, may_have_failed=not depth)])


def _can_forget(native: TaskResult, *, may_have_failed: bool) -> bool:
    """Return whether a task has ended, and so has any retry or replacement that is found through its id."""
    rows = _lookup.iter_successors(native, skip_pruned=True)
    return all(row.is_finished if may_have_failed else row.state == State.COMPLETED for row in rows)


def _wait_for_change(source: TaskResult | None, seconds: float, interval: float) -> None:
    if source is None:
        sleep(min(seconds, interval))
    elif not _lookup.uses_database():
        source.wait()  # raises an exception, because no worker will ever run an in-memory task
    else:
        with suppress(ResultMissing, TaskFailed, WaitTimeout):
            source.wait(min(seconds, interval) if source.state == State.HELD else seconds)


class EagerResult(AsyncResult):
    """The result of a task that ran eagerly in the calling process, and so has no row in the database."""

    def __init__(
        self, id: str, ret_value: Any, state: str, traceback: str | None = None, name: str | None = None
    ) -> None:
        super().__init__(id)
        self._eager_status, self._name = Status(state, ret_value, traceback), name

    @property
    def native(self) -> None:
        return None

    @property
    def name(self) -> str | None:
        return self._name

    def ready(self) -> bool:
        return True

    def revoke(self, *, terminate: bool = False, **delivery: Any) -> None:
        """Only make this result REVOKED, as Celery does. The task has already ended."""
        self._eager_status = Status(states.REVOKED, TaskRevokedError("revoked"))

    def forget(self) -> None:
        """Do nothing, since nothing is stored."""

    def _status(self) -> Status:
        return self._eager_status

    def _final_status(self, timeout: float, interval: float, observe: Observer | None, fails_early: bool) -> Status:
        return self._eager_status


class ResultSet:
    """A collection of results that can be waited for and inspected together."""

    __getattr__ = missing_attribute

    @map_keywords(ready_barrier=None)
    def __init__(self, results: Iterable[Any], app: Any = None) -> None:
        self.results = self.children = list(results)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.results)

    def __len__(self) -> int:
        return len(self.results)

    def __getitem__(self, index: int) -> Any:
        return self.results[index]

    def add(self, result: AsyncResult) -> None:
        if result not in self.results:
            self.results.append(result)

    def ready(self) -> bool:
        """A caller that polls usually stops at the first member, so that one is read alone."""
        return all(member.ready() for member in self.results[:1]) and all(each.ready() for each in self._read_members())

    def waiting(self) -> bool:
        return not self.ready()

    def successful(self) -> bool:
        return self.completed_count() == len(self)

    def failed(self) -> bool:
        return any(member.failed() for member in self._read_members())

    def completed_count(self) -> int:
        return sum(member.successful() for member in self._read_members())

    def get(self, timeout: float | None = None, propagate: bool = True, **options: Any) -> list[Any]:
        """Return the members' values in order; see `AsyncResult.get`. The timeout covers the whole set."""
        deadline = monotonic() + (inf if timeout is None else timeout)
        return [member.get(max(deadline - monotonic(), 0), propagate, **options) for member in self._read_members()]

    join = join_native = get

    def revoke(self, *, terminate: bool = False, **delivery: Any) -> None:
        revoke_all([member.id for member in self if type(member) is AsyncResult], terminate=terminate)
        for member in self:
            if type(member) is not AsyncResult:  # a nested group, or a class that may override `revoke()`
                member.revoke(terminate=terminate, **delivery)

    def forget(self) -> None:
        _forget_all([member for member in self if type(member) is AsyncResult])
        for member in self:
            if type(member) is not AsyncResult:
                member.forget()

    def _read_members(self) -> Iterator[Any]:
        """Yield the members for one pass, in which the plain ones are read together."""
        members = list(self)
        reader = _lookup.ReadAhead([member.id if type(member) is AsyncResult else None for member in members])
        for index, member in enumerate(members):
            yield member.copy_with(_find=partial(reader.find, index)) if type(member) is AsyncResult else member


class GroupResult(ResultSet):
    """The results of a group. The group itself is not stored."""

    save, restore = unsupported_stub("save"), unsupported_stub("restore")
    #: The tasks of the groups directly before this one; see `header_of()`.
    header: tuple[After, ...] = ()

    @map_keywords(ready_barrier=None)
    def __init__(self, id: str | None = None, results: Iterable[Any] = (), parent: Any = None, app: Any = None) -> None:
        super().__init__(results)
        self.id, self.parent = id, parent

    def __str__(self) -> str:
        return str(self.id)

    def __bool__(self) -> bool:
        return bool(self.id or self.results)

    def as_list(self) -> list[str]:
        """Return the ids of the group's members and of the steps before the group."""
        return _collect_ids(self)

    def as_tuple(self) -> tuple[Any, Any]:
        """See `AsyncResult.as_tuple`."""
        return (self.id, self.parent and self.parent.as_tuple()), [member.as_tuple() for member in self]


def result_from_tuple(r: Any, app: Any = None) -> Any:
    """Rebuild a result from the output of its `as_tuple()`."""
    if isinstance(r, (AsyncResult, ResultSet)):
        return r
    id_and_parent, members = r
    id_, parent_tuple = id_and_parent if isinstance(id_and_parent, (list, tuple)) else (id_and_parent, None)
    parent = result_from_tuple(parent_tuple) if parent_tuple else None
    if members is None:
        return AsyncResult(id_, parent=parent)
    return GroupResult(id_, map(result_from_tuple, members), parent)


def with_parents(result: object) -> Iterator[Any]:
    """Yield a result, followed by the results of the earlier steps. Yield nothing for any other type of object."""
    while isinstance(result, (AsyncResult, GroupResult)):
        yield result
        result = result.parent


def _collect_ids(result: AsyncResult | GroupResult) -> list[str]:
    ids = []
    for step_result in with_parents(result):
        if isinstance(step_result, GroupResult):
            ids += [id_ for member in step_result for id_ in member.as_list()]
        else:
            ids.append(step_result.id)
    return ids


def _latest_call(native: TaskResult) -> TaskResult:
    """Return the task's last retry or replacement. If there is not exactly one, return the task itself."""
    successors = list(_lookup.iter_successors(native, skip_pruned=True))
    return successors[0] if len(successors) == 1 else native


def _has_trail(name: str) -> bool:
    registry.try_resolve(name)  # this process may not have imported the task yet
    return getattr(_state.declared.tasks.get(name), "trail", True)


def _build_child_results(children: dict[UUID, dict[str, Any]], exclude_id: str) -> list[Any]:
    """Build a `GroupResult` for each group and an `AsyncResult` for each other task, from their request metadata."""
    results: dict[str, Any] = {}
    attached = set()  # a group is listed whole, unless `add_to_parent=False` applies to all its members
    for row_id, metadata in children.items():
        attributes = _metadata.get_section(metadata, _metadata.REQUEST)
        result, group = AsyncResult(attributes.get("id", str(row_id))), attributes.get("group")
        if group:
            results.setdefault(group, GroupResult(group)).results.append(result)
        elif result.id != exclude_id:
            results[result.id] = result
        if not _metadata.get_section(metadata, _metadata.FLOW).get("detached"):
            attached.add(group or result.id)
    return [result for id_, result in results.items() if id_ in attached]


def is_track_started_enabled(name: str | None = None) -> bool:
    """Return whether Celery would report STARTED for the task with this name or, without a name, for every task."""
    task = _state.declared.tasks.get(name or "")
    return any(app.conf.task_track_started for app in _state.apps()) or bool(task and task.track_started)


def header_of(result: GroupResult) -> tuple[After, ...]:
    """Return the tasks of the chord header that ends with this group. If any of them fails, the next step fails too."""
    return *result.header, to_after(list(_iter_native_results(result)))


def _iter_native_results(result: GroupResult) -> Iterator[Any]:
    """Yield the native results of all tasks in a group, including the earlier steps of members that are chains."""
    for member in result:
        for step_result in with_parents(member):
            if isinstance(step_result, GroupResult):
                yield from _iter_native_results(step_result)
            elif isinstance(step_result, AsyncResult) and step_result.get_enqueued:
                yield native_result_of(step_result)


def native_result_of(result: object) -> Any:
    """Extract the django_dhara result from the return value of `apply_async`. For a group, return a list of results."""
    if isinstance(result, ResultSet):
        return [native_result_of(member) for member in result]
    if isinstance(result, AsyncResult) and (native := result.enqueued or result.native):
        return native
    raise NotSupported(
        f"Cannot make a flow wait for a task whose apply_async() returned {result!r}. "
        "It must call super().apply_async(...), either directly or in a single on_commit() of the queue's database."
    )
