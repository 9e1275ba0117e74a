"""Flows, tested one SQL statement at a time. `tests/processes/test_flows.py` uses real workers."""

from datetime import datetime, timedelta
from uuid import UUID, uuid4

import pytest
from django.db import IntegrityError, transaction
from django.db.models import F

from django_dhara import Call, Flow, Unique, batch, cancel, chain, enqueue_many, revive, task
from django_dhara.compat import InvalidTask, TaskResultDoesNotExist, task_backends
from django_dhara.errors import LeaseLost, NotCommitted, TaskCanceled, TaskFailed
from django_dhara.flows import advance, links, sweep
from django_dhara.flows.advance import Advance
from django_dhara.flows.release import _RELEASE, release
from django_dhara.models import Link, Task
from django_dhara.operate.tasks import change
from django_dhara.states import EXPIRED, NOT_NEEDED
from django_dhara.testing import run_all, run_one
from tests.app.limited import sync
from tests.app.models import Note
from tests.app.steps import charge, echo, find_nothing, grow, report, total, wait_for_itself
from tests.support.flows import claim, do, end, here, now, prune, settle, states
from tests.support.pruning import prune_old
from tests.support.rows import ago
from tests.support.sessions import wait

pytestmark = [pytest.mark.postgresql, pytest.mark.oldest, pytest.mark.django_db]


@pytest.mark.quick
def test_a_task_starts_after_all_its_upstreams_and_gets_their_results():
    numbers = enqueue_many(map(echo.bind, range(12)))
    last = echo.using(priority=9).enqueue({"sum": [total.using(priority=5).enqueue(numbers)], "result of": "mine"})
    assert (last.state, last.status, last.waits_for()) == ("HELD", "READY", "0 of 1 done")
    assert run_all()[-1].id == last.id
    assert last.wait() == {"sum": [66], "result of": "mine"}
    assert {state: count for state, count in Flow(numbers[3].id).counts().items() if count} == {"COMPLETED": 14}


@pytest.mark.parametrize("size", [2, 12])
@pytest.mark.parametrize(
    ("first", "meanwhile", "in_the_end"),
    [
        ("complete", "HELD HELD HELD", "PENDING CANCELED PENDING"),
        ("discard", "HELD PENDING HELD", "HELD PENDING PENDING"),
        ("cancel", "CANCELED HELD HELD", "CANCELED CANCELED PENDING"),
    ],
)
def test_when_says_how_the_upstreams_must_end(size, first, meanwhile, in_the_end):
    members = enqueue_many([echo.bind()] * size)
    waiters = [echo.using(after=members, when=when).enqueue() for when in ("succeeded", "dead", "ended")]
    one, *others = claim()
    if first == "cancel":
        cancel(one.id)
    end([one], first.replace("cancel", "fail"))
    assert states(*waiters) == meanwhile.split()
    end(others)
    assert states(*waiters) == in_the_end.split()
    assert waiters[1].reason == (None if first == "discard" else NOT_NEEDED)


@pytest.mark.quick
@pytest.mark.parametrize("verb", ["revive", "copy"])
def test_a_dead_upstream_holds_the_flow_until_it_is_retried(verb):
    paid = charge.enqueue()
    ship, alert = echo.enqueue(paid), report.using(when="dead").enqueue(paid)
    run_all(raise_errors=False)
    assert alert.wait() == ["DEAD", ["django_dhara.errors.Discard"]]
    assert ship.waits_for() == "0 of 1 done, tests.app.steps.charge is dead"
    with pytest.raises(TaskFailed, match=r"is DEAD: .*card declined"):
        paid.wait()
    Note.objects.create()
    do(verb, paid)
    assert len(run_all()) == 2
    assert ship.wait() == "paid"


@pytest.mark.parametrize("has_guard", [True, False])
def test_a_link_that_a_retry_could_not_reopen_does_not_release_its_task(monkeypatch, has_guard):
    if not has_guard:
        guard = "task.state IN ('PENDING', 'HELD', 'RUNNING')"
        monkeypatch.setattr("django_dhara.flows.release._RELEASE", _RELEASE.replace(guard, "false"))
    waiter = echo.using(after=echo.enqueue(), when="ended").enqueue()
    Link.objects.update(status=Link.Status.DEAD)  # a retry skips a link that is locked
    assert len(release(here, [UUID(waiter.id)])) == (not has_guard)


