"""The decisions of the supervisor. tests/processes/test_shards.py runs it with real workers."""

import os
from types import SimpleNamespace

import pytest

from django_dhara.health.heartbeat_file import HeartbeatFile
from django_dhara.management import supervisor

pytestmark = pytest.mark.versions


def test_the_pause_before_a_restart_grows_only_while_a_worker_keeps_failing(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(supervisor, "monotonic", lambda: clock.now)
    worker = supervisor._WorkerProcess("eu", [])

    def pause_after(code):
        worker.plan_restart(code)
        return worker.start_at - clock.now

    assert [pause_after(1) for _ in range(8)] == [0.5, 1, 2, 4, 8, 16, 30, 30]
    assert [pause_after(0), pause_after(1)] == [0, 0.5]
    clock.now = 31.0
    assert pause_after(1) == 0


def test_a_worker_is_hung_if_it_runs_and_its_heartbeat_file_is_old(tmp_path):
    path = tmp_path / "beat.eu"
    watcher = supervisor.Supervisor({"eu": []}, burst=False, heartbeat=HeartbeatFile(), worker_heartbeats={"eu": path})
    [worker] = watcher._workers
    worker.process = object()
    assert not watcher._is_hung(worker)  # it is still starting
    path.touch()
    assert not watcher._is_hung(worker)
    os.utime(path, (0, 0))
    assert watcher._is_hung(worker)
    worker.process = None
    assert not watcher._is_hung(worker)


@pytest.mark.parametrize(("signals", "exit_code", "count"), [(0, 0, 1), (1, 0, 0), (0, 1, 0)])
def test_a_burst_has_no_further_round_after_a_signal_or_a_failure(signals, exit_code, count):
    rounds = SimpleNamespace(choose_next=lambda busy: ["eu"])
    watcher = supervisor.Supervisor(
        {"eu": []}, burst=True, heartbeat=HeartbeatFile(), worker_heartbeats={}, rounds=rounds
    )
    watcher._signals, watcher._exit_code = signals, exit_code
    assert len(watcher._plan_round()) == count
