"""The races of durable steps, on real connections. Each test runs twice, and must fail when its guard is removed."""

from contextlib import contextmanager, suppress
from dataclasses import replace
from time import monotonic

import pytest
from django.db import OperationalError, connection, transaction

from django_dhara import Unique, lifecycle, revive, run_now, send, skip_sleep, task
from django_dhara.database import sql
from django_dhara.errors import LeaseLost, WaitTimeout
from django_dhara.flows import waits
from django_dhara.flows.sweep import sweep_all
from django_dhara.models import Step
from django_dhara.pruning.cleanup import STEPS, Orphans
from django_dhara.steps.running.decision import Decision
from django_dhara.steps.running.step_failures import Failures
from django_dhara.steps.running.steps import Steps
from tests.app.models import Book
from tests.app.tasks import add
from tests.support import durable_runs as runs
from tests.support.durable_runs import after_statement, call, claim, enqueue, here, note, notes, outcome, settle, work
from tests.support.flows import prune
from tests.support.polling import TIMEOUT, WaitExpired, until
from tests.support.rows import OTHER_WORKER, WORKER, a_task
from tests.support.sessions import Operator, at_once, planted, wait
from tests.support.waits import a_step

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("commits")]

FENCE = ("AND lease = %(lease)s AND worker_id = %(worker)s AND state || '' = 'RUNNING'", "")
SAME_STATE = ("AND state || '' = %(old_state)s", "")
SAME_VALUE = ("AND value IS NOT DISTINCT FROM %(old_value)s", "")
OVERWRITE = (
    "FROM owned ON CONFLICT DO NOTHING",
    "FROM owned ON CONFLICT (task_id, kind, name) DO UPDATE SET state = excluded.state, value = excluded.value",
)


class Guard:
    """Removes a guard for the length of a block, and checks that an assertion in the block then fails."""

    def __init__(self, monkeypatch, is_removed):
        self._monkeypatch, self.is_removed = monkeypatch, is_removed

    @contextmanager
    def in_python(self, *patch):
        if not self.is_removed:
            yield
            return
        self._monkeypatch.setattr(*patch, raising=False)
        with pytest.raises(AssertionError):
            yield

    @contextmanager
    def in_sql(self, *changes):
        run, unused = sql.run, {old for old, _ in changes}

        def run_planted(connection, statement, *arguments, **named):
            unused.difference_update([old for old, _ in changes if old in statement])
            return run(connection, planted(statement, changes), *arguments, **named)

        with self.in_python(sql, "run", run_planted):
            yield
        assert not (self.is_removed and unused), "no statement has this text"


@pytest.fixture(params=["guarded", pytest.param("unguarded", marks=pytest.mark.thorough)])
def guard(request, monkeypatch):
    return Guard(monkeypatch, request.param == "unguarded")


@pytest.fixture
def other(sessions):
    return sessions(1)[0]


@pytest.fixture
def sender():
    """A web process."""
    operator = Operator()
    yield operator
    operator.close()


def sends(sender, result):
    return sender.start(lambda execute: send(result, "paid", "yes"))


def receive(context):
    try:
        return context.receive("paid", timeout=3600)
    except WaitTimeout:
        return "timed out"


def read_book(book):
    Book.objects.create(reads=book.pk)


def books_read():
    return sorted(Book.objects.filter(reads__gt=0).values_list("reads", flat=True))


# ------------------------------------------------------------------------------------------------ runs against runs


@pytest.mark.quick
def test_a_run_that_has_lost_its_task_cannot_commit_a_step(guard, other):
    def book():
        note("booked")()
        runs.rescue(other.execute, run)
        assert claim(other.execute, OTHER_WORKER)

    enqueue(lambda context: context.step("book", book, atomic=True))
    run = claim()
    with guard.in_sql(FENCE):
        call(run)
        assert (notes(), Step.objects.count(), type(run.exception)) == ([], 0, LeaseLost)


@pytest.mark.quick
def test_a_run_that_has_lost_its_task_cannot_commit_rows(guard, other):
    def read(book):
        read_book(book)
        runs.rescue(other.execute, run)

    Book.objects.create()
    enqueue(lambda context: context.each("read", Book.objects.filter(reads=0), read, atomic=True))
    run = claim()
    with guard.in_sql(FENCE):
        call(run)
        assert (books_read(), type(run.exception)) == ([], LeaseLost)


def test_a_run_that_has_lost_its_task_does_not_compensate(guard, other, monkeypatch):
    def body(context):
        try:
            context.step("ship", lambda: len(runs.rescue(other.execute, run)))
        except Exception:
            with context.fallback():
                context.step("refund", note("refunded"))

    enqueue(body)
    run = claim()
    monkeypatch.setattr(Failures, "_mark", lambda *arguments: None)  # this write would be refused as well
    with guard.in_python(Decision, "refuse", lambda self, error: error):
        call(run)
        assert notes() == []


