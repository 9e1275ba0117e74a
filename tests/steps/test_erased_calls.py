"""No step keeps the result of a task with `erase=True` after that task has been erased."""

import pytest

from django_dhara import send, task
from django_dhara.models import Task
from django_dhara.testing import run_all
from tests.support.api import rows


@task(erase=True)
def decrypt(value):
    return value and {"text": value[::-1]}


@task(takes_context=True)
def caller(context, value, ignore_result=False):
    results = context.run("secret", [decrypt.bind(value)], ignore_result=ignore_result)
    context.receive("go on")
    return results == [{"text": "2retnuh"}]


@pytest.mark.parametrize("backend", ["db", "dhara_manual"])
@pytest.mark.parametrize(
    ("call", "is_needed"),
    [
        (caller.bind("hunter2"), True),
        (caller.bind(None), False),
        (caller.bind("hunter2", ignore_result=True), False),
        (caller.using(erase=True).bind("hunter2"), False),
    ],
    ids=["result", "none", "ignored", "erased caller"],
)
def test_a_called_task_is_erased_once_no_replay_needs_it(request, backend, call, is_needed):
    request.getfixturevalue(backend)
    result = call.task.enqueue(*call.args, **call.kwargs)
    called = next(each for each in run_all() if each.id != result.id)
    assert decrypt.get_result(called.id).erased is not is_needed
    send(result, "go on", None)
    run_all()
    result.refresh()
    assert (result.state, result.warnings, decrypt.get_result(called.id).erased) == ("COMPLETED", (), True)
    assert not is_needed or result.return_value is True
    assert backend != "db" or "2retnuh" not in str(rows())


def test_a_caller_stops_if_the_called_task_is_gone(db):
    result = caller.enqueue("hunter2")
    run_all()
    Task.objects.exclude(pk=result.id)._raw_delete("default")
    send(result, "go on", None)
    run_all(raise_errors=False)
    result.refresh()
    assert (result.state, "the step has no copy" in result.errors[0].traceback) == ("DEAD", True)
