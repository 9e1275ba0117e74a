"""Canceling a job stops its subtasks and called tasks, and reviving it brings them back."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from uuid import UUID

import pytest
from django.db import connection, connections, transaction
from django.test.utils import CaptureQueriesContext

from django_dhara import Unique, batch, cancel, chain, enqueue_many, revive, task
from django_dhara.compat import task_backends
from django_dhara.errors import KeyCanceled
from django_dhara.flows import sweep
from django_dhara.flows.advance import Advance
from django_dhara.flows.release import release
from django_dhara.models import Task
from django_dhara.operate import after_commit, jobs, tasks
from django_dhara.states import WITH_JOB
from django_dhara.testing import run_all, run_one
from tests.app import jobs as app
from tests.app.jobs import calls_parts, part, split
from tests.support.flows import claim, do, end, here, now, settle, states
from tests.support.polling import TIMEOUT, until
from tests.support.servers import crew, database  # noqa: F401

pytestmark = [pytest.mark.usefixtures("commits"), pytest.mark.oldest]


def count(function=part):
    return Counter(Task.objects.filter(function=function.module_path).values_list("state", flat=True))


def add(run, *calls):
    """Add subtasks as a run does, but without its check after the commit."""
    added = task_backends["default"].add_parts(run.id, run.lease, calls)
    Task.objects.filter(id__in=[each.id for each in added if not each.duplicate]).update(parent_id=run.id)
    return added


def elsewhere(function, *args):
    """Call the function on another connection."""

    def call():
        try:
            return function(*args)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(call).result()


CANCELS = {
    "result": cancel,
    "list": lambda result: cancel([result])[0],
    "transaction": transaction.atomic(cancel),
    "operator": lambda result: do("cancel", result).outcomes[UUID(result.id)],
}


@pytest.mark.parametrize("how", CANCELS)
def test_canceling_a_chain_stops_the_subtasks_at_any_depth_and_reviving_it_brings_them_back(how):
    job = chain(split.bind(2, 3), part.bind("assemble"))
    for _ in range(4):
        run_one()
    assert CANCELS[how](job) == "canceled"
    assert (count(), run_all()) == ({"COMPLETED": 1, "CANCELED": 6}, [])
    assert Task.objects.filter(reason=WITH_JOB).count() == 5
    assert cancel(job) == "finished"
    assert revive(job)
    assert run_all()[-1].id == job.id
    assert (count(), count(split)) == ({"COMPLETED": 7}, {"COMPLETED": 3})
    assert not Task.objects.exclude(cancel_requested_at=None).exists()


def test_a_completed_task_is_canceled_and_revived_with_the_tasks_that_need_its_success():
    job = split.enqueue(3)
    later = part.using(after=part.using(after=job).enqueue()).enqueue()
    by_hand = part.using(after=job).enqueue()
    run_one(), cancel(by_hand)
    assert (cancel(job), states(job, later)) == ("canceled", ["COMPLETED", "CANCELED"])
    assert (revive(job), revive(job)) == (True, False)
    run_all()
    assert (count(), states(by_hand)) == ({"COMPLETED": 5, "CANCELED": 1}, ["CANCELED"])


def test_reviving_the_flow_ends_the_cancellation_of_its_completed_tasks():
    job = split.enqueue(2, 2)
    run_one(), run_one(), cancel(job)
    assert job.flow.revive() == 3
    assert not Task.objects.exclude(cancel_requested_at=None).exists()


def test_called_tasks_are_canceled_and_the_revived_caller_waits_for_them_again():
    job = calls_parts.enqueue(3)
    run_one(), run_one()
    assert (cancel(job), count(), run_all()) == ("canceled", {"COMPLETED": 1, "CANCELED": 2}, [])
    revive(job), run_all()
    assert (now(job).return_value, count()) == ([0, 1, 2], {"COMPLETED": 3})


def test_a_revived_part_that_was_waiting_for_its_calls_is_due():
    job = chain(calls_parts.bind(2), part.bind())
    run_one(), cancel(job)
    sweep.sweep_all(here)  # this uses up the wake-up of the canceled caller
    revive(job), run_all()
    assert states(job) == ["COMPLETED"]


@pytest.mark.parametrize(("subtasks", "state"), [(False, "PENDING"), (True, "CANCELED")])
@pytest.mark.parametrize("as_list", [False, True])
def test_the_argument_decides_whether_subtasks_are_canceled(subtasks, state, as_list):
    job = chain(split.bind(2), split.bind(0))
    run_one()
    cancel([job] if as_list else job, subtasks=subtasks)
    assert (count(), states(job)) == ({state: 2}, ["CANCELED"])
    revive(job)
    assert count() == {"PENDING": 2}


def test_the_argument_must_be_a_boolean():
    with pytest.raises(ValueError, match="subtasks must be True or False, not 'no'"):
        cancel(part.enqueue(), subtasks="no")


def test_several_jobs_are_canceled_at_once_although_one_is_missing():
    ids = [UUID(each.id) for each in (split.enqueue(2), split.enqueue(3))]
    run_one(), run_one()
    tally = tasks.change("cancel", [*ids, UUID(int=1)], database="default")
    assert (count(), tally.refused, tally.missing) == ({"CANCELED": 5}, 0, 1)


def test_tasks_that_were_merely_enqueued_go_on_unless_they_need_a_canceled_part():
    job = app.splits_and_enqueues.enqueue()
    run_one(), cancel(job)
    assert [each.return_value for each in run_all()] == ["enqueued"]


def shared_part():
    return split.using(idempotency_key="shared").bind(2)


SHARERS = {
    "subtask": lambda: (part.using(priority=9).enqueue(), add(claim(1)[0], shared_part()))[0],
    "batch": lambda: batch([shared_part()], then=part.bind()),
    "large batch": lambda: batch([shared_part(), *[part.bind()] * 20], then=part.bind()),
}


@pytest.mark.parametrize("sharer", SHARERS)
def test_a_shared_task_and_its_subtasks_go_on_for_other_work(sharer):
    job, [run] = part.enqueue(), claim()
    [shared] = add(run, shared_part())
    end([run]), run_one()
    SHARERS[sharer]()
    assert (cancel(job), jobs.preview_cancel("default", [UUID(job.id)])) == ("finished", set())
    assert list(Task.objects.filter(parent_id=shared.id).values_list("state", flat=True)) == ["PENDING"] * 2


@pytest.mark.parametrize("answers", [("requested", "requested"), ("finished", "canceled")])
def test_a_shared_task_is_canceled_with_the_last_job_that_needs_it(answers):
    first, second, runs = part.enqueue(), part.enqueue(), claim()
    [[shared], _] = [add(run, shared_part()) for run in runs]
    if "finished" in answers:
        end(runs)
    assert (cancel(first), states(shared)) == (answers[0], ["PENDING"])
    assert (cancel(second), states(shared)) == (answers[1], ["CANCELED"])


def test_a_task_that_the_job_has_merely_enqueued_can_share_a_part():
    job, other, runs = part.enqueue(), part.enqueue(), claim()
    Task.objects.filter(id=other.id).update(parent_id=job.id)
    [[shared], _] = [add(run, shared_part()) for run in runs]
    assert (cancel(job), states(shared)) == ("requested", ["PENDING"])


def test_a_splitter_that_completes_during_the_cancellation_loses_its_subtasks(monkeypatch):
    job, find = chain(split.bind(2), part.bind()), jobs.find_own_parts
    monkeypatch.setattr(jobs, "find_own_parts", lambda *args: (monkeypatch.undo(), elsewhere(run_one), find(*args))[2])
    assert (cancel(job), count(), count(split)) == ("canceled", {"CANCELED": 3}, {"COMPLETED": 1})
    revive(job)
    assert count() == {"PENDING": 2, "HELD": 1}


def test_a_task_that_was_enqueued_for_its_own_sake_is_not_a_part():
    job, [run] = part.enqueue(), claim()
    [outside] = enqueue_many([shared_part()])
    add(run, shared_part())
    cancel(job)
    assert states(outside) == ["PENDING"]


def test_a_part_that_another_thread_has_added_is_canceled():
    job = app.splits_on_a_thread.enqueue()
    run_one(), cancel(job)
    assert count() == {"CANCELED": 1}


def test_a_retry_leaves_alone_what_was_canceled_or_dead_before_and_keeps_delays():
    job, [run] = part.enqueue(), claim()
    dead, inner, by_hand, later = add(run, part.bind(), split.bind(2), part.bind(), part.using(run_after=600).bind())
    end([run]), end(claim(1), "discard"), run_one()
    cancel(inner), cancel(by_hand), cancel(job)
    assert jobs.preview_revive("default", [UUID(job.id)]) == {UUID(later.id)}
    assert revive(job)
    assert (states(dead, by_hand, later), count()["CANCELED"]) == (["DEAD", "CANCELED", "PENDING"], 3)
    assert run_all() == []


def test_a_job_is_not_revived_while_a_canceled_part_is_running():
    job = chain(split.bind(2), part.bind())
    run_one()
    running = claim(1)
    assert (cancel(job), cancel(job)) == ("canceled", "canceled")
    assert (revive(job), do("revive", job).stopping, count()["CANCELED"]) == (False, 1, 2)
    assert revive(job, arguments={"name": "x"}) is False
    with pytest.raises(ValueError, match="still running"):
        job.flow.revive()
    end(running, "fail")
    assert revive(job)
    run_all()
    assert count() == {"COMPLETED": 3}


@pytest.mark.parametrize("shape", [(4,), (2, 2)])
def test_a_job_can_start_anew_although_its_canceled_parts_had_keys(shape):
    old = chain(split.bind(*shape, key="doc"), part.bind())
    until(lambda: run_one() and count()["COMPLETED"])
    running = claim(1)
    cancel(old)
    new = chain(split.bind(*shape, key="doc"), part.bind())
    run_all()
    end(running, "fail")
    assert (states(old, new), count()) == (["CANCELED", "COMPLETED"], {"COMPLETED": 5, "CANCELED": 4})
    assert (revive(old), revive(old, arguments={}), do("revive", old).superseded) == (False, False, 1)
    assert (old.flow.revive(), run_all()) == (0, [])


def test_a_new_job_takes_the_key_of_a_dead_part_of_a_canceled_job():
    old = chain(split.bind(1, 1, key="doc"), part.bind())
    run_one(), run_one(), end(claim(), "discard"), cancel(old)
    new = chain(split.bind(1, 1, key="doc"), part.bind())
    run_all()
    assert (states(new), count()) == (["COMPLETED"], {"COMPLETED": 2, "DEAD": 1, "CANCELED": 1})


def test_reviving_a_job_brings_back_its_failure_handler():
    job = batch([split.bind(1)], then=part.bind())
    handler = part.using(after=job, when="dead").enqueue()
    later = part.using(after=handler).enqueue()
    run_one(), cancel(job)
    assert states(handler, later) == ["CANCELED"] * 2
    revive(job), end(claim(), "discard"), run_all()
    assert states(handler, later) == ["COMPLETED"] * 2


def test_a_batch_can_start_anew_unless_it_has_a_key_itself():
    calls = [part.using(idempotency_key=f"part {number}").bind() for number in range(3)]
    cancel(batch(calls, then=part.using(idempotency_key="all").bind()))
    with pytest.raises(KeyCanceled, match="'all'"):
        batch(calls, then=part.using(idempotency_key="all").bind())
    assert Task.objects.exclude(idempotency_key=None).count() == 4
    batch(calls, then=part.bind())
    assert len(run_all()) == 4


@pytest.mark.parametrize("how", ["atomic task", "atomic step", "own transaction", "call"])
def test_parts_that_commit_after_the_cancellation_are_canceled(monkeypatch, how):
    function = app.adds_late if how != "atomic task" else app.adds_late_atomically
    job, ever_pending = function.enqueue(how), []
    monkeypatch.setattr(app, "before_commit", lambda: elsewhere(cancel, job))
    monkeypatch.setattr(app, "after_commit", lambda: ever_pending.append(count()["PENDING"]))
    run_one()
    assert count() == {"CANCELED": 2}
    assert ever_pending == [2 if how == "own transaction" else 0]


def test_parts_that_were_added_before_the_cancellation_has_committed_are_canceled():
    job, [run] = part.enqueue(), claim()
    with transaction.atomic():
        cancel(job)
        elsewhere(add, run, split.bind(2))
        elsewhere(run_one)
    assert count() == {"RUNNING": 1, "CANCELED": 2}


def test_a_job_that_is_revived_in_the_same_transaction_goes_on():
    job = split.enqueue(2)
    run_one()
    with transaction.atomic():
        cancel(job), revive(job)
    assert count() == {"PENDING": 2}


def test_a_locked_part_is_canceled_once_it_is_free(sessions):
    [other], job = sessions(1), batch([part.bind()] * 2, then=part.bind())
    other.connection.execute("BEGIN")
    other.execute("SELECT 1 FROM dhara_task ORDER BY id LIMIT 1 FOR UPDATE", {})
    with transaction.atomic():
        cancel(job)
        assert count() == {"PENDING": 1, "CANCELED": 2}
        other.connection.execute("ROLLBACK")
    assert count() == {"CANCELED": 3}


@task(unique=Unique("name"))
def once(name):
    pass


@task(unique=Unique("name", replace=True))
def latest(name):
    pass


@task(takes_context=True)
def uses(context, how):
    context.add(once.bind(1)) if how == "add" else context.run("once", once.bind(1))


def a_job_with(how, function=once):
    if how == "chain":
        return chain(function.bind(1), part.bind())
    if how == "batch":
        return batch([function.bind(1), *[part.bind()] * 11], then=part.bind())
    job = uses.using(priority=9).enqueue(how)
    run_one()
    return job


UNIQUE_PARTS = [("chain", once), ("chain", latest), ("batch", once), ("add", once), ("run", once)]


@pytest.mark.parametrize(("how", "function"), UNIQUE_PARTS)
@pytest.mark.parametrize("is_asked_for", ["before", "after", "never"])
def test_a_unique_part_goes_on_if_another_caller_has_asked_for_it(how, function, is_asked_for):
    if is_asked_for == "before":
        function.enqueue(1)
    job = a_job_with(how, function)
    if is_asked_for == "after":
        function.enqueue(1), function.enqueue(1)
    cancel(job)
    assert count(function) == {"CANCELED" if is_asked_for == "never" else "PENDING": 1}
    assert set(count()) <= {"CANCELED"}


@pytest.mark.parametrize("how", ["add", "run"])
def test_a_unique_part_of_two_jobs_is_canceled_with_the_second(how):
    first, second = a_job_with(how), a_job_with(how)
    cancel(first)
    assert count(once) == {"PENDING": 1}
    assert (cancel(second), count(once)) == ("canceled", {"CANCELED": 1})


@task(takes_context=True)
def asks_and_adds(context):
    once.enqueue(1)
    context.add(once.bind(1))


def test_a_unique_part_goes_on_if_its_own_job_has_enqueued_it_first():
    job = asks_and_adds.enqueue()
    run_one()
    cancel(job)
    assert count(once) == {"PENDING": 1}


def test_a_shared_unique_part_is_only_canceled_by_itself():
    job, asked = a_job_with("chain"), once.enqueue(1)
    assert (cancel(job, subtasks=False), states(asked)) == ("canceled", ["PENDING"])
    assert cancel(asked) == "canceled"


def test_a_running_unique_part_goes_on_for_a_call_that_it_has_taken():
    until_ended = once.using(unique=Unique("name", until="ended"))
    job, _ = a_job_with("chain", until_ended), claim()
    with transaction.atomic():
        asked = until_ended.enqueue(1)
        assert "shared" not in str(Task.objects.get(id=asked.id).metadata), "a locked row would lose its lease"
    assert (asked.duplicate, cancel(job)) == (True, "canceled")
    assert Task.objects.get(id=asked.id).cancel_requested_at is None


def test_a_unique_part_goes_on_if_it_is_asked_for_during_the_cancellation(monkeypatch):
    job, find_own_parts = a_job_with("chain"), jobs.find_own_parts

    def ask_in_between(*arguments):
        monkeypatch.undo()
        elsewhere(once.enqueue, 1)
        return find_own_parts(*arguments)

    monkeypatch.setattr(jobs, "find_own_parts", ask_in_between)
    cancel(job)
    assert count(once) == {"PENDING": 1}


def a_job_that_has_just_stopped():
    """Return a canceled job whose last part has ended, and the tasks after it, which no worker has canceled yet."""
    job = split.enqueue(1)
    later = [first := part.using(after=job).enqueue(), part.using(after=first).enqueue()]
    later.append(part.using(after=job, when="dead").enqueue())
    run_one()
    [running] = claim()
    cancel(job), settle([running], "fail")
    return job, later, Advance([running.id])


@pytest.mark.quick
@pytest.mark.parametrize("statements", [pytest.param(number, marks=pytest.mark.thorough) for number in range(6)] + [9])
@pytest.mark.parametrize("when", ["before", "after the first look", "before the commit", "after"])
def test_a_revived_job_is_whole_whenever_a_worker_passes_on_the_cancellation(monkeypatch, when, statements):
    job, later, advance = a_job_that_has_just_stopped()
    lock_tasks = jobs.lock_tasks

    def work(moment):
        for _ in range(statements if moment == when else 0):
            if advance:
                elsewhere(advance.step, here)

    monkeypatch.setattr(jobs, "lock_tasks", lambda *args: work("after the first look") or lock_tasks(*args))
    work("before")
    with transaction.atomic():
        assert revive(job)
        work("before the commit")
    work("after")
    advance.run(here)
    assert states(*later) == ["HELD"] * 3
    run_all()
    assert states(*later) == ["COMPLETED", "COMPLETED", "CANCELED"]


def test_a_statement_that_began_before_the_revival_cancels_nothing_after_it(sessions):
    job, [waiter, *_], advance = a_job_that_has_just_stopped()
    while not advance.waiters:
        advance.step(here)
    worker, gate = sessions(2)
    worker.holds = True
    with gate.gate():
        released = worker.start(release, [UUID(waiter.id)])
        until(lambda: here("SELECT true FROM pg_locks WHERE pid = %(pid)s AND NOT granted", {"pid": worker.pid}))
        assert revive(job)
    assert (released.result(TIMEOUT), states(waiter)) == ([], ["HELD"])


def test_a_job_that_ends_during_its_revival_is_not_revived_without_its_parts(monkeypatch):
    job, [run] = part.enqueue(), claim()
    add(run, part.bind()), cancel(job)
    revive_all = jobs.transitions.revive_all

    def end_first(*args, **kwargs):
        elsewhere(settle, [run], "fail")
        return revive_all(*args, **kwargs)

    with monkeypatch.context() as patch:
        patch.setattr(jobs.transitions, "revive_all", end_first)
        assert (revive(job), count()) == (False, {"CANCELED": 2})
    assert (revive(job), count()) == (True, {"PENDING": 2})


def a_job_with_a_late_part(monkeypatch):
    """Return a canceled job, a part that only the sweep has found, and the function with which a worker cancels it."""
    job, [run] = part.enqueue(), claim()
    with monkeypatch.context() as patch, transaction.atomic():
        patch.setattr(after_commit, "register", lambda *args: None)  # as if the process had died
        cancel(job)
        [late] = elsewhere(add, run, part.bind())
    end([run], "fail")
    return job, late, partial(after_commit.cancel_late_parts, "default", (), find_by_sweep(), may_wait=False)


def test_a_late_part_that_is_canceled_during_the_revival_is_revived(monkeypatch):
    (job, late, cancel_late), lock_tasks = a_job_with_a_late_part(monkeypatch), jobs.lock_tasks
    monkeypatch.setattr(jobs, "lock_tasks", lambda *args: elsewhere(cancel_late) or lock_tasks(*args))
    assert (revive(job), states(late)) == (True, ["PENDING"])


def test_a_late_part_goes_on_if_the_revival_commits_after_the_worker_has_looked(monkeypatch, callers):
    (job, late, cancel_late), find_own_parts = a_job_with_a_late_part(monkeypatch), jobs.find_own_parts
    [other], block = callers(1), transaction.atomic()
    assert other.start(lambda: block.__enter__() or revive(job)).result(TIMEOUT)

    def look_and_commit(*arguments):
        found = find_own_parts(*arguments)
        other.start(block.__exit__, None, None, None).result(TIMEOUT)
        return found

    monkeypatch.setattr(jobs, "find_own_parts", look_and_commit)
    cancel_late()
    assert states(job, late) == ["PENDING"] * 2


def find_by_sweep():
    sweep.sweep_slice(here, sweep.START, advance := Advance())
    return advance.late_parts


def test_the_sweep_finds_a_late_part_but_no_part_that_an_operator_has_retried(monkeypatch):
    job, [run] = part.enqueue(), claim()
    retried, copied, waiting = add(run, *[part.bind()] * 3)
    end(claim(2), "discard")
    monkeypatch.setattr(after_commit, "cancel_late_parts", lambda *args: None)  # as if the process had died
    with transaction.atomic():
        cancel(job)
        [late] = elsewhere(add, run, part.bind())
    end([run]), revive(retried), revive(waiting), do("copy", copied)
    assert find_by_sweep() == [UUID(late.id)]


@pytest.mark.thorough
def test_a_worker_cancels_the_late_part_that_its_sweep_finds(crew, monkeypatch):
    job, [run] = part.enqueue(), claim()
    monkeypatch.setattr(after_commit, "cancel_late_parts", lambda *args: None)
    with transaction.atomic():
        cancel(job)
        [late] = elsewhere(add, run, part.using(run_after=timedelta(hours=1)).bind())
    end([run])
    crew.start()
    until(lambda: states(late) == ["CANCELED"])


def test_running_parts_are_locked_last_and_the_statements_do_not_grow_with_the_job():
    def cancel_job(size):
        job = split.enqueue(size)
        run_one()
        [running] = claim(1)
        with CaptureQueriesContext(connection) as queries:
            cancel(job)
        end([running], "fail")
        cancels = [query["sql"] for query in queries if "dhara:cancel" in query["sql"]]
        assert [running.id.hex in statement.replace("-", "") for statement in cancels] == [False, True]
        return len(queries)

    assert cancel_job(15) == cancel_job(300)  # both are large enough to turn JIT off
