"""A result that could not be stored is never passed on as None."""

import pytest
from asgiref.sync import async_to_sync

from django_dhara import lifecycle
from django_dhara.compat import task_finished
from django_dhara.errors import ResultMissing
from django_dhara.tasks import registry
from django_dhara.testing import run_all, run_one
from tests.app.steps import echo, give, give_atomically, report, use_result
from tests.support.flows import claim, here, now
from tests.support.rows import WORKER, an_ending

pytestmark = [pytest.mark.thorough, pytest.mark.oldest, pytest.mark.django_db]

CAUSES = {"fraction": r"result\.total.*Fraction", "large": "exceeds the limit of"}


@pytest.fixture(params=["django_dhara.backend.DharaBackend", "ManualBackend", "InlineBackend"])
def any_backend(request, settings):
    if "." not in request.param:
        settings.TASKS = {"default": {"BACKEND": f"django_dhara.testing.{request.param}"}}


@pytest.mark.quick
@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("what", CAUSES)
def test_reading_a_missing_result_raises_an_error_with_the_cause(any_backend, what, atomic):
    given = (give_atomically if atomic else give).enqueue(what)
    run_all()
    assert (now(given).state, given.attempts) == ("COMPLETED", 1)
    for read in (lambda: given.return_value, given.wait, async_to_sync(given.await_result)):
        with pytest.raises(ResultMissing, match=f"{given.id}.*{CAUSES[what]}"):
            read()


@pytest.mark.quick
def test_a_missing_result_fails_tasks_that_use_it_but_not_those_that_only_wait(any_backend):
    given = give.enqueue("fraction")
    taker, waiter = echo.enqueue(given), echo.using(after=given).enqueue("ran")
    reader = report.using(when="ended").enqueue(given)
    run_all(raise_errors=False)
    assert (now(taker).state, taker.attempts, waiter.wait(), reader.wait()) == ("DEAD", 1, "ran", ["COMPLETED", []])
    assert "Fraction" in taker.errors[0].traceback.splitlines()[-1]


def test_a_follower_that_reads_a_missing_result_gets_an_error(monkeypatch):
    monkeypatch.setitem(registry.followers, (give.module_path, "COMPLETED"), {use_result.module_path: use_result})
    give.enqueue("fraction")
    assert run_all(raise_errors=False)[1].errors[0].exception_class_path == "django_dhara.errors.ResultMissing"


def test_a_signal_receiver_that_reads_a_missing_result_gets_an_error():
    heard = []
    task_finished.connect(receiver := lambda task_result, **named: heard.append(task_result))
    give.enqueue("fraction")
    run_all()
    task_finished.disconnect(receiver)
    with pytest.raises(ResultMissing):
        _ = heard[0].return_value


def test_none_does_not_count_as_missing(any_backend):
    given = give.enqueue("none")
    run_all()
    assert (given.wait(), given.reason) == (None, None)


def test_a_result_that_the_database_has_refused_is_missing():
    refused, other = echo.enqueue(), echo.enqueue()
    first, second = claim()
    lifecycle.settle(here, WORKER, [an_ending(first).minimal(), an_ending(second)], max_interrupted=9)
    assert other.wait() == {"answer": 42}
    with pytest.raises(ResultMissing, match="the database refused it"):
        refused.wait()


def test_the_task_page_explains_a_missing_result(admin_client):
    given = give.enqueue("fraction")
    run_one()
    page = admin_client.get(f"/admin/dhara/task/{given.id}/change/", follow=True).text
    assert "result could not be stored" in page
    assert "Fraction" in page
