"""`dhara_import` moves each waiting row once, or says why it stays."""

import gc
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest
from django.core.management import CommandError
from django.db import connection

from django_dhara import Limit, Unique, cancel, task
from django_dhara.management.commands import dhara_import as command
from django_dhara.management.importers import report, tables
from django_dhara.models import Task
from django_dhara.tasks.rows import Row
from tests.moving.tables import JOBS, TASKS_DB, add, column, create, dhara_import, sql
from tests.support.polling import until

LATER = datetime(2090, 1, 1, tzinfo=UTC)


@pytest.fixture
def theirs(db):
    create(JOBS, TASKS_DB)


@pytest.fixture
def worker(other_session):
    """The cursor of a worker, in an open transaction."""
    create(JOBS)
    with other_session.cursor() as cursor:
        cursor.execute("BEGIN")
        yield cursor
        cursor.execute("ROLLBACK")
    sql(f"DROP TABLE {JOBS}")


def sync(customer=1): ...


@pytest.fixture
def locked(own_registry):
    return task(limits=Limit(1, per="customer", fifo=True), unique=Unique("customer"))(sync).module_path


def test_the_preview_lists_everything_and_changes_nothing(theirs):
    for name in ("gone.tasks.mail", "shop.pdf", "tests.moving.tables.mail"):
        add(JOBS, task_name=name, priority=500)
    assert [line.strip() for line in dhara_import("procrastinate").splitlines()] == [
        "procrastinate_jobs",
        "2 tasks  tests.moving.tables.mail, queue default, priority 100",
        "Its priority is out of range and is clamped to 100.",
        (
            "1 row stays  No task is called shop.pdf. Decorate the function with @task, or add aliases=['shop.pdf'] "
            "to an existing task."
        ),
        "id 2",
        "",
        "With --apply this moves 2 tasks to Dhara; 1 row stays.",
    ]
    assert (column(JOBS, "status"), Task.objects.count()) == (["todo"] * 3, 0)


@pytest.mark.parametrize("use_tz", [True, False])
def test_tasks_keep_arguments_queue_priority_time_and_order(theirs, settings, use_tz):
    settings.USE_TZ, settings.TIME_ZONE = use_tz, "America/Lima"
    for number in range(9):
        add(TASKS_DB, args_kwargs=f'{{"args": [{number}], "kwargs": {{"subject": "é"}}}}')
    add(TASKS_DB, queue_name="mail", priority=-3, run_after=LATER)
    add(TASKS_DB, status="RUNNING")
    assert "20 attempts instead of one" in dhara_import("django-tasks-db", "--apply")
    assert [row.payload for row in Task.objects.ready()] == [
        {"args": [n], "kwargs": {"subject": "é"}} for n in range(9)
    ]
    assert sql("SELECT queue, priority FROM dhara_task WHERE run_at = %s", LATER) == [("mail", -3)]


def test_a_row_moves_once_even_if_its_task_was_pruned(theirs):
    add(JOBS)
    assert "Moved 1 task to Dhara." in dhara_import("procrastinate", "--apply")
    Task.objects.all().delete()
    assert "Nothing to move." in dhara_import("procrastinate", "--apply")


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"args": '{"cc": 1}'}, "unexpected keyword argument 'cc'"),
        ({"args": "[1]"}, "they must be a list and a dict"),
        ({"queue_name": "a,b"}, "must not contain a comma"),
        ({"task_name": "django.core.management.call_command"}, "django_dhara.command(NAME)"),
        ({"task_name": "os.getcwd"}, "No task is called os.getcwd"),
        ({"task_name": "two\nlines"}, "No task is called two\\nlines."),
        ({"scheduled_at": "3000-01-01"}, "within the next 100 years"),
        ({"lock": "7"}, "limits=Limit(1"),
        ({"attempts": None}, "It cannot be read"),
    ],
)
def test_a_row_that_cannot_move_stays_and_the_others_move(theirs, values, reason):
    add(JOBS, **values)
    add(JOBS)
    assert reason in dhara_import("procrastinate", "--apply")
    assert (column(JOBS, "status"), Task.objects.count()) == (["todo", "cancelled"], 1)


def test_a_task_of_another_backend_stays(theirs, settings):
    settings.TASKS = {**settings.TASKS, "other": settings.TASKS["default"]}
    add(JOBS)
    assert "with --backend default" in dhara_import("procrastinate", "--backend", "other")


def test_earlier_attempts_count(theirs):
    for attempts in (0, 2, 29):
        add(JOBS, attempts=attempts)
    dhara_import("procrastinate", "--apply")
    assert column("dhara_task", "max_attempts") == [20, 18, 1]


