"""A worker's stop is orderly and ends in time, leaves no process behind, and drops nothing in silence."""

import os
import re
import signal
from contextlib import suppress

import pytest

from example_project.localdb.place import PROJECT
from tests.support.children import children_of, lives
from tests.support.polling import NEVER, for_as_long_as, until

pytestmark = pytest.mark.thorough

CHILD = ("--processes", "1")
IMPATIENT = {"STUCK_SECONDS": 0.5}


@pytest.fixture
def add(database):
    return lambda name, *args: database.add("", *args, function=f"tests.app.exiting.{name}", max_attempts=1)


@pytest.fixture
def complete(database, add):
    def complete(name, *args):
        task = add(name, *args)
        until(lambda: database.task(task)["finished_at"])
        assert database.states(task) == ["COMPLETED"]

    return complete


@pytest.fixture
def go(tmp_path):
    return tmp_path / "go"


@pytest.fixture
def pids_in():
    """Returns the running processes that a worker's log names. They are killed after the test."""
    pids = []

    def pids_in(worker):
        pids.extend(map(int, until(lambda: re.search(r"pids ([\d ]+)\.", worker.log))[1].split()))
        assert lives(pids[-1])
        return pids

    yield pids_in
    for pid in filter(lives, pids):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@pytest.fixture
def settings_with(tmp_path):
    def settings_with(code):
        (tmp_path / "changed.py").write_text(f"import os, sys, time\nfrom tests.settings import *\n{code}")
        return {"settings": "changed", "PYTHONPATH": f"{tmp_path}{os.pathsep}{PROJECT}", "prefix": ["env"]}

    return settings_with


def let_die(database, count):
    tasks = [database.add("fail", max_attempts=1) for _ in range(count)]
    until(lambda: set(database.states(*tasks)) == {"DEAD"})
    return tasks


# ------------------------------------------------------------------------------------------------------------ processes


@pytest.mark.parametrize("end", ["child killed", "child exits", "worker killed"])
def test_a_program_ends_with_the_run_of_a_child(crew, add, complete, pids_in, go, end):
    worker = crew.start(*CHILD, DHARA_LEASE_SECONDS=NEVER)
    add("run_program", "exit", str(go))
    child, program = pids_in(worker)
    if end == "child exits":
        go.touch()
    elif end == "child killed":
        os.kill(child, signal.SIGKILL)
    else:
        complete("awrite", "this starts the lease backup")
        [backup] = children_of(worker) - {child}
        complete("keep_fork")  # it inherits the worker's descriptors
        worker.signal(signal.SIGKILL)
        until(lambda: not lives(backup))
    until(lambda: not lives(child) and not lives(program))


def test_a_child_ends_its_programs_itself_where_the_kernel_does_not(crew, add, pids_in, go, settings_with):
    env = settings_with(
        "import ctypes\nfrom django_dhara.run.host.lifeline import Lifeline\n"
        "Lifeline._connect = ctypes.CDLL.prctl = lambda *args: None"
    )
    worker = crew.start(*CHILD, **env)
    add("run_program", "exit", str(go))
    pids = pids_in(worker)
    worker.signal(signal.SIGKILL)
    until(lambda: not any(map(lives, pids)))


def test_a_program_that_a_completed_run_has_left_survives_a_clean_exit(crew, complete, pids_in):
    worker = crew.start(*CHILD)
    complete("run_program", "return")
    assert worker.stop() == 0
    _, program = pids_in(worker)
    for_as_long_as(0.2, lambda: lives(program))


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
@pytest.mark.parametrize("flags", [(), CHILD])
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_the_pools_of_functions_end_with_the_worker(crew, add, pids_in, method, flags, number):
    worker = crew.start(*flags)
    add("keep_pools", method)
    pids = pids_in(worker)
    pids += children_of(worker)
    worker.signal(number)
    until(lambda: not any(map(lives, pids)))


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_child_that_is_still_starting_ends_with_the_worker(crew, pids_in, settings_with, number):
    env = settings_with("if '-c' in sys.orig_argv:\n    print(f'pids {os.getpid()}.')\n    time.sleep(120)")
    worker = crew.start(*CHILD, **env, DHARA_START_METHOD="spawn")
    [child] = pids_in(worker)
    worker.signal(number)
    until(lambda: not lives(child))