def test_a_batch_waits_again_for_a_revived_member():
    closing = batch([echo.bind()] * 12, then=echo.bind(), when="ended")
    one, *others = claim()
    end([one], "discard")
    revive(one.id)
    end(others)
    assert states(closing) == ["HELD"]
    end(claim(), "discard")
    assert states(closing) == ["PENDING"]


@pytest.mark.parametrize("how", ["cancel", "delete", "prune", "by hand", "Cancel"])
def test_an_upstream_that_will_never_succeed_cancels_its_branch(how):
    first = (find_nothing if how == "Cancel" else charge).enqueue()
    second = echo.enqueue(first)
    third = echo.using(after=second).enqueue()
    cancel(first) if how == "cancel" else run_all(raise_errors=False)
    {"delete": lambda: do("delete", first), "prune": prune, "by hand": Task.objects.revivable().delete}.get(how, str)()
    assert run_all() == []
    assert first.id in now(second).reason
    assert now(third).reason == f"It waited for tests.app.steps.echo {second.id}, which was canceled."
    if how == "Cancel":
        assert (now(first).state, first.reason, first.attempts) == ("CANCELED", "no alert matches", 0)


def test_enqueue_and_cancel_advance_flows_without_a_worker(commits):
    done, other = echo.enqueue(), echo.enqueue()
    end(claim(1))
    late, waiting = echo.using(after=done).enqueue(), echo.using(after=other).enqueue()
    assert cancel([other, done.id, uuid4()]) == ["canceled", "finished", "finished"]
    assert states(late, waiting) == ["PENDING", "CANCELED"]


@pytest.mark.quick
@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
@pytest.mark.parametrize("size", [2, 12])
def test_two_last_members_that_end_at_once_release_the_closing_task(sessions, order, size):
    closing = batch([echo.bind()] * size, then=echo.bind())
    claims, workers = claim(), sessions(2)
    if claims[2:]:
        end(claims[2:])
    advances = [Advance([each.id]) for each in claims[:2]]
    for worker, last, following in zip(workers, claims, advances, strict=False):
        worker.begin()
        settle([last], execute=worker.execute)
        following.step(worker.execute)  # neither worker sees that the other's task has ended
    released = []
    for number in order:
        workers[number].end()
        released.append([str(each.id) for each in advances[number].run(workers[number].execute)])
    assert released == [[], [closing.id]]


def test_a_late_second_release_changes_nothing(sessions):
    last = chain(echo.bind(), echo.bind())
    [first], (late, watcher) = claim(), sessions(2)
    settle([first])
    links.mark(here, [first.id])
    late.holds = True
    with watcher.gate():
        answer = late.start(release, [last.id])
        assert not wait(answer, late, watcher)
        release(here, [last.id])
        assert len(claim()) == 1
    assert (answer.result(), states(last)) == ([], ["RUNNING"])


@pytest.mark.quick
@pytest.mark.parametrize("statements", [0, 1, 2])
def test_the_sweep_releases_tasks_that_a_killed_worker_left_held(statements, monkeypatch):
    for module, name in [(sweep, "SLICE"), (links, "CHUNK"), (advance, "BATCH")]:
        monkeypatch.setattr(module, name, 12 if module is not sweep else 5)
    last = chain([echo.bind()] * 11, [echo.bind()] * 30)
    claims = claim()
    settle(claims)
    unfinished = Advance(each.id for each in claims)
    for _ in range(statements):
        unfinished.step(here)
    assert Task.objects.held().count() == 30
    assert sorted(str(each.id) for each in sweep.sweep_all(here)) == [each.id for each in last]
    assert Link.objects.count() == 11 + 30


def test_one_worker_sweeps_at_a_time():
    assert (sweep.reserve_slice(here, 60), sweep.reserve_slice(here, 60)) == (sweep.START, None)
    sweep.finish_slice(here, [1, "a", "b"], 0)
    assert sweep.reserve_slice(here, 60) == [1, "a", "b"]


