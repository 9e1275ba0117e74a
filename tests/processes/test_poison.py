"""Functions and rows that crash, hang, exit or flood affect only their own task."""

import resource
import signal
from pathlib import Path

import pytest

from tests.app.tasks import _RAISED
from tests.support.children import children_of
from tests.support.polling import NEVER, until
from tests.support.processes import MAX_LOST

pytestmark = pytest.mark.thorough


def supervise(crew, database, task, *flags, max_lost=MAX_LOST, **env):
    """Restart the worker each time it dies, until the task is DEAD. Return the number of worker deaths."""
    for deaths in range(12):
        worker = crew.run("dhara_worker", *flags, DHARA_MAX_LOST=max_lost, **env)
        until(lambda worker=worker: not worker.lives or database.states(task) == ["DEAD"])
        if worker.lives:
            return deaths
        assert worker.popen.returncode in (-signal.SIGKILL, -signal.SIGSEGV, 3), worker.log
        crew.rescue(worker, max_lost)
    raise AssertionError("it was started again and again")


@pytest.mark.parametrize("name", ["die", "adie", "crash", "exit_at_once"])
def test_a_function_that_kills_its_process_kills_one_worker(crew, database, name):  # D01, D07
    """After the first crash, the task runs in its own child process, where a crash counts as a failed attempt."""
    neighbours = [database.add("nap", f"neighbour {n}", 0.7) for n in range(6)]
    killer = database.add(name, *([] if name == "crash" else [name]), max_attempts=2)
    assert supervise(crew, database, killer, DHARA_BACKOFF_BASE_SECONDS=0.1) == 1
    row = database.task(killer)
    lost = 2 if name == "adie" else 1  # a coroutine first tries the shared child
    assert (row["lost"], row["failures"], row["error_class"]) == (lost, 2, "django_dhara.errors.ChildDied")
    assert database.history(killer) == ["LOST"] * lost + ["FAILED"] * 2
    assert database.effects(name) == lost + 2
    until(lambda: database.states(*neighbours) == ["COMPLETED"] * 6)
    assert max(database.task(task)["lost"] for task in neighbours) <= 1
    assert all(database.effects(f"neighbour {n}") <= 2 for n in range(6))


@pytest.mark.slow
def test_without_a_child_process_a_crashing_task_is_dead_after_max_lost(crew, database, tmp_path):  # D01
    """Each child ends before it is ready."""
    (tmp_path / "childless.py").write_text(
        "import os, sys\nfrom tests.settings import *\nif '-c' in sys.orig_argv:\n    os._exit(1)\n"
    )
    where = f"{tmp_path}:{__file__.rpartition('/tests/')[0]}"
    killer = database.add("die", "die")
    env = {"DJANGO_SETTINGS_MODULE": "childless", "PYTHONPATH": where}
    assert supervise(crew, database, killer, max_lost=2, **env) == 2
    row = database.task(killer)
    assert (row["lost"], row["failures"], row["error_class"]) == (2, 0, "django_dhara.errors.WorkerLost")


@pytest.mark.parametrize("name", ["kill_parent", "kill_group"])
def test_a_function_that_kills_its_parent_or_group_is_eventually_dead(crew, database, name):  # D01
    neighbours = [database.add("nap", f"neighbour {n}", 0.7) for n in range(4)]
    killer = database.add("", name, function=f"tests.app.faults.{name}", max_attempts=2)
    deaths = supervise(crew, database, killer, "--processes", "3", max_lost=2)
    assert deaths == {"kill_parent": 2, "kill_group": 0}[name]
    row = database.task(killer)
    assert (row["lost"], row["failures"]) == {"kill_parent": (2, 0), "kill_group": (0, 2)}[name]
    assert row["error_class"].rpartition(".")[2] == {"kill_parent": "WorkerLost", "kill_group": "ChildDied"}[name]
    assert database.effects(name) == 2
    until(lambda: database.states(*neighbours) == ["COMPLETED"] * 4)
    most = {"kill_parent": 1, "kill_group": 0}[name]
    assert max(database.task(task)["lost"] for task in neighbours) <= most


