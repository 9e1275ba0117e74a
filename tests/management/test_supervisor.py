"""The decisions of the supervisor. tests/processes/test_supervision.py runs it with real workers."""

import os
from types import SimpleNamespace

import pytest

from django_dhara.health.heartbeat_file import HeartbeatFile, read_problem
from django_dhara.management import supervisor
from django_dhara.worker.control.status_pipe import Status

pytestmark = pytest.mark.versions

REFUSED = (Status.STARTED, Status.REFUSED)
WRONG_PASSWORD = (*REFUSED, Status.WRONG_PASSWORD)


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(supervisor, "monotonic", lambda: clock.now)
    return clock


def begin(worker, *status):
    worker.process, worker.status = SimpleNamespace(), set()
    worker.update(set(status))


def end(worker, code=1):
    worker.update(set())
    worker.process = None
    worker.plan_restart(code)


def fail(worker, times, *status):
    for _ in range(times):
        begin(worker, *status)
        end(worker)


def supervise(*labels, path=""):
    """Return a supervisor and its workers, which are running."""
    heartbeat = HeartbeatFile(str(path))
    heartbeat.begin()
    files = {label: f"{path}.{number}" for number, label in enumerate(labels) if path}
    workers = [supervisor.SupervisedProcess(each, (), each.partition("/")[0], files.get(each, "")) for each in labels]
    watcher = supervisor.Supervisor(workers, burst=False, heartbeat=heartbeat, drain_seconds=0)
    for worker in watcher._workers:
        HeartbeatFile(files.get(worker.label, "")).begin()
        begin(worker, Status.STARTED, Status.CONNECTED)
    return watcher, *watcher._workers


def gives_up(watcher):
    watcher._give_up_if_all_are_down()
    assert watcher._signals == watcher._exit_code
    return bool(watcher._exit_code)


def probe(watcher, path):
    """Return whether the supervisor refreshes its heartbeat file, and the problem that the file names."""
    os.utime(path, (0, 0))
    watcher._heartbeat._next_at = 0
    watcher._beat()
    return path.stat().st_mtime > 0, read_problem(path)


def test_the_pause_before_a_restart_grows_only_while_a_worker_keeps_failing(clock):
    worker = supervisor.SupervisedProcess("eu", [], "eu")

    def pause_after(code, seconds=0, status=(Status.STARTED,)):
        begin(worker, *status)
        clock.now += seconds
        end(worker, code)
        return worker.start_at - clock.now

    assert [pause_after(1) for _ in range(8)] == [0.5, 1, 2, 4, 8, 16, 30, 30]
    assert [pause_after(0), pause_after(1), pause_after(1, seconds=31)] == [0, 0.5, 0]
    assert [pause_after(code, seconds=31, status=()) for code in (0, 1)] == [0.5, 1]  # it has never started


def test_the_heartbeat_stops_while_a_running_worker_hangs(tmp_path):
    watcher, worker = supervise("eu", path=(path := tmp_path / "beat"))
    assert probe(watcher, path) == (True, "")
    os.utime(f"{path}.0", (0, 0))
    assert probe(watcher, path) == (False, "eu: does not respond")
    begin(worker)  # the file is that of its predecessor
    assert probe(watcher, path) == (True, "eu: is not running")


def test_the_heartbeat_stops_while_a_worker_keeps_failing_and_says_so_until_it_has_run_for_a_while(tmp_path, clock):
    watcher, worker, _ = supervise("eu", "us", path=(path := tmp_path / "beat"))
    fail(worker, 4)
    assert probe(watcher, path) == (True, "eu: is not running")
    fail(worker, 1)
    assert probe(watcher, path) == (False, "eu: keeps failing")
    begin(worker, Status.STARTED, Status.CONNECTED)
    assert probe(watcher, path) == (True, "eu: keeps failing")
    clock.now += 30
    worker.update(set())
    assert probe(watcher, path) == (True, "")
    assert not gives_up(watcher)