def test_a_retiring_child_may_finish_its_receivers(crew, complete, go):
    worker = crew.start(*CHILD, "--max-tasks-per-child", "1")
    complete("hang_in", "child_stopping", str(go))
    worker.says("waiting for the file")
    worker.signal(signal.SIGTERM)
    for_as_long_as(1, lambda: worker.lives)
    go.touch()
    assert worker.ends() == 0
    assert "received" in worker.log


# -------------------------------------------------------------------------------------------------------------- signals


@pytest.mark.parametrize("flags", [(), ("--backend", "default,second")])
def test_a_repeated_signal_does_not_skip_the_drain(crew, database, go, settings_with, flags):
    worker = crew.run("dhara_worker", *flags, **settings_with("TASKS['second'] = TASKS['default']"))
    task = database.add("hold", "held", str(go))
    until(lambda: database.effects("held"))
    for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGINT):
        worker.signal(number)
        for_as_long_as(0.02, lambda: True)  # the kernel merges signals that are pending
    worker.says("is draining: 1 running task")
    for_as_long_as(1, lambda: database.states(task) == ["RUNNING"])
    go.touch()
    assert worker.ends() == 0
    assert database.states(task) == ["COMPLETED"]


def test_a_quick_second_ctrl_c_at_a_terminal_ends_the_drain(crew, database, go):
    terminal, device = os.openpty()
    worker = crew.start("--drain-timeout", "600", prefix=("sh", "-c", f'exec "$@" <>{os.ttyname(device)}', "sh"))
    task = database.add("hold", "held", str(go))
    until(lambda: database.effects("held"))
    os.write(terminal, b"\x03")
    worker.says("is draining")
    for_as_long_as(0.15, lambda: worker.lives)
    os.write(terminal, b"\x03")
    assert worker.ends() == 0
    assert database.task(task)["interrupted"] == 1
    os.close(device)
    os.close(terminal)


# ------------------------------------------------------------------------------------------- receivers and log handlers


def test_receivers_get_the_rest_of_the_stop(crew, database, complete, go):
    worker = crew.start()
    complete("hang_in", "task_dead", str(go))
    let_die(database, 30)
    worker.signal(signal.SIGTERM)
    for_as_long_as(3, lambda: worker.lives)
    go.touch()
    assert worker.ends() == 0
    assert (worker.log.count("received"), worker.log.count("state=FAILED")) == (30, 3)
    assert "have not been handled" not in worker.log


def test_signals_that_are_dropped_after_a_second_stop_signal_are_counted(crew, database, complete, go):
    worker = crew.start("--drain-timeout", "600")
    complete("hang_in", "task_dead", str(go), {"STUCK_SECONDS": 600})
    let_die(database, 3)
    worker.signal(signal.SIGTERM)
    until(lambda: database.value("SELECT stopped_at FROM dhara_worker"))
    assert worker.interrupt() == 0
    # Three `task_dead`, two `attempt_failed` and `worker_stopping`.
    assert "6 signal(s) or log record(s) have not been handled" in worker.log
    assert "is draining" in worker.log


def test_the_log_continues_without_a_stuck_handler_until_it_returns(crew, database, complete, go):
    worker = crew.start()
    complete("hang_in", "handler", str(go), IMPATIENT)
    let_die(database, 2)
    until(lambda: worker.log.count("state=FAILED") == 1)
    assert worker.log.count("The log handler Hanging has not returned") == 1
    go.touch()
    worker.says("Hanging missed 1 record(s)")
    [task] = let_die(database, 1)
    worker.says(f"handled Task id={task}")


