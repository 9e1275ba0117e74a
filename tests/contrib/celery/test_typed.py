"""Celery tasks keep Celery's rules for values, and the Celery API can read typed tasks."""

from datetime import date, timedelta
from uuid import uuid4

import pytest

from django_dhara.errors import PayloadError
from django_dhara.models import Task as Row
from django_dhara.models import Worker
from django_dhara.testing import run_all
from tests.app import typed
from tests.app.models import Parcel


def test_a_celery_task_does_not_use_type_notes(db, app):
    @app.task
    def echo(value: typed.Value) -> typed.Value:
        return value

    result = echo.delay([id_ := uuid4(), date(2026, 5, 1), typed.Level.LOW])
    for value in {1}, typed.Color.RED, Parcel.objects.create():
        with pytest.raises(PayloadError):
            echo.delay(value)
    run_all()
    assert repr(result.get()) == repr([id_, date(2026, 5, 1), 1])
    row = Row.objects.get()
    assert row.payload.keys() == {"args", "kwargs"}
    assert "result_type" not in str(row.metadata)


def test_async_result_reads_a_typed_task(db, app):
    parcel = Parcel.objects.create()
    id_ = typed.echo.enqueue(parcel).id
    run_all()
    assert (app.AsyncResult(id_).get(), app.AsyncResult(id_).args) == (parcel, [parcel])
    parcel.delete()
    assert app.AsyncResult(id_).state == "SUCCESS"


def keep_keys(function, payload):
    return {"args": sorted(payload), "kwargs": {}}


def test_inspect_shows_the_stored_form(db, app, settings):
    settings.DHARA = {"REDACT": f"{__name__}.keep_keys"}
    Worker.objects.create(name="w", pid=1, backend="default", host="h", version="1", concurrency=1, lease_seconds=600)
    typed.echo.using(run_after=timedelta(minutes=1)).enqueue(date(2026, 5, 1))
    assert app.control.inspect().scheduled()["w"][0]["request"]["args"] == ["2026-05-01"]
    assert app.control.inspect().scheduled(safe=True)["w"][0]["request"]["args"] == "['args', 'kwargs']"
