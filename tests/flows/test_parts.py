"""Parts of `context.add()`, and what a revived flow waits for."""

from uuid import UUID

import pytest
from django.db import transaction

from django_dhara import batch, cancel, enqueue_many, lifecycle, search
from django_dhara.compat import task_backends
from django_dhara.errors import TaskFailed, WaitTimeout
from django_dhara.flows import link_tasks, sweep
from django_dhara.lifecycle import ClaimSettings
from django_dhara.models import Link, Task
from django_dhara.operate import bulk
from django_dhara.operate.tasks import change
from django_dhara.states import NOT_NEEDED
from django_dhara.testing import run_all, run_one
from tests.app.models import Note
from tests.app.steps import charge, charge_or_tell, echo, grow
from tests.support.flows import claim, end, here, now, states
from tests.support.rows import ago

pytestmark = [pytest.mark.thorough, pytest.mark.oldest, pytest.mark.django_db]


def add(run, *calls):
    return task_backends["default"].add_parts(run.id, run.lease, calls)


@pytest.fixture(params=["rows", "memory"])
def any_backend(request, settings):
    if request.param == "memory":
        settings.TASKS = {"default": {"BACKEND": "django_dhara.testing.ManualBackend"}}


@pytest.mark.parametrize("others", [0, 11])
def test_a_part_that_was_not_needed_counts_as_done(any_backend, others):
    Note.objects.create()
    step = charge_or_tell.enqueue()
    after_step = echo.using(after=step).enqueue("shipped")
    run_one()
    handler = task_backends["default"].get_result(now(step).return_value)
    after_handler = echo.using(after=[handler, *enqueue_many([echo.bind()] * others)]).enqueue()
    run_all()
    assert (now(handler).reason, after_step.wait(), step.wait()) == (NOT_NEEDED, "shipped", handler.id)
    assert states(after_handler) == ["CANCELED"]


def test_a_frozen_run_that_has_added_parts_does_not_block_the_next_one(sessions):
    [other] = sessions(1)
    step = echo.enqueue()
    [run] = claim()
    Task.objects.update(lease_until=ago(600))
    with transaction.atomic():
        add(run, echo.bind())
        assert lifecycle.rescue(other.execute, "default", "default", max_lost=9, grace_seconds=0)
        wanted = lifecycle.QueueSelection("default")
        claimed = lifecycle.claim(other.execute, "default", wanted, ClaimSettings(UUID(int=2), 9), limit=1)
        assert [str(each.id) for each in claimed.claims] == [step.id]


@pytest.mark.parametrize("found_by", ["the commit", "the sweep"])
@pytest.mark.parametrize("when", ["succeeded", "ended"])
def test_parts_that_wait_for_each_others_steps_are_canceled(callers, monkeypatch, when, found_by):
    [other] = callers(1)
    steps = enqueue_many([echo.bind()] * 2)
    later = echo.using(after=steps, when="ended").enqueue()
    one, two = claim()
    if found_by == "the sweep":
        monkeypatch.setattr(link_tasks, "_follow_up_ended_upstreams", lambda *arguments: None)
    with transaction.atomic():
        first, innocent = add(one, echo.using(after=two.id, when=when).bind(), echo.bind())
        [second] = other.start(add, two, echo.using(after=one.id, when=when).bind()).result()
    if found_by == "the sweep":
        assert states(first, second) == ["HELD", "HELD"]
        sweep.sweep_all(here)
    assert states(first, second, innocent) == ["CANCELED", "CANCELED", "PENDING"]
    assert "wait for each other" in first.reason
    end([one, two])
    assert [each.id for each in run_all()] == [innocent.id, later.id]


def test_a_chain_of_waiting_parts_is_not_mistaken_for_a_cycle(commits):
    enqueue_many([echo.bind()] * 2)
    one, two = claim()
    [first] = add(two, echo.bind())
    parts = [*add(two, echo.using(after=first).bind()), *add(one, echo.using(after=two.id).bind())]
    assert (sweep.sweep_all(here), states(*parts)) == ([], ["HELD", "HELD"])


@pytest.mark.parametrize("size", [2, 12])
@pytest.mark.parametrize("closing_is", ["PENDING", "DEAD", "CANCELED"])
def test_a_revived_batch_runs_its_closing_task_after_its_members(commits, size, closing_is):
    closing = batch([echo.bind()] * size, then=echo.using(priority=9).bind(), when="ended")
    end(claim(), "discard")
    {"DEAD": lambda: end(claim(), "discard"), "CANCELED": lambda: cancel(closing)}.get(closing_is, str)()
    assert states(closing) == [closing_is]
    assert closing.flow.revive() == size + (closing_is != "PENDING")
    assert states(closing) == ["HELD"]
    assert [each.id for each in run_all()][size:] == [closing.id]


def retry_in_bulk(batch_size):
    """Each step changes one batch, in a transaction of its own."""
    started = bulk.create("default", "revive", search.parse("state:dead"))
    while not bulk.step("default", started.pk, seconds=0, batch=batch_size).finished_at:
        pass


