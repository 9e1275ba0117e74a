"""A finished task is kept while another task needs it, no matter how or when it is deleted."""

from dataclasses import replace
from math import inf
from uuid import UUID

import pytest
from django.db import connection, transaction

from django_dhara import Flow, batch, cancel, chain, enqueue_many, revive
from django_dhara.compat import task_backends
from django_dhara.flows import links, sweep
from django_dhara.maintenance.pruner import Pruner
from django_dhara.models import Link, Task
from django_dhara.operate import flows as flow_operations
from django_dhara.operate import transitions
from django_dhara.operate.tasks import change
from django_dhara.states import DISCARDED, FINAL
from django_dhara.tasks import registry
from django_dhara.testing import run_all, run_one
from tests.app.steps import charge, echo, report
from tests.support.flows import claim, do, end, here, now, prune, settle, states
from tests.support.needed import WAYS, by_command, every_way, exists
from tests.support.pruning import prune_old
from tests.support.sessions import wait

pytestmark = [pytest.mark.thorough, pytest.mark.oldest, pytest.mark.django_db]


def prune_by(session, state="COMPLETED"):
    return prune_old(session.execute, "default", "default", state, older_than=0, keyed_older_than=0)


def prune_completed(result):
    prune_old(here, "default", "default", "COMPLETED", older_than=0, keyed_older_than=0)


@pytest.fixture
def followed(monkeypatch):
    """Make `report` a follower of `echo` and `charge`, for every final state."""
    for function in (echo, charge):
        for state in FINAL:
            monkeypatch.setitem(registry.followers, (function.module_path, state), {report.module_path: report})


@every_way
@pytest.mark.parametrize(("function", "state"), [(echo, "COMPLETED"), (charge, "DEAD")])
def test_a_follower_keeps_the_task_that_it_follows(followed, remove, function, state):
    result = function.enqueue()
    run_one(raise_errors=False)
    remove(result)
    assert run_one().return_value[0] == state
    remove(result)
    assert not exists(result)


def test_the_copy_of_a_follower_keeps_the_task_that_it_follows(followed):
    echo.enqueue()
    run_one()
    end(runs := claim(), "discard")
    change("copy", [runs[0].id], database="default")
    assert (prune(), prune()) == (0, 0)
    assert run_one().return_value[0] == "COMPLETED"


def test_a_flow_is_not_deleted_while_a_follower_needs_a_member(followed):
    result = echo.enqueue()
    run_one()
    with pytest.raises(ValueError, match="still depends on it"):
        result.flow.delete()
    run_one()
    assert result.flow.delete() == 1


@every_way
@pytest.mark.parametrize("others", [0, 11])
def test_a_discarded_task_cancels_its_branch_and_stays_readable(remove, others):
    charged = charge.enqueue()
    shipped = echo.using(after=[charged, *enqueue_many([echo.bind()] * others)]).enqueue()
    closing = echo.using(when="ended", after=shipped).enqueue()
    summary = report.using(when="ended", after=shipped).enqueue(charged)
    run_all(raise_errors=False)
    remove(charged)
    sweep.sweep_all(here)
    assert now(shipped).reason == f"It waited for tests.app.steps.charge {charged.id}, which was discarded."
    assert (now(charged).state, charged.reason) == ("DEAD", DISCARDED)
    assert [each.id for each in run_all()] == [closing.id, summary.id]
    assert summary.wait() == ["DEAD", ["django_dhara.errors.Discard"]]
    remove(charged)
    assert not exists(charged)


def test_a_discard_is_reported_once_and_undone_by_a_revive(commits):
    charged = charge.enqueue()
    shipped, _ = echo.enqueue(charged), report.using(when="ended", queue_name="other").enqueue(charged)
    run_one(raise_errors=False)
    assert do("delete", charged).changed == {"discarded": [UUID(charged.id)]}
    assert (states(shipped), do("delete", charged).refused) == (["CANCELED"], 1)
    revive(charged), revive(shipped)
    run_all(queues=["default"], raise_errors=False)
    assert (states(charged, shipped), charged.reason) == (["DEAD", "HELD"], None)


def test_a_dead_task_stays_until_its_handler_is_released():
    charged = charge.enqueue()
    handler = echo.using(after=charged, when="dead").enqueue()
    settle(claim(), "discard")
    links.mark(here, [UUID(charged.id)])
    prune()
    sweep.sweep_all(here)
    assert states(handler) == ["PENDING"]


