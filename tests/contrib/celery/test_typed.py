"""Celery tasks keep Celery's rules for values, and the Celery API can read typed tasks."""

from dataclasses import dataclass
from datetime import date, timedelta
from pathlib import Path
from uuid import uuid4

import pytest

from django_dhara.contrib.celery._checks import check_celery
from django_dhara.errors import PayloadError
from django_dhara.models import Task as Row
from django_dhara.models import Worker
from django_dhara.testing import run_all
from tests.app import typed
from tests.app.models import Parcel

pytestmark = pytest.mark.thorough


def test_a_value_that_celerys_json_can_hold_has_no_type_note(db, app):
    @app.task
    def echo(value: typed.Value) -> typed.Value:
        return value

    result = echo.delay([id_ := uuid4(), date(2026, 5, 1), typed.Level.LOW])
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


@dataclass
class Scan:
    file: Path
    pages: dict[int, tuple[int, int]]


SCAN = Scan(Path("in/a b.pdf"), {1: (2, 3)})
LIKE_A_TAG = {"__type__": "decimal", "__value__": "1"}


@pytest.mark.parametrize("is_eager", [False, True])
@pytest.mark.parametrize("value", [SCAN, {1}, {20: SCAN, 3: SCAN}, {date(2026, 5, 1): 1}, [SCAN, LIKE_A_TAG]], ids=str)
def test_annotated_values_pass_through_a_chain_and_a_retry(either_backend, app, echo, value, is_eager):
    app.conf.task_always_eager, calls = is_eager, []

    @app.task(bind=True)
    def store(self, before, scan: "Scan | list | dict", *, parcel: Parcel, last=False) -> "Scan | list | dict":
        calls.append(repr([before, scan, parcel]))
        return scan if last else self.retry(kwargs={"parcel": parcel, "last": True}, countdown=0)

    before, parcel = {"zebra": 1, "b": 2}, Parcel.objects.create()
    result = (echo.s(before) | store.s(value, parcel=parcel)).delay()
    run_all()
    assert result.get() == value
    assert calls == [repr([before, value, parcel])] * 2


@pytest.mark.parametrize("is_eager", [False, True])
@pytest.mark.parametrize(
    "value", [SCAN, SCAN.file, typed.Color.RED, [object()]], ids=lambda value: type(value).__name__
)
def test_a_value_without_an_annotation_is_refused(db, app, echo, value, is_eager):
    app.conf.task_always_eager = is_eager
    with pytest.raises(PayloadError, match=type(value).__name__.replace("list", "object")):
        echo.delay(value)


def test_a_choice_stays_plain_whatever_the_serializer_is(db, app):
    @app.task(serializer="pickle")
    def rate(level: typed.Level):
        return type(level).__name__

    result = rate.delay(typed.Level.LOW)
    run_all()
    assert result.get() == "int"


def test_the_task_of_a_tenant_takes_no_instance(db, app):
    @app.task(tenant_databases=None)
    def ship(parcel: Parcel): ...

    with pytest.raises(PayloadError, match="pass its id"):
        ship.delay(Parcel.objects.create())


def test_a_typed_result_reaches_the_next_step_and_a_beat_entry_takes_a_typed_argument(db, app):
    @app.task
    def copy(scan: Scan) -> Scan:
        return scan

    app.add_periodic_task(60, copy.s(SCAN))
    assert check_celery() == []
    result = (copy.s(SCAN) | copy.s()).delay()
    run_all()
    assert result.get() == SCAN


@pytest.mark.parametrize("removes", [False, True])
def test_a_retry_gets_a_typed_argument_as_the_run_has_left_it(db, app, removes):
    @app.task(bind=True)
    def work(self, pending):
        if self.request.retries:
            return sorted(pending)
        pending -= {1} if removes else set()
        raise self.retry(args=[pending], countdown=0)

    result = work.delay({1, 2})
    rows = {each.id for each in run_all()}
    assert (result.get(), len(rows)) == (([2], 2) if removes else ([1, 2], 1))
