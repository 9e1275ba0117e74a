"""A run that has ended does no more work, however it has ended and wherever its function runs."""

import os
import signal
from time import monotonic
from uuid import UUID

import psycopg
import pytest

from django_dhara.database import abort
from tests.app import outlasting
from tests.app.models import Book, Shelf
from tests.support.children import cancel, lives
from tests.support.polling import for_as_long_as, until

pytestmark = pytest.mark.thorough

CHILDREN = ("--processes", "2")
PLACES = {
    "thread": (outlasting.hold_row, ()),
    "coroutine": (outlasting.ahold_row, ()),
    "helper thread": (outlasting.ahold_row_in_helper, ()),
    "thread pool": (outlasting.hold_row_in_pool, ()),
    "child": (outlasting.hold_row, CHILDREN),
}
TAKE_OVER = "UPDATE dhara_task SET lease = lease + 1, lease_until = now() + '1 hour', worker_id = md5('other')::uuid"
#: How to end the runs, given the database, the worker, and the programs that its children have started.
ENDINGS = {
    "timeout": lambda database, *_: until(lambda: database.states() == {"PENDING"}),
    "lost lease": lambda database, *_: database.rows(TAKE_OVER),
    "interruption": lambda database, worker, _: worker.signal(signal.SIGTERM),
    "killed worker": lambda database, worker, _: worker.signal(signal.SIGKILL),
    "killed child": lambda database, worker, programs: [os.kill(os.getpgid(pid), signal.SIGKILL) for pid in programs],
    "cancellation": lambda database, *_: [
        cancel(database, *row) for row in database.rows("SELECT id, worker_id FROM dhara_task")
    ],
}
CASES = [
    (ending, place, route)
    for ending in ENDINGS
    for place in PLACES
    for route in ("direct", "pooler")
    if (place == "child" or ending not in ("killed child", "cancellation"))
    and not (route == "pooler" and ending.startswith("killed"))  # see the test of that limit
]


def enqueue(function, *args, **options):
    return UUID(function.using(**options).enqueue(*args).id)


def locks(database):
    return database.value(
        "SELECT count(*) FROM pg_locks JOIN pg_stat_activity USING (pid) WHERE datname = current_database() "
        "AND relation = 'app_book'::regclass AND mode = 'RowExclusiveLock'"
    )


def statements(database):
    return database.clients("wait_event = 'PgSleep'")


def transactions(database):
    return database.clients("backend_xid IS NOT NULL AND state = 'idle in transaction'")


def counts(database, task):
    row = database.task(task)
    return row["state"], row["interrupted"], row["failures"]


def marks(database):
    return [name for (name,) in database.rows("SELECT task FROM app_effect ORDER BY id")]


@pytest.mark.parametrize(("ending", "place", "route"), CASES)
def test_no_statement_lock_or_process_outlasts_its_run(request, crew, database, tmp_path, ending, place, route):
    function, flags = PLACES[place]
    env = request.getfixturevalue("pooler").env if route == "pooler" else {}
    if ending == "lost lease":  # which the worker notices at its next renewal
        env = env | {"DHARA_LEASE_SECONDS": 4}
    worker = crew.start(*flags, DHARA_DRAIN_SECONDS=0, DHARA_CANCEL_SECONDS=0.5, **env)
    for how in ("statement", "transaction"):
        program = str(tmp_path / f"{how}.pid") if place == "child" else None
        enqueue(function, Book.objects.create().pk, how, program, timeout=2 if ending == "timeout" else 600)
    until(lambda: (locks(database), statements(database), transactions(database)) == (2, 1, 1))
    programs = [int(path.read_text()) for path in tmp_path.glob("*.pid")]
    assert len(programs) == 2 * (place == "child")
    ENDINGS[ending](database, worker, programs)
    until(lambda: not (locks(database) or statements(database) or transactions(database)), what="the work to end")
    until(lambda: not any(map(lives, programs)), what="the programs to end")
    assert database.value("SELECT sum(reads) FROM app_book") == 0
    assert "Could not cancel" not in worker.log


def test_behind_a_pooler_the_statement_of_a_killed_worker_ends_if_the_server_checks(crew, database, pooler):
    pooler.use(
        pooler.configuration.replace(
            "\n[pgbouncer]", " connect_query='SET client_connection_check_interval = 1000'\n[pgbouncer]"
        )
    )
    worker = crew.start(**pooler.env)
    enqueue(outlasting.hold_row, Book.objects.create().pk, "statement")
    until(lambda: statements(database))
    worker.kill()
    until(lambda: not locks(database))


