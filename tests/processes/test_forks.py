"""Children are forked from a preloaded process, and share nothing with it that would make them misbehave."""

import json
import os
import signal
import socket
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest

from django_dhara.run.processes import fork_safety
from tests.support.children import children_of, freeze, lives, preloaders_of, where
from tests.support.moving import redis_url  # noqa: F401
from tests.support.polling import until
from tests.support.processes import PROJECT, Crew

pytestmark = [pytest.mark.thorough, pytest.mark.versions]

TASKS = """
import os
from django_dhara import task
LOADED_IN = os.getpid()
{setup}
@task
def probe():
    return {value}
"""
MANAGE = """
import builtins, os, sys
if __name__ == "__main__":
    builtins.FROM_SCRIPT = True
    {}
    from django.core.management import execute_from_command_line
    execute_from_command_line(sys.argv)
"""
#: The ways in which a preloaded process starts: split off before the worker, or as an interpreter for a suspect.
WAYS = pytest.mark.parametrize("flags", [["--processes", "1"], []], ids=["split off", "on demand"])
#: Starts a thread that Python does not know, with the given name.
C_THREAD = """
import ctypes
libc, thread = ctypes.CDLL(None), ctypes.c_ulong()
assert libc.pthread_create(ctypes.byref(thread), None, libc.pause, None) == 0
assert libc.pthread_setname_np(thread, b"{}") == 0
"""
#: Stops that thread before the first fork, as OpenBLAS does.
STOP_AT_FORK = """
stops = [lambda: (libc.pthread_cancel(thread), libc.pthread_join(thread, None))]
os.register_at_fork(before=lambda: stops and stops.pop()())
"""
#: What a task may do that delays the exit of its child.
DELAYS = {
    "nothing": "",
    "slow exit function": "atexit.register(time.sleep, 600)",
    "leftover thread": "threading.Thread(target=time.sleep, args=[600], daemon=False).start()",
}


@pytest.fixture
def probe(database, tmp_path):
    """Evaluates an expression in two children of a project, whose module of tasks runs `setup`."""
    crew = Crew(tmp_path, database, tmp_path, DHARA_TEST_DB=database.parameters["dbname"])

    def probe(value, setup="", *, flags=("--processes", "1"), settings="", script="", **env):
        (tmp_path / "own_tasks.py").write_text(TASKS.format(setup=setup, value=value))
        (tmp_path / "manage.py").write_text(MANAGE.format(script))
        modules = "DHARA['TASK_MODULES'] = ['own_tasks']"
        (tmp_path / "own_settings.py").write_text(f"from tests.settings import *\n{modules}\n{settings}")
        tasks = [database.add("", function="own_tasks.probe", lost=int(not flags), max_attempts=2) for _ in range(2)]
        env |= {"DJANGO_SETTINGS_MODULE": "own_settings", "PYTHONPATH": f"{tmp_path}:{PROJECT}"}
        # `env` gives the worker an interpreter of its own, which runs this project's manage.py.
        words = ["dhara_worker", "--burst", "--max-tasks-per-child", "1", *flags]
        probe.worker = crew.run(*words, prefix=["env"], **env)
        assert probe.worker.ends() == 0
        assert [database.history(task) for task in tasks] == [[], []]
        return [database.task(task)["result"] for task in tasks]

    yield probe
    crew.end()


@WAYS
def test_forks_share_no_random_numbers_files_or_sessions(probe, flags):
    setup = """
import random, tempfile
from django.db import connection
from django_dhara.encoding.ids import new_id_as_text
random.seed(1)
own_random = random.Random()
source, folder = open(__file__, "rb", buffering=0), tempfile.TemporaryDirectory()
source.read(1)
def session():
    return connection.cursor().execute("SELECT pg_backend_pid()").fetchone()[0]
first_session, _ = session(), new_id_as_text()
"""
    same = "[LOADED_IN, source.read(9).decode(), os.path.isdir(folder.name), session() == first_session]"
    different = "[os.getpid(), random.random(), own_random.random(), new_id_as_text()[-12:], session()]"
    first, second = probe(f"{same}, {different}", setup, flags=flags)
    assert first[0] == second[0] == [first[0][0], "import os", True, False]
    assert (first[0][0] == probe.worker.pid) == bool(flags)
    assert not set(first[1]) & set(second[1])


