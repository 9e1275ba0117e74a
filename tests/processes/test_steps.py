"""Durable tasks on real workers: on threads, on the event loop and in child processes, and through faults."""

import json

import pytest

from django_dhara import cancel, enqueue_many, revive, send
from tests.app import stepped
from tests.app.models import Book, Effect
from tests.support.durable_runs import outcome, row, steps
from tests.support.polling import NEVER, TIMEOUT, until

pytestmark = pytest.mark.thorough

PLACES = pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["threads", "child processes"])
#: With these settings, neither a poll nor the sweep can make up for a lost wake-up.
NO_FALLBACKS = {"DHARA_LEASE_SECONDS": NEVER, "DHARA_SWEEP_SECONDS": NEVER, "DHARA_POLL_SECONDS": NEVER}


def wait_until_asleep(*results, at="paid"):
    for result in results:
        until(lambda result=result: steps(result).get(at) == "OPEN" and row(result).state != "RUNNING")


@PLACES
def test_each_kind_of_wait_is_woken_at_once(crew, database, flags):
    """There are enough tasks for a child process to get them in batches."""
    orders = [
        *enqueue_many([stepped.order.bind()] * 20),
        stepped.aorder.enqueue(),
    ]
    from_celery = database.add("", function="tests.app.stepped_celery.from_celery")
    worker = crew.start(*flags, **NO_FALLBACKS)
    until(lambda: database.effects("charge") == 22)  # this includes the start of the child
    wait_until_asleep(*orders)
    until(lambda: database.rows("SELECT 1 FROM dhara_step WHERE task_id = %s AND name = 'paid'", from_celery))
    assert send(from_celery, "paid", "yes") == "sent"
    until(lambda: database.task(from_celery)["result"] == [3, "yes"])
    assert {send(result, "paid", "yes") for result in orders} == {"sent"}
    assert [result.wait(TIMEOUT) for result in orders] == [[3, "yes"]] * 21
    assert stepped.answers_itself.enqueue().wait(TIMEOUT) == "yes"
    assert (database.effects("charge"), database.effects("book"), worker.stop()) == (22, 22, 0)
    assert database.value("SELECT count(*) FROM dhara_attempt") == 0
    assert "Traceback" not in worker.log


@pytest.mark.parametrize("how", ["sleep", "snooze", "retry"])
def test_a_short_delay_does_not_last_until_the_next_poll(crew, how):
    result = stepped.comes_back.enqueue(how)
    crew.start(**NO_FALLBACKS)
    until(lambda: row(result).state == "COMPLETED")
    assert row(result).lease == 2


def test_steps_work_with_server_side_binding(crew, database):
    results = [stepped.order.enqueue(), stepped.answers_itself.enqueue(), stepped.read_books.enqueue(0, "")]
    send(results[0], "paid"), Book.objects.create()
    crew.start(DHARA_TEST_DATABASE=json.dumps({"OPTIONS": {"server_side_binding": True}}))
    until(lambda: database.states() == {"COMPLETED"} or database.rows("SELECT FROM dhara_attempt"))
    assert [*map(outcome, results)] == [[3, None], "yes", 1]


@pytest.mark.quick
def test_a_waiting_task_holds_no_thread_connection_or_slot(crew, database):
    results = enqueue_many([stepped.one_at_a_time.bind()] * 5)
    worker = crew.start("--concurrency", "1", PGAPPNAME="function", **NO_FALLBACKS)
    wait_until_asleep(*results)
    until(lambda: not database.sessions("function"))
    assert (database.states(), send(results[-1], "paid", 7), results[-1].wait(TIMEOUT)) == ({"HELD"}, "sent", 7)
    assert worker.stop() == 0
    assert database.value("SELECT sum(interrupted + lost + failures) FROM dhara_task") == 0


def test_with_fifo_a_waiting_task_keeps_its_place(crew):
    first, second = stepped.in_order.enqueue("first"), stepped.in_order.enqueue("second")
    send(second, "paid")
    crew.start()
    wait_until_asleep(first)
    stepped.books_once.enqueue().wait(TIMEOUT)
    send(first, "paid"), second.wait(TIMEOUT)
    effects = [effect.task for effect in Effect.objects.exclude(task="book").order_by("pk")]
    assert effects == ["start first", "end first", "start second", "end second"]


def test_a_step_does_not_make_the_worker_close_its_connection(crew):
    crew.start("--concurrency", "1", DHARA_TEST_DATABASE=json.dumps({"CONN_MAX_AGE": 600}))
    assert len({stepped.books_once.enqueue().wait(TIMEOUT) for _ in range(3)}) == 1


