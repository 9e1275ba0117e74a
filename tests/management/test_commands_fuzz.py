"""Gives awkward values to every option of every command, as a flag and through its environment variable.

A command that fails must give an exit code and at most one short line on stderr, with no traceback and no partial
writes.

The options are read from the parsers, so new ones are covered automatically. Each run tries a sample of the values.
Commands run in this process as `manage.py` would run them, except that the worker's main loop is skipped because it
never ends. A few cases also run as real processes.
"""

import argparse
import io
import re
import signal
import sys
from contextlib import contextmanager, redirect_stderr, redirect_stdout

import pytest
from django.apps import apps
from django.core.management import ManagementUtility, get_commands
from django.core.management.base import DjangoHelpFormatter
from django.db import connection, connections

from django_dhara import pause
from django_dhara.management import several_workers, worker_process
from django_dhara.management.commands import dhara_worker
from django_dhara.management.supervisor import INTERRUPT
from django_dhara.states import State
from django_dhara.worker import Worker
from tests.app.limited import API
from tests.support.effort import some
from tests.support.rows import a_task
from tests.support.servers import crew, database  # noqa: F401

pytestmark = pytest.mark.thorough

COMMANDS = sorted(name for name, app in get_commands().items() if app == "django_dhara")
#: Extra flags that make a command exit by itself.
WITH = {"dhara_adopt": ["--unnamed"], "dhara_reaper": ["--once"]}
#: Valid values for positional arguments that are required, or that later arguments depend on.
RIGHT = {"app_label": "dhara", "verb": "list", "source": "procrastinate"}
#: The commands that are tested with every version of Django and Python.
SAMPLE = ("dhara_pause", "dhara_token create")
#: An error line longer than this is too hard to read.
LONGEST_LINE = 1000
#: Values that are tried for every option. Paths either do not exist or are inside the test's own folder, because a
#: worker writes to the path it is given and the tests may run as root. No address points to a server.
NASTY = {
    "empty": "",
    "spaces": "   ",
    "zero": "0",
    "negative": "-1",
    "fraction": "1.5",
    "huge": str(2**63),
    "digits": "9" * 5000,
    "endless": "1e400",
    "nan": "NaN",
    "infinity": "Infinity",
    "other digits": "\u0661\u00b2",
    "newline": "a\nCommandError: forged",
    "escape": "a\x1b[2Jb",
    "nul": "a\0b",
    "surrogate": "a\udcffb",
    "right to left": "\u202ekcab\u2066",
    "long": "x" * 100_000,
    "long and odd": "\u202e" * 10_000,
    "no path": "/nowhere/at/all",
    "no place": "/proc/self/nothing/here",
    "folder": "a folder",
    "file": "a file",
    "word": "wrong",
    "sql": "'; DROP TABLE dhara_task; --",
    "percent": "%s %(name)s %n %",
    "braces": "{0} {self.__class__} {",
    "comma": ",",
    "commas": "a,,b",
    "dot": ".",
    "dots": "a..b",
    "address": "host=/nowhere/at/all",
    "dsn": "postgresql://u:p@[::1",
    "flag": "--help",
    "true": "true",
    "json": '{"a": [1]}',
    "stranger": "nobody",
}


def parsers(name):
    """Yields the parser of a command and of each subcommand, with the arguments that select it."""
    parser = ManagementUtility(["manage.py", name]).fetch_command(name).create_parser("manage.py", name)
    yield [name], parser
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            yield from (([name, verb], below) for verb, below in action.choices.items())


def cases():
    """Yields the cases for each option: the arguments before it, how its value is passed, and those after it."""
    for name in COMMANDS:
        for words, parser in parsers(name):
            ours = [action for action in parser._actions if not is_djangos(action)]
            places = [action for action in ours if not action.option_strings]
            for action in ours:
                yield from ways(words, action, places)


def is_djangos(action):
    of_all = {*DjangoHelpFormatter.show_last, "--help"}
    return bool({*action.option_strings, action.dest} & of_all) or action.dest == "help"


def ways(words, action, places):
    label, needed = " ".join(words), [RIGHT.get(place.dest, "1") for place in places if place.required]
    if label in ("dhara_pause", "dhara_resume") and action.dest not in ("queues", "function", "limit"):
        needed = [f"--limit={API.name}"]
    marks = [pytest.mark.oldest] if label in SAMPLE else []
    if action in places:
        at = places.index(action)
        before = [RIGHT.get(place.dest, "1") for place in places[:at]]
        yield pytest.param([*words, *before], "{}", needed[at + 1 :], id=f"{label} {action.dest}", marks=marks)
    for flag in action.option_strings:
        yield pytest.param(words, flag + "={}", needed, id=f"{label} {flag}", marks=marks)
    if variable := variable_of(action):
        yield pytest.param(words, f"${variable}", needed, id=f"{label} {variable}", marks=marks)


def variable_of(action):
    found = re.search(r"Environment: (\w+)", action.help or "")
    return found and found[1]


CASES = list(cases())
VARIABLES = {variable_of(each) for name in COMMANDS for _, parser in parsers(name) for each in parser._actions} - {None}


def snapshot():
    """Returns a checksum of each of our tables, except `dhara_migration`, in which `dhara_migrate` records migrations
    that are already applied.
    """
    tables = sorted({model._meta.db_table for model in apps.get_app_config("dhara").get_models()} - {"dhara_migration"})
    each = [f"SELECT '{table}', md5(string_agg(t::text, ' ' ORDER BY t::text)) FROM {table} t" for table in tables]
    with connection.cursor() as cursor:
        cursor.execute(" UNION ALL ".join(each))
        return cursor.fetchall()


