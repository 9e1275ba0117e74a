"""The worker's side of a child process, with a simulated child that dies at an exact moment."""

from contextlib import closing
from multiprocessing import Pipe
from unittest.mock import Mock, call

import pytest

from django_dhara.run.processes import child_process
from django_dhara.run.processes.child_gate import take_token
from django_dhara.run.stops import Stop
from django_dhara.states import HandedBack
from tests.support.runs import a_run


class DyingProcess:
    """Reads the worker's messages and exits without an answer. With `starts_run`, it starts one run first."""

    starts_run, pid = True, 0

    def spawn(self, folder, gate, launch):
        self.gate, self.messages = gate, []
        self.connection, workers_end = Pipe()
        return self, workers_end

    def poll(self):
        while self.connection.poll():
            self.messages.append(self.connection.recv()[0])
            if self.messages[-1] == "run" and self.starts_run:
                take_token(self.gate)
        return 3

    def wait(self, seconds):
        return 3


@pytest.fixture
def process():
    return DyingProcess()


@pytest.fixture
def child(process, monkeypatch):
    monkeypatch.setattr(child_process, "_spawn", process.spawn)
    monkeypatch.setattr(child_process, "Lifeline", Mock())
    monkeypatch.setattr(child_process, "TICK_SECONDS", 0)
    monkeypatch.setattr(child_process, "BATCH_SECONDS", 0)
    monkeypatch.setattr(child_process.ChildProcess, "kill_all", Mock())
    with closing(child_process.ChildProcess(None, Mock())) as child, process.connection:
        yield child


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("is_closed", [False, True])
def test_all_runs_are_returned_if_the_child_ends_before_it_starts_any(child, process, count, is_closed):
    process.starts_run = False
    if is_closed:
        child.close()
    runs, returned = [a_run() for _ in range(count)], []
    assert list(child.perform_batch(runs, returned.extend)) == [(runs[0], HandedBack())]
    assert (returned, child.take_back()) == (runs[1:], [])


@pytest.mark.parametrize(
    ("reasons", "error"),
    [(set(), "ChildDied"), ({Stop.CANCELED}, "TaskCanceled"), ({Stop.LEASE_LOST}, "TaskCanceled")],
)
def test_the_exit_of_a_child_is_a_crash_only_if_its_run_was_not_being_stopped(child, reasons, error):
    assert child.perform(a_run(stop_reasons=reasons)).error.class_path.endswith(error)


def test_an_abandoned_run_whose_child_exits_is_interrupted(child):
    assert child.perform(a_run(stop_reasons={Stop.TIMED_OUT})).verb == "interrupt"


@pytest.mark.parametrize(("followers", "is_sent"), [(0, True), (1, False)])
def test_a_cancel_is_sent_at_once_unless_it_could_reach_the_next_run_of_the_batch(child, process, followers, is_sent):
    child._is_woken = Mock()  # the child wakes the worker before the batch's time is up
    list(child.perform_batch([a_run(stop_reasons={Stop.CANCELED}), *[a_run() for _ in range(followers)]], Mock()))
    assert ("state" in process.messages) == is_sent


def test_a_thread_of_an_earlier_run_cannot_report_for_the_current_one(child, process):
    earlier, run = a_run(), a_run()
    run.reporter = Mock()
    process.connection.send(("progress", earlier.key, "1"))
    process.connection.send(("checkpoint", earlier.key, 7, "1"))
    process.connection.send(("progress", run.key, "2"))
    child.perform(run)
    assert run.reporter.mock_calls == [call.progress(run, "2")]
    assert "answer" in process.messages
