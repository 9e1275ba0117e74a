"""Workers reuse connections and threads. `tests/run/test_spare_connections.py` covers the details of the reset."""

import os

import pytest

from tests.support.polling import until

pytestmark = pytest.mark.thorough

WAYS = {"threads": ("--concurrency", "1"), "processes": ("--processes", "1"), "async": ("--async-concurrency", "1")}


def add(database, name, *args, **columns):
    return database.add("", *args, function=f"tests.app.sessions.{name}", **columns)


def run_in_order(database, way, *calls):
    """Run each call after the previous one has ended, and return their rows.

    Priorities would only order the claims, and tasks that are claimed together may start in any order.
    """
    prefix, tasks = "a" if way == "async" else "", []
    for name, action in calls:
        tasks.append(add(database, prefix + name, action, max_attempts=1))
        until(lambda: set(database.states(*tasks)) <= {"COMPLETED", "DEAD"})
    return [database.task(task) for task in tasks]


@pytest.fixture
def change_session(database):
    role = f"dhara_reuse_{os.getpid()}"
    database.rows(f"CREATE ROLE {role} SUPERUSER")  # otherwise the server would report the change to the worker
    database.rows(f"CREATE FUNCTION change_session() RETURNS void LANGUAGE plpgsql AS $$ BEGIN SET ROLE {role}; END $$")
    yield
    database.rows(f"DROP FUNCTION change_session(); DROP ROLE {role}")


@pytest.mark.parametrize("way", WAYS)
def test_the_next_run_gets_the_same_connection_in_its_original_state(crew, database, change_session, way):
    database.rows("INSERT INTO app_note (text) VALUES ('a'), ('b'), ('c')")
    crew.start(*WAYS[way], DHARA_TEST_KEEP_SPARES=1)
    calls = [("look", ""), ("look", ""), ("look_again", ""), ("look", "iterate"), ("look", "fail"), ("look", "")]
    first_run, first, second, iterating, failed, last = run_in_order(database, way, *calls)
    assert first["result"] == second["result"] == iterating["result"]
    failed_pid = int(database.value("SELECT message FROM dhara_attempt WHERE task_id = %s", failed["id"]))
    assert iterating["result"][0] != failed_pid, "an unfinished iterator was ignored"
    assert failed_pid != last["result"][0], "the iterator in a traceback was ignored"

    changed, after = run_in_order(database, way, ("look", "change"), ("look_again", ""))
    assert changed["result"] == after["result"]
    assert after["result"][1:] == first_run["result"][1:]


@pytest.mark.parametrize("way", WAYS)
def test_each_run_connects_if_reuse_is_off(crew, database, way):
    crew.start(*WAYS[way], DHARA_REUSE_CONNECTIONS="off", DHARA_TEST_KEEP_SPARES=1)
    assert len({task["result"][0] for task in run_in_order(database, way, *[("look", "")] * 4)}) == 4


def test_slow_calls_of_many_coroutines_all_run_at_once(crew, database):
    crew.start()
    tasks = [add(database, "ameet", 100, max_attempts=1) for _ in range(100)]
    until(lambda: set(database.states(*tasks)) <= {"COMPLETED", "DEAD"})
    assert database.states() == {"COMPLETED"}


def test_the_gathered_queries_of_one_coroutine_do_not_hold_back_others(crew, database):
    crew.start()
    with database.connection.transaction():
        tasks = [add(database, "gather_queries", 1000, priority=1), add(database, "let_queries_go")]
    until(lambda: database.states() == {"COMPLETED"})
    was_released, busy_threads = (database.task(task)["result"] for task in tasks)
    assert was_released
    assert busy_threads <= 2