RETRIES = {
    "selection": lambda: change("revive", [*Task.objects.values_list("id", flat=True)], database="default"),
    "one batch": lambda: retry_in_bulk(500),
    "many batches": lambda: retry_in_bulk(1),
}


@pytest.mark.parametrize("size", [2, 12])
@pytest.mark.parametrize("retry", RETRIES.values(), ids=RETRIES)
def test_a_closing_task_waits_for_the_members_that_are_revived_with_it(commits, size, retry):
    closing = batch([echo.bind()] * size, then=echo.using(priority=9).bind(), when="ended")
    for _ in range(2):
        end(claim(), "discard")
    retry()
    assert states(closing) == ["HELD"]
    assert [each.id for each in run_all()][size:] == [closing.id]


@pytest.mark.parametrize("size", [2, 12])
@pytest.mark.parametrize(("when", "outcome"), [("ended", "complete"), ("ended", "discard"), ("succeeded", "complete")])
def test_a_bulk_retry_keeps_the_order_while_a_worker_runs_between_its_steps(commits, size, when, outcome):
    closing = batch([echo.bind()] * size, then=echo.using(priority=9).bind(), when=when)
    for _ in range(2):
        end(claim(), "discard") if when == "ended" else closing.flow.cancel()
    retry, ran = bulk.create("default", "revive", search.parse("")), []
    while not retry.finished_at:
        retry = bulk.step("default", retry.pk, seconds=0, batch=1)
        while claims := claim():
            ran += [str(each.id) for each in claims]
            end(claims, outcome)
    assert (ran[size:], retry.counts) == ([closing.id], {"revived": size + 1})


def test_a_bulk_retry_leaves_out_upstreams_that_do_not_match(commits):
    member = charge.enqueue()
    closing = echo.using(after=member, when="ended").enqueue()
    for _ in range(2):
        end(claim(), "discard")
    bulk.step("default", bulk.create("default", "revive", search.parse("function:echo")).pk, seconds=60)
    assert states(member, closing) == ["DEAD", "PENDING"]


@pytest.mark.parametrize("retry", RETRIES.values(), ids=RETRIES)
def test_a_released_task_that_is_not_revived_does_not_wait_again(commits, retry):
    handler = batch([echo.bind()] * 2, then=echo.bind(), when="dead")
    end(claim(), "discard")
    retry()
    assert states(handler) == ["PENDING"]


@pytest.mark.parametrize(("second_try", "state"), [("complete", "CANCELED"), ("discard", "PENDING")])
def test_a_revived_handler_runs_only_if_its_upstream_dies_again(commits, second_try, state):
    handler = echo.using(after=echo.enqueue(), when="dead").enqueue()
    for _ in range(2):
        end(claim(), "discard")
    assert (handler.flow.revive(), states(handler)) == (2, ["HELD"])
    end(claim(), second_try)
    assert states(handler) == [state]


def test_a_revived_handler_runs_if_the_dead_task_is_gone(commits):
    charged = charge.enqueue()
    handler = echo.using(after=charged, when="dead").enqueue()
    for _ in range(2):
        end(claim(), "discard")
    Task.objects.filter(id=charged.id).delete()
    assert (handler.flow.revive(), states(handler)) == (1, ["PENDING"])


def test_a_revive_reopens_the_links_to_a_task():
    closing = batch([echo.bind()] * 12, then=echo.bind())
    closing.flow.cancel()
    sweep.sweep_all(here)
    closing.flow.revive()
    assert set(Link.objects.filter(kind="PART").values_list("status", flat=True)) == {Link.Status.OPEN}
    sweep.sweep_all(here)
    assert set(Link.objects.values_list("status", flat=True)) == {Link.Status.OPEN}


def test_the_success_of_a_member_does_not_make_its_set_search_for_failures():
    batch([echo.bind()] * 12, then=echo.bind())
    first, second, *_ = claim()
    Link.objects.filter(upstream_id=second.id).update(status=Link.Status.DEAD)
    end([first])
    assert Link.objects.get(is_set=True).status == Link.Status.OPEN


def test_a_wait_lasts_until_the_parts_have_ended(any_backend, commits):
    step = grow.enqueue(1)
    for _ in range(2):
        run_one()
        with pytest.raises(WaitTimeout, match=r"its subtask .* is PENDING"):
            step.wait(0)
    run_one()
    assert step.wait(0) is None


def test_a_wait_fails_if_a_part_is_dead(any_backend):
    step = grow.enqueue(1, "charge")
    run_all(raise_errors=False)
    with pytest.raises(TaskFailed, match=r"its subtask .* of tests.app.steps.charge is DEAD: .*card declined"):
        step.wait(0)


def test_a_wait_fails_if_a_part_was_deleted(commits):
    step = grow.enqueue(0, "charge")
    run_all(raise_errors=False)
    Task.objects.filter(state="DEAD").delete()
    with pytest.raises(TaskFailed, match=r"its subtask .* was deleted"):
        step.wait(0)
