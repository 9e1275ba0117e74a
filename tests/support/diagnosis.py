"""A pytest plugin that shows what everything was doing when a wait ran out: the load, the tasks and the stacks.

No test gets a second try, so this report may be the only trace of a lost task or a rare hang.
"""

import os
import signal
import subprocess
import sys
import threading
import traceback
from collections import defaultdict
from contextlib import suppress

import psycopg
import pytest
from django.db import connections

from django_dhara.errors import WaitTimeout
from tests.support import processes
from tests.support.children import descendants_of, is_lease_backup
from tests.support.polling import WaitExpired, until

_QUERIES = {
    "states": "SELECT state, count(*) FROM dhara_task GROUP BY state ORDER BY state",
    "tasks, the completed ones last": """
        SELECT id, function, queue, state, lease, failures, lost, interrupted, error_class, worker_id,
               (run_at - now())::text AS due_in, (lease_until - now())::text AS lease_left
        FROM dhara_task ORDER BY state = 'COMPLETED', id LIMIT 20""",
    "workers": """
        SELECT id, pid, queues, (now() - heartbeat_at)::text AS silent_for, draining_at, stopped_at
        FROM dhara_worker ORDER BY started_at DESC LIMIT 20""",
    "sessions": """
        SELECT pid, application_name, state, wait_event, pg_blocking_pids(pid) AS blocked_by,
               left(regexp_replace(query, '[[:space:]]+', ' ', 'g'), 60) AS query
        FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid() LIMIT 20""",
}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call):
    """This runs before the test's fixtures end its processes."""
    report = yield
    if report.failed and call.excinfo and _has_expired(call.excinfo.value) and hasattr(report.longrepr, "addsection"):
        for title, lines in (("load", _load()), ("tasks", _tasks()), ("stacks", _stacks())):
            report.longrepr.addsection(title, "\n".join(lines).encode(errors="backslashreplace").decode())
    return report


def _has_expired(error):
    if isinstance(error, pytest.fail.Exception):
        return "pytest-timeout" in str(error)
    return isinstance(error, WaitExpired | WaitTimeout | TimeoutError | subprocess.TimeoutExpired)


def _load():
    yield "{:.1f}, {:.1f} and {:.1f} in the last 1, 5 and 15 minutes, on {} cores".format(
        *os.getloadavg(), os.cpu_count()
    )
    try:
        listing = subprocess.run(["ps", "-Aww", "-o", "pcpu=,pid=,stat=,args="], capture_output=True, errors="replace")
    except OSError as error:
        yield f"The processes could not be listed: {error}"
    else:
        busiest = sorted(listing.stdout.splitlines(), key=lambda line: -float(line.split()[0].replace(",", ".")))
        yield from (line[:150] for line in ["%CPU PID STATE COMMAND", *busiest[:8]])


def _tasks():
    databases = [database.parameters for database in processes.all_databases if not database.connection.closed]
    if any(each.alias == "default" and each.connection for each in connections.all(initialized_only=True)):
        databases.append(processes.test_database())
    for parameters in {processes.url_of(each): each for each in databases}.values():
        yield f"database {parameters['dbname']} at {parameters['host']}"
        for title, query in _QUERIES.items():
            yield f"  {title}:"
            yield from (f"    {line}" for line in _rows(parameters, query))


def _rows(parameters, query):
    """Use a new session with timeouts, because the test may have left its own in a transaction, or a table locked."""
    try:
        with psycopg.connect(**parameters, connect_timeout=5, row_factory=psycopg.rows.dict_row) as session:
            session.execute("SET LOCAL statement_timeout = '5s'")
            rows = session.execute(query).fetchall()
    except psycopg.Error as error:
        return [f"not readable: {error}"]
    return [" ".join(f"{name}={value}" for name, value in row.items() if value not in (None, "", [])) for row in rows]


def _stacks():
    for process in processes.all_processes:
        if process.lives:
            for pid in process.pid, *descendants_of(process.pid):
                origin = "" if pid == process.pid else "started by "
                if not is_lease_backup(pid):  # it does not load the settings
                    yield f"process {pid}, {origin}{' '.join(map(str, process.popen.args[1:]))}:"
                    yield _stacks_of(pid, process)
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    for ident, frame in sys._current_frames().items():
        if ident != threading.get_ident():
            yield f"thread {names.get(ident, ident)} of the test's own process:"
            yield "".join(traceback.format_stack(frame, limit=10))


def _stacks_of(pid, process):
    """On SIGWINCH, a process with the tests' settings writes its stacks to its log. Other programs ignore it."""
    start, seen = len(process.log), []

    def is_complete():
        seen.append(process.log[start:])
        return "most recent call first" in seen[-1] and seen[-2:] == [seen[-1]] * 2

    with suppress(ProcessLookupError, WaitExpired):
        os.kill(pid, signal.SIGWINCH)
        until(is_complete, within=2, pause=0.1)
        return _without_repeats(seen[-1])
    return "  no answer: it is frozen, has no stderr, or does not use the tests' settings"


def _without_repeats(dump):
    """Show each distinct stack once, below the names of its threads. Most of a worker's threads are idle."""
    threads = defaultdict(list)
    for block in dump.strip().split("\n\n"):
        name, _, stack = block.partition("\n")
        threads[stack].append(name)
    return "\n\n".join("\n".join([*names, stack]) for stack, names in threads.items())
