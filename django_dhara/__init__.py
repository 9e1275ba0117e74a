"""A distributed task queue for Django: PostgreSQL is the only queue and the only source of truth."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from django_dhara import _moved

if TYPE_CHECKING:
    from django_dhara import limits, schedules
    from django_dhara.commands import command
    from django_dhara.errors import Cancel, Discard, Retry, Snooze
    from django_dhara.events.topics import Topic, on, publish
    from django_dhara.flows import Flow, batch, chain
    from django_dhara.limits import Limit, Rate
    from django_dhara.operate.tasks import cancel, pause, resume, revive, run_now, skip_sleep
    from django_dhara.progress import progress_url
    from django_dhara.results import TaskResult
    from django_dhara.run.context import Context
    from django_dhara.schedules.options import cron, every
    from django_dhara.steps.messages import asend, send
    from django_dhara.tasks import Call, Task, task
    from django_dhara.tasks.calls import enqueue_many
    from django_dhara.unique import Unique

__all__ = [
    "Call",
    "Cancel",
    "Context",
    "Discard",
    "Flow",
    "Limit",
    "Rate",
    "Retry",
    "Snooze",
    "Task",
    "TaskResult",
    "Topic",
    "Unique",
    "asend",
    "batch",
    "cancel",
    "chain",
    "command",
    "cron",
    "enqueue_many",
    "every",
    "limits",
    "on",
    "pause",
    "progress_url",
    "publish",
    "resume",
    "revive",
    "run_now",
    "schedules",
    "send",
    "skip_sleep",
    "task",
]

__version__ = "0.1.0"

#: Maps each public name to its module. The names are imported on first use. pytest imports this package to load its
#: plugin, so importing them eagerly would make every pytest run import Django.
_MODULES = {
    **dict.fromkeys(("Cancel", "Discard", "Retry", "Snooze"), "errors"),
    **dict.fromkeys(("Flow", "batch", "chain"), "flows"),
    **dict.fromkeys(("Limit", "Rate"), "limits"),
    **dict.fromkeys(("cancel", "pause", "resume", "revive", "run_now", "skip_sleep"), "operate.tasks"),
    **dict.fromkeys(("cron", "every"), "schedules"),
    **dict.fromkeys(("Call", "Task", "task"), "tasks"),
    **dict.fromkeys(("Topic", "on", "publish"), "events"),
    **dict.fromkeys(("asend", "send"), "steps.messages"),
    "Context": "run.context",
    "TaskResult": "results",
    "Unique": "unique",
    "command": "commands",
    "enqueue_many": "tasks.calls",
    "progress_url": "progress",
}


_moved.install()


def _import_name(name: str) -> Any:
    if name in _moved.MOVED or name in _moved.REPLACED:
        return import_module(f"{__name__}.{name}")
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = globals()[name] = getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
    return value


if not TYPE_CHECKING:  # hidden from type checkers, so that they still report unknown names
    __getattr__ = _import_name