@pytest.mark.quick
def test_a_frozen_run_does_not_start_a_step_that_its_successor_has_stored(guard, other, callers):
    def body(context):
        context.step("first", note("first"))
        if context.lease == 1:
            run.lease_ends = monotonic()
            runs.rescue(other.execute, run)
            callers(1)[0].start(work, worker=OTHER_WORKER).result()
        context.step("second", note("second"))

    enqueue(body)
    run = claim()
    with guard.in_python(Steps, "check_unchanged", lambda *arguments: None):
        call(run)
        assert notes() == ["first", "second"]


def test_the_next_run_does_not_start_while_a_step_is_committing(guard, sessions):
    def meanwhile():
        seen["renewed"] = at_once(other, watcher, lambda e: lifecycle.renew(e, WORKER, [run.key], lease_seconds=60))
        seen["rescued"] = at_once(other, watcher, runs.rescue, run)
        seen["claimed"] = at_once(other, watcher, claim)

    (other, watcher), seen = sessions(2), {}
    result = enqueue(lambda context: context.step("book", note("booked"), atomic=True))
    run = claim()
    with guard.in_sql(("FOR KEY SHARE", "")):
        with after_statement("step_insert", meanwhile):
            call(run)
        assert seen["claimed"] is None
        assert (run.key in seen["renewed"].renewed, len(seen["rescued"])) == (True, 1)
        work()
        assert (outcome(result), notes()) == ("booked", ["booked"])


def test_of_two_runs_with_one_lease_only_one_commits_a_step(guard, callers):
    def book():
        if twins:
            callers(1)[0].start(call, twins.pop()).result()
        return note("booked")()

    enqueue(lambda context: context.step("book", book, atomic=True))
    run = claim()
    twins = [replace(run)]
    with guard.in_sql(OVERWRITE):
        call(run)
        assert (notes(), type(run.exception)) == (["booked"], LeaseLost)


def test_of_two_runs_with_one_lease_only_one_moves_the_position(guard, callers):
    def read(book):
        if twins:
            callers(1)[0].start(call, twins.pop()).result()
        elif book == second and not books_read()[1:] and not stops:
            stops.append(book)
            raise ValueError("the twin ends after its first batch")
        read_book(book)

    first, second = Book.objects.create(), Book.objects.create()
    enqueue(lambda context: context.each("read", Book.objects.filter(reads=0), read, atomic=True, batch_size=1))
    run = claim()
    twins, stops = [replace(run)], []
    with guard.in_sql(SAME_VALUE):
        call(run)
        assert (books_read(), type(run.exception)) == ([first.pk], LeaseLost)


@pytest.mark.parametrize("is_caught", [False, True], ids=["next run", "same run"])
def test_a_step_whose_reply_is_lost_does_not_run_again(guard, is_caught):
    def lose_reply():
        raise OperationalError("the server closed the connection")

    def body(context):
        if is_caught:
            with suppress(OperationalError):
                return context.step("charge", note("charged"))
        return context.step("charge", note("charged"))

    result = enqueue(body)
    with guard.in_sql(("AND NOT (kind = 'MESSAGE' AND state = 'SENT' AND lease IS NULL)", "AND false")):
        with after_statement("step_insert", lose_reply):
            runs.run_next()
        runs.pass_deadlines()
        work()
        assert (outcome(result), notes()) == ("charged", ["charged"])


def test_a_worker_that_freezes_before_its_commit_does_not_keep_the_task(guard, other, settings):
    def freeze():
        runs.rescue(other.execute, run)
        with suppress(WaitExpired):
            claims.append(until(lambda: claim(other.execute, OTHER_WORKER), within=1 if guard.is_removed else TIMEOUT))

    options = {"LEASE_SECONDS": 0.5, "SWEEP_SECONDS": 0.1, "POLL_SECONDS": 0.1}
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": options}}
    enqueue(lambda context: context.step("book", note("booked"), atomic=True))
    run, claims = claim(), []
    with guard.in_sql(("'idle_in_transaction_session_timeout'", "'lock_timeout'")):
        with after_statement("step_insert", freeze):
            call(run)
        connection.close()
        assert (len(claims), notes(), Step.objects.count()) == (1, [], 0)


# -------------------------------------------------------------------------------------------- messages against waits


@pytest.mark.quick
def test_a_message_between_the_check_and_the_settle_wakes_the_task(guard, sender):
    result = enqueue(receive)
    run = call(claim())
    with guard.in_sql(("AND state || '' <> 'RUNNING'", "")):
        assert sends(sender, result).result() == "sent"
        settle(run)
        work()
        assert outcome(result) == "yes"


