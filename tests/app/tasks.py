"""Tasks for the tests. Most create an `Effect` row when they start, so that tests can count their runs."""

import asyncio
import ctypes
import decimal
import logging
import multiprocessing
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
import warnings
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta
from decimal import Decimal
from pathlib import Path

import django
from asgiref.sync import sync_to_async
from django.db import connection, transaction
from django.urls import get_script_prefix, set_script_prefix
from django.utils import timezone, translation

from django_dhara import Discard, Retry, Snooze
from django_dhara.tasks import task
from tests.app.models import Effect, Note

if django.VERSION >= (6, 0):
    from django.tasks import task as django_task
else:
    from django_tasks import task as django_task

ODD = ContextVar("odd", default="default")
SEEN = threading.local()


def mark(name):
    Effect.objects.create(task=name, worker=str(os.getpid()))


amark = sync_to_async(mark)


@django_task(queue_name="mail", priority=3)
def by_django(a):
    """A task that is declared with Django's own decorator."""
    return a


@task
def add(a, b=2):
    return a + b


@task
def count(name):
    mark(name)


@task
def fail():
    raise ValueError("the reason")


@task
def enqueue_another(name):
    count.enqueue(name)


@task
async def aenqueue_another(name):
    await count.aenqueue(name)


@task
def fail_with(text):
    """Fail with a text in an argument and in a local variable. Error reports must contain neither."""
    hidden = f"{text} again"
    raise LookupError(len(hidden))


@task
def warn_in_log():
    logging.getLogger("shop").warning("from a\nfunction")


# ----------------------------------------------------------------------------------------------------------- slow tasks


@task
def nap(name, seconds):
    mark(name)
    time.sleep(seconds)
    mark(f"{name} ended")
    return name


@task
def doze(name, seconds):
    """Sleep without a database connection, so that an outage does not affect the function."""
    mark(name)
    connection.close()
    time.sleep(seconds)


@task
def hold(name, path):
    """Ends when the test creates the file."""
    mark(name)
    while not Path(path).exists():
        time.sleep(0.01)
    mark(f"{name} ended")
    return name


@task
def print_without_terminal(name):
    """Prints once its output is discarded. It has to poll, because no event announces that."""
    mark(name)
    while not os.path.samestat(os.fstat(1), Path(os.devnull).stat()):
        time.sleep(0.01)
    print("discarded", flush=True)


@task
def spin(name, seconds):
    """Keeps a processor busy."""
    mark(name)
    ends = time.monotonic() + seconds
    while time.monotonic() < ends:
        pass


@task(timeout=60)
def nap_with_own_timeout(name, seconds):
    nap.func(name, seconds)


@task
def nap_in_database(name, seconds):
    """Holds its connection all the time."""
    mark(name)
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_sleep(%s)", [seconds])


@task
def seem_fast(hands_back=True):
    """Make this worker prefetch from now on, however slow the machine makes its functions."""
    from django_dhara.worker import dispatcher
    from django_dhara.worker.claim.prefetch import Prefetch

    if not hands_back:
        dispatcher.STALE_SECONDS *= 2400  # unlike an assignment, this fails if the constant has moved
    Prefetch.record_duration = lambda prefetch, seconds: setattr(prefetch, "_mean_seconds", 0.0001)
    Prefetch._runs_to_observe = property(lambda prefetch: 0, lambda prefetch, value: None)


@task
async def aseem_fast(hands_back=True):
    """Like `seem_fast`, for a worker with child processes. It runs coroutines in its own process."""
    seem_fast.call(hands_back)


@task
def block_loop_after_starts(seconds):
    """From now on, block this worker's event loop between the record of a start and the call of the function."""
    from django_dhara.run.threads import async_executor

    async def record_and_block(run, record=async_executor._arecord_start):
        is_recorded = await record(run)
        time.sleep(seconds)  # noqa: ASYNC251 - blocking the loop is the purpose
        return is_recorded

    async_executor._arecord_start = record_and_block


@task
def wait_for_socket(name):
    """Block in a system call that never returns."""
    mark(name)
    ours, _theirs = socket.socketpair()
    ours.recv(1)


