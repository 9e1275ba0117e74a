"""A run leaves nothing behind: no rolled-back checkpoint, no execute wrapper, and no thread that races its retry."""

from uuid import UUID

import pytest

from django_dhara import cancel
from tests.app import leaky
from tests.support.polling import NEVER, until

pytestmark = pytest.mark.thorough

THREAD, CHILD = ("--concurrency", "1"), ("--processes", "1")
everywhere = pytest.mark.parametrize("flags", [THREAD, CHILD], ids=["thread", "child"])


def finish(database, function, *args):
    task = UUID(function.enqueue(*args).id)
    until(lambda: database.task(task)["finished_at"])
    return database.task(task)


def notes(database):
    return [text for (text,) in database.rows("WITH gone AS (DELETE FROM app_note RETURNING *) SELECT text FROM gone")]


@everywhere
def test_a_checkpoint_is_rolled_back_with_its_transaction(crew, database, flags):
    crew.start(*flags)
    for function in (leaky.rows_atomic, leaky.rows_in_block, leaky.arows_in_block):
        for how in ("fail", "snooze", "await"):
            row = finish(database, function, how)
            assert (row["state"], row["failures"] + row["snoozed"], row["checkpoint"]) == ("COMPLETED", 1, 10)
            assert sorted(map(int, notes(database))) == [*range(1, 11)]


@pytest.mark.lease(2)
def test_an_uncommitted_checkpoint_blocks_neither_renewals_nor_a_cancel(crew, database, tmp_path):
    crew.start()
    task = UUID(leaky.save_and_wait.enqueue(str(tmp_path)).id)
    until((tmp_path / "saved").exists)
    first_lease_ends = database.task(task)["lease_until"]
    until(lambda: database.value("SELECT now()") > first_lease_ends)
    assert database.task(task)["lease_until"] > first_lease_ends
    assert (cancel(task), database.task(task)["checkpoint"]) == ("requested", None)
    (tmp_path / "go").touch()
    until(lambda: database.states(task) == ["COMPLETED"])
    assert (database.task(task)["checkpoint"], database.task(task)["lost"], notes(database)) == ("row", 0, ["row"])


def test_a_run_that_has_lost_its_lease_cannot_commit_a_checkpoint_or_its_work(crew, database, tmp_path):
    crew.start(DHARA_LEASE_SECONDS=NEVER)
    task = UUID(leaky.save_and_wait.enqueue(str(tmp_path)).id)
    until((tmp_path / "saved").exists)
    database.rows("UPDATE dhara_task SET lease = lease + 1")
    (tmp_path / "go").touch()
    until(lambda: database.effects("refused"))
    assert (database.task(task)["checkpoint"], notes(database)) == (None, [])


@everywhere
def test_an_execute_wrapper_ends_with_its_block(crew, database, flags):
    crew.start(*flags)
    assert finish(database, leaky.connect_in_wrapper)["state"] == "COMPLETED"
    assert finish(database, leaky.delete_notes)["state"] == "COMPLETED"


def test_a_coroutine_that_leaves_a_transaction_open_is_logged(crew, database):
    worker = crew.start()
    finish(database, leaky.aleave_transaction_open)
    worker.says("aleave_transaction_open left an open atomic block")


def time_out(database, folder, function, *args):
    """Let the function continue once its timeout is recorded."""
    task = UUID(function.enqueue(str(folder), *args).id)
    until(lambda: database.history(task) == ["TIMED_OUT"])
    (folder / "go").touch()


def marks(database):
    until(lambda: database.effects("cleaned up"))
    return [name for (name,) in database.rows("SELECT task FROM app_effect ORDER BY id")]


@pytest.mark.parametrize(
    ("function", "then"), [(leaky.overdue, "query"), (leaky.overdue, "commit"), (leaky.aoverdue, "query")]
)
def test_an_overdue_thread_is_stopped_if_another_attempt_follows(crew, database, tmp_path, function, then):
    crew.start()
    time_out(database, tmp_path, function, then)
    assert marks(database) == ["stopped", "cleaned up"]


def test_an_overdue_atomic_function_is_stopped(crew, database, tmp_path):
    crew.start()
    time_out(database, tmp_path, leaky.overdue_atomic, "query")
    until((tmp_path / "stopped").exists)


def test_an_overdue_coroutine_can_clean_up_after_it_was_canceled(crew, database, tmp_path):
    crew.start()
    time_out(database, tmp_path, leaky.aclean_up)
    assert marks(database) == ["before", "cleaned up"]


@everywhere
def test_a_soft_timeout_ends_a_loop_of_queries_and_leaves_the_connection_usable(crew, database, flags):
    crew.start(*flags)
    task = UUID(leaky.query_with_psycopg.enqueue().id)
    until(lambda: database.task(task)["finished_at"])
    assert (database.states(task), database.effects("saved")) == (["COMPLETED"], 1)