@pytest.mark.quick
def test_the_statement_of_a_killed_worker_ends_on_a_reused_connection_too(crew, database):
    for _ in range(3):
        enqueue(outlasting.write, "directly")
    enqueue(outlasting.hold_row, Book.objects.create().pk, "statement")
    worker = crew.start("--concurrency", "1")
    until(lambda: statements(database))
    worker.kill()
    until(lambda: not locks(database))


@pytest.mark.deadline
def test_the_server_ends_the_statement_of_a_killed_worker_within_two_seconds(crew, database):
    worker = crew.start()
    enqueue(outlasting.hold_row, Book.objects.create().pk, "statement")
    until(lambda: statements(database))
    killed_at = monotonic()
    worker.kill()
    until(lambda: not locks(database))
    assert monotonic() - killed_at < 2


def test_a_wait_for_a_lock_is_logged_only_a_few_times(database):
    database.rows("SELECT pg_advisory_lock(14)")
    with psycopg.connect(**database.parameters, autocommit=True) as raw:
        abort.watch_client("lock waits", raw)
        entries = []
        raw.add_notice_handler(lambda notice: entries.append(notice.message_primary))
        raw.execute("SET log_lock_waits = on; SET client_min_messages = log; SET lock_timeout = '3s'")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            raw.execute("SELECT pg_advisory_lock(14)")
        assert abort.is_watched(raw)
    assert 1 <= len(entries) <= 5


def test_a_connection_that_cannot_be_rolled_back_is_shut_down(crew, database):
    worker = crew.start()
    enqueue(outlasting.hold_row, Book.objects.create().pk, "copy", timeout=1)
    worker.says("Could not cancel or roll back")
    until(lambda: not locks(database))


@pytest.mark.quick
def test_the_retry_does_not_wait_for_the_locks_of_a_thread_that_hangs(crew, database):
    crew.start()
    task = enqueue(outlasting.hang_once, Book.objects.create().pk)
    until(lambda: database.task(task)["finished_at"])
    assert (database.states(task), database.history(task), Book.objects.get().reads) == (
        ["COMPLETED"],
        ["TIMED_OUT"],
        1,
    )


@pytest.mark.parametrize("attempts", [1, 2])
def test_a_thread_that_swallows_the_error_only_writes_in_its_handlers(crew, database, tmp_path, attempts):
    crew.start()
    task = enqueue(outlasting.swallow, str(tmp_path), max_attempts=attempts)
    until(lambda: database.history(task) == ["TIMED_OUT"])
    (tmp_path / "go").touch()
    until((tmp_path / "ended").exists)
    assert marks(database) == ["handled"] * 4


@pytest.mark.parametrize("name", ["bill", "iterate", "leave_savepoint"])
def test_a_function_that_ignores_its_timeout_ends_at_its_next_query(crew, database, tmp_path, name):
    worker = crew.start()
    task = enqueue(getattr(outlasting, name), str(tmp_path))
    until(lambda: database.history(task) == ["TIMED_OUT"])
    (tmp_path / "go").touch()
    until(lambda: database.effects("cleaned up"))
    assert marks(database) == ["cleaned up"]
    worker.says(f"Stopped a query of task {task}")


@pytest.mark.parametrize("how", ["django", "psycopg"])
def test_the_rest_of_an_aborted_transaction_is_never_committed(crew, database, tmp_path, how):
    crew.start()
    enqueue(outlasting.commit_second_half, str(tmp_path), how)
    until(lambda: transactions(database))
    until(lambda: not transactions(database))
    (tmp_path / "go").touch()
    until((tmp_path / "ended").exists)
    assert marks(database) == []


def test_a_thread_keeps_its_advisory_lock_until_it_ends(crew, database, tmp_path):
    crew.start()
    enqueue(outlasting.hold_advisory_lock, str(tmp_path))
    until(lambda: database.effects("stopped"))
    assert not database.value("SELECT pg_try_advisory_lock(77)")
    (tmp_path / "go").touch()
    until(lambda: database.value("SELECT pg_try_advisory_lock(77)"))


def test_the_callbacks_of_a_committed_transaction_finish(crew, database, tmp_path):
    crew.start()
    database.rows("SELECT pg_advisory_lock(77)")
    atomic = enqueue(outlasting.query_after_completion)
    until(lambda: database.states(atomic) == ["COMPLETED"])
    plain = enqueue(outlasting.work_after_commit, str(tmp_path), timeout=2.5)
    until(lambda: database.history(plain) == ["TIMED_OUT"])
    (tmp_path / "go").touch()
    database.rows("SELECT pg_advisory_unlock(77)")
    until(lambda: database.effects("callback") == 2)