@task
def wait_in_c(name, seconds):
    """Block in C code that releases the GIL."""
    mark(name)
    ctypes.CDLL(None).usleep(int(seconds * 1e6))


@task
def hold_interpreter(name, seconds):
    """Block in C code that holds the GIL, so that no other thread of the process can run."""
    mark(name)
    ctypes.PyDLL(None).usleep(int(seconds * 1e6))


@task
def leave_thread(name, seconds):
    """Start a non-daemon thread, which the interpreter would wait for on exit."""
    mark(name)
    threading.Thread(target=time.sleep, args=[seconds]).start()


# ------------------------------------------------------------------------------------------------- async def


@task
async def anap(name, seconds):
    await amark(name)
    await asyncio.sleep(seconds)
    await amark(f"{name} ended")


@task
async def ablock(name, seconds):
    """Block the event loop, which an `async def` function must never do."""
    await amark(name)
    time.sleep(seconds)  # noqa: ASYNC251


@task
async def acount(name):
    await Effect.objects.acreate(task=name)
    return await Effect.objects.filter(task=name).acount()


@task
async def asleep_in_database(seconds):
    await sync_to_async(nap_in_database.func)("query", seconds)


@task
async def around_decimals(precision):
    """Change the decimal precision, and return the previous one."""
    found = decimal.getcontext().prec
    decimal.getcontext().prec = precision
    return found


@task
def round_decimals(precision):
    """Like `around_decimals`."""
    found = decimal.getcontext().prec
    decimal.getcontext().prec = precision
    return found


@task
def swap_script_prefix():
    found = get_script_prefix()
    set_script_prefix("/other")
    return [found]


@task
async def aswap_script_prefix():
    found = get_script_prefix()
    return [found, *await sync_to_async(swap_script_prefix.func)()]


@task
async def aorm_by_mistake():
    return Note.objects.count()


@task
async def astubborn(name, seconds):
    """Ignore cancellation."""
    await amark(name)
    ends = time.monotonic() + seconds
    while time.monotonic() < ends:
        try:
            await asyncio.sleep(0.05)
        except asyncio.CancelledError:
            continue


@task
async def achild_exits(name):
    """Start an asyncio task that raises SystemExit, which stops the event loop."""
    await amark(name)
    asyncio.get_running_loop().create_task(_exit())
    await asyncio.sleep(0.2)


async def _exit():
    raise SystemExit(3)


@task
async def astop_loop(name):
    await amark(name)
    asyncio.get_running_loop().stop()


# -------------------------------------------------------------------------------------------------- failing tasks


class Unspeakable(Exception):
    def __str__(self):
        raise RuntimeError("no words")

    __repr__ = __str__


class OddSnooze(Snooze):
    def __init__(self, delay):
        Exception.__init__(self, "odd")
        self.delay = delay


def _recurse():
    return _recurse()


def _nested(depth):
    value = []
    for _ in range(depth):
        value = [value]
    return value


_RAISED = {
    "exit": lambda: SystemExit(3),
    "interrupt": KeyboardInterrupt,
    "generator exit": GeneratorExit,
    "cancelled": asyncio.CancelledError,
    "base": lambda: BaseException("bare"),
    "stop iteration": StopIteration,
    "group": lambda: BaseExceptionGroup("both", [SystemExit(1), ValueError("x")]),
    "unspeakable": Unspeakable,
    "huge": lambda: ValueError("x" * 5_000_000),
    "nul": lambda: ValueError("a\x00b\ud800"),
    "value": lambda: ValueError("it broke"),
    "discard": lambda: Discard("never"),
    "snooze": lambda: Snooze(0.1),
    "snooze for ever": lambda: Snooze(timedelta.max),
    "snooze nan": lambda: OddSnooze(float("nan")),
    "snooze text": lambda: OddSnooze("soon"),
    "snooze backwards": lambda: OddSnooze(-5),
    "retry for ever": lambda: Retry(timedelta.max),
}
_RETURNED = {
    "nul": lambda: "a\x00b",
    "surrogate": lambda: "\ud800",
    "nan": lambda: float("nan"),
    "infinity": lambda: [float("inf")],
    "object": object,
    "set": lambda: {1, 2},
    "decimal": lambda: Decimal("1e999999"),
    "huge": lambda: "x" * 5_000_000,
    "huge number": lambda: 10**5000,
    "deep": lambda: _nested(100_000),
    "keys": lambda: {(1, 2): 3, None: 4},
    "generator": lambda: (n for n in range(3)),
    "coroutine": lambda: _exit(),
    "bytes": lambda: b"\xff",
}


