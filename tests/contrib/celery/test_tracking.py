"""A project that tracks its tasks with signals sees each task that runs, once, and how it has ended."""

import pytest

from django_dhara.contrib.celery import _status, chord, signals
from django_dhara.testing import run_all
from tests.app.models import Parcel


@pytest.fixture
def heard(either_backend):
    """The names of the signals, by task id."""
    heard = {}

    def record(signal, task_id=None, headers=None, **named):
        heard.setdefault(task_id or headers["id"], []).append(signal.name.replace("task_", ""))

    for signal in signals.before_task_publish, signals.after_task_publish, signals.task_prerun, signals.task_failure:
        signal.connect(record)
    return heard


STARTED = ["before_publish", "after_publish", "prerun"]


def test_only_the_steps_that_run_are_published(heard, echo, fail):
    result = (echo.s() | fail.s().set(link=echo.s()) | echo.s()).delay()
    assert [*heard] == [result.parent.parent.id]
    run_all()
    assert heard == {result.parent.parent.id: STARTED, result.parent.id: [*STARTED, "failure"]}


def test_later_steps_keep_the_headers_of_the_callers_context(app, echo, either_backend):
    context = {"request": "r1", "lang": "de"}
    signals.before_task_publish.connect(lambda headers, **named: headers.update(context, tries=headers["retries"]))
    look = app.task(bind=True)(lambda self, before: self.request.headers)
    result = (echo.s().set(headers={"own": 1}) | chord([echo.s(), echo.s()], look.s())).delay()
    context.update(request=None, worker="w1")
    run_all()
    assert result.get() == {"request": "r1", "lang": "de", "tries": 0, "worker": "w1"}


def test_a_task_that_cannot_get_its_arguments_has_failed(app, heard):
    @app.task
    def ship(parcel: Parcel): ...

    result = ship.delay(parcel := Parcel.objects.create())
    parcel.delete()
    run_all()
    assert heard == {result.id: ["before_publish", "after_publish", "failure"]}


@pytest.mark.parametrize("error", _status.WORKER_ERRORS)
def test_a_workers_error_that_the_function_raises_is_reported_once(app, heard, error):
    @app.task
    def pass_on():
        raise error("of another task")

    result = pass_on.delay()
    run_all()
    assert heard == {result.id: [*STARTED, "failure"]}
