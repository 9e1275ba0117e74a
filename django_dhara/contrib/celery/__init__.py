"""Celery's API on top of django_dhara: replace `from celery` with `from django_dhara.contrib.celery`.

The public modules are named after Celery's modules. The private modules translate between the two APIs, and a call
passes through them in this order:

    Task.apply_async -> _sending -> [task row] -> _native -> _running -> [task row] -> _lookup -> AsyncResult

Projects import this package while their settings load, so importing it must not read a setting or load a model.
"""

from django_dhara.contrib.celery import (
    _checks,
    _imports,
    _loading,
    _relay,
    _state,
    exceptions,
    result,
    schedules,
    signals,
    states,
)
from django_dhara.contrib.celery._stand_in import adopt_shared_tasks, stand_in_for_celery
from django_dhara.contrib.celery._state import current_app, current_task
from django_dhara.contrib.celery.app import Celery, shared_task
from django_dhara.contrib.celery.app.task import Task
from django_dhara.contrib.celery.canvas import (
    Signature,
    chain,
    chord,
    chunks,
    group,
    maybe_signature,
    signature,
    subtask,
    xmap,
    xstarmap,
)
from django_dhara.contrib.celery.utils import uuid

__all__ = [
    "Celery",
    "Signature",
    "Task",
    "adopt_shared_tasks",
    "chain",
    "chord",
    "chunks",
    "current_app",
    "current_task",
    "exceptions",
    "group",
    "maybe_signature",
    "result",
    "schedules",
    "shared_task",
    "signals",
    "signature",
    "stand_in_for_celery",
    "states",
    "subtask",
    "uuid",
    "xmap",
    "xstarmap",
]

_state.app_class = Celery
_loading.install()
_relay.install()
_checks.install()
_imports.install()
