"""Starts management commands by forking a process that has already imported Django.

A new interpreter takes a second to start a worker, and the tests start hundreds of them. A forked command behaves like
any other process: it has its own session, environment and output, and can be killed as usual.
"""

import atexit
import gc
import io
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import weakref
from contextlib import suppress
from functools import cache
from pathlib import Path

from example_project.localdb.place import PROJECT
from tests.support.polling import TIMEOUT

#: Variables that change what `django.setup()` does, such as which apps it installs. A launcher that has already set up
#: Django cannot apply them.
SPECIAL = ("DHARA_TEST_LOG", "DHARA_TEST_SCRIPT_NAME", "DHARA_TEST_SPANS", "DHARA_TEST_EVENTS", "PROMETHEUS_")
#: Variables that require a fresh interpreter: for a preloaded library, a worker that restarts itself, and settings.
OWN = {"LD_PRELOAD", "DHARA_TEST_SETTINGS", "DHARA_TEST_DEBUG", "SECRET_KEY"}
SETTINGS = "tests.settings"
#: A launcher serves many tests, so it must not get the variables of the one that happens to need it first.
INHERITED = {name: value for name, value in os.environ.items() if not name.startswith(("DHARA_", "DJANGO_"))}
NEEDED = ("DATABASE_URL", "DHARA_TEST_DB", "DJANGO_SETTINGS_MODULE", "PYTHONUNBUFFERED")


class Launchers:
    """The launchers of this test run, each started when it is first needed."""

    def __init__(self):
        self._found = {}

    def of(self, words, environ, folder):
        """Return the launcher for this command, or None if it needs a fresh interpreter."""
        if command(words) is None or any(environ.get(name) != INHERITED.get(name) for name in OWN):
            return None
        is_usual = (
            environ["PYTHONPATH"] == str(folder) == str(PROJECT)
            and environ["DJANGO_SETTINGS_MODULE"] == SETTINGS
            and not any(name.startswith(SPECIAL) for name in environ)
        )
        if is_usual not in self._found:
            self._found[is_usual] = Launcher(environ, "set up" if is_usual else "import")
            atexit.register(self._found[is_usual].close)
        return self._found[is_usual]


def command(words):
    """Return the arguments of the management command, or None if this command line runs something else."""
    for start in ([sys.executable, "manage.py"], [sys.executable, "-m", "django"]):
        if words[: len(start)] == start:
            return words[len(start) :]
    return None


class Launcher:
    """A helper process that forks management commands on request.

    Args:
        environ: the environment of the first command.
        how: "import" Django, or "set up" Django as well.
    """

    def __init__(self, environ, how):
        self._control, theirs = socket.socketpair()
        environ = INHERITED | {name: environ[name] for name in NEEDED if name in environ}
        environ.pop("PYTHONDONTWRITEBYTECODE", None)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "tests.support.launcher", str(theirs.fileno()), how],
                # Logging is set up once, as for a worker, whichever command comes first.
                env={"DHARA_TEST_DB": "of each fork"} | environ | {"PYTHONPATH": str(PROJECT)},
                cwd=PROJECT,
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
            )

    def start(self, words, environ, folder, output):
        """Start a management command in a project's folder; its output goes to a file."""
        ours, theirs = socket.socketpair()
        with theirs:
            request = json.dumps([["manage.py", *command(words)], environ, str(folder)]).encode()
            socket.send_fds(self._control, [len(request).to_bytes(4)], [output.fileno(), theirs.fileno()])
            self._control.sendall(request)
            return Forked(words, ours)

    def close(self):
        self._control.close()
        self._process.wait(TIMEOUT)


