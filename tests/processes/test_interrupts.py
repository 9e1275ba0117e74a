"""The exceptions that a worker raises in a function stop it, and never cost it writes without an error."""

from uuid import UUID

import pytest

from tests.app import interrupted
from tests.app.models import Book, Effect, Note
from tests.support.polling import for_as_long_as, until

pytestmark = pytest.mark.thorough
everywhere = pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["thread", "child"])


def finish(database, function, *args):
    task = UUID(function.enqueue(*args).id)
    until(lambda: database.task(task)["finished_at"])
    return database.task(task)


def marks():
    return list(Effect.objects.order_by("id").values_list("task", flat=True))


@pytest.mark.quick
@everywhere
def test_a_function_that_catches_its_soft_timeout_in_a_transaction_keeps_its_rows(crew, database, flags):
    crew.start(*flags)
    cases = [(interrupted.write_in_block, write) for write in interrupted.WRITES]
    cases += [(interrupted.write_in_atomic_task, "create"), (interrupted.write_in_step, "create")]
    assert [finish(database, *case)["state"] for case in cases] == ["COMPLETED"] * len(cases)
    assert [note.text for note in Note.objects.order_by("id")] == ["before", "saved"] * len(cases)


@everywhere
def test_a_soft_timeout_comes_between_two_writes(crew, database, flags):
    crew.start(*flags)
    finish(database, interrupted.write_in_block, "bulk_create")
    assert Book.objects.count() == 2


@everywhere
def test_a_transaction_that_a_soft_timeout_has_broken_fails_the_run(crew, database, flags):
    crew.start(*flags)
    for how, is_nested in ("no savepoint", False), ("no savepoint", True), ("copy", False), ("copy", True):
        task = finish(database, interrupted.catch_in_transaction, how, is_nested)
        assert (task["state"], task["error_class"]) == ("DEAD", "django_dhara.errors.DharaError"), (how, is_nested)
    assert marks() == []


def test_a_rollback_that_the_function_knows_of_does_not_fail_the_run(crew, database):
    crew.start()
    for how in "savepoint", "dry run":
        assert finish(database, interrupted.catch_in_transaction, how, False)["state"] == "COMPLETED"
    assert finish(database, interrupted.catch_outside_transaction)["state"] == "COMPLETED"
    assert marks() == ["savepoint", "outside"]


@pytest.mark.parametrize("how", ["await", "gather", "step"])
def test_a_coroutine_can_save_after_a_soft_timeout_in_a_synchronous_loop(crew, database, how):
    worker = crew.start()
    finish(database, interrupted.asave_after_loop, how)
    assert marks() == ["saved"]
    finish(database, interrupted.acollect_garbage)
    assert (worker.stop(), "Traceback" in worker.log) == (0, False)


def test_a_soft_timeout_spares_a_shielded_call(crew, database, tmp_path):
    crew.start()
    finish(database, interrupted.afinish_shielded_call, str(tmp_path))
    assert marks() == ["saved"]


@pytest.mark.quick
@pytest.mark.parametrize("function", [interrupted.pay, pytest.param(interrupted.apay, marks=pytest.mark.thorough)])
def test_a_function_that_has_timed_out_does_not_work_beside_its_retry(crew, database, tmp_path, function):
    crew.start()
    (ledger := tmp_path / "ledger").touch()
    assert finish(database, function, str(tmp_path))["state"] == "COMPLETED"
    until((tmp_path / "ended 1").exists)
    assert ledger.read_text().split() == [str(customer) for customer in range(30)]


def test_a_function_is_stopped_only_after_the_callbacks_of_its_commit(crew, database, tmp_path):
    crew.start()
    finish(database, interrupted.go_on_after_callbacks, str(tmp_path))
    (tmp_path / "go").touch()
    until(lambda: database.effects("stopped"))
    assert marks() == ["callback", "stopped"]


def test_a_timeout_does_not_cancel_the_query_of_a_callback(crew, database):
    crew.start()
    database.rows("SELECT pg_advisory_lock(77)")
    assert finish(database, interrupted.query_in_callback)["state"] == "DEAD"
    for_as_long_as(0.5, lambda: database.clients("wait_event = %s", "advisory"))
    database.rows("SELECT pg_advisory_unlock(77)")
    until(lambda: database.effects("callback"))
