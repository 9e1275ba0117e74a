"""`async def` functions on the worker's event loop."""

import pytest

from tests.support.polling import NEVER, until

pytestmark = pytest.mark.thorough


@pytest.mark.versions
def test_coroutines_run_side_by_side(crew, database):
    crew.start("--concurrency", "1")
    for _ in range(30):
        database.add("anap", "nap", NEVER)
    until(lambda: database.effects("nap") == 30)
    assert database.states() == {"RUNNING"}


def test_async_concurrency_limits_running_coroutines(crew, database):
    crew.start("--async-concurrency", "3")
    tasks = [database.add("anap", f"nap {n}", 0.3) for n in range(9)]
    most, likes = 0, ("NOT LIKE '% ended'", "LIKE '% ended'")

    def ends():
        nonlocal most
        begun, ended = (database.value(f"SELECT count(*) FROM app_effect WHERE task {like}") for like in likes)
        most = max(most, begun - ended)
        return database.states(*tasks) == ["COMPLETED"] * 9

    until(ends)
    assert most <= 3


def test_coroutines_and_plain_functions_do_not_wait_for_each_other(crew, database, tmp_path):
    crew.start("--concurrency", "1", "--async-concurrency", "1")
    plain = database.add("hold", "plain", str(tmp_path / "go"))
    until(lambda: database.effects("plain") == 1)
    coroutine = database.add("acount", "coroutine")
    until(lambda: database.states(coroutine) == ["COMPLETED"])
    long = database.add("anap", "long", NEVER)
    until(lambda: database.effects("long") == 1)
    (tmp_path / "go").touch()
    until(lambda: database.states(plain) == ["COMPLETED"])
    another = database.add("count", "another")
    until(lambda: database.states(another) == ["COMPLETED"])
    assert database.states(long) == ["RUNNING"]


def test_a_sync_orm_call_in_a_coroutine_fails_with_a_clear_error(crew, database):  # J15
    crew.start()
    task = database.add("aorm_by_mistake", max_attempts=1)
    until(lambda: database.states(task) == ["DEAD"])
    assert database.task(task)["error_class"] == "django.core.exceptions.SynchronousOnlyOperation"


def test_many_coroutines_that_time_out_together_do_not_stop_the_worker(crew, database):
    tasks = [database.add("anap", f"nap {number}", NEVER, timeout=1, max_attempts=1) for number in range(30)]
    worker = crew.start("--burst", DHARA_MAX_ABANDONED="1")
    assert worker.ends() == 0, worker.log
    assert database.states(*tasks) == ["DEAD"] * 30


def test_a_decimal_precision_does_not_reach_the_next_coroutine(crew, database):  # J11
    crew.start()
    for _ in range(3):
        task = database.add("around_decimals", 2)
        until(lambda task=task: database.states(task) == ["COMPLETED"])
        assert database.task(task)["result"] == 28


@pytest.mark.parametrize(("context", "flags"), [("own", []), ("own", ["--processes", "1"]), ("default", [])])
def test_each_run_starts_with_the_decimal_context_of_the_settings(crew, database, context, flags):
    crew.start(*flags, DHARA_TEST_DECIMALS=context)
    for function in ["round_decimals", "around_decimals"] * 2:
        task = database.add(function, 2)
        until(lambda task=task: database.states(task) == ["COMPLETED"])
        assert database.task(task)["result"] == 12


@pytest.mark.parametrize("flags", [["--concurrency", "1"], ["--processes", "1"]])
def test_each_run_starts_with_the_script_prefix_of_the_settings(crew, database, flags):
    crew.start(*flags, DHARA_TEST_SCRIPT_NAME="/shop")
    for function in ["swap_script_prefix", "aswap_script_prefix"] * 2:
        task = database.add(function)
        until(lambda task=task: database.states(task) == ["COMPLETED"])
        assert set(database.task(task)["result"]) == {"/shop/"}


@pytest.mark.parametrize("count", [60, pytest.param(500, marks=pytest.mark.slow)])
def test_connections_of_coroutines_are_closed(crew, database, count):  # J15
    crew.start("--async-concurrency", "8", DHARA_TEST_DATABASE='{"CONN_MAX_AGE": null}')
    tasks = [database.add("acount", "orm") for _ in range(count)]
    before, most = database.clients(), 0

    def ends():
        nonlocal most
        most = max(most, database.clients())
        return database.states() == {"COMPLETED"}

    until(ends)
    assert most - before <= 8 + 2
    until(lambda: database.clients() <= before)
    assert database.effects("orm") == len(tasks)


def test_one_slow_query_does_not_hold_up_other_coroutines(crew, database):  # J16
    crew.start()
    for _ in range(10):
        database.add("asleep_in_database", NEVER)
    until(lambda: database.clients("wait_event = 'PgSleep'") == 10)


def test_a_canceled_coroutine_ends_at_once(crew, database):
    worker = crew.start()
    task = database.add("anap", "once", NEVER)
    until(lambda: database.effects("once") == 1)
    database.rows("UPDATE dhara_task SET cancel_requested_at = now()")
    database.rows(
        "INSERT INTO dhara_command (worker_id, verb, argument) SELECT worker_id, 'CANCEL',"
        " jsonb_build_object('task', id, 'lease', lease) FROM dhara_task"
    )
    until(lambda: database.states(task) == ["CANCELED"])
    assert database.value("SELECT answer FROM dhara_command") == "told"
    assert worker.lives


def test_a_coroutine_with_a_single_attempt_runs(crew, database):
    """With a single attempt, the start is saved before the function is called."""
    tasks = [database.add("acount", "once", max_attempts=1) for _ in range(20)]
    crew.start()
    until(lambda: database.states(*tasks) == ["COMPLETED"] * 20)
    assert database.effects("once") == 20
    assert database.value("SELECT count(*) FROM dhara_task WHERE attempted_at IS NULL OR started_at IS NULL") == 0