def test_a_connection_that_has_passed_to_another_run_is_left_alone(crew, database):
    worker = crew.start(DHARA_LEASE_SECONDS=4)
    first = enqueue(outlasting.query_on_shared_thread, "SELECT 'first'")
    until(database.effects)
    enqueue(outlasting.query_on_shared_thread, "SELECT pg_sleep(600)")
    until(lambda: statements(database))
    assert not database.clients("query = %s", "SELECT 'first'"), "the runs do not share a session"
    database.rows(f"{TAKE_OVER} WHERE id = %s", first)
    worker.says("Lost lease")
    for_as_long_as(0.5, lambda: statements(database))


def test_the_transaction_of_another_run_on_a_shared_thread_is_left_alone(crew, database, tmp_path):
    crew.start()
    owner = enqueue(outlasting.keep_transaction_on_shared_thread, str(tmp_path))
    until((tmp_path / "open").exists)
    guest = enqueue(outlasting.query_on_shared_thread, "SELECT 1", timeout=1)
    until(lambda: database.history(guest))
    (tmp_path / "go").touch()
    until(lambda: database.states(owner) != ["RUNNING"])
    assert marks(database) == ["first half", "SELECT 1", "second half"]


def test_the_callbacks_of_a_canceled_commit_never_run(crew, database, tmp_path):
    crew.start()
    Shelf.objects.create(code="locked")
    with database.connection.transaction():
        database.rows("SELECT FROM app_shelf FOR UPDATE")
        enqueue(outlasting.commit_slowly, str(tmp_path))
        until((tmp_path / "ended").exists)
    assert (marks(database), Book.objects.count()) == (["handled"], 0)


def test_a_timeout_does_not_wait_for_a_backoff_policy_that_hangs(crew, database):
    worker = crew.start()
    task = enqueue(outlasting.hang_in_backoff)
    until(lambda: database.history(task) == ["TIMED_OUT"])
    worker.says("the policy did not return")


@pytest.mark.parametrize("how", ["query", "loop"])
@pytest.mark.parametrize("place", ["thread", "coroutine", "child", "coroutine in a child"])
def test_an_interrupted_function_cleans_up_before_its_task_is_requeued(crew, database, place, how):
    task = enqueue(outlasting.aclean_up if "coroutine" in place else outlasting.clean_up, how)
    database.rows("UPDATE dhara_task SET lost = %s", int(place == "coroutine in a child"))
    worker = crew.start("--processes", str(int(place == "child")), DHARA_DRAIN_SECONDS=0)
    until(lambda: statements(database) if how == "query" else database.effects())
    assert worker.stop() == 0
    assert marks(database) == ["started", "cleaned up while RUNNING"]
    assert counts(database, task) == ("PENDING", 1, 0)


@pytest.mark.parametrize(
    "name",
    [
        "return_when_interrupted",
        "skip_work_in_step",
        "skip_work_before_checkpoint",
        "checkpoint_work_on_other_database",
    ],
)
def test_work_that_an_interruption_has_cut_short_does_not_count_as_done(crew, database, name):
    worker = crew.start(DHARA_DRAIN_SECONDS=0)
    task = enqueue(getattr(outlasting, name))
    until(database.effects)
    assert (worker.stop(), counts(database, task)) == (0, ("PENDING", 1, 0))
    assert (database.value("SELECT count(*) FROM dhara_step"), database.task(task)["checkpoint"]) == (0, None)


@pytest.mark.parametrize(
    ("place", "ended"),
    [("thread", "INTERRUPTED"), ("coroutine", "INTERRUPTED"), ("child", "INTERRUPTED"), ("thread", "FAILED")],
)
def test_a_program_that_is_stopped_together_with_the_worker_costs_no_attempt(crew, database, tmp_path, place, ended):
    worker, path = crew.start("--processes", str(int(place == "child"))), tmp_path / "pid"
    task = enqueue(outlasting.arun_program if place == "coroutine" else outlasting.run_program, str(path))
    os.kill(program := int(until(lambda: path.exists() and path.read_text())), signal.SIGTERM)
    until(lambda: not lives(program))
    if ended == "INTERRUPTED":
        worker.stop()
    until(lambda: database.states(task) != ["RUNNING"])
    assert counts(database, task) == ("PENDING", ended == "INTERRUPTED", ended == "FAILED")


@pytest.mark.parametrize(("processes", "seconds"), [("0", 0.1), ("1", 600)])
def test_a_soft_timeout_reaches_a_function_that_waits_for_a_greenlet(crew, database, processes, seconds):
    crew.start("--processes", processes)
    task = enqueue(outlasting.wait_in_greenlet, seconds)
    until(lambda: database.task(task)["finished_at"])
    assert database.task(task)["result"] == "stopped"