@pytest.mark.parametrize("remove", [WAYS["delete"], prune_completed], ids=["delete", "pruner"])
def test_a_canceled_task_keeps_the_results_among_its_arguments(remove):
    label = echo.enqueue("label")
    shipped = echo.enqueue(label)
    run_one()
    cancel(shipped)
    remove(label)
    revive(shipped)
    assert run_one().return_value == "label"


def test_a_task_is_deleted_together_with_the_one_that_needs_it():
    label = echo.enqueue()
    shipped = echo.enqueue(label)
    run_one()
    cancel(shipped)
    assert len(do("delete", label, shipped).changed["deleted"]) == 2


def test_dhara_prune_also_deletes_what_its_deletions_have_freed():
    shipped = echo.enqueue(echo.enqueue())
    run_one()
    cancel(shipped)
    by_command(shipped)
    assert not Task.objects.exists()


def test_a_delete_that_has_waited_for_an_enqueue_sees_the_new_task(sessions):
    operator, watcher = sessions(2)
    label = echo.enqueue("label")
    run_all()
    with transaction.atomic():
        shipped = echo.enqueue(label)
        deletion = operator.start(lambda execute: transitions.delete_all(execute, [UUID(label.id)], wait=True))
        assert not wait(deletion, operator, watcher)
    assert deletion.result().refused == 1
    assert run_one().id == shipped.id
    assert shipped.wait() == "label"


@pytest.mark.parametrize("statement", ["dhara:prune", "dhara:remove"])
def test_the_pruner_sees_an_enqueue_that_commits_after_its_snapshot(sessions, statement):
    pruner, watcher = sessions(2)
    label = echo.enqueue("label")
    run_all()

    def execute(text, parameters):
        pruner.holds = statement in text
        return pruner.execute(text, parameters)

    ages = {"older_than": 0, "keyed_older_than": 0}
    with watcher.gate():
        pruning = pruner.start(lambda _: prune_old(execute, "default", "default", "COMPLETED", **ages))
        assert not wait(pruning, pruner, watcher)
        echo.enqueue(label)
    assert (pruning.result(), run_one().return_value) == (0, "label")


@pytest.mark.parametrize("size", [1, 12])
def test_a_flow_is_not_deleted_while_a_task_that_waits_for_it_is_being_enqueued(sessions, callers, size):
    [watcher], [operator] = sessions(1), callers(1)
    members = enqueue_many([charge.bind()] * size)
    echo.using(after=members, when="ended").enqueue()
    run_all(raise_errors=False)
    with transaction.atomic():
        shipped = echo.using(after=members).enqueue()
        deletion = operator.start(Flow(members[0]).delete)
        wait(deletion, operator, watcher)
    with pytest.raises(ValueError, match=r"Cannot delete (this|a) flow"):
        deletion.result()
    assert (run_all(), states(shipped, members[0])) == ([], ["HELD", "DEAD"])


def test_a_flow_is_not_deleted_if_a_task_joins_one_of_its_sets_after_it_was_read(callers, monkeypatch):
    [other], unlink = callers(1), flow_operations._unlink
    members = enqueue_many([charge.bind()] * 12)
    closing = echo.using(after=members, when="ended").enqueue()
    run_all(raise_errors=False)

    def join_then_unlink(database, nodes):
        other.start(echo.using(after=members).enqueue).result()
        return unlink(database, nodes)

    monkeypatch.setattr(flow_operations, "_unlink", join_then_unlink)
    with pytest.raises(ValueError, match="still depends on it"):
        closing.flow.delete()
    assert (run_all(), closing.flow.counts()["HELD"]) == ([], 1)


@pytest.mark.parametrize("size", [1, 12])
def test_an_upstream_that_ends_before_its_waiter_commits_is_kept(sessions, callers, size):
    [pruner], [worker] = sessions(1), callers(1)
    members = enqueue_many([echo.bind()] * size)
    with transaction.atomic():
        waiter = echo.using(after=members).enqueue()
        assert len(worker.start(run_all).result()) == size, "the open transaction does not delay them"
        assert prune_by(pruner) == 0
        assert transitions.delete_all(pruner.execute, [UUID(members[0].id)]).busy == 1
    assert states(waiter) == ["PENDING"]
    assert prune_by(pruner) == size


def test_an_open_enqueue_keeps_only_its_own_upstreams(sessions):
    [pruner] = sessions(1)
    upstream, *_ = enqueue_many([echo.bind()] * 5)
    run_all()
    with transaction.atomic():
        echo.enqueue(upstream)
        assert prune_by(pruner) == 4


def pins():
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()")
        return cursor.fetchone()[0]


