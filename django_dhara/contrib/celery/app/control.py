"""Implements `app.control` by reading and updating database rows instead of sending messages to workers."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable
from datetime import timedelta
from fnmatch import translate
from functools import cache
from types import SimpleNamespace
from typing import Any, Never

from django.db.models import Q
from django.db.models.functions import Now

from django_dhara.access import redaction
from django_dhara.contrib.celery import _arguments, _lookup, _options, _state
from django_dhara.contrib.celery._blocking import blocking
from django_dhara.contrib.celery._unmapped import missing_attribute, unsupported_stub
from django_dhara.contrib.celery.app.settings import SUPPORTED_SETTINGS
from django_dhara.contrib.celery.result import revoke_all
from django_dhara.contrib.celery.utils.functional import maybe_list
from django_dhara.encoding import private
from django_dhara.encoding.payload import without_types
from django_dhara.states import EXPIRED, State
from django_dhara.tasks import registry

#: A dict that maps each worker's name to its reply, or None if there are no workers.
Replies = dict[str, Any] | None
#: The maximum number of entries that `scheduled()` and `revoked()` return.
MAX_SCHEDULED = 10_000
#: `revoked()` lists the tasks revoked within this period. Celery's workers remember revoked ids for just as long.
REVOKED_PERIOD = timedelta(hours=3)
#: Shown instead of a value that may be secret.
HIDDEN = "********"
#: `conf()` shows the values of these settings only. Other settings, such as the broker URL and the arguments of beat
#: entries, may contain passwords.
_SHOWN_SETTINGS = {name for name in SUPPORTED_SETTINGS if not name.endswith("_url")} - {"beat_schedule", "task_routes"}


class Inspect:
    """Reports on the workers that have a recent heartbeat.

    Args:
        destination: the names of the workers. Default: all.
        limit: the maximum number of workers to include.
        callback: called with each worker's reply.
        pattern: a glob that worker names must match, or a regular expression if `matcher="pcre"`.
    """

    __getattr__ = missing_attribute

    def __init__(
        self,
        destination: str | Iterable[str] | None = None,
        timeout: float = 1,
        limit: int | None = None,
        app: Any = None,
        *,
        callback: Callable[[dict[str, Any]], object] | None = None,
        connection: Any = None,
        pattern: str | None = None,
        matcher: str | None = None,
    ) -> None:
        if matcher not in (None, "glob", "pcre"):
            raise ValueError(f"matcher must be 'glob' or 'pcre', not {matcher!r}.")
        self.destination, self.timeout, self.limit, self.callback = destination, timeout, limit, callback
        self.pattern, self.matcher, self.app = pattern, matcher, app or _state.current_app

    def ping(self, destination: str | Iterable[str] | None = None) -> Replies:
        self.destination = destination or self.destination
        return self._collect_replies(lambda worker: {"ok": "pong"})

    def stats(self) -> Replies:
        return self._collect_replies(_worker_stats)

    def report(self) -> Replies:
        return self._collect_replies(lambda worker: {"ok": _worker_report(worker)})

    def conf(self, with_defaults: bool = False) -> Replies:
        """Return this process's settings. Values that may contain a secret are hidden."""
        conf = self.app.conf
        names = sorted(conf if with_defaults else conf.given())
        values = {name: conf.get(name) if name in _SHOWN_SETTINGS else HIDDEN for name in names}
        return self._collect_replies(lambda worker: _Conf(values, worker_concurrency=worker.concurrency))

    def registered(self, *taskinfoitems: str) -> Replies:
        """List the tasks registered in this process, each with the values of the requested attributes."""
        return self._collect_replies(
            lambda worker: [_format_task_info(name, taskinfoitems) for name in registry.paths()]
        )

    registered_tasks = registered

    def active_queues(self) -> Replies:
        return self._collect_replies(_worker_queues)

    def active(self, safe: bool | None = None) -> Replies:
        """List the running tasks. With `safe`, their arguments are converted to text and redacted as in the admin."""
        return self._collect_replies(lambda worker: _claimed_tasks(worker, safe, have_started=True))

    def reserved(self, safe: bool | None = None) -> Replies:
        """List the tasks that each worker has prefetched."""
        return self._collect_replies(lambda worker: _claimed_tasks(worker, safe, have_started=False))

    def scheduled(self, safe: bool | None = None) -> Replies:
        """List the tasks that are not due yet. They belong to no worker, so all are listed under the first worker."""
        return self._collect_replies(lambda worker: _scheduled_tasks(worker, safe) if worker.is_first else [])

    def query_task(self, *ids: Any) -> Replies:
        """Look up active, reserved or scheduled tasks by id. Pass the ids as separate arguments or as one list."""
        task_ids = [str(id_) for argument in ids for id_ in maybe_list(argument) or ()]
        get_row_ids = cache(lambda: _map_row_ids(task_ids))
        return self._collect_replies(lambda worker: _query_tasks(worker, get_row_ids()))

    def revoked(self) -> Replies:
        """List the ids of recently revoked or expired tasks, newest first. The list is the same for every worker."""
        get_ids = cache(_revoked_ids)
        return self._collect_replies(lambda worker: get_ids())

    @blocking
    def _collect_replies(self, build_reply: Callable[[Any], Any]) -> Replies:
        replies = {worker.name: build_reply(worker) for worker in self._workers()}
        if self.callback:
            for name, reply in replies.items():
                self.callback({name: reply})
        return replies or None

    def _workers(self) -> list[Any]:
        if not _lookup.uses_database():
            return []
        from django_dhara.operate import fleet

        backend, live_statuses = _lookup.get_backend(), (fleet.Status.ALIVE, fleet.Status.DRAINING)
        queryset = fleet.workers(backend.settings.database).filter(backend=backend.alias, status__in=live_statuses)
        queryset = queryset.filter(name__in=maybe_list(self.destination)) if self.destination else queryset
        pattern = self.pattern if self.matcher == "pcre" else translate(self.pattern or "*")
        workers = [worker for worker in queryset.order_by("name") if re.match(pattern or "", worker.name)][: self.limit]
        for worker in workers:
            worker.is_first = worker is workers[0]
        return workers


