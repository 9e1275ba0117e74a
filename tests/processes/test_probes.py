"""Health probes: an idle worker is healthy, a frozen one is not, and a database outage does not fail liveness."""

import json
import os
import subprocess
import sys
import time
from operator import attrgetter
from pathlib import Path

import pytest

from django_dhara.health.heartbeat_file import HeartbeatFile, read_problem
from django_dhara.management.reload import Reloader
from example_project.localdb.place import PROJECT
from tests.support.polling import NEVER, for_as_long_as, until

pytestmark = [pytest.mark.thorough, pytest.mark.versions]


def ask(crew, *flags, **env):
    """Run `dhara_health`; returns its exit code and its only line."""
    command = crew.run("dhara_health", *flags, **env)
    code = command.ends()
    [line] = command.log.splitlines()
    return code, line


def is_fresh(path, seconds):
    """Run the documented probe for containers that have a shell."""
    script = f"test $(( $(date +%s) - $(stat -c %Y {path}) )) -lt {seconds}"
    return subprocess.run(["sh", "-c", script], stderr=subprocess.DEVNULL).returncode == 0


def test_health_answers_in_one_line(crew):
    assert ask(crew) == (
        0,
        "ok: database 'default' is reachable; migrations of database 'default': all migrations are applied",
    )
    code, line = ask(crew, "--worker", "--format", "json")
    assert code == 1
    told = json.loads(line)
    assert told["status"] == "failed"
    assert {"name": "worker", "status": "failed", "reason": "there is no worker for backend default"} in told["checks"]


@pytest.mark.deadline
def test_an_idle_worker_is_healthy_and_a_frozen_one_is_not(crew, database, tmp_path):
    file = tmp_path / "beat"
    worker = crew.start("--name", "w1", "--heartbeat-file", str(file), DHARA_LEASE_SECONDS=3)
    until(lambda: json.loads(file.read_text()) == {"pid": worker.pid})
    before = file.stat().st_mtime
    until(lambda: file.stat().st_mtime > before + 1)  # the control loop runs even when idle
    who = ("--worker", f"{os.uname().nodename}:{worker.pid}")
    assert ask(crew, *who)[0] == ask(crew, "--worker", "w1", "--queue", "any")[0] == 0
    assert ask(crew, "--heartbeat-file", str(file), "--max-age", "3")[0] == 0
    assert is_fresh(file, 4)
    with worker.frozen():
        until(lambda: database.value("SELECT now() - heartbeat_at > interval '3 s' FROM dhara_worker"))
        until(lambda: not is_fresh(file, 4))
        code, line = ask(crew, *who)
        assert (code, "has not sent a heartbeat for" in line) == (1, True)
        code, line = ask(crew, "--heartbeat-file", str(file), "--max-age", "3")
        assert (code, line.startswith("failed: the control loop last ran")) == (1, True)
    until(lambda: is_fresh(file, 3))
    until(lambda: ask(crew, *who)[0] == 0)


@pytest.mark.deadline
@pytest.mark.lease(2)
def test_the_heartbeat_continues_under_load_and_without_a_database(crew, database, proxy, tmp_path):
    file = tmp_path / "beat"
    worker = crew.start("--heartbeat-file", str(file), "--concurrency", "2", **proxy.env)
    database.add("spin", "busy", 4)
    until(lambda: database.effects("busy"))
    proxy.refuses = True
    assert proxy.cut()
    worker.says("has lost the database")
    for_as_long_as(4, lambda: time.time() - file.stat().st_mtime < 3)


@pytest.mark.deadline
def test_a_heartbeat_goes_on_between_rare_polls(crew, tmp_path):
    file = tmp_path / "beat"
    crew.start("--heartbeat-file", str(file), "--no-reap", DHARA_POLL_SECONDS=NEVER, DHARA_LEASE_SECONDS=NEVER)
    for_as_long_as(8, lambda: time.time() - file.stat().st_mtime < 7)


def test_a_relative_heartbeat_path_is_not_affected_by_chdir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    pulse = HeartbeatFile("beat")
    pulse.begin()
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    os.utime(tmp_path / "beat", (0, 0))
    pulse.beat()
    assert (tmp_path / "beat").stat().st_mtime > 0
    pulse.end()
    assert [path.name for path in tmp_path.iterdir()] == ["elsewhere"]


