"""A checkpoint commits or rolls back with the transaction in which it was saved."""

from contextlib import suppress
from unittest.mock import Mock

import pytest
from django.db import DatabaseError, connection, connections, transaction

from django_dhara import Snooze, task
from django_dhara.errors import LeaseLost
from django_dhara.models import Task
from django_dhara.run.stops import Stop
from django_dhara.telemetry import log_lines
from django_dhara.testing import run_all, run_one
from tests.app import leaky
from tests.app.models import Note

pytestmark = pytest.mark.thorough

REAL, MANUAL, INLINE = (
    "django_dhara.backend.DharaBackend",
    "django_dhara.testing.ManualBackend",
    "django_dhara.testing.InlineBackend",
)
script = None


@task(takes_context=True, max_attempts=1)
def perform(context):
    """The first run calls the script. The second run returns the checkpoint that the script saved."""
    if context.lease > 1:
        return context.checkpoint
    script(context)
    raise Snooze(0)


def left_by(function):
    global script
    script = function
    perform.enqueue()
    [result] = run_all()
    assert [error.traceback for error in result.errors] == []
    return result.return_value


@pytest.fixture(params=[REAL, MANUAL], ids=["rows", "memory"])
def on_any_backend(request, settings):
    settings.TASKS = {"default": {**settings.TASKS["default"], "BACKEND": request.param}}


class Undo(Exception):
    pass


@pytest.mark.parametrize("function", [leaky.rows_atomic, leaky.rows_in_block, leaky.arows_in_block])
@pytest.mark.parametrize("how", ["fail", "snooze", "await"])
def test_no_row_is_skipped_after_a_rollback(db, on_any_backend, function, how):
    function.enqueue(how)
    assert [result.state for result in run_all()] == ["COMPLETED"]
    assert sorted(map(int, Note.objects.values_list("text", flat=True))) == [*range(1, 11)]


def test_no_row_is_skipped_by_the_inline_backend(db, settings):
    settings.TASKS = {"default": {**settings.TASKS["default"], "BACKEND": INLINE}}
    leaky.rows_atomic.enqueue("snooze")
    run_all()
    assert Note.objects.count() == 10


def roll_back_the_block(context):
    context.save_checkpoint("kept")
    with suppress(Undo), transaction.atomic():
        context.save_checkpoint("undone")
        assert context.checkpoint == "undone"
        raise Undo
    assert context.checkpoint == "kept"


def roll_back_an_inner_block(context):
    with transaction.atomic():
        with transaction.atomic():
            context.save_checkpoint("kept")
        with suppress(Undo), transaction.atomic():
            context.save_checkpoint("undone")
            raise Undo
        assert context.checkpoint == "kept"


def roll_back_a_savepoint(context):
    with transaction.atomic():
        context.save_checkpoint("kept")
        savepoint = connection.savepoint()
        context.save_checkpoint("undone")
        transaction.savepoint_rollback(savepoint)
        assert context.checkpoint == "kept"


def set_rollback(context):
    with transaction.atomic():
        context.save_checkpoint("older")
        context.save_checkpoint("kept")
    with transaction.atomic():
        context.save_checkpoint("undone")
        transaction.set_rollback(True)


def commit_after_a_plain_save(context):
    context.save_checkpoint("older")
    with transaction.atomic():
        context.save_checkpoint("kept")
    assert context.checkpoint == "kept"


SCRIPTS = [
    roll_back_the_block,
    roll_back_an_inner_block,
    roll_back_a_savepoint,
    set_rollback,
    commit_after_a_plain_save,
]


@pytest.mark.parametrize("function", SCRIPTS)
def test_only_committed_checkpoints_count_in_a_test_case(db, on_any_backend, function):
    assert left_by(function) == "kept"


@pytest.mark.parametrize("function", SCRIPTS)
def test_only_committed_checkpoints_count_in_real_transactions(commits, on_any_backend, function):
    assert left_by(function) == "kept"


def test_only_committed_checkpoints_count_with_autocommit_off(commits):
    def function(context):
        transaction.set_autocommit(False)
        context.save_checkpoint("kept")
        transaction.commit()
        context.save_checkpoint("undone")
        transaction.rollback()
        transaction.set_autocommit(True)

    assert left_by(function) == "kept"


def test_the_checkpoint_is_written_by_the_transaction_itself(commits):
    def function(context):
        with transaction.atomic():
            Note.objects.create(text="row")
            context.save_checkpoint("kept")
        with connection.cursor() as cursor:
            cursor.execute("SELECT note.xmin = task.xmin FROM app_note AS note, dhara_task AS task")
            assert cursor.fetchall() == [(True,)]

    assert left_by(function) == "kept"


@pytest.mark.parametrize("mode", ["ISOLATION LEVEL REPEATABLE READ", "READ ONLY"])
def test_a_transaction_that_cannot_write_the_task_stores_the_checkpoint_after_its_commit(commits, other_session, mode):
    def function(context):
        with transaction.atomic(), connection.cursor() as cursor, other_session.cursor() as renewal:
            cursor.execute(f"SET TRANSACTION {mode}")
            Note.objects.count()
            renewal.execute("UPDATE dhara_task SET lease_until = lease_until + interval '1 second'")
            context.save_checkpoint("kept")

    assert left_by(function) == "kept"