class _Stats(dict[str, Any]):
    def __missing__(self, key: str) -> Never:
        raise KeyError(
            f"stats() has no key {key!r}. The available keys are {', '.join(self)}. "
            "For other statistics, use `manage.py dhara_stats`, the admin or dhara_worker --metrics-port."
        )


class _Conf(dict[str, Any]):
    def __missing__(self, key: str) -> Never:
        raise KeyError(
            f"conf() has no key {key!r}. It only lists the settings that the project has set. Pass with_defaults=True "
            "to include the other supported settings. Workers read all other options from TASKS and the command line."
        )


def _worker_stats(worker: Any) -> dict[str, Any]:
    uptime = int((worker.now - worker.started_at).total_seconds())
    return _Stats(pid=worker.pid, uptime=uptime, pool=_Stats({"max-concurrency": worker.concurrency}))


def _worker_report(worker: Any) -> str:
    queues = ", ".join(queue["name"] for queue in _worker_queues(worker))
    return (
        f"software -> django_dhara:{worker.version}\n"
        f"worker -> host:{worker.host} pid:{worker.pid} concurrency:{worker.concurrency} queues:{queues}\n"
    )


def _format_task_info(name: str, attributes: Iterable[str]) -> str:
    task = _state.declared.tasks.get(name) or SimpleNamespace(name=name)
    values = {attribute: getattr(task, attribute, None) for attribute in attributes if not attribute.startswith("_")}
    text = " ".join(f"{attribute}={value}" for attribute, value in values.items() if value is not None)
    return f"{name} [{text}]" if text else name


def _worker_queues(worker: Any) -> list[dict[str, str]]:
    """List a worker's queues.

    The "default" queue is also listed as "celery", because health checks expect the queue names from the Celery
    settings.
    """
    conf = _state.get_current_app().conf
    configured = {getattr(queue, "name", queue) for queue in (conf.task_default_queue, *(conf.task_queues or ()))}
    all_queues = registry.queues(worker.backend) | {"default" if name == "celery" else name for name in configured}
    names = {*(worker.queues or all_queues)} - {*worker.exclude_queues}
    if "default" in names and "celery" in configured:
        names.add("celery")
    return [{"name": name, "routing_key": name} for name in sorted(names)]


def _claimed_tasks(worker: Any, safe: bool | None, *, have_started: bool) -> list[dict[str, Any]]:
    rows = _lookup.task_queryset().owned_by(worker.id).filter(attempted_at__isnull=not have_started)
    return [_describe_task(row, worker, safe) for row in rows]


def _scheduled_tasks(worker: Any, safe: bool | None) -> list[dict[str, Any]]:
    rows = _lookup.task_queryset().scheduled().filter(backend=worker.backend)
    # Use two separate queries, so that each can use its own index.
    scheduled = [*rows.trusted()[:MAX_SCHEDULED], *rows.suspects()[:MAX_SCHEDULED]][:MAX_SCHEDULED]
    return [
        {"eta": row.run_at.isoformat(), "priority": _get_priority(row), "request": _describe_task(row, worker, safe)}
        for row in scheduled
    ]