def test_forks_share_only_the_generators_of_numpy_that_the_project_has_seeded(probe):
    pytest.importorskip("numpy")
    setup = "from numpy import random\ngenerators = random, random.default_rng(), random.default_rng(42)"
    first, second = probe("LOADED_IN, *(each.random() for each in (*generators, *generators[1].spawn(1)))", setup)
    assert [one == other for one, other in zip(first, second, strict=True)] == [True, False, False, True, False]


@pytest.mark.parametrize("delay", DELAYS.values(), ids=DELAYS)
def test_forks_write_what_their_files_have_buffered_exactly_once(probe, tmp_path, delay):
    setup = f"""
import atexit, threading, time
files = [open("early", "a")]
files[0].write("loaded ")
def write():
    {delay}
    files.append(open("late", "a"))
    return [file.write("ran ") for file in files]
"""
    probe("write()", setup)
    assert [(tmp_path / name).read_text() for name in ("early", "late")] == ["loaded ran ran ", "ran ran "]


@pytest.mark.parametrize("delay", DELAYS.values(), ids=DELAYS)
def test_a_new_interpreter_writes_what_its_files_have_buffered(probe, tmp_path, delay):
    setup = f"""
import atexit, threading, time
files = []
def write():
    {delay}
    files.append(open("late", "a"))
    return files[0].write("ran ")
"""
    probe("write()", setup, DHARA_START_METHOD="spawn")
    assert (tmp_path / "late").read_text() == "ran ran "


def test_a_child_exits_by_itself_although_a_file_cannot_be_flushed(probe):
    """If the worker had to kill the child, the programs that it has started would be killed too."""
    setup = """
import subprocess, threading
def fill_a_pipe():
    threading.Thread(target=open(os.pipe()[1], "wb").write, args=[bytes(5_000_000)], daemon=False).start()
    return subprocess.Popen(["sleep", "120"]).pid
"""
    survivors = [*filter(lives, probe("fill_a_pipe()", setup))]
    for pid in survivors:
        os.kill(pid, signal.SIGKILL)
    assert len(survivors) == 2


def test_the_pool_and_the_cache_that_the_project_has_used_do_not_prevent_forks(probe, redis_url):
    settings = f"""
DATABASES["default"]["OPTIONS"] = DATABASES["default"].get("OPTIONS", {{}}) | {{"pool": True}}
CACHES = {{"default": {{"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": {redis_url!r}}}}}
"""
    setup = """
from django.core.cache import cache
from tests.app.models import Effect
cache.set("rows", Effect.objects.count())
"""
    results = probe("LOADED_IN, cache.get('rows'), Effect.objects.count()", setup, settings=settings)
    assert results == [[probe.worker.pid, 0, 0]] * 2


@pytest.fixture
def collector():
    """An HTTP server that keeps its connections open, and records the path and the client's port of each request."""
    requests = []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            requests.append((self.path, self.client_address[1]))
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *args): ...

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        yield server.server_port, requests
        server.shutdown()


