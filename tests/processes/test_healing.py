"""A connection, thread or child that has been damaged does not make later tasks fail."""

import json
from uuid import UUID

import pytest

from tests.app import outlasting
from tests.support.polling import until

pytestmark = pytest.mark.thorough

ONE_THREAD = ("--concurrency", "1")


def finish(database, function, *args):
    task = UUID(function.enqueue(*args).id)
    until(lambda: database.task(task)["finished_at"])
    return database.task(task)


@pytest.mark.parametrize("how", ["asyncio.run", "to_thread", "pool"])
def test_a_helper_thread_replaces_a_connection_that_the_server_has_dropped(crew, database, how):
    crew.start(DHARA_TEST_DATABASE=json.dumps({"OPTIONS": {"application_name": "function"}}))
    function = outlasting.awrite if how == "to_thread" else outlasting.write
    finish(database, function, how)
    assert database.terminate("function")
    assert [finish(database, function, how)["state"] for _ in range(3)] == ["COMPLETED"] * 3


@pytest.mark.parametrize("settings", [{"CONN_MAX_AGE": 600}, {}], ids=["persistent", "default"])
def test_after_one_read_only_error_all_threads_get_fresh_connections(crew, database, settings):
    crew.start(*ONE_THREAD, DHARA_TEST_DATABASE=json.dumps(settings))
    ways, alter = ["asyncio.run", "pool", "directly"], f"ALTER DATABASE {database.parameters['dbname']}"
    finish(database, outlasting.use_own_threads)  # this test's own connection is open from here on
    database.rows(f"{alter} SET default_transaction_read_only = on")
    try:
        assert {finish(database, outlasting.read, how)["state"] for how in ways} == {"COMPLETED"}
    finally:
        database.rows(f"{alter} RESET default_transaction_read_only")
    assert finish(database, outlasting.write, ways[0])["error_class"].endswith("InternalError")
    assert [finish(database, outlasting.write, how)["state"] for how in ways] == ["COMPLETED"] * 3


def test_the_connections_of_ended_threads_are_closed(crew, database):
    crew.start()
    assert finish(database, outlasting.use_own_threads)["state"] == "COMPLETED"
    until(lambda: not database.clients("query = %s", "SELECT 'left behind'"))


def test_the_connections_of_ended_threads_return_to_djangos_pool(crew, database):
    options = {"pool": {"min_size": 1, "max_size": 1, "timeout": 5}}
    crew.start(DHARA_TEST_DATABASE=json.dumps({"OPTIONS": options}))
    finish(database, outlasting.use_own_threads)
    assert finish(database, outlasting.write, "directly")["state"] == "COMPLETED"


@pytest.mark.parametrize("flags", [ONE_THREAD, ("--processes", "1")], ids=["thread", "child"])
def test_a_thread_or_child_with_a_running_event_loop_is_replaced(crew, database, flags):
    worker = crew.start(*flags)
    damaged, later = finish(database, outlasting.leave_loop), finish(database, outlasting.say_where)
    assert (damaged["state"], later["state"]) == ("COMPLETED", "COMPLETED")
    assert later["result"] != damaged["result"]
    worker.says("outlasting.leave_loop left an event loop running")


def test_a_worker_exits_if_timed_out_functions_have_used_up_djangos_pool(crew):
    worker = crew.start(DHARA_TEST_DATABASE=json.dumps({"OPTIONS": {"pool": {"min_size": 1, "max_size": 1}}}))
    outlasting.hold_row.using(timeout=1).enqueue(0, "transaction")
    assert worker.ends() == 1
    assert "hold all connections of the pool" in worker.log


def test_the_thread_of_a_coroutine_is_replaced_too(crew, database):
    crew.start()
    damaged, later = (finish(database, outlasting.call_on_thread, name) for name in ("leave_loop", "say_where"))
    assert later["state"] == "COMPLETED"
    assert later["result"] != damaged["result"]


def test_a_project_that_allows_queries_under_an_event_loop_keeps_its_loop(crew, database):
    crew.start(*ONE_THREAD, DJANGO_ALLOW_ASYNC_UNSAFE="true")
    assert finish(database, outlasting.leave_loop)["result"] == finish(database, outlasting.say_where)["result"]