def test_a_sender_that_commits_after_the_settle_wakes_the_task_and_delays_no_renewal(guard, sender, sessions):
    result, (other, watcher) = enqueue(receive), sessions(2)
    run = call(claim())
    with guard.in_sql(("wakes = true", "wakes = false")):
        sender.begin()
        assert sends(sender, result).result() == "sent"
        renewal = at_once(other, watcher, lambda e: lifecycle.renew(e, WORKER, [run.key], lease_seconds=60))
        settle(run)
        early_runs = work()
        sender.end()
        work()
        assert (outcome(result), early_runs, run.key in renewal.renewed) == ("yes", [], True)


def test_the_sweep_finds_a_message_whose_sender_died_after_the_commit(guard):
    result = enqueue(receive)
    work()
    with guard.in_sql(("wakes = true", "wakes = false")):
        with transaction.atomic():
            send(result, "paid", "yes")
            connection.run_on_commit.clear()
        assert work() == []
        waits.wake_answered(here, waits.tasks_with_messages(here, limit=10))
        work()
        assert (outcome(result), waits.tasks_with_messages(here, limit=10)) == ("yes", [])


def test_a_wait_finds_a_message_that_commits_while_it_begins(guard, sender, callers, other):
    result, [worker] = enqueue(receive), callers(1)
    with guard.in_sql(OVERWRITE):
        sender.begin()
        assert sends(sender, result).result() == "sent"
        future = worker.start(work)
        was_blocked = not wait(future, worker, other)
        sender.end()
        future.result()
        assert (outcome(result), was_blocked) == ("yes", True)


def test_a_sender_finds_a_wait_that_began_after_its_snapshot(guard, sender, other):
    result, sender.holds = enqueue(receive), True
    drop_message = "ON CONFLICT (task_id, kind, name) DO UPDATE SET lease = NULL RETURNING 1\n)\nSELECT state"
    with guard.in_sql(("ON CONFLICT DO NOTHING RETURNING 1\n)\nSELECT state", drop_message)):
        with other.gate():
            answer = sends(sender, result)
            assert not wait(answer, sender, other)
            work()
        assert answer.result() == "sent"
        work()
        assert outcome(result) == "yes"


@pytest.mark.quick
def test_a_message_that_beats_the_timeout_is_received(guard, sender, callers, other):
    result, [worker] = enqueue(receive), callers(1)
    work()
    runs.pass_deadlines()
    with guard.in_sql(SAME_STATE, SAME_VALUE):
        sender.begin()
        answer = sends(sender, result).result()
        future = worker.start(work)
        was_blocked = not wait(future, worker, other)
        sender.end()
        future.result()
        assert (answer, outcome(result), was_blocked) == ("sent", "yes", True)


@pytest.mark.quick
def test_a_message_that_loses_to_the_timeout_is_late(guard, sender, other):
    result = enqueue(lambda context: [receive(context), context.sleep("pause", 3600)][0])
    work()
    runs.pass_deadlines()
    sender.holds = True
    with guard.in_sql(("AND state || '' = 'OPEN'", "")):
        with other.gate():
            answer = sends(sender, result)
            assert not wait(answer, sender, other)
            work()
        assert answer.result() == "late"
        runs.pass_deadlines()
        work()
        assert outcome(result) == "timed out"


def test_of_two_senders_at_once_the_first_counts(guard, sender, callers, other):
    result, [second] = enqueue(receive), callers(1)
    work()
    with guard.in_sql(("AND state || '' = 'OPEN'", "")):
        sender.begin()
        sends(sender, result).result()
        answer = second.start(lambda: transaction.atomic(lambda: send(result, "paid", "no"))())
        assert not wait(answer, second, other)
        sender.end()
        assert answer.result() == "duplicate"
        work()
        assert outcome(result) == "yes"


def test_a_message_that_outlives_its_task_is_deleted(guard, sender):
    result = enqueue(lambda context: None)
    sender.begin()
    assert sends(sender, result).result() == "sent"
    work()
    assert prune() == 1
    sender.end()
    assert Step.objects.count() == 1
    with guard.in_sql(("WHERE id = owner.id), true)", "WHERE id = owner.id), false)")):
        Orphans(STEPS, 10)(here)
        assert Step.objects.count() == 0


# ------------------------------------------------------------------------------------------------------ other waits


@pytest.mark.quick
def test_a_called_task_that_ends_before_its_caller_is_settled_wakes_it(guard, callers):
    result = enqueue(lambda context: context.run("add", add.bind(1)))
    run = call(claim())
    with guard.in_sql(("AND state || '' <> 'RUNNING'", "")):
        assert len(callers(1)[0].start(work, worker=OTHER_WORKER).result()) == 1
        settle(run)
        work()
        assert outcome(result) == 3