def test_the_sweep_makes_up_for_a_sender_and_a_worker_that_died(crew, database):
    receiver, caller = stepped.receives.enqueue(), stepped.order.enqueue("nowhere")
    send(caller, "paid")
    crew.start("--queues", "default")
    wait_until_asleep(receiver), wait_until_asleep(caller, at="add")
    database.rows("UPDATE dhara_step SET state = 'SENT', value = '7', wakes = true WHERE task_id = %s", receiver.id)
    database.rows(
        "UPDATE dhara_task SET state = 'COMPLETED', finished_at = now(), result = '3' WHERE queue = 'nowhere'"
    )
    assert (receiver.wait(TIMEOUT), caller.wait(TIMEOUT)) == (7, [3, None])


def test_an_atomic_step_whose_commit_gets_no_reply_takes_effect_once(crew, database, proxy):
    crew.start(DHARA_BACKOFF_BASE_SECONDS=0.01, **proxy.env)
    proxy.swallows = b"COMMIT"
    result = stepped.books_once.enqueue()
    result.wait(TIMEOUT)
    assert (proxy.swallowed, database.history(result.id), database.effects("book")) == (1, ["FAILED"], 1)


def test_crashes_do_not_add_up_while_a_task_makes_progress(crew, database):
    """The first crash kills the worker. The task is then a suspect, so the second one kills only a child process."""
    result = stepped.crashes_after_each_step.enqueue(2)
    crashed = crew.run("dhara_worker")
    assert crashed.ends() == -9
    crew.rescue(crashed)
    worker = crew.start(DHARA_BACKOFF_BASE_SECONDS=0.01)
    result.wait(TIMEOUT)
    assert (database.effects("step"), len(database.history(result.id)), worker.lives) == (2, 2, True)
    assert (row(result).lost, row(result).failures) == (0, 1)


@pytest.mark.parametrize("fault", ["kill", "deploy", "cancel"])
def test_each_row_takes_effect_once(crew, database, tmp_path, fault):
    books = Book.objects.bulk_create(Book() for _ in range(50))
    result = stepped.read_books.enqueue(books[24].pk, str(tmp_path / "go"))
    worker = crew.start()
    until((tmp_path / "go.hangs").exists)
    if fault == "cancel":
        cancel(result)
        until(lambda: outcome(result) == "CANCELED")
    else:
        crew.rescue(worker) if fault == "kill" else worker.stop()
    assert Book.objects.filter(reads=1).count() in ([25] if fault == "deploy" else range(1, 25))
    assert row(result).interrupted == 0
    revive(result) if fault == "cancel" else crew.start()
    assert (result.wait(TIMEOUT), Book.objects.filter(reads=1).count()) == (50, 50)
    assert row(result).progress == {"done": 50, "of": 50}


@pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["threads", "child processes"])
def test_a_cancel_and_a_timeout_stop_the_function_of_an_async_step(crew, database, flags):
    crew.start(*flags)
    canceled = stepped.hangs_in_a_step.enqueue()
    until(lambda: database.effects("hangs"))
    cancel(canceled)
    until(lambda: outcome(canceled) == "CANCELED" and database.effects("stopped"))
    timed_out = stepped.hangs_in_a_step.using(timeout=0.5, max_attempts=1).enqueue()
    until(lambda: "TaskTimeout" in outcome(timed_out))
    until(lambda: database.effects("stopped") == database.effects("hangs"))
    assert (steps(canceled), steps(timed_out)) == ({}, {})


@pytest.mark.parametrize(
    ("fault", "flags", "error"),
    [
        ("cancel", ("--processes", "1"), "has undone them: 'card'"),
        ("timeout", (), "has undone them: 'card'"),
        ("timeout", ("--processes", "1"), "An earlier run was cut off"),
        ("kill", (), "An earlier run was cut off"),
    ],
)
def test_a_correction_does_not_pay_again_after_a_step_was_cut_off(crew, database, fault, flags, error):
    worker = crew.start(*flags)
    result = stepped.pays_slowly.using(timeout=2 if fault == "timeout" else NEVER).enqueue("card")
    until(lambda: database.effects("card"))
    if fault == "kill":
        crew.rescue(worker)
        crew.start()
    elif fault == "cancel":
        cancel(result)
    until(lambda: revive(result, arguments={"method": "wallet"}))
    until(lambda: row(result).finished_at)
    assert (error in outcome(result), database.effects("wallet")) == (True, 0)
    revive(result, arguments={})
    until(lambda: row(result).state == "COMPLETED")
