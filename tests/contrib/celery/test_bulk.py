"""Large flows and their results take as few statements as small ones, and store what single calls would."""

from unittest import mock

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_dhara import Unique
from django_dhara.contrib.celery import Task, chain, chord, group, signals
from django_dhara.contrib.celery._batch import Batch
from django_dhara.contrib.celery.result import AsyncResult
from django_dhara.models import Task as Row
from django_dhara.testing import run_all

pytestmark = pytest.mark.django_db

FLOWS = {
    "group": lambda echo, numbers: group(map(echo.s, numbers)),
    "chord": lambda echo, numbers: chord(map(echo.s, numbers), echo.s()),
    "chain": lambda echo, numbers: chain(map(echo.si, numbers)),
    "chains": lambda echo, numbers: group(echo.s(n) | echo.s() for n in numbers),
    "chunks": lambda echo, numbers: echo.chunks(zip(numbers, strict=True), 1),
    "ids": lambda echo, numbers: group(echo.s(n).set(task_id=f"{n} of {numbers}") for n in numbers),
    "links": lambda echo, numbers: group(echo.s(n).set(link=echo.s(), link_error=echo.s()) for n in numbers),
}


def count_statements(function):
    with CaptureQueriesContext(connection) as queries:
        function()
    return len(queries)


def completed_group(echo, size):
    result = group(map(echo.s, range(size))).delay()
    Row.objects.update(state="COMPLETED", result=7, finished_at=Row.objects.first().enqueued_at)
    return result


@pytest.mark.parametrize("has_receiver", [False, True])
@pytest.mark.parametrize("name", FLOWS)
def test_the_statements_of_a_flow_do_not_grow_with_its_tasks(echo, name, has_receiver):
    if has_receiver:
        signals.before_task_publish.connect(lambda headers, **named: headers.update(user=1))
    small, large = (count_statements(FLOWS[name](echo, range(size)).delay) for size in (12, 36))
    assert small == large


@pytest.mark.parametrize("method", ["get", "ready", "successful", "failed", "completed_count", "revoke", "forget"])
def test_the_statements_of_a_group_result_do_not_grow_with_its_members(echo, method):
    small, large = (count_statements(getattr(completed_group(echo, size), method)) for size in (12, 36))
    assert small == large
    assert Row.objects.count() == (0 if method == "forget" else 48)


def test_members_are_read_again_after_a_wait(echo):
    result = group(map(echo.s, range(12))).delay()
    with mock.patch("django_dhara.contrib.celery.result._wait_for_change", side_effect=lambda *_: run_all()) as wait:
        assert result.get() == [*range(12)]
    assert wait.call_count == 1


@pytest.mark.parametrize("routes", [None, lambda name, args, *more, **named: {"queue": f"q{len(args)}"}])
def test_a_group_stores_the_same_rows_as_single_calls(app, settings, routes):
    settings.CELERY_TASK_ROUTES = routes
    take = app.task(name="take")(lambda *args, **kwargs: None)
    members = [take.s({"bb": 1, "a": 2}), take.s(), take.s(z=1, y=2), take.si(1), take.si(1, 2)]
    members += [take.s().set(headers={"flag": flag}, priority=3) for flag in (1, True, True)]
    flow = take.s().set(task_id="first") | group(members, task_id="all")

    def stored_rows():
        flow.delay()
        rows = Row.objects.order_by("id").values_list("payload", "metadata", "queue", "priority", "state")
        text = repr([*rows]).replace(str(Row.objects.earliest("id").id), "")
        Row.objects.all().delete()
        return text

    with mock.patch.object(Batch, "accepts", return_value=False):
        expected = stored_rows()
    assert stored_rows() == expected


@pytest.mark.parametrize("place", ["apply_async", "send_task", "after_task_publish"])
def test_overrides_and_receivers_find_the_rows_of_a_flow(app, echo, place):
    counts = []

    def counting(method):
        return lambda *args, **options: (method(*args, **options), counts.append(Row.objects.count()))[0]

    base = type("Counting", (Task,), {"apply_async": counting(Task.apply_async)} if place == "apply_async" else {})
    other = app.task(name="other", base=base)(lambda: None)
    if place == "send_task":
        app.send_task = counting(app.send_task)
    if place == "after_task_publish":
        signals.after_task_publish.connect(counting(lambda **named: None), sender="other")
    group(other.s(), echo.s(), other.s()).delay()
    assert counts == ([1, 2, 3] if place == "send_task" else [1, 3])


def test_a_later_step_waits_for_the_task_that_already_has_the_id(echo):
    echo.apply_async([1], task_id="one")
    with pytest.warns(UserWarning, match="already waiting"):
        result = chord([echo.s(1).set(task_id="one"), echo.s(2)], echo.s()).delay()
    assert len(run_all()) == 3
    assert (result.get(), AsyncResult("one").get()) == ([1, 2], 1)


def test_equal_unique_members_share_a_task(app):
    once = app.task(name="once", dhara={"unique": Unique("value")})(lambda value: value)
    waiting = once.apply_async([1], priority=5)
    result = group(once.s(1), once.s(2), once.s(2)).delay()
    assert (result[0].id, result[1].id) == (waiting.id, result[2].id)
    assert Row.objects.get(id=result[1].id).priority == 0


def test_a_member_that_has_ended_during_a_callback_does_not_time_out(echo):
    result = group(map(echo.s, range(3))).delay()
    Row.objects.filter(id=result[0].id).update(state="COMPLETED", result=0, finished_at=Row.objects.first().enqueued_at)
    assert result.get(timeout=0, callback=lambda *arguments: run_all()) == [0, 1, 2]