def test_sentry_and_opentelemetry_work_in_forks_through_connections_of_their_own(probe, collector, tmp_path):
    port, requests = collector
    setup = f"""
import sentry_sdk
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from tests.support.observers import Spans
trace.set_tracer_provider(provider := TracerProvider())
provider.add_span_processor(BatchSpanProcessor(Spans("spans")))
sentry_sdk.init(dsn="http://key@127.0.0.1:{port}/1", auto_enabling_integrations=False, send_client_reports=False)
sentry_sdk.capture_message("loaded")
def report():
    trace.get_tracer("own").start_span("own").end()
    sentry_sdk.capture_message("ran")
    return LOADED_IN
"""
    assert probe("report()", setup, no_proxy="127.0.0.1") == [probe.worker.pid] * 2
    assert len(requests) == len(set(requests)) == 3
    spans = [json.loads(line) for line in (tmp_path / "spans").read_text().splitlines()]
    assert len(spans) == len({span["context"]["trace_id"] for span in spans}) == 2


@pytest.mark.parametrize(
    ("setup", "reason"),
    [
        ("from threading import *\nThread(target=Event().wait, name='poller', daemon=True).start()", "thread 'poller'"),
        ("import socket\nends = socket.socketpair()", "a connection to a local socket"),
        ("import tempfile\nscratch = tempfile.TemporaryFile()", "the open file /"),
        (C_THREAD.format("pool-1"), "a library's threads named 'pool'"),
        (C_THREAD.format("grpc_global_tim"), "use its HTTP exporter instead"),
        (C_THREAD.partition("assert libc.pthread_setname_np")[0], "a C library's unnamed threads"),
    ],
    ids=["thread", "socket", "file", "thread of a library", "gRPC", "unnamed thread"],
)
def test_children_are_new_interpreters_if_forks_would_not_be_safe(probe, setup, reason):
    assert probe("LOADED_IN == os.getpid(), FROM_SCRIPT", setup) == [[True, True]] * 2
    assert probe.worker.log.count(reason) == 1


def test_a_suspect_is_no_fork_of_a_process_with_a_librarys_thread(probe):
    assert probe("LOADED_IN == os.getpid()", C_THREAD.format("pool-1"), flags=[]) == [True, True]


@pytest.mark.parametrize(
    "setup", [C_THREAD.format("jemalloc_bg_thd"), C_THREAD.format("blas") + STOP_AT_FORK], ids=["jemalloc", "stops"]
)
def test_libraries_that_cope_with_forks_do_not_prevent_them(probe, setup):
    assert probe("LOADED_IN == os.getpid()", setup) == [False, False]
    assert "new interpreters" not in probe.worker.log


def test_a_fork_writes_to_the_current_log_file(probe, tmp_path):
    setup = """
import logging.handlers
logger = logging.getLogger("rotated")
logger.addHandler(logging.handlers.RotatingFileHandler("own.log", maxBytes=25, backupCount=20))
def write():
    for number in range(5):
        logger.error("%07d %d", os.getpid(), number)
    return LOADED_IN
"""
    assert probe("write()", setup) == [probe.worker.pid] * 2
    assert probe.worker.log.count(f"will each rotate {tmp_path / 'own.log'}") == 1
    files = sorted(tmp_path.glob("own.log*"), reverse=True)  # the oldest first
    assert [[line[-1] for line in file.read_text().splitlines()] for file in files] == [
        ["0", "1"], ["2", "3"], ["4", "0"], ["1", "2"], ["3", "4"]
    ]  # fmt: skip


@pytest.mark.parametrize("delay", [False, True])
def test_a_fork_does_not_repeat_a_timed_rollover(probe, tmp_path, delay):
    setup = f"""
import logging.handlers, time
handler = logging.handlers.TimedRotatingFileHandler("own.log", when="D", delay={delay})
handler.rolloverAt = int(time.time()) - 60
with open("own.log", "w") as file:
    file.write("yesterday")
os.utime("own.log", (0, 0))
def write():
    handler.handle(logging.makeLogRecord({{"msg": "today"}}))
    return LOADED_IN
"""
    assert probe("write()", setup) == [probe.worker.pid] * 2
    assert [file.read_text() for file in sorted(tmp_path.glob("own.log*"))] == ["today\n" * 2, "yesterday"]