@pytest.mark.lease(2)
@pytest.mark.parametrize("flags", [(), ("--processes", "2")], ids=["threads", "processes"])
def test_a_function_that_exhausts_memory_fails_without_affecting_other_tasks(crew, database, flags):  # D01
    """Here the function gets a MemoryError. If the kernel kills it instead, the effect is the same as with `die`."""
    worker = crew.start(*flags)
    neighbour = database.add("nap", "neighbour", 3.0)
    until(lambda: database.effects("neighbour") == 1)
    for pid in [worker.pid, *children_of(worker)]:
        used = int(Path(f"/proc/{pid}/statm").read_text().split()[0]) * resource.getpagesize()
        resource.prlimit(pid, resource.RLIMIT_AS, (used + 400_000_000,) * 2)
    hoarder = database.add("", "hoards", function="tests.app.faults.hoard", max_attempts=2)
    until(lambda: database.states(hoarder) == ["DEAD"])
    assert database.task(hoarder)["error_class"] == "builtins.MemoryError"
    assert database.effects("hoards") == 2
    until(lambda: database.states(neighbour) == ["COMPLETED"])
    assert database.task(neighbour)["lease"] == 1
    assert worker.stop() == 0


@pytest.mark.slow
def test_other_tasks_survive_twelve_worker_crashes_in_a_row(crew, database):  # D01
    """Each killer is a new task, so it is not yet a suspect when it first runs."""
    neighbours = [database.add("nap", f"neighbour {n}", 3.0, max_attempts=2) for n in range(7)]
    worker = crew.start(DHARA_BACKOFF_BASE_SECONDS=0.1)
    for number in range(12):
        killer = database.add("die", f"killer {number}", max_attempts=2)
        assert worker.ends() == -signal.SIGKILL
        crew.rescue(worker)
        worker = crew.start(DHARA_BACKOFF_BASE_SECONDS=0.1)
        until(lambda killer=killer: database.states(killer) == ["DEAD"])
    until(lambda: set(database.states(*neighbours)) == {"COMPLETED"})


def test_a_worker_holds_one_repeated_suspect_at_a_time(crew, database):  # D01
    suspects = [database.add("nap", f"suspect {n}", 0.4, lost=2) for n in range(4)]
    crew.start()
    together = "SELECT count(*) FROM dhara_task WHERE state = 'RUNNING'"
    seen = set()

    def ends():
        seen.add(database.value(together))
        return database.states(*suspects) == ["COMPLETED"] * 4

    until(ends)
    assert seen <= {0, 1}


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("wait_for_socket", ()),
        ("anap", (NEVER,)),
        ("spin", (4.0,)),
        ("wait_in_c", (4.0,)),
        ("astubborn", (4.0,)),
    ],
)
def test_the_time_limit_holds_wherever_a_function_hangs(crew, database, name, arguments):  # D05
    worker = crew.start("--concurrency", "1")
    task = database.add(name, "hangs", *arguments, timeout=0.5, max_attempts=1)
    after = database.add("count", "after")
    until(lambda: database.states(task, after) == ["DEAD", "COMPLETED"])
    assert database.history(task) == ["TIMED_OUT"]
    assert worker.lives


def test_a_timed_out_function_uses_its_own_backoff(crew, database):  # D05
    crew.start()
    own = database.add("overdue_with_backoff", "own", 2.0, max_attempts=2)
    until(lambda: database.states(own) == ["DEAD"])
    assert database.effects("own") == 2
    assert database.history(own) == ["TIMED_OUT", "TIMED_OUT"]


def test_a_worker_exits_when_an_overdue_function_blocks_the_event_loop(crew, database):  # D05
    worker = crew.start("--drain-timeout", "1")
    blocker = database.add("ablock", "blocks", 300.0, timeout=1.0, max_attempts=1)
    until(lambda: database.effects("blocks") == 1)
    waiting = database.add("anap", "waits", 0.1)
    until(lambda: database.states(waiting) == ["RUNNING"])
    assert worker.ends() == 1
    worker.says("a timed-out function is blocking the event loop")
    row = database.task(waiting)
    assert (row["state"], row["lost"], row["interrupted"]) == ("PENDING", 0, 0)
    assert database.history(blocker) == ["TIMED_OUT"]
    crew.start()
    until(lambda: database.states(waiting) == ["COMPLETED"])


_BAD = sorted(set(_RAISED) - {"discard", "snooze"} - {how for how in _RAISED if "for ever" in how or "snooze" in how})