def test_a_reload_restarts_in_the_original_directory(tmp_path, monkeypatch):
    """The worker's command line has a relative path to manage.py."""
    monkeypatch.setattr(Reloader, "_watch", lambda self: None)
    monkeypatch.setenv("_DHARA_RESTARTED_AT", "")  # so that the value that a restart sets is removed afterwards
    monkeypatch.setattr(os, "execv", lambda *command: places.append(Path.cwd()))
    monkeypatch.setattr(sys, "argv", [str(PROJECT / "manage.py")])
    places, start = [], Path.cwd()
    reloader = Reloader(lambda: None, lambda: False)
    monkeypatch.chdir(tmp_path)
    reloader.restart()
    assert places == [start]


def test_a_worker_removes_its_heartbeat_file_on_exit(crew, tmp_path):
    file = tmp_path / "beat"
    file.write_text('{"pid": 1}\n')
    worker = crew.start("--heartbeat-file", str(file))
    assert json.loads(file.read_text()) == {"pid": worker.pid}
    assert worker.stop() == 0
    assert not file.exists()
    code, line = ask(crew, "--heartbeat-file", str(file))
    assert (code, "there is no heartbeat file" in line) == (1, True)
    assert [path.name for path in tmp_path.iterdir() if path.name.startswith("beat")] == []


@pytest.mark.lease(2)
def test_the_heartbeat_file_reports_a_lasting_outage(crew, proxy, tmp_path):
    crew.start("--heartbeat-file", str(path := tmp_path / "beat"), **proxy.env)
    proxy.refuses = True
    proxy.cut()
    until(lambda: read_problem(path) == "cannot reach the database")
    proxy.refuses = False
    until(lambda: read_problem(path) == "")


def test_a_deleted_heartbeat_file_is_recreated(crew, tmp_path):
    file = tmp_path / "beat"
    crew.start("--heartbeat-file", str(file))
    file.unlink()
    until(file.exists)


def test_an_unwritable_heartbeat_file_gives_a_one_line_error(crew, tmp_path):
    worker = crew.run("dhara_worker", "--heartbeat-file", str(tmp_path / "nowhere" / "beat"))
    assert worker.ends() == 1
    assert "CommandError: --heartbeat-file" in worker.log
    assert "Traceback" not in worker.log


@pytest.mark.parametrize("kind", ["file", "folder", "pipe", "link", "link to nowhere"])
def test_a_path_that_is_not_a_heartbeat_file_is_not_overwritten(tmp_path, kind):
    """A worker that runs as root could replace anything."""
    path, other = tmp_path / "beat", tmp_path / "other"
    other.write_text("root:x:0:0:")
    make = {
        "file": lambda: path.write_text("root:x:0:0:"),
        "folder": path.mkdir,
        "pipe": lambda: os.mkfifo(path),
        "link": lambda: path.symlink_to(other),
        "link to nowhere": lambda: path.symlink_to(tmp_path / "nowhere"),
    }
    make[kind]()
    describe = attrgetter("st_mode", "st_ino", "st_size", "st_mtime_ns")  # reading a link changes its access time
    before = describe(path.lstat())
    with pytest.raises(ValueError, match="not a heartbeat file"):
        HeartbeatFile(str(path)).begin()
    assert describe(path.lstat()) == before
    assert sorted(tmp_path.iterdir()) == [path, other]


def test_an_empty_or_leftover_heartbeat_file_is_replaced(tmp_path):
    path = tmp_path / "beat"
    for before in ("", '{"pid": 1}\n'):
        path.write_text(before)
        HeartbeatFile(str(path)).begin()
        assert json.loads(path.read_text()) == {"pid": os.getpid()}


def test_an_unreachable_database_is_reported_in_time(crew, database, proxy):
    proxy.refuses = True
    code, line = ask(crew, **proxy.env)
    assert (code, line.startswith("failed: database 'default' is not responding: ")) == (1, True)
    proxy.refuses = False
    proxy.freeze()
    code, line = ask(crew, "--timeout", "1", **proxy.env)
    assert (code, line.startswith("failed: database 'default' is not responding: ")) == (1, True)


@pytest.mark.parametrize(
    "flags",
    [
        ("--max-age", "nan"),
        ("--max-age", "inf"),
        ("--max-age", "-1"),
        ("--timeout", "nan"),
        ("--worker", "a\nb"),
        ("--format", "yaml"),
        ("--backend", "nowhere"),
    ],
    ids=" ".join,
)
def test_invalid_flags_give_a_one_line_error(crew, flags):  # K10
    command = crew.run("dhara_health", *flags)
    assert command.ends() in (1, 2)
    assert len(command.log.splitlines()) == 1
    assert "Traceback" not in command.log
