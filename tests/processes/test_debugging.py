"""A worker on a developer's machine: breakpoints, and libraries that do not work on threads."""

import os
import pty
import signal
import sys
import termios
from types import ModuleType

import pytest

from django_dhara import task
from tests.support.polling import until

pytestmark = pytest.mark.thorough

ON_TERMINAL = "import os, sys; os.login_tty(os.open(sys.argv[1], os.O_RDWR)); os.execv(sys.argv[2], sys.argv[2:])"


@task
def debug():
    breakpoint()  # noqa: T100


@task
def set_alarm():
    signal.signal(signal.SIGALRM, signal.SIG_IGN)


@task
def plot():
    sys.modules["matplotlib.pyplot"] = ModuleType("pyplot")


@pytest.fixture
def terminal():
    ends = pty.openpty()
    yield ends
    for end in ends:
        os.close(end)


@pytest.mark.parametrize("ending", ["ctrl-c", "reload"])
def test_the_terminal_echoes_again_after_a_breakpoint(crew, database, terminal, tmp_path, ending):
    pytest.importorskip("readline")
    keyboard, screen = terminal
    before, settings = termios.tcgetattr(screen), tmp_path / "watched.py"
    settings.write_text("from tests.settings import *")
    debug.enqueue()
    worker = crew.run(
        "dhara_worker", "--reload", "--drain-timeout=0", prefix=[sys.executable, "-c", ON_TERMINAL, os.ttyname(screen)],
        DJANGO_SETTINGS_MODULE="watched", PYTHONPATH=tmp_path, DHARA_MAX_INTERRUPTED=1, DHARA_TEST_LOG_LEVEL="CRITICAL",
    )  # fmt: skip
    until(lambda: not termios.tcgetattr(screen)[3] & termios.ECHO)
    if ending == "reload":
        until(lambda: settings.touch() or database.value("SELECT bool_or(draining_at <= now()) FROM dhara_worker"))
        until(lambda: database.value("SELECT count(*) FROM dhara_worker") > 1)
    else:
        os.write(keyboard, b"\x03")
        worker.ends()
    assert termios.tcgetattr(screen) == before


@pytest.mark.parametrize("processes", [0, 1])
def test_only_a_worker_with_threads_advises_processes(crew, database, processes):
    result = set_alarm.using(max_attempts=1).enqueue()
    plot.enqueue(), plot.enqueue()
    worker = crew.run("dhara_worker", "--burst", f"--processes={processes}")
    assert worker.ends() == 0
    result.refresh()
    assert ["--processes" in error.traceback for error in result.errors] == ([] if processes else [True])
    assert worker.log.count("matplotlib.pyplot") == (not processes)