@pytest.mark.parametrize("place", ["handler", "only handler"])
def test_a_stuck_handler_does_not_use_up_the_stop(crew, database, complete, go, place):
    worker = crew.start("--drain-timeout", "600")
    complete("hang_in", place, str(go), IMPATIENT)
    if place == "handler":  # the other one already hangs in the record about the completed task
        let_die(database, 2)
    assert worker.stop() == 0
    worker.says("Hanging has not returned", "Hanging missed")


@pytest.mark.parametrize(("place", "limit"), [("task_dead", "MAX_STUCK"), ("handler", "MAX_BYPASS_SECONDS")])
def test_a_worker_exits_if_new_threads_do_not_help(crew, database, complete, go, place, limit):
    worker = crew.start("--drain-timeout", "0")
    complete("hang_in", place, str(go), {**IMPATIENT, limit: 1})
    let_die(database, 2)
    assert worker.ends() == 1
    assert re.search("is stopping: .* not returned", worker.log)
    assert "It is in tests.app.exiting.wait_for" in worker.log


@pytest.mark.parametrize(
    ("place", "flags", "message"),
    [
        ("atexit", (), "still in tests.app.exiting.wait_for"),
        ("worker_stopped", (), "still in tests.app.exiting.wait_for"),
        ("only handler", (), "have not been handled"),
        ("child_stopping", CHILD, "child_stopping have not returned after [0-3][. ]"),
    ],
)
def test_the_exit_does_not_wait_beyond_its_deadline(crew, complete, go, place, flags, message):
    worker = crew.start("--drain-timeout", "0", *flags)
    complete("hang_in", place, str(go))
    assert worker.stop() == 0
    assert re.search(message, worker.log)


# --------------------------------------------------------------------------------------------------------------- output


@pytest.mark.parametrize(("flags", "text"), [((), "a whole line\n"), (CHILD, "half a line")])
def test_a_kill_does_not_lose_what_completed_tasks_have_printed(crew, complete, flags, text):
    worker = crew.start(*flags, prefix=["env"], PYTHONUNBUFFERED="")
    complete("write", text)
    worker.kill()
    assert text in worker.log


@pytest.fixture
def pipe(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    return tmp_path / "pipe"


def open_reader(pipe):
    return os.fdopen(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0)


def redirected(redirection):
    return ("sh", "-c", f'exec "$@" {redirection}', "sh")


@pytest.mark.parametrize(("flags", "unbuffered"), [((), "1"), (CHILD, "")])
def test_tasks_complete_while_their_output_has_no_reader(crew, complete, pipe, flags, unbuffered):
    with open_reader(pipe):
        worker = crew.start(*flags, prefix=redirected(f">{pipe}"), PYTHONUNBUFFERED=unbuffered)
    complete("write", "lost\n", 10_000)
    complete("awrite", "lost\n", 10_000)
    worker.says("Output to stdout is being discarded")
    complete("echo")
    with open_reader(pipe) as reader:
        worker.says("0000 byte(s) of output to stdout")
        complete("write", "back\n")
        assert reader.read().endswith(b"back\n")
    assert worker.stop() == 0


@pytest.mark.parametrize(("flags", "unbuffered"), [((), ""), (CHILD, "1")])
def test_tasks_complete_and_the_worker_exits_if_its_reader_stops_reading(crew, complete, pipe, flags, unbuffered):
    with open_reader(pipe) as reader:
        worker = crew.start(*flags, prefix=redirected(f">{pipe} 2>&1"), PYTHONUNBUFFERED=unbuffered)
        complete("write", "line\n", 500_000)
        complete("awrite", "line\n", 500_000)
        assert worker.stop() == 0
        assert 0 < reader.read().count(b"line") < 500_000


def test_tasks_complete_if_the_disk_for_their_output_is_full(crew, complete):
    worker = crew.start(prefix=redirected(">/dev/full"))
    complete("write", "lost\n")
    worker.says("Output to stdout is being discarded: No space left")
    assert worker.stop() == 0
    assert "Discarded 5 byte(s)" in worker.log
