"""`app.control`. It reads and changes rows, so no worker has to answer."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from django_dhara import registry
from django_dhara.contrib.celery import _arguments, _lookup
from django_dhara.contrib.celery._blocking import blocking
from django_dhara.contrib.celery._unmapped import missing_attribute, refusing
from django_dhara.contrib.celery.result import AsyncResult

#: An answer by the name of each worker; None if there is no worker.
Answers = dict[str, Any] | None
#: The longest list of `scheduled()`.
MOST_SCHEDULED = 10_000


class Inspect:
    """Questions about the workers with a recent heartbeat: all, or those named in `destination`."""

    __getattr__ = missing_attribute

    def __init__(
        self,
        destination: str | Iterable[str] | None = None,
        timeout: float = 1,
        limit: int | None = None,
        app: Any = None,
    ) -> None:
        self._names, self._limit = [destination] if isinstance(destination, str) else destination, limit

    def ping(self) -> Answers:
        return self._ask(lambda worker: {"ok": "pong"})

    def stats(self) -> Answers:
        return self._ask(_stats)

    def registered(self) -> Answers:
        """The tasks that this process knows."""
        return self._ask(lambda worker: list(registry.paths()))

    def active_queues(self) -> Answers:
        return self._ask(_queues)

    def active(self) -> Answers:
        return self._ask(lambda worker: [_described(row, worker) for row in _lookup.rows().owned_by(worker.id)])

    def reserved(self) -> Answers:
        """No task: those that a worker has claimed are `active`, and the others are in their queue."""
        return self._ask(lambda worker: [])

    @blocking
    def scheduled(self) -> Answers:
        """The tasks that wait for their time. They belong to no worker, so the first one lists them all."""
        workers = self._workers()
        return {worker.name: _scheduled(worker) if worker is workers[0] else [] for worker in workers} or None

    @blocking
    def _ask(self, question: Callable[[Any], Any]) -> Answers:
        return {worker.name: question(worker) for worker in self._workers()} or None

    def _workers(self) -> list[Any]:
        if not _lookup.has_rows():
            return []
        from django_dhara.operate import fleet

        backend, alive = _lookup.backend(), (fleet.Status.ALIVE, fleet.Status.DRAINING)
        found = fleet.workers(backend.settings.database).filter(backend=backend.alias, status__in=alive)
        return list((found.filter(name__in=self._names) if self._names else found).order_by("name")[: self._limit])


def _stats(worker: Any) -> dict[str, Any]:
    uptime = int((worker.now - worker.started_at).total_seconds())
    return {"pid": worker.pid, "uptime": uptime, "pool": {"max-concurrency": worker.concurrency}}


def _queues(worker: Any) -> list[dict[str, str]]:
    names = {*(worker.queues or registry.queues(worker.backend))} - {*worker.exclude_queues}
    return [{"name": name, "routing_key": name} for name in sorted(names)]


def _scheduled(worker: Any) -> list[dict[str, Any]]:
    rows = _lookup.rows().scheduled().filter(backend=worker.backend)
    found = [*rows.trusted()[:MOST_SCHEDULED], *rows.suspects()[:MOST_SCHEDULED]][:MOST_SCHEDULED]  # each has an index
    return [
        {"eta": row.run_at.isoformat(), "priority": row.priority, "request": _described(row, worker)} for row in found
    ]


def _described(row: Any, worker: Any) -> dict[str, Any]:
    args, kwargs = _arguments.decode(row.payload["args"], row.payload["kwargs"])
    return {
        "id": (row.metadata or {}).get("celery", {}).get("id", str(row.id)),
        "name": row.function,
        "type": row.function,
        "args": args,
        "kwargs": kwargs,
        "hostname": worker.name,
        "time_start": row.attempted_at and row.attempted_at.timestamp(),
        "delivery_info": {"routing_key": row.queue},
    }


class Control:
    """Commands for tasks, and questions about workers."""

    inspect = Inspect
    broadcast, purge, rate_limit = refusing("broadcast"), refusing("purge"), refusing("rate_limit")
    add_consumer, cancel_consumer = refusing("add_consumer"), refusing("cancel_consumer")
    __getattr__ = missing_attribute

    def __init__(self, app: Any = None) -> None:
        self.app = app

    def revoke(self, task_id: Any, **options: Any) -> None:
        """Cancel a task, or a list of them; see `AsyncResult.revoke`."""
        for each in task_id if isinstance(task_id, Iterable) and not isinstance(task_id, str) else [task_id]:
            AsyncResult(each).revoke(**options)

    def terminate(self, task_id: Any, **options: Any) -> None:
        self.revoke(task_id, terminate=True, **options)

    def ping(self, destination: Iterable[str] | None = None, **options: Any) -> list[dict[str, Any]]:
        return [{name: answer} for name, answer in (self.inspect(destination, **options).ping() or {}).items()]