def test_a_chain_waits_for_steps_that_exist_already_and_for_further_upstreams():
    known = charge.using(idempotency_key="once")
    existing, other = known.enqueue(), echo.using(queue_name="other").enqueue()
    last = chain(echo.bind(1), known.bind(), echo.using(after=other).bind(2), [echo.bind(3)] * 12, [])
    after_all = echo.using(after=last).enqueue(4)
    Note.objects.create()
    assert [each.return_value for each in run_all(queues=["default"])] == ["paid", 1]
    assert not Link.objects.filter(owner_id=existing.id).exists()
    assert [each.return_value for each in run_all()] == [None, 2, *[3] * 12, 4]
    assert after_all.flow.counts()["COMPLETED"] == 17


def test_empty_steps_keep_the_order():
    assert batch([], then=echo.bind(0)).state == "PENDING"
    alert = batch([], then=echo.bind(), when="dead")
    chain([echo.bind(1)], [], [], echo.using(priority=9).bind(2))
    assert [each.return_value for each in run_all()] == [0, 1, 2]
    assert states(alert) == ["CANCELED"]


@pytest.mark.parametrize("last", ["echo", "charge"])
def test_a_task_that_waits_for_a_step_also_waits_for_its_parts(last):
    step = grow.enqueue(2, last)
    early = echo.using(after=step, priority=9).enqueue()
    run_one()
    late = echo.using(after=step, priority=8, when="ended").enqueue()
    assert (prune(), early.waits_for()) == (0, "1 of 2 done")
    assert [each.id for each in run_all(raise_errors=False)[3:]] == (
        [early.id, late.id] if last == "echo" else [late.id]
    )


def test_parts_that_could_break_a_flow_are_refused():
    wait_for_itself.enqueue()
    assert "wait for each other" in run_one(raise_errors=False).errors[0].traceback
    cancel_me = echo.enqueue()
    [run] = claim()
    cancel(cancel_me)
    for lease, error in [(run.lease - 1, LeaseLost), (run.lease, TaskCanceled)]:
        with pytest.raises(error):
            task_backends["default"].add_parts(run.id, lease, [echo.bind()])
    assert Task.objects.count() == 2


def test_pruning_keeps_what_is_needed_and_leaves_no_links():
    members = enqueue_many([echo.bind()] * 12)
    last = echo.using(after=members).enqueue(members[0])
    settle(claim())
    assert (prune(), do("delete", members[1]).refused) == (0, 1)
    sweep.sweep_all(here)
    assert prune() == 11
    run_all()
    assert last.wait() == {"answer": 42}
    assert (prune(), Link.objects.count()) == (2, 0)


def test_the_links_of_a_set_that_nobody_waits_for_are_swept_away():
    batch([charge.bind()] * 11, then=echo.bind(), when="ended")
    run_all(raise_errors=False)
    prune()
    sweep.sweep_all(here)
    assert not Link.objects.exists()


def test_nothing_that_an_open_transaction_waits_for_is_deleted(sessions):
    [other] = sessions(1)
    members = enqueue_many([echo.bind()] * 12)
    end(claim(1))
    earlier = echo.using(after=members).enqueue()
    cancel(earlier), do("delete", earlier)
    with transaction.atomic():
        last = echo.using(after=members).enqueue()
        assert prune_old(other.execute, "default", "default", "COMPLETED", older_than=0, keyed_older_than=0) == 0
        sweep.sweep_all(other.execute)
    assert last.waits_for() == "1 of 12 done"


def test_a_dead_step_is_kept_while_its_parts_run():
    step = echo.enqueue()
    echo.using(after=step, when="ended").enqueue()
    [run] = claim()
    task_backends["default"].add_parts(run.id, run.lease, [echo.bind()])
    end([run], "discard")
    assert prune() == 0


def test_a_callback_gets_the_dead_task_although_it_was_copied():
    paid = charge.enqueue()
    alert = report.using(when="dead", priority=9).enqueue(paid)
    run_one(raise_errors=False)
    do("copy", paid)
    run_one()
    assert alert.wait()[0] == "DEAD"
    assert paid.flow.revive() == 0, "the copy runs in its place"


