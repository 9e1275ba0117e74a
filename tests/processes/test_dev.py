"""`dhara_dev` runs the project's runserver and a worker, and stops them together."""

import os
import pty
import re
import signal
import socket
import sys
import termios
from contextlib import suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command

from django_dhara.management.development import _Screen
from tests.support.polling import TIMEOUT, until
from tests.support.processes import free_port

pytestmark = pytest.mark.thorough

ON_TERMINAL = "import os, sys; os.login_tty(os.open(sys.argv[1], os.O_RDWR)); os.execv(sys.argv[2], sys.argv[2:])"
FILES = {
    "watched.py": """
from tests.settings import *
INSTALLED_APPS = ["garden", *INSTALLED_APPS]
ROOT_URLCONF, ALLOWED_HOSTS, MIDDLEWARE = "garden.urls", ["*"], []
SILENCED_SYSTEM_CHECKS = ["admin.E408", "admin.E409", "admin.E410"]
""",
    "garden/__init__.py": "",
    "garden/tasks.py": """
from django_dhara import task
@task
def debug():
    number = 20
    breakpoint()
    return number
""",
    "garden/urls.py": """
from django.http import HttpResponse
from django.urls import path
from garden import tasks
urlpatterns = [path("", lambda request: HttpResponse(tasks.debug.func()))]
""",
    "garden/management/commands/runserver.py": """
import subprocess, sys
from django.core.management.commands import runserver
class Command(runserver.Command):
    def add_arguments(self, parser):
        super().add_arguments(parser)
        parser.add_argument("--flower")
    def on_bind(self, port):
        print("Serving", self.flower)
    def handle(self, **options):
        self.flower = options["flower"]
        if "--noreload" in sys.argv:  # like a bundler, which the server leaves behind
            subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)", options["pythonpath"]])
        super().handle(**options)
""",
}


@pytest.fixture
def start(crew, tmp_path):
    """Starts the command in a project with DEBUG off, which only --settings and --pythonpath lead to."""
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    def start(port, *words, prefix=("env",)):
        project = ["--settings", "watched", f"--pythonpath={tmp_path}"]
        env = {"PYTHONUNBUFFERED": "", "PYTHONDONTWRITEBYTECODE": 1, "NO_COLOR": "", "TERM": "xterm"}
        return crew.run("dhara_dev", *project, "--flower", "roses", str(port), *words, prefix=prefix, **env)

    yield start
    for pid in processes(tmp_path):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def processes(folder):
    """The processes that this test's command has started, and the command itself."""
    found = []
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if os.fsencode(folder) in (path / "cmdline").read_bytes().replace(b"=", b"\0").split(b"\0"):
                found.append(int(path.name))
    return found


class Terminal:
    def __init__(self):
        self.keyboard, self.screen = pty.openpty()
        os.set_blocking(self.keyboard, False)
        self.prefix = [sys.executable, "-c", ON_TERMINAL, os.ttyname(self.screen)]
        self._data = b""

    @property
    def text(self):
        with suppress(BlockingIOError):
            while True:
                self._data += os.read(self.keyboard, 65_536)
        return self._data.decode(errors="replace")

    def shows(self, pattern):
        until(lambda: re.search(pattern, self.text), what=pattern)

    def press(self, keys):
        os.write(self.keyboard, keys)


@pytest.fixture
def terminal():
    terminal = Terminal()
    yield terminal
    print(terminal.text)
    os.close(terminal.keyboard)
    os.close(terminal.screen)


