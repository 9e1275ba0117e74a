"""One worker command that gives groups of queues their own capacity."""

import os
import signal
import sys
from pathlib import Path
from types import ModuleType

import pytest
from django.core.management import CommandError, call_command

from django_dhara import task
from django_dhara.management import burst_rounds
from tests.app.tasks import mark
from tests.support.polling import until

pytestmark = pytest.mark.thorough

#: With this variable, a command gets a real command line, which the supervisor repeats for its workers.
REAL = {"DHARA_TEST_DEBUG": "0"}
WORKERS = "SELECT name, queues, exclude_queues, concurrency FROM dhara_worker WHERE stopped_at IS NULL ORDER BY name"


@task
def relay(*queues):
    """Continue in the next queue."""
    mark("relay")
    if queues:
        relay.using(queue_name=queues[0]).enqueue(*queues[1:])


@task
def relay_to_stopped_worker(path):
    until(Path(path).exists)
    relay.using(queue_name="mail").enqueue()


@task(queue_name="mail")
def plot():
    sys.modules["matplotlib.pyplot"] = ModuleType("pyplot")
    mark("plot")


def test_each_group_has_its_own_worker_and_no_queue_is_left_out(crew, database, tmp_path):
    for _ in range(2):
        database.add("hold", "video", str(tmp_path / "done"), queue="video")
    flags = ("--processes=2", "--name=box", f"--heartbeat-file={tmp_path}/beat")
    command = crew.run("dhara_worker", *flags, DHARA_CAPACITY="video:processes=1; mail,sms:threads=3", **REAL)
    until(lambda: database.effects("video"))
    plot.enqueue(), database.add("count", "other", queue="other")
    until(lambda: database.effects("plot") and database.effects("other"))
    assert database.effects("video") == 1
    until(lambda: database.rows(WORKERS)[0][-1] > 1, what="the second child, which does not count while it is late")
    assert database.rows(WORKERS) == [
        ("box/default", [], ["video", "mail", "sms"], 2),
        ("box/default/mail+sms", ["mail", "sms"], [], 3),
        ("box/default/video", ["video"], [], 1),
    ]
    assert all((tmp_path / f"beat{end}").exists() for end in ("", ".default", ".default.mail", ".default.video"))
    os.kill(database.value("SELECT pid FROM dhara_worker WHERE name ~ 'mail'"), signal.SIGTERM)
    command.says("Starting a new worker for 'default/mail+sms'")
    (tmp_path / "done").touch()
    assert command.stop() == 0
    assert "pyplot" not in command.log


def test_a_burst_runs_a_task_that_became_ready_after_its_worker_had_exited(crew, database, tmp_path):
    relay_to_stopped_worker.enqueue(str(tmp_path / "stopped"))
    command = crew.run("dhara_worker", "--burst", "--capacity", "mail:threads=1", **REAL)
    until(lambda: database.rows("SELECT 1 FROM dhara_worker WHERE name ~ 'mail' AND stopped_at IS NOT NULL"))
    (tmp_path / "stopped").touch()
    assert command.ends() == 0
    assert database.effects("relay") == 1


@pytest.mark.parametrize(("options", "rounds", "runs"), [({}, 20, 3), ({"max_tasks": 5}, 20, 2), ({}, 1, 2)])
def test_call_command_runs_the_groups_of_a_burst_in_turn(database, monkeypatch, caplog, options, rounds, runs):
    monkeypatch.setattr(burst_rounds, "MAX_ROUNDS", rounds)
    relay.enqueue("mail", "default")
    call_command("dhara_worker", capacity="mail:threads=1", burst=True, **options)
    assert database.effects("relay") == runs
    assert ("tasks may be ready for default" in caplog.text) == (rounds == 1)
    with pytest.raises(CommandError, match=r"needs a process for each worker \(default, default/mail\)"):
        call_command("dhara_worker", capacity=["mail:threads=1"])