@contextmanager
def left_as_it_was():
    """Restores the process state that a command changes: signal handlers, stdin and connections."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT, INTERRUPT)}
    stdin, sys.stdin = sys.stdin, io.StringIO()
    try:
        yield
    finally:
        sys.stdin = stdin
        for number, handler in handlers.items():
            signal.signal(number, handler)
        connections.close_all()


def manage(*argv):
    """Runs a command as manage.py does. Returns its exit code, stdout and stderr."""
    out, err = io.StringIO(), io.StringIO()
    with left_as_it_was(), redirect_stdout(out), redirect_stderr(err):
        try:
            ManagementUtility(["manage.py", *argv]).fetch_command(argv[0]).run_from_argv(["manage.py", *argv])
            code = 0
        except SystemExit as end:
            code = end.code or 0
    return code, out.getvalue(), err.getvalue()


@pytest.fixture
def scene(commits, monkeypatch, settings, tmp_path):
    """Creates rows for commands to change and a temporary working directory, and disables the worker's main loop."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a folder").mkdir()
    (tmp_path / "a file").write_text("of somebody")
    settings.SILENCED_SYSTEM_CHECKS = ["dhara.W012"]  # caused by the test setup
    a_task(State.DEAD)
    a_task()
    pause("paused")
    monkeypatch.setattr(Worker, "run", lambda worker: 0)
    monkeypatch.setattr(worker_process, "end_process", sys.exit)
    monkeypatch.setattr(several_workers, "end_process", sys.exit)
    # With any number after --supervisor, the worker would find its supervisor gone and stop the process of the tests.
    monkeypatch.setattr(dhara_worker, "stop_with", lambda supervisor: None)
    for variable in VARIABLES:
        monkeypatch.delenv(variable, raising=False)
    return tmp_path


def given(monkeypatch, words, way, value, after):
    """Returns the command line, with the value either in it or set in the environment."""
    if way.startswith("$"):
        monkeypatch.setenv(way[1:], value)
        return [*words, *WITH.get(words[0], ()), *after]
    return [*words, *WITH.get(words[0], ()), way.format(value) if "=" in way else value, *after]


@pytest.mark.slow
@pytest.mark.parametrize(("words", "way", "after"), CASES)
def test_no_option_value_causes_a_traceback_or_a_partial_write(scene, monkeypatch, words, way, after):
    wrong = []
    for kind, value in some(NASTY.items(), 2):
        if way.startswith("$") and "\0" in value:
            continue  # an environment variable cannot contain NUL
        before = snapshot()
        with monkeypatch.context() as patched:
            argv = given(patched, words, way, value, after)
            try:
                code, out, err = manage(*argv)
            except Exception as error:
                wrong.append(f"{kind}: {type(error).__name__}: {str(error)[:200]}")
                continue
        wrong.extend(f"{kind}: {what}" for what in amiss(code, out, err))
        if code and snapshot() != before:
            wrong.append(f"{kind}: half-written")
    assert (scene / "a file").read_text() == "of somebody"
    assert not wrong, "\n".join(wrong)


def amiss(code, out, err):
    """Yields each problem with a command's exit code or output."""
    lines = err.splitlines()
    if code not in (0, 1, 2) or (code and not (out or err)):
        yield f"exit code {code}"
    if code and (len(lines) > 1 or any(len(line) > LONGEST_LINE for line in lines)):
        yield f"{len(lines)} lines, {len(err)} characters: {err[:200]!r}"
    if code and not all(line.isprintable() for line in lines):
        yield f"forged {err[:200]!r}"


@pytest.mark.oldest
@pytest.mark.parametrize("command", ["dhara_pause", "dhara_resume"])
def test_no_queue_is_changed_if_one_name_is_invalid(scene, command):
    before = snapshot()
    code, out, err = manage(command, "paused", "mail", "a,b")
    assert (code, out) == (1, "")
    assert "'a,b'" in err
    assert snapshot() == before


@pytest.mark.parametrize(
    ("words", "code", "says"),
    [
        (["dhara_worker", "--backend", "nobody\nforged"], 1, "--backend nobody\\nforged"),
        (["dhara_worker", "--metrics-host", "no.such.host.invalid", "--metrics-port", "0"], 1, "cannot listen"),
        (["dhara_worker", "--metrics-port", "65536"], 2, "must be a port"),
        (["dhara_worker", "--heartbeat-file", "."], 1, "not a heartbeat file"),
        (["dhara_worker", "--queues", "a" * 100_000], 2, "must be 1 to 255 characters long"),
        (["dhara_reaper", "--backend", "\udcff"], 1, "--backend"),
        (["dhara_reaper", "--once=perhaps"], 2, "--once"),
        (["dhara_top", "--range", "for ever"], 2, "--range"),
        (["dhara_top"], 2, "needs a terminal"),
    ],
    ids=lambda value: " ".join(value)[:40].encode("ascii", "backslashreplace").decode() if type(value) is list else "",
)
def test_commands_with_invalid_options_do_not_start(crew, database, words, code, says):
    command = crew.run(*words)
    assert command.ends() == code
    line = command.log.splitlines()[-1]
    assert says in line
    assert len(line) <= LONGEST_LINE
    assert "Traceback" not in command.log
    assert database.value("SELECT count(*) FROM dhara_worker") == 0
