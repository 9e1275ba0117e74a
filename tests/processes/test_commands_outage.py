"""If the database is unreachable or not migrated, every command prints one line of advice instead of a traceback,
and exits with a documented code. The tests discover the commands, so new ones are covered automatically.
"""

import psycopg
import pytest
from django.core.management import get_commands

from tests.support.processes import free_port, url_of

pytestmark = pytest.mark.thorough

#: A longer line would be hard to read.
LONGEST_LINE = 1000
#: `dhara_dev` only starts other commands, and keeps running while its worker waits for the database.
COMMANDS = sorted(name for name, app in get_commands().items() if app == "django_dhara" and name != "dhara_dev")
#: The arguments that make a command query the database and then exit.
WITH = {
    "dhara_import": ["django-tasks-db"],
    "dhara_migrate": ["--check"],
    "dhara_adopt": ["--unnamed"],
    "dhara_pause": ["mail"],
    "dhara_reaper": ["--once"],
    "dhara_resume": ["mail"],
    "dhara_token": ["list"],
    "dhara_worker": ["--burst", "--no-reload"],
}
#: These commands use their own format (a report, a probe result or a log), or need a terminal before they connect.
#: `dhara_alert` does not use the database at all.
OF_THEIR_OWN = {
    "dhara_alert": {"away": (1, "nobody to alert"), "bare": (1, "nobody to alert")},
    "dhara_doctor": {"away": (2, "dhara.D001"), "bare": (2, "migrate")},
    "dhara_health": {"away": (1, "is not responding"), "bare": (1, "missing")},
    "dhara_import": {"bare": (1, "has no table")},
    "dhara_migrate": {"away": (1, "cannot be reached"), "bare": (1, "is not applied")},
    "dhara_top": {"away": (2, "needs a terminal"), "bare": (2, "needs a terminal")},
    "dhara_worker": {"away": (1, "is waiting for the database"), "bare": (1, "migrate")},
}
SAID = {"away": (1, "cannot be reached"), "bare": (1, "run `manage.py migrate`")}


@pytest.fixture
def bare(database):
    """A database without our tables."""
    name = f"{database.parameters['dbname']}_bare"
    with psycopg.connect(**database.parameters, autocommit=True) as session:
        session.execute(f'CREATE DATABASE "{name}"')
        yield url_of({**database.parameters, "dbname": name})
        session.execute(f'DROP DATABASE "{name}" WITH (FORCE)')


@pytest.fixture
def away():
    """A database URL whose port is closed."""
    return f"postgresql://nobody@127.0.0.1:{free_port()}/none"


@pytest.mark.parametrize("state", ["away", "bare"])
@pytest.mark.parametrize("name", COMMANDS)
def test_an_unreachable_or_unmigrated_database_gives_advice_without_a_traceback(crew, request, name, state):
    url = request.getfixturevalue(state)
    env = {"DATABASE_URL": url, "DHARA_TEST_DB": "", "DHARA_TEST_DATABASE": '{"CONN_MAX_AGE": 60}'}
    env["DHARA_TEST_DB"] = url.rpartition("@")[2].partition("/")[2].partition("?")[0]
    command = crew.run(name, *WITH.get(name, ()), **env)
    code, says = OF_THEIR_OWN.get(name, {}).get(state, SAID[state])
    assert command.ends() == code, command.log
    assert "Traceback" not in command.log
    assert says in command.log
    if name not in ("dhara_doctor", "dhara_worker"):  # these print a report and a log
        [line] = command.log.splitlines()
        assert len(line) <= LONGEST_LINE
        assert "LINE " not in line  # our SQL is of no use to the reader


@pytest.mark.parametrize(
    ("words", "unbuffered"),
    [("dhara_stats", ""), ("dhara_stats", "1"), ("dhara_doctor", "1"), ("dhara_health", ""), ("dhara_pause mail", "1")],
)
def test_a_closed_output_pipe_ends_a_command_quietly(crew, database, words, unbuffered):
    """As in `manage.py dhara_stats | head -1`."""
    piped = ("bash", "-c", 'set -o pipefail; "$@" | true', "piped")
    command = crew.run(*words.split(), prefix=piped, PYTHONUNBUFFERED=unbuffered)
    assert command.ends() == 141
    assert "BrokenPipe" not in command.log