def test_any_exception_fails_only_the_task_that_raised_it(crew, database):  # D06
    worker = crew.start("--concurrency", "2")
    plain = {how: database.add("end_by", how, max_attempts=1) for how in _BAD}
    coroutines = {how: database.add("aend_by", how, max_attempts=1) for how in _BAD}
    tasks = [*plain.values(), *coroutines.values()]
    until(lambda: set(database.states(*tasks)) == {"DEAD"})
    errors = dict(database.rows("SELECT task_id, error_class FROM dhara_attempt"))
    for how, expected in [("exit", "SystemExit"), ("interrupt", "KeyboardInterrupt"), ("cancelled", "CancelledError")]:
        assert errors[plain[how]].endswith(expected)
        assert errors[coroutines[how]].endswith(expected)
    assert [database.effects(how) for how in _BAD] == [1] * len(_BAD)
    after = [database.add("count", "after"), database.add("acount", "after")]
    until(lambda: database.states(*after) == ["COMPLETED"] * 2)
    worker.signal(signal.SIGINT)
    assert worker.ends() == 0


def test_endless_recursion_is_a_failed_attempt(crew, database):  # D07
    worker = crew.start("--concurrency", "1")
    tasks = [database.add("recurse"), database.add("show_nested", 100_000, max_attempts=1)]
    for task in tasks:
        database.rows("UPDATE dhara_task SET max_attempts = 1 WHERE id = %s", task)
    until(lambda: database.states(*tasks) == ["DEAD"] * 2)
    assert {row[0] for row in database.rows("SELECT error_class FROM dhara_attempt")} == {"builtins.RecursionError"}
    assert worker.lives


@pytest.mark.parametrize("failures", [1025, 47, 10**6])
def test_a_task_that_has_failed_very_often_is_retried_within_the_cap(crew, database, failures):  # D09
    crew.start(DHARA_BACKOFF_BASE_SECONDS=5)
    task = database.add("fail_until", "fails", 99, failures=failures, max_attempts=2 * 10**6)
    until(lambda: database.task(task)["failures"] == failures + 1)
    row = database.task(task)
    assert row["state"] == "PENDING"
    assert database.value("SELECT run_at < now() + interval '3601 seconds' FROM dhara_task")


@pytest.mark.parametrize("answer", ["nan", "raises", "exits", "text", "-1", "1e12", "inf"])
def test_a_backoff_that_returns_an_invalid_value_does_not_lose_the_task(crew, database, answer):  # D10
    worker = crew.start()
    task = database.add("fail_with_backoff", answer, max_attempts=2)
    until(lambda: database.task(task)["failures"] == 1)
    worker.says("The backoff policy of tests.app.tasks.fail_with_backoff failed")
    row = database.task(task)
    assert row["state"] in ("PENDING", "RUNNING", "DEAD")
    assert database.value("SELECT run_at < now() + interval '32 days' FROM dhara_task")
    database.rows("UPDATE dhara_task SET run_at = now()")
    until(lambda: database.states(task) == ["DEAD"])
    assert database.effects(answer) == 2


def test_a_backoff_that_returns_none_ends_the_task(crew, database):  # D10
    crew.start()
    task = database.add("fail_with_backoff", "none", max_attempts=2)
    until(lambda: database.states(task) == ["DEAD"])
    assert database.effects("none") == 1


@pytest.mark.slow
def test_failures_with_huge_messages_stay_small(crew, database):  # D11
    crew.start(DHARA_BACKOFF_BASE_SECONDS=0.001, DHARA_BACKOFF_CAP_SECONDS=0.01)
    task = database.add("end_by", "huge", max_attempts=25)
    until(lambda: database.states(task) == ["DEAD"])
    assert database.value("SELECT count(*) FROM dhara_attempt") == 25
    assert database.value("SELECT max(octet_length(traceback)) FROM dhara_attempt") <= 16_384
    assert database.value("SELECT max(octet_length(message)) FROM dhara_attempt") <= 16_384
    assert database.value("SELECT sum(pg_column_size(attempt.*)) FROM dhara_attempt AS attempt") < 1_000_000
    assert database.value("SELECT pg_column_size(task.*) FROM dhara_task AS task") < 10_000


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_worker_memory_does_not_grow(crew, database):  # D12
    worker = crew.start("--concurrency", "4", DHARA_TEST_DEBUG=1, DHARA_RELOAD="false")

    def work(tasks):
        for _ in range(0, tasks, 500):
            database.rows(
                "INSERT INTO dhara_task (id, backend, queue, function, payload) SELECT gen_random_uuid(), 'default',"
                " 'default', 'tests.app.tasks.queries', '{\"args\": [1, 100000], \"kwargs\": {}}'"
                " FROM generate_series(1, 500)"
            )
            until(lambda: database.states() == {"COMPLETED"})
            database.rows("TRUNCATE dhara_task")
        return worker.megabytes

    warm = work(1500)
    assert work(6000) - warm < 20