def _map_row_ids(ids: Iterable[str]) -> dict[str, str]:
    """Map row ids to the given Celery ids. For a task that was replaced, use the rows of its replacements."""
    results = {id_: result for id_ in ids if (result := _lookup.find(id_))}
    successors = {id_: _lookup.iter_successors(result, skip_pruned=True) for id_, result in results.items()}
    return {str(row.id): id_ for id_, rows in successors.items() for row in rows}


def _query_tasks(worker: Any, ids: dict[str, str]) -> dict[str, list[Any]]:
    rows = _lookup.task_queryset().filter(id__in=list(ids))
    rows_by_state = {
        "active": rows.owned_by(worker.id).filter(attempted_at__isnull=False),
        "reserved": rows.owned_by(worker.id).filter(attempted_at=None),
        "scheduled": rows.scheduled() if worker.is_first else (),
    }
    return {
        ids[str(row.id)]: [state, _describe_task(row, worker)]
        for state in rows_by_state
        for row in rows_by_state[state]
    }


def _revoked_ids() -> list[str]:
    """Return the ids of revoked tasks, including those that are still running after `revoke(terminate=True)`."""
    rows = _lookup.task_queryset().filter(backend=_lookup.get_backend().alias).only("id", "metadata")
    stopping_tasks = rows.running().filter(cancel_requested_at__isnull=False)
    canceled_tasks = rows.filter(state=State.CANCELED, finished_at__gt=Now() - REVOKED_PERIOD).order_by("-finished_at")
    canceled_tasks = canceled_tasks.filter(Q(reason__isnull=True) | Q(reason=EXPIRED))
    return list(dict.fromkeys(map(_get_celery_id, [*stopping_tasks, *canceled_tasks[:MAX_SCHEDULED]])))[:MAX_SCHEDULED]


def _get_celery_id(row: Any) -> str:
    return str((row.metadata or {}).get("celery", {}).get("id", row.id))


def _get_priority(row: Any) -> int:
    task = _state.declared.tasks.get(row.function)
    return int(row.priority) * (_options.priority_sign(task) if task else 1)


def _describe_task(row: Any, worker: Any, safe: bool | None = False) -> dict[str, Any]:
    args, kwargs = _redact_arguments(row) if safe else _decode_arguments(row)
    is_running = row.state == State.RUNNING and row.attempted_at is not None
    priority = _get_priority(row)
    return {
        "id": _get_celery_id(row),
        "name": row.function,
        "type": row.function,
        "args": args,
        "kwargs": kwargs,
        "hostname": worker.name,
        "time_start": row.attempted_at and row.attempted_at.timestamp(),
        "acknowledged": is_running,
        "delivery_info": {"exchange": "", "routing_key": row.queue, "priority": priority, "redelivered": row.lost > 0},
        "worker_pid": worker.pid if is_running else None,
    }


def _decode_arguments(row: Any) -> tuple[Any, Any]:
    args = _arguments.with_input(row.id, row.payload["args"], has_started=row.state == State.RUNNING)
    return _arguments.decode(args, row.payload["kwargs"], row.metadata)


def _redact_arguments(row: Any) -> tuple[str, str]:
    text = json.dumps({key: value for key, value in without_types(row.payload).items() if key != private.KEY})
    payload = json.loads(redaction.redact_arguments(row.function, text).text or "{}")
    return repr(payload.get("args", HIDDEN)), repr(payload.get("kwargs", HIDDEN))


class Control:
    """Revokes tasks and inspects workers."""

    inspect = Inspect
    broadcast, purge = unsupported_stub("broadcast"), unsupported_stub("purge")
    rate_limit = unsupported_stub("rate_limit")
    add_consumer, cancel_consumer = unsupported_stub("add_consumer"), unsupported_stub("cancel_consumer")
    __getattr__ = missing_attribute

    def __init__(self, app: Any = None) -> None:
        self.app = app

    def revoke(
        self, task_id: Any, destination: Any = None, terminate: bool = False, signal: Any = None, **options: Any
    ) -> None:
        """Cancel a task, or a list of them; see `AsyncResult.revoke`."""
        is_list = isinstance(task_id, Iterable) and not isinstance(task_id, str | bytes)
        revoke_all([*task_id] if is_list else [task_id], terminate=terminate)

    def terminate(self, task_id: Any, destination: Any = None, signal: Any = None, **options: Any) -> None:
        self.revoke(task_id, terminate=True, **options)

    def ping(
        self, destination: Iterable[str] | None = None, timeout: float = 1, **options: Any
    ) -> list[dict[str, Any]]:
        replies = self.inspect(destination, timeout, **options).ping() or {}
        return [{name: reply} for name, reply in replies.items()]