@pytest.mark.parametrize("size", [2, 12], ids=["tasks", "set"])
@pytest.mark.parametrize(
    "history",
    [
        "copy 0, revive 0",
        "copy 0, die 1, revive 0",
        "copy 0, die 1, copy 1, revive 0",
        "copy 0, die 1, revive 0, die 0, revive 1",
        "copy 0, die 1, revive 0, die 0, revive 1, copy 0",
    ],
)
def test_a_flow_waits_for_the_original_or_the_copy_that_was_started_last(history, size):
    members = enqueue_many([echo.bind("paid")] * size)
    ship, (run, *others) = echo.enqueue(members), sorted(claim(), key=lambda run: run.id)
    end(others), end([run], "discard")
    ids = [latest := run.id]
    for verb, number in map(str.split, history.split(", ")):
        if verb == "die":
            Task.objects.filter(id=ids[int(number)]).update(state="DEAD", finished_at=ago(0), lease=F("lease") + 1)
        else:
            ids += change(verb, [ids[int(number)]], database="default").copies.values()
            latest = ids[-1 if verb == "copy" else int(number)]
    cancel([id_ for id_ in ids if id_ != latest])
    run_all()
    assert ship.wait()[0] == "paid"


def test_a_flow_is_revived_after_its_original_was_retried_and_canceled():
    ship = echo.enqueue(paid := charge.enqueue())
    run_all(raise_errors=False)
    do("copy", paid)
    run_all(raise_errors=False)
    revive(paid)
    ship.flow.cancel()
    Note.objects.create()
    assert (ship.flow.revive(), len(run_all()), ship.wait()) == (2, 2, "paid")


@task(takes_context=True, max_attempts=1)
def delegates(context, how, key=None):
    call = charge.using(idempotency_key=key).bind()
    if how == "call":
        return context.run("charge", call)
    context.add(call)
    return Note.objects.get().pk


@pytest.mark.parametrize("how", ["call", "add"])
def test_a_retry_of_a_flow_leaves_out_the_subtasks_of_a_task_that_was_copied(how):
    original = delegates.enqueue(how)
    run_all(raise_errors=False), Note.objects.create(), do("copy", original), run_all(raise_errors=False)
    assert (Task.objects.filter(state="DEAD").count(), original.flow.revive()) == (2, 0)
    assert Task.objects.filter(state="DEAD", error_fingerprint__startswith="resolved:").count() == 1 + (how == "call")


@task(takes_context=True, max_attempts=1)
def calls_a_caller(context):
    context.run("middle", waits_for_two.bind())


@task(takes_context=True)
def waits_for_two(context):
    context.run("both", [charge.bind(), echo.using(run_after=timedelta(days=1)).bind()])


@task(takes_context=True)
def also_calls(context):
    context.run("both", [charge.using(idempotency_key="once").bind(), echo.using(run_after=timedelta(days=1)).bind()])


@pytest.mark.parametrize("waiter", ["a called task", "another caller"])
def test_a_called_task_stays_a_problem_while_an_unfinished_task_waits_for_it(waiter):
    if waiter == "a called task":
        original = calls_a_caller.enqueue()
    else:
        original, _ = delegates.enqueue("call", key="once"), also_calls.enqueue()
    run_all(raise_errors=False), cancel(original, subtasks=False), do("copy", original)
    Task.objects.filter(parent_id=original.id, lease=0).update(
        function=echo.module_path, payload={"args": [], "kwargs": {}}
    )
    run_all()
    assert Task.objects.filter(parent_id=original.id, state="COMPLETED").exists()
    assert not Task.objects.get(function=charge.module_path).error_fingerprint.startswith("resolved:")


@pytest.mark.parametrize("how", ["call", "add"])
def test_a_subtask_that_a_task_shares_with_its_copy_stays_a_problem_and_is_retried(how):
    original = delegates.enqueue(how, key="once")
    run_all(raise_errors=False)
    shared = Task.objects.get(function=charge.module_path)
    do("copy", original)
    Note.objects.create()
    run_all(raise_errors=False)
    assert not Task.objects.get(pk=shared.pk).error_fingerprint.startswith("resolved:")
    original.flow.revive()
    run_all()
    assert Task.objects.get(pk=shared.pk).state == "COMPLETED"


@pytest.mark.parametrize(("state", "count"), [("DEAD", 1), ("PENDING", 0), ("COMPLETED", 0)])
def test_a_retry_of_a_flow_does_not_run_both_an_original_and_its_copy(state, count):
    paid = charge.using(after=echo.enqueue()).enqueue()
    run_all(raise_errors=False)
    do("copy", paid)
    run_all(raise_errors=False)
    revive(paid)
    run_all(raise_errors=False)
    Task.objects.filter(id=paid.id).update(state=state, finished_at=None if state == "PENDING" else ago(-1))
    assert paid.flow.revive() == count


