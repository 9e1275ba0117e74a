"""Functions that misuse the child process in which they run."""

import asyncio
import ctypes
import decimal
import gc
import locale
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from asgiref.sync import sync_to_async
from django.db import connection, connections, transaction
from psycopg import IsolationLevel
from psycopg.rows import dict_row

from django_dhara import signals
from django_dhara.tasks import task
from tests.app.models import Note
from tests.app.tasks import mark
from tests.support.children import own_worker


def _leave_raw():
    """Change the session directly through psycopg, bypassing Django's execute wrappers."""
    connection.ensure_connection()
    connection.connection.execute("SET application_name TO 'left by a function'")


def _leave_by_function():
    """Change the session through an SQL function, so that the statement looks harmless."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_temp_or_not FROM leave_something() AS pg_temp_or_not")


def _leave_rows_as_dicts():
    connection.ensure_connection()
    connection.connection.row_factory = dict_row


def _leave_read_only():
    connection.ensure_connection()
    connection.connection.read_only = True


def _leave_isolation():
    connection.ensure_connection()
    connection.connection.isolation_level = IsolationLevel.SERIALIZABLE


def _leave_closed():
    Note.objects.count()
    connections.close_all()


def _leave_closed_raw():
    connection.ensure_connection()
    connection.connection.close()


def _leave_on_commit():
    """Leave an `on_commit` callback in a transaction that never commits."""
    transaction.atomic().__enter__()
    transaction.on_commit(lambda: mark("never"))
    Note.objects.create(text="never")


def _leave_lock():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_lock(4711)")


def _leave_role():
    with connection.cursor() as cursor:
        cursor.execute("SET ROLE pg_monitor")


def _leave_timeout():
    socket.setdefaulttimeout(0.001)


def _leave_place():
    locale.setlocale(locale.LC_ALL, "C.UTF-8" if locale.setlocale(locale.LC_ALL) == "C" else "C")
    os.chdir("/")


def _leave_decimals():
    decimal.getcontext().prec = 2


LEAVES = {name.removeprefix("_leave_"): value for name, value in globals().items() if name.startswith("_leave_")}


@task
def leave(what):
    mark(f"leave {what}")
    LEAVES[what]()


_leaked = []


@task
def leak(name, megabytes, until_note=None):
    """Keep memory forever, and optionally wait until there is a note with the given text."""
    _leaked.append(b"x" * megabytes * 2**20)
    while until_note and not Note.objects.filter(text=until_note).exists():
        time.sleep(0.02)
    mark(name)


@task
def look_closely():
    """Return the state that an earlier run could have changed."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT current_setting('application_name'), current_setting('search_path'), current_user::text,"
            " current_setting('transaction_isolation'), current_setting('transaction_read_only'),"
            " (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid())"
        )
        found = list(cursor.fetchone())
    return [*found, connection.get_autocommit(), connection.in_atomic_block, len(connection.run_on_commit),
            decimal.getcontext().prec]  # fmt: skip


@task
def look_at_process():
    return [locale.setlocale(locale.LC_ALL), str(Path.cwd())]


@task
def leave_lite(text):
    """Leave a transaction open on an SQLite database."""
    lite = connections["lite"]
    with lite.cursor() as cursor:
        cursor.execute("CREATE TABLE IF NOT EXISTS note (text text)")
        transaction.set_autocommit(False, using="lite")
        cursor.execute("INSERT INTO note VALUES (%s)", [text])


@task(takes_context=True)
def chatter(context, name, attribute, size=10):
    """Report progress until the worker stops or the task is canceled. Then record if the given attribute is true.

    The CancelledError arrives a moment after `context.canceled` is set. The loop waits for the exception, which would
    otherwise interrupt the last `mark()`.
    """
    with suppress(asyncio.CancelledError):
        mark(name)
        while not context.stopping:
            context.progress("x" * size)
            time.sleep(0.002)
    if getattr(context, attribute):
        mark(f"{name} was told")


@task(takes_context=True)
def chatter_deaf(context, name):
    """Report progress continuously, and ignore every attempt to stop the function."""
    mark(name)
    while True:
        with suppress(BaseException):
            context.progress(1)


@task
def leave_signals(name):
    """Change the signal handlers and set an alarm, without restoring them."""
    mark(name)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.alarm(1)