def test_describing_a_socket_leaves_it_blocking():
    ours, theirs = socket.socketpair()
    socket.setdefaulttimeout(5)
    try:
        assert fork_safety._describe_socket(ours.fileno()) == "a connection to a local socket"
        assert os.get_blocking(ours.fileno())
    finally:
        socket.setdefaulttimeout(None)
        ours.close()
        theirs.close()


def test_forks_can_be_forced(probe):
    setup = "import socket\nends = socket.socketpair()"
    assert probe("LOADED_IN", setup, DHARA_START_METHOD="fork") == [probe.worker.pid] * 2


@pytest.mark.parametrize("env", [{}, {"DHARA_START_METHOD": "spawn"}], ids=["fork", "spawn"])
def test_children_have_what_manage_py_has_set_up(probe, env):
    assert probe("hasattr(builtins, 'FROM_SCRIPT')", "import builtins", flags=[], **env) == [True] * 2


def test_children_start_if_the_settings_need_manage_py(probe):
    assert probe("1", settings="FROM_SCRIPT", DHARA_START_METHOD="spawn") == [1, 1]


def test_children_start_without_a_manage_py_that_can_only_run_once(probe):
    assert probe("1", flags=[], script="os.mkdir('once')") == [1, 1]
    assert "could only start without running" in probe.worker.log


def test_a_worker_with_threads_has_no_preloaded_process_until_it_needs_a_child(crew, database):
    worker = crew.start()
    database.add("count", "on a thread")
    assert (where(database, "on a thread"), preloaders_of(worker)) == (worker.pid, set())
    database.add("count", "suspect", lost=1)
    assert where(database, "suspect") in children_of(worker)
    [preloader] = preloaders_of(worker)
    assert len(list(Path(f"/proc/{preloader}/task").iterdir())) == 1
    assert worker.stop() == 0
    assert not lives(preloader)


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_children_outlive_the_preloaded_process_and_are_still_supervised(crew, database, fault):
    worker = crew.start("--processes", "2")
    stuck = database.add("spin", "stuck", 600, timeout=3.0, max_attempts=1)
    crashing = database.add("nap", "crashing", 600, max_attempts=1)
    children = where(database, "stuck"), where(database, "crashing")
    [preloader] = preloaders_of(worker)
    os.kill(preloader, fault)
    until(lambda: fault == signal.SIGSTOP or not lives(preloader))
    assert all(map(lives, children))
    os.kill(children[1], signal.SIGKILL)
    until(lambda: database.states(stuck, crashing) == ["DEAD"] * 2)
    assert (database.history(stuck), lives(children[0])) == (["TIMED_OUT"], False)
    assert "exit code is unknown" in database.value("SELECT message FROM dhara_attempt WHERE task_id = %s", crashing)
    if fault == signal.SIGKILL:
        database.add("count", "later")
        assert where(database, "later") in children_of(worker)
        worker.says("is started again")
    assert worker.stop() == 0


def test_the_preloaded_process_and_a_stuck_fork_die_with_their_worker(crew, database):
    worker = crew.start("--processes", "1")
    task = database.add("match", "(a+)+$", "a" * 60 + "b")
    until(lambda: database.states(task) == ["RUNNING"])
    [preloader], [child] = preloaders_of(worker), children_of(worker)
    freeze(preloader)
    worker.kill()
    until(lambda: not lives(preloader) and not lives(child))


def test_the_memory_limit_counts_what_forks_share_only_once(crew, database):
    limit = 4 * int(crew.start("--queues", "other").megabytes)
    worker = crew.start("--processes", "8", "--max-memory-mb", str(limit))
    until(lambda: len(children_of(worker)) == 8)
    task = database.add("nap", "measured meanwhile", 1)
    until(lambda: database.states(task) == ["COMPLETED"])
    resident = sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in children_of(worker))
    assert resident * os.sysconf("SC_PAGE_SIZE") > limit * 2**20
    assert worker.lives
    assert "MAX_MEMORY_MB" not in worker.log
