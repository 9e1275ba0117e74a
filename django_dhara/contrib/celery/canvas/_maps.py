"""`map`, `starmap` and `chunks`: call a task for many items, in a single task or in a group of tasks."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from django_dhara.contrib.celery import _options, utils
from django_dhara.contrib.celery._batch import batchable
from django_dhara.contrib.celery.canvas._flows import group
from django_dhara.contrib.celery.canvas._signature import Signature, signature


class _Map(Signature):
    """A signature for a built-in task that calls a target task once per item, using the target task's queue."""

    _built_in: str

    def __init__(self, task: Any, it: Iterable[Any], **options: Any) -> None:
        options |= {"immutable": True}
        super().__init__(self._built_in, (), {"task": signature(task), "it": list(it)}, **options)

    @classmethod
    def from_dict(cls, d: Mapping[str, Any], app: Any = None) -> Signature:
        return cls(d["kwargs"]["task"], d["kwargs"]["it"], **d.get("options") or {})

    @batchable
    def apply_async(self, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        mapped_task = self.kwargs["task"].type
        options = _options.without_none(options)
        if not mapped_task.app.conf.task_always_eager and "queue" not in self.options:
            options.setdefault("queue", _options.task_options(mapped_task)["queue_name"])
        return super().apply_async(args, kwargs, **options)


@Signature.register_type("celery.map")
class xmap(_Map):  # noqa: N801 - Celery's name
    """One task that calls `task(item)` for each item. Its result is the list of the results."""

    _built_in = "celery.map"


@Signature.register_type("celery.starmap")
class xstarmap(_Map):  # noqa: N801 - Celery's name
    """One task that calls `task(*item)` for each item. Its result is the list of the results."""

    _built_in = "celery.starmap"


@Signature.register_type("celery.chunks")
class chunks(group):  # noqa: N801 - Celery's name
    """A group of tasks, each of which calls `task(*item)` for up to `n` items."""

    def __init__(self, task: Any, it: Iterable[Any], n: int, **options: Any) -> None:
        if type(n) is not int or n < 1:
            raise ValueError(f"The chunk size must be a positive integer, not {n!r}.")
        super().__init__([xstarmap(task, chunk) for chunk in utils.chunks(it, n)], **options)

    @classmethod
    def from_dict(cls, d: Mapping[str, Any], app: Any = None) -> Signature:
        """Rebuild a `chunks` signature that Celery serialized. This package serializes `chunks` as a plain group."""
        return cls(d["kwargs"]["task"], d["kwargs"]["it"], d["kwargs"]["n"], **d.get("options") or {})

    @classmethod
    def apply_chunks(cls, task: Any, it: Iterable[Any], n: int, app: Any = None) -> Any:
        return cls(task, it, n).delay()

    def group(self) -> Any:
        return group(self)


def call_each(task: Mapping[str, Any], it: list[Any]) -> list[Any]:
    """Call a task for each item of a list."""
    function = signature(task).type
    return [function(item) for item in it]


def call_each_unpacked(task: Mapping[str, Any], it: list[Any]) -> list[Any]:
    """Call a task for each list of arguments in a list."""
    function = signature(task).type
    return [function(*args) for args in it]