@task
def garble(name):
    """Writes into every socket that it can find."""
    mark(name)
    _write_into_sockets(b"\xff" * 64)
    time.sleep(0.5)


@task
def garble_nicely(name):
    """Write a message with a valid length prefix and a body that cannot be unpickled."""
    mark(name)
    body = b"cdjango_dhara.gone\nNothing\n."
    _write_into_sockets(len(body).to_bytes(4, "big") + body)
    time.sleep(0.5)


def _write_into_sockets(data):
    connection.close()
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if str(link.readlink()).startswith("socket:"):
                os.write(int(link.name), data)


@task
def list_inherited_sockets():
    """Returns the sockets, apart from standard streams, that a program gets if it is started like `os.system()`."""
    script = "from pathlib import Path; print(*[n for n in range(3, 1024) if Path(f'/dev/fd/{n}').is_socket()])"
    return subprocess.check_output([sys.executable, "-c", script], close_fds=False, text=True).split()


@task
def with_helper(name, path):
    """Waits for a program that it has started."""
    mark(name)
    process = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
    Path(path).write_text(str(process.pid))
    process.wait()


@task(atomic=True, max_attempts=1)
def die_after_commit(name):
    Note.objects.create(text=name)
    transaction.on_commit(lambda: os.kill(os.getpid(), signal.SIGKILL))


@task
def schema(name):
    mark(name)
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_schema()")
        return cursor.fetchone()[0]


@task
def change_schema():
    with connection.cursor() as cursor:
        cursor.execute("SET search_path TO pg_catalog")


@task
def close_everything():
    """Close file descriptors, as a daemon does when it starts."""
    os.closerange(3, 200)


@task(atomic=True, takes_context=True)
def effect(context, name, seconds, trouble=""):
    """Write one row and sleep. On the first attempt, the fault named by `trouble` occurs after the write."""
    Note.objects.create(text=name)
    if trouble == "query" and context.attempt == 1:
        connection.cursor().execute("SELECT 1/0")
    if trouble == "close" and context.attempt == 1:
        connection.close()
    if trouble == "slow query" and context.attempt == 1:
        connection.cursor().execute("SELECT pg_sleep(2)")
    time.sleep(seconds)
    if trouble == "raise" and context.attempt == 1:
        raise ValueError(name)
    if trouble == "exit" and context.attempt == 1:
        sys.exit(3)


@task
def wait_offline(path, name, seconds):
    """Record the start in a file and sleep, without using the database."""
    with Path(path).open("a") as file:
        file.write(f"{name}\n")
    time.sleep(seconds)


@task
def hoard(name):
    """Allocate memory until none is left."""
    mark(name)
    hoarded = []
    while True:
        hoarded.append(bytearray(50_000_000))


@task
def hold_interpreter(name, seconds):
    """Hold the GIL in a single C call, as a slow regular expression does."""
    mark(name)
    connection.close()
    ctypes.PyDLL(None).usleep(int(seconds * 1_000_000))


@task
async def ahold_interpreter(name, seconds):
    await sync_to_async(mark)(name)
    ctypes.PyDLL(None).usleep(int(seconds * 1_000_000))


@task
def kill_parent(name):
    """Kills the process that has started this one."""
    mark(name)
    os.kill(own_worker(), signal.SIGKILL)
    time.sleep(10)


@task
def kill_group(name):
    """Kill the whole process group."""
    mark(name)
    os.killpg(0, signal.SIGKILL)


@task
async def aleave_timeout():
    """Set a default socket timeout in the worker's main process, where coroutines run."""
    socket.setdefaulttimeout(0.001)


@task
def hear_slowly(path):
    """Connect a receiver of `attempt_failed` that blocks until the file exists."""
    gc.disable()

    def receive(**kwargs):
        while not Path(path).exists():
            time.sleep(0.01)

    signals.attempt_failed.connect(receive, weak=False)


@task(max_attempts=1)
def fail_with_much():
    much = bytearray(1_000_000)
    much[::4096] = b"x" * len(much[::4096])
    raise ValueError(len(much))


@task(max_attempts=1, atomic=True)
def fail_with_much_atomically():
    fail_with_much.func()


@task(max_attempts=1, takes_context=True)
async def afail_with_much(context):
    fail_with_much.func()


@task(max_attempts=1)
async def afail_with_much_in_thread():
    much = bytearray(b"x" * 1_000_000)
    await sync_to_async(fail_with_much.func)()
    return len(much)