@task(max_attempts=1)
def end_by(how):
    mark(how)
    error = _RAISED[how]()
    raise error


@task(max_attempts=1)
async def aend_by(how):
    error = _RAISED[how]()
    raise error


@task
def give(what):
    mark(what)
    return _RETURNED[what]()


@task(max_attempts=1)
def recurse():
    return _recurse()


@task(max_attempts=1)
def show_nested(depth):
    return repr(_nested(depth))


@task
def die(name="die"):
    """Kills its process, as the kernel does when memory is short."""
    mark(name)
    os.kill(os.getpid(), signal.SIGKILL)


@task
async def adie(name="adie"):
    await sync_to_async(mark)(name)
    os.kill(os.getpid(), signal.SIGKILL)


@task
def crash():
    """Cause a segmentation fault."""
    mark("crash")
    ctypes.string_at(0)


@task
def fail_until(name, attempt):
    """Fail on every attempt before the given one."""
    mark(name)
    if Effect.objects.filter(task=name).count() < attempt:
        raise ValueError(f"not yet: {name}")


def odd_backoff(exception, task_result):
    answer = str(exception).removeprefix("backoff ")
    if answer == "raises":
        raise RuntimeError("no delay")
    if answer == "exits":
        sys.exit(4)
    return {"none": None, "text": "soon"}[answer] if answer in ("none", "text") else float(answer)


@task(max_attempts=2, backoff=odd_backoff)
def fail_with_backoff(answer):
    mark(answer)
    raise ValueError(f"backoff {answer}")


@task(max_attempts=2, timeout=0.3, backoff=lambda error, result: 0.1)
def overdue_with_backoff(name, seconds):
    nap.func(name, seconds)


# ------------------------------------------------------------------------------------- tasks that leave state behind


@task
def leave_autocommit_off(name):
    mark(name)
    transaction.set_autocommit(False)
    Note.objects.create(text=name)


@task
def leave_transaction(name):
    mark(name)
    with connection.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute("INSERT INTO app_note (text) VALUES (%s)", [name])


@task
def leave_atomic(name):
    mark(name)
    transaction.atomic().__enter__()
    Note.objects.create(text=name)


@task
def leave_broken_transaction(name):
    mark(name)
    transaction.set_autocommit(False)
    try:
        connection.cursor().execute("SELECT 1/0")
    except Exception:
        return


@task
def leave_closed_socket(name):
    mark(name)
    os.close(connection.connection.fileno())


@task
def leave_session(how):
    """Change the database session. `how` is an SQL statement, or "composed" to use `psycopg.sql`."""
    from psycopg import sql

    composed = sql.SQL("SET search_path TO {}").format(sql.Identifier("elsewhere"))
    with connection.cursor() as cursor:
        cursor.execute(composed if how == "composed" else how)


@task
def leave_context():
    translation.activate("fr")
    timezone.activate("Asia/Tokyo")
    ODD.set("changed")


@task
def look_around():
    """Return the search path, language, time zone and context variable that the run starts with."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_setting('search_path')")
        [path] = cursor.fetchone()
    return [path, translation.get_language(), str(timezone.get_current_timezone()), ODD.get()]


@task
def write_note(text):
    Note.objects.create(text=text)


@task
def session_pid():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return cursor.fetchone()[0]


@task
def end_own_session(name):
    """Terminate the run's own database session from another connection, and return normally."""
    mark(name)
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        other = connection.copy()
        with other.cursor() as killer:
            killer.execute("SELECT pg_terminate_backend(%s)", cursor.fetchone())
        other.close()
    return "done"


@task
def leave_zombie(name):
    """Start a subprocess and never wait for it, so that it becomes a zombie."""
    mark(name)
    subprocess.Popen(["true"])