def test_only_a_planned_replacement_counts_as_healthy_and_only_for_a_while(tmp_path, clock):
    watcher, worker = supervise("eu", path=(path := tmp_path / "beat"))
    end(worker, 0)
    assert probe(watcher, path) == (True, "")
    begin(worker, Status.STARTED)
    clock.now += 30
    assert probe(watcher, path) == (True, "eu: is not running")
    worker.update({Status.CONNECTED})
    assert probe(watcher, path) == (True, "")
    end(worker, 1)
    assert probe(watcher, path) == (True, "eu: is not running")


def test_one_shards_database_affects_only_its_own_workers(tmp_path, clock):
    watcher, eu, _ = supervise("eu", "us", path=(path := tmp_path / "beat"))
    fail(eu, 10, *WRONG_PASSWORD)
    assert probe(watcher, path) == (True, "eu: is refused by its database")
    assert not gives_up(watcher)


def test_the_command_gives_up_only_if_all_workers_are_down(tmp_path, clock):
    watcher, eu, us = supervise("eu", "us", path=(path := tmp_path / "beat"))
    fail(eu, 5)
    fail(us, 1, *REFUSED)
    assert not gives_up(watcher)
    begin(eu, Status.STARTED)  # it may have recovered
    fail(us, 1, *REFUSED)
    assert not gives_up(watcher)
    end(eu)
    _, problem = probe(watcher, path)
    assert gives_up(watcher)
    watcher._workers = []
    assert probe(watcher, path)[1] == problem == "eu: keeps failing; us: is refused by its database"
    watcher._count_signal()
    assert watcher._signals == 1, "the first SIGTERM must not interrupt the drain"


def test_a_command_that_was_told_to_stop_does_not_give_up(clock):
    watcher, worker = supervise("eu")
    fail(worker, 5)
    watcher._count_signal()
    watcher._give_up_if_all_are_down()
    assert watcher._exit_code == 0


@pytest.mark.parametrize(("status", "expected"), [(WRONG_PASSWORD, True), (REFUSED, False)], ids=["password", "full"])
def test_an_idle_group_does_not_hide_a_wrong_password(clock, status, expected):
    watcher, busy, _ = supervise("default", "default/video")
    fail(busy, 1, *status)
    assert not gives_up(watcher)
    fail(busy, 1, Status.CONNECTED, *status)  # a login starts the count again
    assert not gives_up(watcher)
    fail(busy, 1, *status)
    assert gives_up(watcher) is expected


def test_a_worker_gets_the_initial_environment_after_a_refusal_and_both_in_turn_if_it_cannot_start(clock):
    worker = supervisor.SupervisedProcess("eu", [], "eu")
    fail(worker, 1, Status.STARTED)
    assert not worker._rereads_environment
    fail(worker, 1, *REFUSED)
    fail(worker, 1, Status.STARTED)
    assert worker._rereads_environment
    for expected in (False, True):
        fail(worker, 1)
        assert worker._rereads_environment is expected


@pytest.mark.parametrize("contents", [b"", b"\0" * 50, b"e --capacity a:threads=1\0\0\0", b"     \0"])
def test_an_overwritten_initial_environment_is_not_used(monkeypatch, contents):
    monkeypatch.setattr(supervisor.Path, "read_bytes", lambda path: contents)
    assert supervisor._initial_environment() is os.environ


@pytest.mark.parametrize(("signals", "exit_code", "count"), [(0, 0, 1), (1, 0, 0), (0, 1, 0)])
def test_a_burst_has_no_further_round_after_a_signal_or_a_failure(signals, exit_code, count):
    rounds = SimpleNamespace(choose_next=lambda busy: ["eu"])
    workers = [supervisor.SupervisedProcess("eu", [], "eu")]
    watcher = supervisor.Supervisor(workers, burst=True, heartbeat=HeartbeatFile(), drain_seconds=0, rounds=rounds)
    watcher._signals, watcher._exit_code = signals, exit_code
    assert len(watcher._plan_round()) == count