def test_a_transaction_with_many_waiters_takes_few_locks(commits):
    members = enqueue_many([echo.bind()] * 100)
    with transaction.atomic():
        for member in members:
            echo.enqueue(member)
        assert 0 < pins() < 20


@pytest.mark.parametrize(
    "enqueue", [lambda calls: batch(calls, then=echo.bind()), lambda calls: chain(*calls)], ids=["batch", "chain"]
)
def test_an_open_transaction_does_not_pin_the_tasks_that_it_has_inserted(callers, enqueue):
    [operator] = callers(1)
    flow = echo.enqueue(echo.enqueue()).flow
    with transaction.atomic():
        with transaction.atomic():
            enqueue([echo.bind()] * 20)
        assert operator.start(lambda: (flow.cancel(), flow.delete())).result() == (2, 2)
        assert pins() == 0


def test_a_task_that_was_committed_after_the_transaction_began_is_pinned(callers):
    [other] = callers(1)
    with transaction.atomic():
        own = enqueue_many([echo.bind()] * 20)
        echo.using(after=[other.start(echo.enqueue).result(), *own]).enqueue()
        assert pins() == 1


@pytest.fixture
def pruner(monkeypatch):
    """A pruner with no retention and batches of two, which pauses forever when a state has no more tasks."""
    monkeypatch.setattr(Pruner, "BATCH", 2)
    ages = {f"retain_{what}_seconds": 0 for what in ("completed", "canceled", "dead", "keyed")}
    pruner = Pruner("default", "default", replace(task_backends["default"].settings, **ages))
    pruner._pause = inf
    return pruner


def prune_one_state(pruner, execute=here):
    pruner.tick(execute)
    while pruner.due_at < inf:
        pruner.tick(execute)


def discarded():
    return Task.objects.filter(reason=DISCARDED).count()


def die_one_by_one(count):
    enqueue_many([charge.bind()] * count)
    for each in claim():
        end([each], "discard")


def test_the_pruner_discards_one_batch_at_a_time_and_comes_back(followed, pruner):
    die_one_by_one(5)
    for _ in ("COMPLETED", "CANCELED"):
        prune_one_state(pruner)
    pruner.tick(here)
    assert (discarded(), pruner.due_at < inf) == (2, True)
    prune_one_state(pruner)
    assert discarded() == 5


def test_the_pruner_continues_after_the_tasks_that_it_has_kept(followed, pruner):
    die_one_by_one(5)
    for _ in ("COMPLETED", "CANCELED"):
        prune_one_state(pruner)
    pruner.tick(here)
    Task.objects.filter(state="PENDING").delete()
    prune_one_state(pruner)
    assert Task.objects.count() == 1, "the oldest task is not looked at again in this round"
    for _ in pruner._jobs.copy():
        prune_one_state(pruner)
    assert Task.objects.count() == 0


def test_dhara_prune_continues_after_batches_that_only_discard(followed, pruner):
    die_one_by_one(5)
    by_command(None)
    assert discarded() == 5


@pytest.mark.parametrize("pinned", [1, 2])
@pytest.mark.parametrize("way", ["pruner", "dhara_prune"])
def test_pinned_tasks_do_not_stall_pruning(callers, pruner, way, pinned):
    [other] = callers(1)
    tasks = enqueue_many([echo.bind()] * 7)
    with transaction.atomic():
        echo.using(after=tasks[:pinned]).enqueue()
        other.start(run_all).result()
        other.start(lambda: prune_one_state(pruner) if way == "pruner" else by_command(None)).result()
        assert Task.objects.exclude(finished_at=None).count() == pinned


def test_a_task_is_not_deleted_while_one_of_its_links_is_locked(sessions):
    [other] = sessions(1)
    batch([echo.bind()] * 2, then=echo.bind())
    run_all()
    other.begin()
    other.execute("SELECT true FROM dhara_link FOR KEY SHARE", {})
    assert prune() == 2
    other.end()
    assert (prune(), Link.objects.count()) == (1, 0)


def test_the_admin_says_why_a_task_or_a_flow_was_kept(followed, admin_client):
    charged = charge.using(after=echo.enqueue()).enqueue()
    while not now(charged).is_finished:
        run_one(raise_errors=False)
    address, confirmed = f"/admin/dhara/task/{charged.id}", {"confirmed": "yes"}
    page = admin_client.post(f"{address}/flow/delete_finished/", confirmed, follow=True).text
    assert "another task still depends on a task in this flow" in page
    page = admin_client.post(f"{address}/delete_finished/", confirmed, follow=True).text
    assert "1 task given up but not deleted" in page
    assert "but not deleted, because other tasks depended on it" in page