@task
def queries(number, size):
    for _ in range(number):
        Note.objects.count()
    return "x" * size


# ------------------------------------------------------------------------------------------------- with a context


@task(takes_context=True)
def tell(context, name):
    """Report progress and save a checkpoint. Fail on the first attempt, then return what the context contains."""
    mark(name)
    before = context.checkpoint
    context.progress({"before": before})
    context.save_checkpoint({"attempt": context.attempt})
    if context.attempt == 1:
        raise ValueError("again")
    return [before, context.attempt, context.lease]


@task(takes_context=True)
def until_told(context, name, attribute):
    """Wait until the given attribute of the context is true, then raise `Discard`."""
    mark(name)
    while not getattr(context, attribute):
        time.sleep(0.01)
    mark(f"{name} was told")
    raise Discard(f"{attribute} was seen")


@task(takes_context=True)
def save(context, name, path, value):
    """Stores a checkpoint when the test creates the file."""
    mark(name)
    while not Path(path).exists():
        time.sleep(0.01)
    context.save_checkpoint(value)
    mark(f"{name} saved")


@task(takes_context=True)
def report_progress(context, value):
    context.progress(value)


@task
def match(pattern, text):
    """Match a regular expression, which holds the GIL."""
    return bool(re.match(pattern, text))


@task
def idle_in_transaction(seconds):
    with transaction.atomic():
        mark("idle")
        time.sleep(seconds)
        mark("too late")


@task(takes_context=True)
def until_told_by_file(context, name, attribute):
    """Like `until_told`, but write to stderr, because the database may be unreachable."""
    mark(name)
    connection.close()
    sys.stderr.write(f"waiting for {attribute}\n")
    while not getattr(context, attribute):
        time.sleep(0.01)
    sys.stderr.write(f"{attribute} was seen\n")


# ------------------------------------------------------------------------------------------------- in child processes


@task
def exit_at_once(name):
    """Exit the process immediately, as some C libraries do."""
    mark(name)
    os._exit(3)


@task(takes_context=True)
def patient_until_told(context, name, attribute):
    """Wait until the given attribute of the context is true, even if a CancelledError is raised."""
    mark(name)
    with suppress(asyncio.CancelledError):
        while not getattr(context, attribute):
            time.sleep(0.01)
    if getattr(context, attribute):
        mark(f"{name} was told")


@task(atomic=True)
def atomic_note(text, seconds):
    Note.objects.create(text=text)
    time.sleep(seconds)


class _Odd(Exception):
    def __str__(self):
        raise ValueError("no words")


@task
def raise_oddly(how):
    raise {
        "value": ValueError("plain"),
        "system_exit": SystemExit(7),
        "interrupt": KeyboardInterrupt(),
        "odd_str": _Odd(),
        "base": BaseException("base"),
    }[how]


@task
def echo_and_print(text):
    sys.stdout.write("printed by a function\n")
    sys.stdout.flush()
    return text


@task
def fork_and_return(name):
    """Fork, and return from the function in both processes."""
    connection.close()
    return "parent" if _fork() else "fork"


@task(atomic=True)
def fork_in_a_transaction(name):
    """Fork while the connection is open and has uncommitted writes."""
    Note.objects.create(text=name)
    return "parent" if _fork() else "fork"


@task
def terminate_forks(number):
    """Terminate processes right after their start, as `multiprocessing.Pool` does, and return their exit codes."""
    codes = set()
    for _ in range(number):
        process = _start_process(5)
        process.terminate()
        process.join()
        codes.add(process.exitcode)
    return sorted(codes)


@task
def leave_processes():
    return [_start_process(60, daemon=daemon).pid for daemon in (True, False)]


_pools = []


@task
def keep_pool():
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # the worker has other threads
        _pools.append(multiprocessing.get_context("fork").Pool(2))
    _pools[0].map(abs, range(10))
    return [process.pid for process in multiprocessing.active_children()]


def _start_process(seconds, daemon=False):
    process = multiprocessing.get_context("fork").Process(target=time.sleep, args=[seconds], daemon=daemon)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # the worker has other threads
        process.start()
    return process


def _fork():
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # the worker has other threads
        return os.fork()