def test_jobs_with_a_lock_wait_under_the_limit_and_are_not_merged(theirs, locked):
    for _ in range(2):
        add(JOBS, task_name=locked, lock="1")
    dhara_import("procrastinate", "--apply")
    assert column("dhara_task", "state") == ["HELD", "HELD"]


def test_verbose_output_lists_every_row_that_stays(theirs, monkeypatch):
    monkeypatch.setattr(report, "MAX_KEPT", 11)
    for _ in range(13):
        add(JOBS, task_name="gone")
    assert "9, 10 and 3 more" in dhara_import("procrastinate")
    assert "id 12, 13\n" in dhara_import("procrastinate", "-v", "2")


def test_an_error_in_a_later_batch_leaves_both_queues_as_they_were(theirs, monkeypatch):
    monkeypatch.setattr(tables, "BATCH", 1)
    sql(f"ALTER TABLE {JOBS} ADD CHECK (id = 1 OR status = 'todo')")
    for _ in range(2):
        add(JOBS)
    with pytest.raises(CommandError, match="check constraint"):
        dhara_import("procrastinate", "--apply")
    assert (column(JOBS, "status"), Task.objects.count()) == (["todo", "todo"], 0)


def test_moved_tasks_are_not_kept_in_memory_until_the_commit(theirs, settings):
    settings.DEBUG = True
    sql(f"INSERT INTO {JOBS} (queue_name) SELECT 'many' FROM generate_series(0, {tables.BATCH})")
    assert "Moved 501 tasks" in dhara_import("procrastinate", "--apply")
    assert not [row for row in gc.get_objects() if type(row) is Row and row.queue == "many"]
    assert not [query for query in connection.queries if "many" in query["sql"]]


def beside(worker, *words):
    """Run the command, and let the worker commit once the command waits for it."""

    def run():
        try:
            return dhara_import(*words)
        finally:
            connection.close()

    waits = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    with ThreadPoolExecutor() as pool:
        output = pool.submit(run)
        until(lambda: output.done() or sql(waits))
        worker.execute("COMMIT")
    return output.result()


def test_a_job_that_is_being_claimed_stays_and_so_does_the_next_with_its_lock(worker, locked):
    for lock in "aab":
        add(JOBS, task_name=locked, lock=lock)
    worker.execute(f"UPDATE {JOBS} SET status = 'doing' WHERE id = 1")
    assert "A running job holds its lock" in beside(worker, "procrastinate", "--apply")
    assert (column(JOBS, "status"), Task.objects.count()) == (["doing", "todo", "cancelled"], 1)


def test_a_locked_row_fails_the_import_but_not_the_preview(worker, monkeypatch):
    monkeypatch.setattr(command, "LOCK_TIMEOUT", "50ms")
    add(JOBS)
    worker.execute(f"SELECT FROM {JOBS} FOR UPDATE")
    assert "moves 1 task" in dhara_import("procrastinate")
    with pytest.raises(CommandError, match="lock timeout"):
        dhara_import("procrastinate", "--apply")


def test_undo_skips_a_task_that_a_worker_is_taking(worker):
    add(JOBS)
    dhara_import("procrastinate", "--apply")
    worker.execute("UPDATE dhara_task SET state = 'COMPLETED', finished_at = now()")
    beside(worker, "procrastinate", "--undo", "--apply")
    assert column(JOBS, "status") == ["cancelled"]


def test_undo_restores_only_waiting_tasks_whose_rows_can_be_requeued(theirs):
    for queueing_lock in "abcd":
        add(JOBS, queueing_lock=queueing_lock)
    dhara_import("procrastinate", "--apply")
    cancel(column("dhara_task", "id")[1])
    add(JOBS, queueing_lock="c")
    sql(f"DELETE FROM {JOBS} WHERE id = 4")
    assert "moves 1 task back to procrastinate; 2 rows stay." in dhara_import("procrastinate", "--undo")
    assert "Moved 1 task back" in dhara_import("procrastinate", "--undo", "--apply")
    assert column(JOBS, "status") == ["todo", "cancelled", "cancelled", "todo"]
    assert column("dhara_task", "state") == ["CANCELED", "CANCELED", "PENDING", "PENDING"]


@pytest.mark.parametrize(("source", "message"), [("huey", "not 'huey'"), ("django-q2", "has no table django_q_")])
def test_an_unknown_or_missing_source_is_reported(db, source, message):
    with pytest.raises(CommandError, match=message):
        dhara_import(source)
