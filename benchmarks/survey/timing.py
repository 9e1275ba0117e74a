"""Times one case of W33 and its floor."""

import gc
import resource
import time
from pathlib import Path
from pkgutil import resolve_name
from statistics import median

from django.db import connection, transaction

from benchmarks.survey import floors
from benchmarks.survey.floors import execute
from benchmarks.survey.tasks import BACKGROUND

#: A case is repeated this often with each input, unless that would take longer than this.
_REPEATS, _SECONDS = 7, 3.0
_KEPT_TABLES = ("dhara_task", "dhara_token", "dhara_environment", "dhara_origin", "dhara_migration")
_STATEMENTS = """
    SELECT coalesce(sum(calls), 0) FROM pg_stat_statements
    WHERE query !~ 'pg_stat_statements|FOR KEY SHARE OF x' -- PostgreSQL's checks of foreign keys
      AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
"""


def survey(call, floor, small, large):
    """Store the figures in `bench_figure`."""
    case, plainest = resolve_name(f"benchmarks.survey.{call}"), getattr(floors, floor)
    for each in case, plainest:  # imports what they need
        _measure(each, int(small))
    for size, count in ("small", int(small)), ("large", int(large)):
        seconds, floor_seconds, statements = zip(*_take_turns(case, plainest, count), strict=True)
        figures = {
            f"{size}_items": count,
            size: median(seconds) * 1000,
            f"{size}_ratio": median(seconds) / median(floor_seconds),
            f"{size}_statements": median(statements),
        }
        for name, value in figures.items():
            execute("INSERT INTO bench_figure VALUES (%s, %s)", name, value)


def _take_turns(case, floor, count):
    ends = time.monotonic() + _SECONDS
    for _ in range(_REPEATS):
        seconds, statements = _measure(case, count)
        yield seconds, _measure(floor, count)[0], statements
        if time.monotonic() > ends:
            return


def _measure(case, count):
    """Return the CPU seconds and the statements of one call."""
    clear()
    call = case(count)
    gc.collect()
    [[backend]], [[statements]] = execute("SELECT pg_backend_pid()"), execute(_STATEMENTS)
    began = _cpu_seconds(backend)
    call()
    seconds = _cpu_seconds(backend) - began
    return seconds, float(execute(_STATEMENTS)[0][0] - statements)


def clear():
    """Delete the rows of the last call."""
    tables = [name for name in connection.introspection.table_names() if name.startswith("dhara_")]
    with transaction.atomic():
        for table in {*tables, "django_admin_log"} - {*_KEPT_TABLES}:
            execute(f"DELETE FROM {table}")
        execute("DELETE FROM dhara_task WHERE function <> %s", BACKGROUND)
        execute("DELETE FROM auth_user WHERE NOT is_superuser")
    execute("VACUUM (INDEX_CLEANUP ON) dhara_task")


def _cpu_seconds(backend):
    """Return the CPU time of this process, of its children, and of the server's process for its connection."""
    time.sleep(0.001)  # Linux counts the time of a process once that has stopped running
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    nanoseconds = int(Path(f"/proc/{backend}/schedstat").read_text().split()[0])
    return time.process_time() + children.ru_utime + children.ru_stime + nanoseconds / 1e9
