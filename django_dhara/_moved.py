"""Import paths of the first release whose modules have moved since. They keep working.

An old path gives the same module object as the new one. So what is patched or compared by the one holds for the other.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

#: Old path and new path, both below this package.
MOVED = {
    "admin.actions": "admin.task_list.actions",
    "admin.arrows": "admin.task_page.transitions",
    "admin.backlog": "admin.queue_pages.queue_data",
    "admin.breakdown": "admin.overview_page.tables",
    "admin.bulkchanges": "admin.task_list.bulk_changes",
    "admin.charts": "admin.drawing.charts",
    "admin.crew": "admin.worker_pages.worker_data",
    "admin.dead": "admin.dead_letters.grouping",
    "admin.graphs": "admin.overview_page.graphs",
    "admin.hints": "admin.task_list.hints",
    "admin.letters": "admin.dead_letters.pages",
    "admin.live": "admin.task_page.live",
    "admin.onetask": "admin.task_page.views",
    "admin.operations": "admin.task_list.operations",
    "admin.overview": "admin.overview_page.page",
    "admin.page": "admin.task_page.fields",
    "admin.profile": "admin.worker_pages.profile",
    "admin.pulse": "admin.queue_pages.history",
    "admin.queues": "admin.queue_pages.queue_admin",
    "admin.scene": "admin.task_page.task_data",
    "admin.sidebar": "admin.task_list.filters",
    "admin.spark": "admin.drawing.sparkline",
    "admin.story": "admin.task_page.timeline",
    "admin.tasklist": "admin.task_list.change_list",
    "admin.tasks": "admin.task_page.task_admin",
    "admin.traces": "admin.task_page.tracebacks",
    "admin.trees": "admin.task_page.json_tree",
    "admin.workers": "admin.worker_pages.worker_admin",
    "bulk": "operate.bulk",
    "events": "telemetry.log_lines",
    "execution": "run.execution",
    "fleet": "operate.fleet",
    "gate": "access.gate",
    "health": "worker.health",
    "hygiene": "run.isolation",
    "jsonb": "encoding.jsonb",
    "lifecycle.operator": "lifecycle.change",
    "lifecycle.reaper": "lifecycle.rescue",
    "lifecycle.runs": "lifecycle.settle",
    "log": "telemetry.log_receivers",
    "meter": "telemetry.counters",
    "news": "run.announcements",
    "operations": "operate.operations",
    "payload": "encoding.payload",
    "redaction": "access.redaction",
    "services": "worker.maintenance",
    "sql": "database.sql",
    "tokens": "access.tokens",
    "tracing": "telemetry.tracing",
    "wakeup": "database.notify",
    "words": "humanize",
    "worker.alarm": "worker.waker",
    "worker.child": "run.child",
    "worker.children": "run.children",
    "worker.clerk": "worker.settle_thread",
    "worker.contact": "worker.reconnect",
    "worker.ears": "worker.listening",
    "worker.executors": "run.executors",
    "worker.hand": "worker.claimed_runs",
    "worker.lanes": "worker.claim_scope",
    "worker.ledger": "worker.summary",
    "worker.orders": "worker.commands",
    "worker.pace": "worker.prefetch",
    "worker.portion": "worker.batch_size",
    "worker.presence": "worker.registration",
    "worker.pulse": "worker.heartbeat_file",
    "worker.session": "database.session",
    "worker.stacks": "run.stacks",
    "worker.voice": "worker.log_queue",
}
#: Names that have moved or were renamed: the old path with the old name, and where it is.
RENAMED: dict[str, dict[str, tuple[str, str]]] = {
    "admin.backlog": {"Backlog": ("admin.queue_pages.queue_data", "QueueData")},
    "admin.scene": {"Scene": ("admin.task_page.task_data", "TaskData")},
    "lifecycle": {
        "Haul": ("lifecycle", "Claimed"),
        "Order": ("lifecycle", "WorkerCommand"),
        "View": ("lifecycle", "ClaimView"),
    },
    "lifecycle.claim": {
        "Haul": ("lifecycle.claim", "Claimed"),
        "Order": ("lifecycle.claim", "WorkerCommand"),
        "View": ("lifecycle.claim", "ClaimView"),
    },
    "worker.alarm": {"Alarm": ("worker.waker", "Waker")},
    "worker.children": {
        "ChildError": ("run.child_process", "ChildError"),
        "Children": ("run.children", "ProcessExecutor"),
        "LEFTOVER_SECONDS": ("run.child_process", "LEFTOVER_SECONDS"),
        "LOOK_SECONDS": ("run.child_process", "LOOK_SECONDS"),
        "START_SECONDS": ("run.child_process", "START_SECONDS"),
        "TICK_SECONDS": ("run.child_process", "TICK_SECONDS"),
        "how_it_ended": ("run.child_process", "how_it_ended"),
    },
    "worker.clerk": {"Clerk": ("worker.settle_thread", "SettleThread")},
    "worker.contact": {"Contact": ("worker.reconnect", "Connector")},
    "worker.ears": {"Ears": ("worker.listening", "ListeningSession")},
    "worker.executors": {
        "Crew": ("run.executors", "PlainExecutor"),
        "EventLoop": ("run.executors", "AsyncExecutor"),
        "Herald": ("run.signal_thread", "SignalThread"),
        "Threads": ("run.executors", "ThreadExecutor"),
        "Waiting": ("run.executors", "Executor"),
    },
    "worker.hand": {
        "Demand": ("worker.prefetch", "Demand"),
        "Hand": ("worker.claimed_runs", "ClaimedRuns"),
        "Load": ("worker.prefetch", "Load"),
        "UNKNOWN_SECONDS": ("worker.unknown_functions", "UNKNOWN_SECONDS"),
    },
    "worker.lanes": {"Lanes": ("worker.claim_scope", "ClaimScope")},
    "worker.ledger": {"Glance": ("worker.summary", "WorkerState"), "Ledger": ("worker.summary", "Summary")},
    "worker.orders": {"Orders": ("worker.commands", "Commands")},
    "worker.pace": {"Mix": ("worker.prefetch", "KindShare"), "Pace": ("worker.prefetch", "Prefetch")},
    "worker.portion": {"Portion": ("worker.batch_size", "BatchSize")},
    "worker.presence": {"Presence": ("worker.registration", "Registration")},
    "worker.pulse": {"Pulse": ("worker.heartbeat_file", "HeartbeatFile")},
}
_PACKAGE = __package__
_RELEASED = {f"{_PACKAGE}.{new}": f"{_PACKAGE}.{old}" for old, new in MOVED.items()}


def released_name(module: str) -> str:
    """The path of a module in the first release. Fingerprints of errors are made of it, and are stored."""
    return _RELEASED.get(module, module)


class Finder(MetaPathFinder, Loader):
    """Finds a module by its old path."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if self._short(name) in MOVED else None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = import_module(f"{_PACKAGE}.{MOVED[self._short(spec.name)]}")
        spec.loader_state = module.__spec__  # importlib is about to replace it
        return module

    def exec_module(self, module: ModuleType) -> None:
        """It has run; add the names that it had."""
        assert module.__spec__ is not None
        old, module.__spec__ = self._short(module.__spec__.name), module.__spec__.loader_state
        for name in RENAMED.get(old, {}):
            setattr(module, name, _renamed(old, name))

    @staticmethod
    def _short(name: str) -> str:
        return name.removeprefix(f"{_PACKAGE}.")


def _renamed(module: str, name: str) -> Any:
    place, new = RENAMED[module][name]
    return getattr(import_module(f"{_PACKAGE}.{place}"), new)


def renamed_names(module: str) -> Callable[[str], Any]:
    """The `__getattr__` of a module that has not moved, and some of whose names have changed."""

    def get(name: str) -> Any:
        if name not in RENAMED[module.removeprefix(f"{_PACKAGE}.")]:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return _renamed(module.removeprefix(f"{_PACKAGE}."), name)

    return get


def install() -> None:
    """Once for a process, when the package is imported."""
    if not any(type(finder).__qualname__ == Finder.__qualname__ for finder in sys.meta_path):
        sys.meta_path.append(Finder())