def test_breakpoints_colors_and_ctrl_c_work_at_a_terminal(start, database, terminal, tmp_path):
    port, mode = free_port(), termios.tcgetattr(terminal.screen)
    command = start(port, "--", "--drain-timeout=600", prefix=terminal.prefix)
    terminal.shows(r"web    \| Serving roses\r\n")
    client = HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)
    client.request("GET", "/")
    terminal.shows(r"web    \| \S*\(Pdb\) ")
    terminal.press(b"p number + 1\n")
    terminal.shows(r"21\r\nweb    \| \S*\(Pdb\) ")
    terminal.press(b"c\n")
    assert client.getresponse().read() == b"20"
    client.request("GET", "/missing")
    terminal.shows(r'\x1b\[33m"GET /missing')
    client.close()

    task = database.add("debug", function="garden.tasks.debug")
    terminal.shows(r"worker \| \S*\(Pdb\) ")
    terminal.press(b"p number + 2\n")
    terminal.shows(r"22\r\nworker \| \S*\(Pdb\) ")
    terminal.press(b"\x03")
    terminal.shows("is draining")
    assert database.states(task) == ["RUNNING"]
    until(lambda: terminal.press(b"\x03") or not command.lives)
    assert database.states(task) == ["PENDING"]
    assert command.ends() == 0
    assert "Traceback" not in terminal.text
    assert termios.tcgetattr(terminal.screen) == mode
    until(lambda: not processes(tmp_path))


def test_both_wait_for_a_fix_and_reload_and_end_with_a_killed_command(start, tmp_path):
    tasks = tmp_path / "garden/tasks.py"
    tasks.write_text("def (")
    command = start(free_port())
    command.says("web    | SyntaxError", "worker | SyntaxError")

    def both_restart():  # a watcher may not have seen the file's first version yet
        tasks.write_text(FILES["garden/tasks.py"])
        return "changed, reloading" in command.log and "changed, restarting" in command.log

    until(both_restart, pause=0.5)
    command.says("web    | Serving roses", " serves ")
    assert all(line.startswith(("web    | ", "worker | ")) for line in command.log.splitlines())
    command.signal(signal.SIGKILL)
    until(lambda: not processes(tmp_path))


def test_broken_models_do_not_end_the_command(start, tmp_path):
    models = tmp_path / "garden/models.py"
    models.write_text("def (")
    command = start(free_port())
    command.says("SyntaxError")

    def serves_again():
        models.write_text("")
        return "changed, restarting" in command.log

    until(serves_again, pause=0.5)
    command.says("worker | ", " serves ")


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGTERM])
def test_a_signal_drains_the_worker(start, database, tmp_path, number):
    task = database.add("nap", "once", 1.0)
    command = start(free_port())
    until(lambda: database.effects("once"))
    command.signal(number)
    assert command.ends() == 0
    assert (database.states(task), database.history(task)) == (["COMPLETED"], [])
    until(lambda: not processes(tmp_path))


def test_a_port_in_use_stops_the_worker_too(start, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        command = start(taken.getsockname()[1], "--noreload")
        assert command.ends() == 1
    assert "web    | Error: That port is already in use." in command.log
    assert "dev    | The web process exited with code 1, so dhara_dev is stopping." in command.log
    until(lambda: not processes(tmp_path))


def test_without_reloading_broken_code_stops_the_server_too(start, tmp_path):
    (tmp_path / "garden/urls.py").write_text("urlpatterns = []")
    (tmp_path / "garden/tasks.py").write_text("def (")
    command = start(free_port(), "--noreload", "--skip-checks")
    assert command.ends() == 1
    assert "worker | SyntaxError" in command.log
    assert "dev    | The worker process exited with code 1, so dhara_dev is stopping." in command.log


def test_a_backend_without_workers_is_refused_in_one_line(start, tmp_path):
    inline = 'TASKS = {"default": {"BACKEND": "django_dhara.testing.InlineBackend"}}'
    (tmp_path / "watched.py").write_text(FILES["watched.py"] + inline)
    command = start(free_port())
    assert command.ends() == 1
    [line] = command.log.splitlines()
    assert line.endswith("InlineBackend, not DharaBackend. To run the site without a worker, use runserver.")


def test_call_command_is_refused():
    with pytest.raises(CommandError, match="needs a process of its own"):
        call_command("dhara_dev")


def test_an_unfinished_line_is_not_continued_by_the_other_process(capsys):
    screen = _Screen()
    for label, data in ("web", b"a\nb"), ("web", b"c"), ("worker", b"d\n"), ("web", b"e\n"):
        screen.write(label, data)
    assert capsys.readouterr().out == "web    | a\nweb    | bc\nworker | d\nweb    | e\n"
