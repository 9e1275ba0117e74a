"""The result of `chain()` or `batch()` stands for all tasks that the call has created."""

import pytest
from django.db import transaction

from django_dhara import Discard, Unique, batch, cancel, chain, task
from django_dhara.errors import TaskFailed, WaitTimeout
from django_dhara.models import Task
from django_dhara.testing import run_all
from tests.support.flows import claim, do, end, states
from tests.support.polling import TIMEOUT

pytestmark = pytest.mark.usefixtures("commits")


@task
def works(*args):
    return "done"


@task
def reports(result):
    return result.errors[-1].traceback


@task
def dies():
    raise Discard("no funds")


@task(takes_context=True)
def adds_a_dying_part(context):
    context.add(dies.bind())


def run():
    return run_all(raise_errors=False)


def all_states():
    return list(Task.objects.order_by("id").values_list("state", flat=True))


@pytest.fixture(params=["database", "memory"])
def either_backend(request):
    if request.param == "memory":
        request.getfixturevalue("dhara_manual")


CANCELS = {
    "id": lambda result: cancel(result.id),
    "list": lambda result: cancel([result])[0],
    "key": lambda result: cancel(works, key="last"),
    "transaction": transaction.atomic(cancel),
}


@pytest.mark.parametrize("how", CANCELS)
def test_cancel_covers_the_new_tasks_and_no_others(how):
    outside, keyed = works.enqueue(), works.using(idempotency_key="old")
    keyed.enqueue()
    first = [works.using(after=outside).bind(), keyed.bind()]
    last = works.using(idempotency_key="last", when="ended").bind()
    assert CANCELS[how](chain(first, [works.using(when="ended").bind()] * 12, last)) == "canceled"
    assert all_states() == ["PENDING"] * 2 + ["CANCELED"] * 14


def test_cancel_answers_for_the_whole_batch():
    closing = batch([works.bind()] * 2, then=works.bind())
    running = claim(1)
    assert cancel(closing) == "requested"
    end(running)
    assert (cancel(closing), all_states()) == ("finished", ["COMPLETED", "CANCELED", "CANCELED"])


def test_cancel_covers_the_copy_of_a_member():
    closing = batch([dies.bind()], then=works.bind())
    do("copy", *run())
    assert (cancel(closing), all_states()) == ("canceled", ["DEAD", "CANCELED", "CANCELED"])


def test_one_of_several_last_tasks_can_be_canceled_alone():
    results = chain(works.bind(), [works.bind()] * 2)
    cancel([results[0], results[0], works.enqueue()])
    assert all_states() == ["PENDING", "CANCELED", "HELD", "CANCELED"]
    assert (cancel(results), all_states()) == (["canceled"] * 2, ["CANCELED"] * 4)


def test_a_chain_is_canceled_although_one_of_its_last_calls_was_a_duplicate():
    keyed = works.using(idempotency_key="old")
    keyed.enqueue()
    cancel(chain(works.bind(), [works.bind(), keyed.bind()]))
    assert all_states() == ["CANCELED"] * 3


def test_a_chain_does_not_cover_the_chain_that_it_waits_for():
    earlier = chain(works.bind(), works.bind())
    cancel(chain(works.using(after=earlier).bind(), works.bind()))
    assert all_states() == ["PENDING", "HELD", "CANCELED", "CANCELED"]


@pytest.mark.parametrize("culprit", [dies, adds_a_dying_part])
def test_a_death_in_an_early_stage_starts_the_handlers_and_ends_the_wait(either_backend, culprit):
    result = chain([culprit.bind(), *[works.bind()] * 11], [works.bind()] * 25, works.bind(), works.bind())
    handlers = [works.using(after=result.id, when="dead").enqueue(), reports.using(when="dead").enqueue(result)]
    with pytest.raises(WaitTimeout):
        result.wait(0)
    run()
    handlers.append(works.using(after=result, when="dead").enqueue())
    run()
    assert states(result, *handlers) == ["HELD", *["COMPLETED"] * 3]
    assert "no funds" in handlers[1].return_value
    with pytest.raises(TaskFailed, match=r"cannot start, because task .*dies is DEAD: .*no funds"):
        result.wait(TIMEOUT)


def test_the_handler_of_a_chain_that_succeeds_is_not_needed(either_backend):
    result = chain(works.bind(), works.bind())
    handler = works.using(after=result, when="dead").enqueue()
    run()
    assert (result.wait(TIMEOUT), states(handler)) == ("done", ["CANCELED"])


def test_wait_goes_on_if_the_closing_task_tolerates_a_death(frozen_clock, either_backend):
    closing = batch([dies.bind(), works.using(run_after=60).bind()], then=works.bind(), when="ended")
    run()
    with pytest.raises(WaitTimeout):
        closing.wait(0)


@pytest.mark.parametrize("has_run", [False, True])
@pytest.mark.parametrize("duplicates", [1, 2])
def test_the_end_of_a_chain_waits_for_the_stage_before_a_duplicate(either_backend, has_run, duplicates):
    keyed = works.using(idempotency_key="old")
    keyed.enqueue()
    if has_run:
        run_all()
    last = chain(works.using(run_after=600).bind(), *[keyed.bind()] * duplicates, works.bind())
    assert len(run_all()) == (not has_run)
    assert [result.id for result in run_all(include_scheduled=True)][1:] == [last.id]


def test_a_replaced_task_stays_in_its_chain(either_backend):
    latest = dies.using(unique=Unique(compare="none", replace=True))
    handler = works.using(after=(job := chain(latest.bind(), works.bind())), when="dead").enqueue()
    latest.enqueue()
    later_handler = works.using(after=job, when="dead").enqueue()
    run_all(raise_errors=False)
    assert states(handler, later_handler) == ["COMPLETED"] * 2
