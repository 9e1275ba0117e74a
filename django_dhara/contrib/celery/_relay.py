"""Sends Celery's worker signals and `task_revoked` in response to django_dhara's own signals."""

from __future__ import annotations

import os
import sys
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from django_dhara import signals as ours
from django_dhara.contrib.celery import _facts, _loading, _lookup, _options, _state, _status, bootsteps, signals
from django_dhara.states import EXPIRED
from django_dhara.telemetry import log_lines

if TYPE_CHECKING:
    from django_dhara.results import TaskResult


def install() -> None:
    ours.worker_started.connect(_on_worker_started)
    ours.worker_stopping.connect(_on_worker_stopping)
    ours.worker_stopped.connect(_on_worker_stopped)
    ours.child_started.connect(_on_process_started)
    ours.child_stopping.connect(_on_process_stopping)
    signals.task_revoked.on_connect = lambda: ours.task_canceled.connect(_on_task_canceled)


def _on_worker_started(worker: str, processes: int = 0, **named: Any) -> None:
    instance = _worker_instance(worker)
    signals.celeryd_init.send(worker, instance=instance, conf=instance.app.conf, options={})
    signals.worker_init.send(instance)
    signals.celeryd_after_setup.send(worker, instance=instance, conf=instance.app.conf)
    if not processes:
        _warn_about_time_limits()
        _on_process_started()
    _enable_sentry()
    signals.beat_init.send(instance)
    signals.worker_ready.send(instance)


def _warn_about_time_limits() -> None:
    """Warn that time limits are weaker on threads than in Celery's process pool, which can interrupt any function."""
    tasks, options = _state.declared.tasks.values(), ("time_limit", "soft_time_limit")
    if names := sorted({task.name for task in tasks if any(_options.get_option(task, each) for each in options)}):
        log_lines.CELERY_LIMITS_ON_THREADS.log(function=names[0], count=len(names))


def _enable_sentry() -> None:
    """Enable our Sentry integration, since projects rely on Sentry's SDK instrumenting Celery automatically.

    SDK versions that are too old for our integration still create an event from the log record of a DEAD task.
    """
    version = getattr(sys.modules.get("sentry_sdk"), "VERSION", "0.0")
    if _loading.is_used() and tuple(map(int, version.split(".")[:2])) >= (2, 20):
        from django_dhara.contrib.sentry import listener  # it imports the SDK

        listener.install()


def _on_worker_stopping(worker: str, **named: Any) -> None:
    signals.worker_shutting_down.send(worker, sig="SIGTERM", how="Warm", exitcode=0)


def _on_worker_stopped(worker: str, processes: int = 0, **named: Any) -> None:
    if not processes:
        _on_process_stopping()
    signals.worker_shutdown.send(_worker_instance(worker))


def _worker_instance(worker: str) -> SimpleNamespace:
    return SimpleNamespace(hostname=worker, app=_state.get_current_app())


def _on_process_started(**named: Any) -> None:
    for step in filter(is_supported_step, boot_steps()):
        step(None)
    signals.worker_process_init.send(None)


def boot_steps() -> list[Any]:
    return [step for app in _state.apps() for steps in app.steps.values() for step in steps]


def is_supported_step(step: Any) -> bool:
    """Whether workers run this boot step. They only run django-structlog's, which just connects signal receivers."""
    is_ours = isinstance(step, type) and issubclass(step, bootsteps.Step)
    return is_ours and step.__module__ == "django_structlog.celery.steps"


def _on_process_stopping(**named: Any) -> None:
    signals.worker_process_shutdown.send(None, pid=os.getpid(), exitcode=0)


def _on_task_canceled(task_result: TaskResult, **named: Any) -> None:
    task = _state.declared.tasks.get(task_result.task.module_path)
    if task is None:
        return
    stored = _lookup.get_backend().get_result(task_result.id)  # the result of a run lacks the metadata
    if stored.reason != _status.IGNORED_REASON:
        request = _facts.build_request(stored, _facts.get_metadata(stored))
        expired = stored.reason == EXPIRED
        terminated = stored.started_at is not None and not expired
        signals.task_revoked.send(task, request=request, terminated=terminated, signum=None, expired=expired)