def _children(worker):
    """The pids of the children, or the worker's own if it has none, because `until` would wait on an empty result.

    Returns None if a thread exits while it is being inspected.
    """
    try:
        return (*children_of(worker),) or (worker.pid,)
    except FileNotFoundError:
        return None


def _megabytes(worker):
    """The total memory of the worker's processes."""
    pids = [worker.pid, *until(lambda: _children(worker))]
    pages = [int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids]
    return sum(pages) * resource.getpagesize() / 1e6


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "hears", "flags"),
    [
        ("fail_with_much", "at once", ()),
        ("fail_with_much", "slowly", ()),
        ("fail_with_much", "at once", ("--processes", "1")),
        ("fail_with_much_atomically", "slowly", ()),
        ("afail_with_much", "slowly", ()),
        ("afail_with_much_in_thread", "at once", ()),
    ],
)
def test_the_variables_of_failed_functions_do_not_stay_in_memory(crew, database, tmp_path, name, hears, flags):  # D12
    """Each function has 1 MB of local variables. The cyclic garbage collector, which may run late, is disabled."""
    worker = crew.start(*flags, DHARA_CONCURRENCY=4, DHARA_ASYNC_CONCURRENCY=4)
    path = tmp_path / "hears"
    if hears == "at once":
        path.touch()
    prepared = database.add("", str(path), function="tests.app.faults.hear_slowly")
    until(lambda: database.states(prepared) == ["COMPLETED"])
    before = _megabytes(worker)
    tasks = [database.add("", function=f"tests.app.faults.{name}", max_attempts=1) for _ in range(150)]
    until(lambda: database.states(*tasks) == ["DEAD"] * 150)
    assert _megabytes(worker) - before < 60
    path.touch()
    assert worker.stop() == 0


def test_the_event_loop_survives_functions_that_stop_it(crew, database):  # D06
    worker = crew.start("--concurrency", "1")
    for name in ("achild_exits", "astop_loop"):
        task = database.add(name, name)
        until(lambda task=task: database.states(task) == ["COMPLETED"])
        after = database.add("acount", f"after {name}")
        until(lambda after=after: database.states(after) == ["COMPLETED"])
    worker.says("stopped the event loop; the loop was restarted")


@pytest.mark.parametrize(
    ("verb", "argument"),
    [
        ("CANCEL", "null"),
        ("CANCEL", '{"task": "x", "lease": 1}'),
        ("CANCEL", "[]"),
        ("STACKS", "7"),
        ("DANCE", "null"),
    ],
)
def test_an_invalid_command_is_answered_and_the_worker_keeps_running(crew, database, verb, argument):
    worker = crew.start()
    database.rows(
        "INSERT INTO dhara_command (worker_id, verb, argument) VALUES (%s, %s, %s::jsonb)",
        crew.id_of(worker), verb, argument,
    )  # fmt: skip
    until(lambda: database.value("SELECT answered_at IS NOT NULL FROM dhara_command"))
    after = database.add("count", "after")
    until(lambda: database.states(after) == ["COMPLETED"])


def test_a_signal_receiver_that_raises_system_exit_does_no_harm(crew, database, tmp_path):
    (tmp_path / "nasty.py").write_text(
        "from tests.settings import *\nfrom django_dhara.compat import task_finished, task_started\n"
        "def exit(**kwargs):\n    raise SystemExit(9)\n"
        "task_finished.connect(exit)\ntask_started.connect(exit)\n"
    )
    where = f"{tmp_path}:{__file__.rpartition('/tests/')[0]}"
    worker = crew.start(DJANGO_SETTINGS_MODULE="nasty", PYTHONPATH=where)
    tasks = [database.add("count", f"task {n}") for n in range(3)] + [database.add("acount", "coroutine")]
    until(lambda: database.states(*tasks) == ["COMPLETED"] * 4)
    assert database.value("SELECT sum(failures) FROM dhara_task") == 0
    assert worker.lives
