"""The function of an atomic task or step can neither end its transaction nor write outside it."""

import logging
import threading
from contextlib import suppress
from contextvars import copy_context
from functools import partial

import pytest
from django.db import connection, connections, transaction

from django_dhara import Rate, task
from django_dhara.compat import InvalidTask, task_backends
from django_dhara.database.atomic_guard import AtomicGuard
from django_dhara.errors import Discard
from django_dhara.lifecycle import QueueSelection
from django_dhara.testing import run_all
from django_dhara.worker import Worker
from tests.app.models import Effect, Note, Shelf
from tests.app.tasks import add

WORK = []
api_calls = Rate(100, seconds=1, name="guarded")


def work(row=None):
    Effect.objects.create(task="own")
    WORK[0]()


@task(atomic=True)
def as_task():
    work()


@task(takes_context=True)
def as_step(context):
    context.step("work", work, atomic=True)


@task(takes_context=True)
def as_batch(context):
    context.each("work", Shelf.objects.all(), work, atomic=True)


@task(atomic=True, also_writes_to=["other"])
def declared_task():
    work()


@task(takes_context=True, also_writes_to=["other"])
def declared_step(context):
    context.step("work", work, atomic=True)


@task
def plain():
    write_other()


def write_other():
    Note.objects.using("other").create(text="order")


def send(statement, alias="default"):
    with connections[alias].cursor() as cursor:
        cursor.execute(statement)


def in_worker():
    backend = task_backends["default"]
    Worker(backend, backend.settings, QueueSelection("default"), burst=True).run()


@pytest.fixture
def run(database, settings, django_db_blocker):
    """Run a task that writes a row and calls `function`. Return its state, its errors and the numbers of rows."""
    database("other")
    Shelf.objects.create(code="a")

    def run(subject, function, where="worker"):
        WORK[:] = [function]
        if where == "memory":
            settings.TASKS = {"default": {"BACKEND": "django_dhara.testing.ManualBackend"}}
        result = subject.enqueue()
        with django_db_blocker.unblock():  # a worker's thread opens a connection of its own
            in_worker() if where == "worker" else run_all(raise_errors=False)
        result.refresh()
        errors = [error.traceback for error in result.errors]
        return result.state, errors, Effect.objects.count(), Note.objects.count()

    return run


def swallow(function):
    with suppress(Exception):
        function()


PLACES = [
    pytest.param(subject, where, id=f"{subject.name}-{where}", marks=() if where == "worker" else pytest.mark.thorough)
    for subject in (as_task, as_step, as_batch)
    for where in ("worker", "run_all", "memory")
]


@pytest.mark.parametrize(("subject", "where"), PLACES)
def test_a_write_to_another_database_is_refused(run, subject, where):
    state, [error], *rows = run(subject, write_other, where)
    assert (state, rows) == ("DEAD", [0, 0])
    assert "also_writes_to=['other']" in error


@pytest.mark.parametrize(("subject", "where"), PLACES)
def test_a_commit_is_refused(run, subject, where):
    state, [error], *rows = run(subject, partial(send, "COMMIT"), where)
    assert (state, rows) == ("DEAD", [0, 0])
    assert "tried to send COMMIT" in error


@pytest.mark.thorough
@pytest.mark.parametrize("subject", [as_task, as_step, as_batch])
def test_a_function_cannot_swallow_a_refusal(run, subject):
    state, [_], *rows = run(subject, partial(swallow, write_other))
    assert (state, rows) == ("DEAD", [0, 0])


@pytest.mark.parametrize("subject", [declared_task, declared_step])
def test_a_declared_database_may_be_written(run, subject):
    assert run(subject, write_other) == ("COMPLETED", [], 1, 1)


@pytest.mark.thorough
@pytest.mark.parametrize("then", [list, Note.objects.count, lambda: 1 / 0])
def test_a_commit_through_the_driver_is_not_repeated(run, then):
    state, [error], *rows = run(as_task, lambda: (connection.connection.commit(), then()))
    assert (state, rows) == ("DEAD", [1, 0])
    assert "through the database driver" in error


@pytest.mark.thorough
def test_copy_is_refused_in_a_worker(run):
    def load():
        with connections["other"].cursor() as cursor, cursor.copy("COPY app_note (text) FROM STDIN") as copy:
            copy.write_row(["order"])

    state, [_], *rows = run(as_task, load)
    assert (state, rows) == ("DEAD", [0, 0])


@pytest.fixture
def other_queue(settings):
    other = {"BACKEND": "django_dhara.backend.DharaBackend", "QUEUES": [], "OPTIONS": {"DATABASE": "other"}}
    settings.TASKS = {**settings.TASKS, "other": other}