def test_a_flow_is_canceled_revived_and_deleted_as_a_whole():
    other = echo.using(queue_name="other").enqueue()
    first = echo.enqueue(1)
    last = sync.using(after=echo.using(priority=1).enqueue(first), when="ended", priority=2).enqueue(2)
    with pytest.raises(ValueError, match="cancel it first"):
        last.flow.delete()
    assert (first.flow.cancel(), run_all(queues=["default"])) == (3, [])
    with pytest.raises(IntegrityError), transaction.atomic():  # it still waits for another task
        Task.objects.filter(id=last.id).update(state="PENDING", finished_at=None)
    assert last.flow.revive() == 3
    assert [each.return_value for each in run_all(queues=["default"])] == [1, 1, 2]
    assert (last.flow.delete(), str(Task.objects.get().id), Link.objects.count()) == (3, other.id, 0)
    with pytest.raises(TaskResultDoesNotExist):
        last.flow.counts()


def test_a_member_that_exists_already_is_waited_for():
    known = charge.using(idempotency_key="once")
    known.enqueue()
    closing = batch([known.bind(), *[echo.bind()] * 11], then=echo.bind())
    run_all(raise_errors=False)
    assert closing.waits_for() == "11 of 12 done, tests.app.steps.charge is dead"


@pytest.mark.quick
@pytest.mark.parametrize("function", [echo, sync, echo.using(run_after=timedelta(minutes=1))])
def test_a_task_that_has_not_started_in_time_is_canceled(function, caplog):
    result = function.using(expires=timedelta(hours=1)).enqueue(1)
    after = echo.enqueue(result)
    Task.objects.filter(id=result.id).update(expires_at=ago(1), run_at=ago(2))
    assert run_all() == []
    assert (states(result, after), result.reason, result.started_at) == (["CANCELED"] * 2, EXPIRED, None)
    assert "ERROR" not in caplog.text
    revive(result)
    assert (run_one().return_value, now(result).reason) == (1, None)


def test_a_retry_that_has_waited_beyond_the_expiry_does_not_start():
    echo.using(expires=timedelta(hours=1)).enqueue(1)
    end(claim(), "fail")
    Task.objects.update(expires_at=ago(1))
    result = run_one(include_scheduled=True, raise_errors=False)
    assert result.state == "DEAD"
    assert "expired while it was waiting for a retry" in result.errors[-1].traceback


@pytest.mark.parametrize(
    ("mistake", "words"),
    [
        (lambda: echo.using(after=echo.bind()), "Enqueue it first"),
        (lambda: echo.using(after="7"), "'7' is not a django_dhara task id"),
        (lambda: echo.using(when="failed"), "not 'failed'"),
        (lambda: echo.using(when="dead").enqueue(), "requires after="),
        (lambda: echo.using(after=uuid4()).enqueue(), "Cannot wait for task"),
        (lambda: echo.using(after=uuid4(), unique=Unique(compare="none")).enqueue(), "unique task cannot wait"),
        (lambda: echo.using(expires="60"), "not '60'"),
        (lambda: echo.using(expires=datetime(2030, 1, 1)), "aware"),
        (lambda: echo.using(expires=timedelta(1), run_after=timedelta(2)), "must exceed run_after"),
        (lambda: chain(echo.bind(), echo), "chain takes calls created with task.bind"),
        (lambda: chain(echo.bind(), echo.bind(1, 2)), "too many"),
        (lambda: batch([echo.bind()], then=echo.bind(), when="done"), "not 'done'"),
    ],
)
def test_invalid_flow_arguments_raise_helpful_errors_and_enqueue_nothing(mistake, words):
    with pytest.raises((TypeError, InvalidTask, TaskResultDoesNotExist)) as raised:
        mistake()
    assert words in str(raised.value)
    assert not Task.objects.exists()


def test_a_wait_before_the_commit_is_refused():
    with pytest.raises(NotCommitted, match="after the atomic"):
        echo.enqueue().wait()


def test_a_call_keeps_its_private_part_when_it_gets_upstreams(db):
    [result] = enqueue_many([Call(echo, private="the body")], after=echo.enqueue())
    assert Task.objects.get(id=result.id).payload["private"] == "the body"
