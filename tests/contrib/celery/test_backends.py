"""Celery tasks in a backend other than the default one."""

import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from django_dhara import cancel
from django_dhara.contrib.celery import signals
from django_dhara.contrib.celery._checks import check_celery
from django_dhara.models import Task as Row
from django_dhara.testing import run_all
from tests.app.models import Parcel
from tests.support.shards import shard_schemas, shards  # noqa: F401

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("shards")]


@dataclass
class Label:
    file: Path


@pytest.mark.parametrize("is_shard", [False, True])
def test_typed_arguments_expected_errors_and_signals_work_in_another_database(app, settings, echo, is_shard):
    settings.CELERY_DHARA_BACKEND = "eu"
    if not is_shard:
        settings.TASKS = {"default": settings.TASKS["home"], "eu": settings.TASKS["eu"]}
    calls, published, failed = [], [], []
    signals.after_task_publish.connect(lambda headers, **named: published.append(headers["id"]))
    signals.task_failure.connect(lambda task_id, **named: failed.append(task_id))

    @app.task(throws=(KeyError,))
    def ship(label: Label, folder: Path, parcel: Parcel):
        calls.append((label, folder, parcel))
        raise KeyError

    parcel, deleted = (Parcel.objects.using("db_eu").create() for _ in range(2))
    arguments = Label(Path("a.pdf")), Path("out")
    step, lost = (echo.s() | ship.si(*arguments, parcel)).delay(), ship.delay(*arguments, deleted)
    deleted.delete()
    run_all(backend="eu", raise_errors=False)
    assert calls == [(*arguments, parcel)]
    assert (published, sorted(failed)) == ([step.parent.id, lost.id, step.id], sorted([step.id, lost.id]))
    assert [str(row.id) for row in Row.objects.using("db_eu").dead_letters()] == [lost.id]


def test_a_sharded_backend_is_refused(echo):
    assert "CELERY_DHARA_BACKEND" in str(check_celery())


def test_a_task_that_was_left_in_another_backend_announces_its_end(app, settings):
    settings.CELERY_DHARA_BACKEND, heard = "eu", []
    for signal in signals.task_revoked, signals.task_failure:
        signal.connect(lambda signal, **named: heard.append(signal.name))
    leave = app.task(lambda: sys.exit(1)).native.using(backend="us")
    cancel(leave.enqueue())
    leave.enqueue()
    run_all(backend="us", raise_errors=False)
    assert heard == ["task_revoked", "task_failure"]