@pytest.mark.thorough
@pytest.mark.parametrize("backend", ["backend.DharaBackend", "testing.ManualBackend"])
def test_an_enqueue_in_another_database_is_refused(run, other_queue, settings, backend):
    settings.TASKS = settings.TASKS | {"other": settings.TASKS["other"] | {"BACKEND": f"django_dhara.{backend}"}}
    state, [error], *_ = run(as_task, partial(add.using(backend="other").enqueue, 1))
    assert (state, "tried to write to 'other'" in error) == ("DEAD", True)


class Handler(logging.Handler):
    def emit(self, record):
        write_other()


def on_a_thread():
    thread = threading.Thread(target=copy_context().run, args=[lambda: (write_other(), connections.close_all())])
    thread.start()
    thread.join()


EXEMPT = {
    "callback": lambda: transaction.on_commit(write_other),
    "log handler": lambda: Handler().handle(logging.makeLogRecord({})),
    "thread": on_a_thread,
}


@pytest.mark.thorough
@pytest.mark.parametrize("subject", [as_task, as_step])
@pytest.mark.parametrize("name", EXEMPT)
def test_code_outside_the_transaction_may_write(run, subject, name):
    assert run(subject, EXEMPT[name]) == ("COMPLETED", [], 1, 1)


@pytest.mark.thorough
def test_a_task_that_runs_inline_is_not_bound_by_its_caller(run, settings):
    settings.TASKS = {"default": {"BACKEND": "django_dhara.testing.InlineBackend"}}
    assert run(as_task, plain.enqueue, "inline") == ("COMPLETED", [], 1, 1)


@pytest.mark.thorough
def test_a_rate_of_another_database_may_be_used(run, other_queue):
    assert run(as_task, partial(api_calls.throttle, 1, backend="other")) == ("COMPLETED", [], 1, 0)


def test_no_wrapper_is_left_to_slow_down_later_queries(run):
    before = [*connection.execute_wrappers]
    assert run(as_task, list, "run_all")[0] == "COMPLETED"
    assert connection.execute_wrappers == before


def is_refused(alias, statement):
    try:
        AtomicGuard("default", ()).check(type("Connection", (), {"alias": alias}), statement)
    except Discard:
        return True
    return False


def test_statements_that_end_a_transaction_are_recognized():
    endings = [
        *("COMMIT", " commit;", "END", "abort", "ROLLBACK", "rollback and chain", "PREPARE TRANSACTION 'a'"),
        *("SELECT 1; COMMIT", "/* a */ -- b\nCOMMIT", r"SELECT '\'; COMMIT", "UPDATE a SET b = ';'; END WORK"),
    ]
    others = [
        *("ROLLBACK TO a", "ROLLBACK WORK TO SAVEPOINT a", "SELECT '; COMMIT'", 'SELECT "; commit"', "-- ; COMMIT"),
        *("DO $$ BEGIN NULL; END $$", "DO $a$ BEGIN $$; END $a$", r"SELECT E'\'; COMMIT'", "PREPARE a AS SELECT 1"),
        *("select case when a then b\nend", "CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT 1; END", ""),
    ]
    assert [each for each in endings + others if is_refused("default", each)] == endings


def test_writes_are_recognized():
    writes = [
        *("INSERT INTO a VALUES (1)", "update a set b = 1", "DELETE FROM a", "TRUNCATE a", "CREATE TABLE a ()"),
        *("WITH b AS (UPDATE a SET c = 1 RETURNING c) TABLE b", "WITH b AS (SELECT 1) DELETE FROM a", "CALL a()"),
        *("SELECT 1 INTO a", "SELECT 1; DROP TABLE a", "/* SELECT */ REPLACE INTO a VALUES (1)", "COPY a FROM STDIN"),
        "EXPLAIN (ANALYZE) DELETE FROM a",
    ]
    others = [
        *('SELECT "update" FROM a', "(SELECT 1) UNION (SELECT 2)", "SELECT 1 FROM a FOR NO KEY UPDATE", "SHOW all"),
        *("SELECT 1 FROM a FOR UPDATE OF a", "SELECT 'insert into';", "SET search_path = a", "SAVEPOINT a", "COMMIT"),
        *("WITH b AS (SELECT updated_at FROM a) TABLE b", "COPY (SELECT 1) TO STDOUT", "EXPLAIN DELETE FROM a"),
    ]
    assert [each for each in writes + others if is_refused("other", each)] == writes


@pytest.mark.parametrize("value", ["other", [1], True])
def test_the_declaration_must_be_a_list_of_aliases(value):
    with pytest.raises(InvalidTask, match="also_writes_to must be a list of aliases"):
        task(atomic=True, also_writes_to=value)(write_other)