@pytest.mark.parametrize(("outer", "inner"), [("default", "other"), ("other", "default")])
@pytest.mark.parametrize("failing", ["inner", "outer", None])
def test_transactions_on_all_databases_have_to_commit(database, outer, inner, failing):
    database("other")

    def function(context):
        with suppress(Undo), transaction.atomic(using=outer):
            with transaction.atomic(using=inner):
                Note.objects.using("other").create(text="row")
                context.save_checkpoint("saved")
                transaction.set_rollback(failing == "inner", using=inner)
            assert context.checkpoint == (None if failing == "inner" else "saved")
            if failing == "outer":
                raise Undo

    assert left_by(function) == (None if failing else "saved")


@pytest.mark.parametrize("reads", [True, False])
def test_a_read_only_transaction_on_another_database_does_not_defer_checkpoints(database, reads):
    database("other")

    def function(context):
        with transaction.atomic(using="other"):
            if reads:
                Note.objects.using("other").count()
            context.save_checkpoint("kept")
            raise Snooze(0)

    assert left_by(function) == "kept"


@pytest.mark.parametrize(
    "work", [lambda: Note.objects.using("other").create(text="row"), lambda: transaction.on_commit(str, using="other")]
)
def test_a_transaction_on_another_database_defers_checkpoints_once_it_has_work(database, work):
    database("other")

    def function(context):
        with transaction.atomic(using="other"):
            context.save_checkpoint("kept")
            work()
            context.save_checkpoint("undone")
            raise Snooze(0)

    assert left_by(function) == "kept"


@pytest.mark.parametrize("rolled_back", [0, 1])
@pytest.mark.parametrize("committed", [0, 1])
def test_a_snooze_that_loses_all_checkpoints_of_its_run_is_logged(commits, monkeypatch, committed, rolled_back):
    logged = Mock()
    monkeypatch.setattr(log_lines, "CHECKPOINTS_LOST", logged)

    def function(context):
        for _ in range(committed):
            with transaction.atomic():
                context.save_checkpoint("kept")
        with transaction.atomic():
            for _ in range(rolled_back):
                context.save_checkpoint("undone")
            raise Snooze(0)

    left_by(function)
    assert logged.log_throttled.called == (rolled_back > committed)
    warnings = perform.get_result(str(Task.objects.get().id)).warnings
    assert [each.kind for each in warnings] == ["checkpoints_lost"] * (rolled_back > committed)


@pytest.mark.parametrize("alias", ["default", "other"])
def test_a_commit_that_postgresql_turns_into_a_rollback_stores_nothing(database, alias):
    database("other")

    def function(context):
        with suppress(DatabaseError), transaction.atomic(using=alias):
            Note.objects.using(alias).create(text="row")
            context.save_checkpoint("undone")
            with suppress(DatabaseError), connections[alias].cursor() as cursor:
                cursor.execute("SELECT 1 / 0")

    assert left_by(function) is None


def test_a_commit_that_fails_stores_nothing(database):
    other = database("other")

    def function(context):
        with pytest.raises(DatabaseError, match="duplicate key"), transaction.atomic("other"), other.cursor() as cursor:
            cursor.execute("CREATE TEMP TABLE late (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
            cursor.execute("INSERT INTO late VALUES (1), (1)")
            context.save_checkpoint("undone")

    assert left_by(function) is None


@pytest.mark.parametrize("change", [{"lease": 7}, {"state": "PENDING"}, {"worker_id": 1}], ids=str)
def test_the_commit_of_a_lost_run_is_refused(commits, change):
    global script
    refused = []

    def script(context):
        Task.objects.update(**change)
        try:
            with transaction.atomic():
                Note.objects.create(text="row")
                transaction.on_commit(lambda: Note.objects.create(text="callback"))
                context.save_checkpoint("undone")
        except LeaseLost:
            refused.append(context.checkpoint)

    perform.enqueue()
    run_one()
    assert (refused, Task.objects.get().checkpoint, Note.objects.count()) == ([None], None, 0)


def test_a_run_marked_as_lost_cannot_save_a_checkpoint(db):
    def function(context):
        context._run.stop_reasons |= {Stop.LEASE_LOST}
        with transaction.atomic(), pytest.raises(LeaseLost):
            context.save_checkpoint("undone")

    assert left_by(function) is None


def test_a_checkpoint_is_dropped_if_a_test_case_has_to_roll_back_the_whole_run(db, on_any_backend):
    def function(context):
        Note.objects.create(text="row")
        context.save_checkpoint("undone")
        with suppress(DatabaseError):
            Note.objects.create(text=None)

    assert (left_by(function), Note.objects.count()) == (None, 0)


def test_a_loop_of_checkpoints_keeps_one_in_memory(commits):
    def function(context):
        with transaction.atomic():
            for number in range(100):
                context.save_checkpoint(number)
            assert len(connection.run_on_commit) == 1

    assert left_by(function) == 99