class Forked:
    """A process that a launcher has started. It has the parts of the `subprocess.Popen` API that the tests use."""

    def __init__(self, args, status):
        self.args, self.returncode = args, None
        self._status = status
        weakref.finalize(self, status.close)  # if a wait has run out, the open socket must not fail a later test
        self.pid = int.from_bytes(status.recv(4))

    def poll(self):
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout=None):
        if self.returncode is None:
            if not select.select([self._status], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired(self.args, timeout)
            self.returncode = int.from_bytes(self._status.recv(4), signed=True)
            self._status.close()
        return self.returncode


def serve(control):
    """Fork for each request until the control socket closes. In each child, returns the command's arguments."""
    running = {}
    wakes, wakened = os.pipe()
    os.set_blocking(wakened, False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(wakened)
    while True:
        ready, _, _ = select.select([control, wakes], [], [])
        if wakes in ready:
            os.read(wakes, 4096)
            _tell_who_ended(running)
        if control in ready:
            size, descriptors, *_ = socket.recv_fds(control, 4, 2)
            if not size:
                os._exit(0)
            words, environ, folder = json.loads(control.recv(int.from_bytes(size), socket.MSG_WAITALL))
            output, status = descriptors
            if pid := os.fork():
                os.close(output)
                running[pid] = socket.socket(fileno=status)
                running[pid].sendall(pid.to_bytes(4))
                continue
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            for each in (control.detach(), wakes, wakened, status, *(other.detach() for other in running.values())):
                os.close(each)
            _become(environ, folder, output)
            return words


def _tell_who_ended(running):
    with suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            with running.pop(ended[0]) as status, suppress(BrokenPipeError):
                status.sendall(os.waitstatus_to_exitcode(ended[1]).to_bytes(4, signed=True))


def _become(environ, folder, output):
    os.setsid()
    for number in (1, 2):
        os.dup2(output, number)
    os.close(output)
    os.environ.clear()
    os.environ.update(environ)
    sys.dont_write_bytecode = bool(environ.get("PYTHONDONTWRITEBYTECODE"))
    if environ["PYTHONPATH"] != str(PROJECT):
        os.chdir(folder)
        sys.path[:] = [*environ["PYTHONPATH"].split(os.pathsep), *(path for path in sys.path if path != str(PROJECT))]
        for name in [name for name in sys.modules if name.partition(".")[0] in ("tests", "example_project")]:
            del sys.modules[name]


def _import():
    """Import the modules that every command needs and that do not require settings."""
    import django.contrib.postgres.fields
    import django.core.mail
    import django.core.management
    import django.db.backends.postgresql.base
    import django.forms
    import django.urls
    import pydantic  # noqa: F401

    assert not django.conf.settings.configured


def _set_up():
    """Do the startup work that every command shares and that does not depend on its environment."""
    import django
    from django.core.management import call_command, load_command_class

    django.setup()
    load_command_class("django_dhara", "dhara_worker")
    call_command("check", stderr=io.StringIO())  # imports the URLconf


def _find_postgresql():
    """Look for the programs of the embedded server once. Each command would run two of them before it connects."""
    from example_project.localdb import binaries, errors, place

    binaries.find, where = cache(binaries.find), place.Place.of()
    with suppress(errors.LocalDatabaseError):
        binaries.find(where.account(), where.made_by())


def _read_settings():
    """Reload the settings DATABASES and DHARA, which depend on this process's environment."""
    from django.conf import settings
    from django.db import connections

    for connection in connections.all(initialized_only=True):
        assert connection.connection is None, "a launcher has no connections"
        del connections[connection.alias]
    del sys.modules["example_project.settings"]
    values = runpy.run_path(sys.modules[SETTINGS].__file__)
    settings.DATABASES, settings.DHARA = values["DATABASES"], values["DHARA"]
    connections.settings = connections.configure_settings(None)


if __name__ == "__main__":
    is_usual = sys.argv[2] == "set up"
    if is_usual:
        _set_up()
        _find_postgresql()
    else:
        _import()
    from django.core.management import execute_from_command_line

    gc.freeze()  # a collection in a fork would copy all these pages
    sys.argv = serve(socket.socket(fileno=int(sys.argv[1])))
    __spec__, __file__ = None, str(Path("manage.py").absolute())  # the script that children are to run
    if is_usual:
        _read_settings()
    execute_from_command_line(sys.argv)