def test_the_sweep_wakes_a_caller_if_the_worker_of_the_called_task_dies(guard):
    result = enqueue(lambda context: context.run("add", add.bind(1)))
    runs.run_next()
    settle(call(claim()), follows_up=False)
    here("UPDATE dhara_link SET status = 3", {})  # the worker got as far as the link
    assert work() == []
    with guard.in_sql(("AND task_id > %(after)s::uuid", "AND false")):
        sweep_all(here)
        work()
        assert outcome(result) == 3


def test_a_called_task_is_not_pruned_until_its_result_is_stored(guard):
    result = enqueue(lambda context: [context.run("add", add.bind(1)), context.sleep("pause", 3600)][0])
    runs.run_next(), runs.run_next()
    with guard.in_sql(("link.argument IS NOT NULL", "false")):
        assert prune() == 0
        work()
        assert prune() == 1
        runs.pass_deadlines()
        work()
        assert outcome(result) == 3


@pytest.mark.parametrize(
    "wait_for",
    [
        lambda context: context.sleep("pause", 3600),
        receive,
        lambda context: context.run("add", add.using(run_after=7200).bind(1), timeout=3600),
    ],
    ids=["sleep", "receive", "run"],
)
def test_a_wake_up_without_a_cause_does_not_end_a_wait(guard, wait_for):
    result = enqueue(wait_for)
    work()
    deadline = Step.objects.get().deadline
    with guard.in_sql(("deadline - statement_timestamp()", "interval '0'")):
        assert run_now(result)
        assert len(work()) == 1
        assert Step.objects.values_list("state", "deadline").get() == ("OPEN", deadline)
        assert abs((runs.row(result).run_at - deadline).total_seconds()) < 60


def test_a_function_that_swallows_its_suspension_does_not_complete(guard):
    def body(context):
        with suppress(BaseException):
            context.receive("paid")
        return "shipped"

    with guard.in_python(Decision, "refuse", lambda self, error: error):
        assert runs.finish(body) == "PENDING"


@task(takes_context=True, unique=Unique(compare="none"))
def reindex(context):
    context.step("read", note("read"))
    context.sleep("pause", 3600)


def test_a_sleep_that_is_skipped_while_its_run_is_ending_wakes_the_task(guard):
    result = enqueue(lambda context: context.sleep("pause", 3600))
    run = call(claim())
    with guard.in_sql(("CASE task.state WHEN 'RUNNING' THEN CASE", "CASE WHEN false THEN CASE")):
        assert skip_sleep(result, "pause")
        settle(run), work()
        assert outcome(result) is None


def test_a_retry_from_a_failure_sees_a_later_try_that_is_committing(guard, sender, other):
    row = a_task("DEAD")
    a_step(row, "card", state="FAILED")
    with guard.in_sql(
        ("WHERE id = %(id)s FOR UPDATE", "WHERE id = %(id)s"), ("given.id FOR UPDATE", "given.id FOR NO KEY UPDATE")
    ):
        with other.connection.transaction():
            other.execute("SELECT id FROM dhara_task FOR KEY SHARE", {})
            other.execute(
                "INSERT INTO dhara_step (task_id, kind, name, state, started_at) "
                "SELECT id, 'STEP', %(name)s, 'DONE', now() FROM dhara_task RETURNING 1",
                {"name": "card\N{NO-BREAK SPACE}(2)"},
            )
            retry = sender.start(lambda execute: revive(row, from_step="card"))
            wait(retry, sender, other)
        assert isinstance(retry.exception(), ValueError)


def test_a_called_task_is_not_pruned_while_its_call_is_being_reopened(guard, sender):
    caller, called = a_task("DEAD"), a_task("COMPLETED")
    a_step(caller, "ship", "CALL", "FAILED", tasks=f'["{called.id}"]')
    with guard.in_sql(
        ("pg_advisory_xact_lock_shared(", "int8pl("), ("given.id FOR KEY SHARE), false", "given.id), false")
    ):
        sender.begin()
        sender.start(lambda execute: revive(caller, from_step="ship")).result()
        pruned = prune()
        sender.end()
        assert (pruned, prune()) == (0, 0)


def test_a_unique_task_that_is_half_done_does_not_absorb_new_calls(guard, callers):
    first = reindex.enqueue()
    assert reindex.enqueue().id == first.id
    work()
    with guard.in_sql(("AND task.started_at IS NULL", "")):
        assert callers(1)[0].start(reindex.enqueue).result().id != first.id
        work()
        assert notes() == ["read", "read"]
