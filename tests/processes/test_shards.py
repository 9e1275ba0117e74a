"""One worker command for three shards, each on a PostgreSQL server of its own."""

import json
import os
import re
import signal
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.support.polling import for_as_long_as, until
from tests.support.processes import Crew
from tests.support.servers import an_own_server

SHARDS = ("home", "eu", "us")


pytestmark = pytest.mark.thorough


@pytest.fixture(scope="module")
def three_servers():
    with ExitStack() as stack:
        yield {shard: stack.enter_context(an_own_server()) for shard in SHARDS}


@pytest.fixture
def servers(three_servers):
    """The servers, up and empty."""
    for server in three_servers.values():
        server.start()
        tables = server.connect().value(
            "SELECT string_agg(tablename, ', ') FROM pg_tables WHERE tablename ~ '^(app_|dhara_(?!migration|sweep))'"
        )
        server.database.rows(f"TRUNCATE {tables}")
    yield three_servers
    for server in three_servers.values():
        server.database.close()


@pytest.fixture
def crew(servers, tmp_path):
    urls = " ".join(servers[shard].env["DATABASE_URL"] for shard in ("eu", "us"))
    home = servers["home"]
    env = {"DJANGO_SETTINGS_MODULE": "tests.app.with_shards", "SHARD_URLS": urls, **home.env}
    crew = Crew(tmp_path, home.database, **env)
    yield crew
    crew.end()


def run_workers(crew, *flags, **env):
    # With DHARA_TEST_DEBUG, the command gets a real command line, which the supervisor repeats for its workers.
    return crew.run("dhara_worker", *flags, DHARA_TEST_DEBUG="0", **env)


def start(crew, servers, *flags, shards=SHARDS, **env):
    command = run_workers(crew, *flags, **env)
    until(lambda: all(worker_pid(servers[shard]) for shard in shards) or "has exited" in command.log)
    assert "has exited" not in command.log
    return command


def worker_pid(server):
    """The pid of the newest worker, unless it has stopped."""
    rows = server.database.rows("SELECT pid, stopped_at FROM dhara_worker ORDER BY started_at DESC LIMIT 1")
    return rows[0][0] if rows and rows[0][1] is None else None


def shell(crew, code):
    return crew.run("shell", "-v0", "-c", f"from tests.app.sharded_project import *; {code}")


def call(crew, code):
    process = shell(crew, code)
    assert process.ends() == 0, process.log


def unfinished(server):
    return server.database.value("SELECT count(*) FROM dhara_task WHERE finished_at IS NULL AND function !~ 'tick'")


@contextmanager
def frozen(server):
    """Suspend all processes of a server. The kernel still accepts its connections, but nothing answers."""
    postmaster = server.cluster.pid()
    os.kill(postmaster, signal.SIGSTOP)
    pids = [postmaster, *map(int, Path(f"/proc/{postmaster}/task/{postmaster}/children").read_text().split())]
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
        assert Path(f"/proc/{postmaster}/stat").read_text().rpartition(") ")[2].startswith("T")
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


@pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["threads", "processes"])
def test_every_kind_of_task_stays_in_its_shard(crew, servers, flags):
    call(crew, "enqueue_every_kind()")
    command = start(crew, servers, *flags)
    for server in servers.values():
        until(lambda server=server: not unfinished(server) and server.database.effects("tick"))
    assert command.stop() == 0
    for shard, server in servers.items():
        effects = dict(server.database.rows("SELECT task, count(*) FROM app_effect WHERE task <> 'tick' GROUP BY 1"))
        once = ("work_atomically", "work_async", "work_limited", "work_once", "clean_up", "welcome")
        assert effects == {"work": 9, **dict.fromkeys(once, 1)}
        assert server.database.rows("SELECT DISTINCT backend FROM dhara_task") == [(shard,)]
    assert "Starting a worker for each of home, eu, us." in command.log


@pytest.mark.slow
@pytest.mark.lease(4)
def test_a_crashed_shard_and_a_killed_worker_lose_nothing_and_stop_no_other_shard(crew, servers):
    command, orders = start(crew, servers, "--no-schedule"), shell(crew, "keep_ordering()")

    def goes_on(*shards):
        for database in (servers[shard].database for shard in shards):
            target = database.effects() + 10
            until(lambda database=database, target=target: database.effects() >= target)

    goes_on(*SHARDS)
    pids = {shard: worker_pid(server) for shard, server in servers.items()}
    servers["eu"].stop()
    command.says("/eu has lost the database")
    goes_on("home", "us")
    os.kill(pids["us"], signal.SIGKILL)
    command.says("The worker of 'us' has exited with code -9")
    goes_on("home", "us")
    servers["eu"].start()
    servers["eu"].connect()
    goes_on(*SHARDS)
    orders.kill()
    until(lambda: not any(map(unfinished, servers.values())))
    assert [worker_pid(server) == pids[shard] for shard, server in servers.items()] == [True, True, False]
    assert command.stop() == 0
    for server in servers.values():
        notes = server.database.rows("SELECT 'confirm ' || text FROM app_note ORDER BY 1")
        assert server.database.rows("SELECT task::text FROM app_effect ORDER BY 1") == notes


def test_a_copy_is_not_ready_until_all_its_shards_are_adopted(crew, servers, tmp_path):
    beat, env = tmp_path / "beat", {"DHARA_ENVIRONMENT": "staging"}
    for server in servers.values():
        server.database.rows("INSERT INTO dhara_environment VALUES ('production')")
        server.database.add("count", "mail")
    command = run_workers(crew, "--no-schedule", f"--heartbeat-file={beat}", **env)
    until(lambda: beat.exists() and beat.read_text().count("'production'") == len(servers))
    assert crew.run("dhara_adopt", "--tasks=cancel", "--schedules=pause", **env).ends() == 0
    until(lambda: "unhealthy" not in beat.read_text())
    assert [server.database.states() for server in servers.values()] == [{"CANCELED"}] * len(servers)
    assert command.stop() == 0


def test_a_frozen_shard_delays_no_worker_lookup_or_start(crew, servers):
    with frozen(servers["home"]):  # this is also Django's default database
        command = start(crew, servers, shards=["eu", "us"])
        call(crew, "run_in('eu', 'us')")
    call(crew, "run_in('home')")
    assert command.stop() == 0


def test_a_signal_to_all_processes_counts_once_and_the_second_interrupts(crew, servers):
    command = start(crew, servers, "--backend", "eu,us", "--drain-timeout", "600", shards=["eu", "us"])
    call(crew, "sleep_long.enqueue('eu:a')")
    until(lambda: servers["eu"].database.effects("sleep_long"))
    os.kill(worker_pid(servers["eu"]), signal.SIGTERM)
    command.says("is draining")  # a task of the schedule may be running too
    command.signal(signal.SIGHUP)
    until(lambda: worker_pid(servers["us"]) is None)
    command.signal(signal.SIGHUP)
    command.signal(signal.SIGTERM)  # the first that counts
    for_as_long_as(0.3, lambda: "is releasing" not in command.log)
    assert command.interrupt() == 0
    sleeper = "SELECT state, interrupted, failures FROM dhara_task WHERE function ~ 'sleep_long'"
    assert servers["eu"].database.rows(sleeper) == [("PENDING", 1, 0)]
    assert worker_pid(servers["home"]) is None


@pytest.mark.slow
def test_workers_are_replaced_when_they_stop_and_drain_when_the_command_is_killed(crew, servers, tmp_path):
    beat = tmp_path / "beat"
    flags = ("--max-tasks", "1", "--no-schedule", "--heartbeat-file", str(beat), "--metrics-port", "0")
    command = start(crew, servers, *flags)
    ports = re.findall(r"http://127.0.0.1:(\d+)/metrics", command.log)
    assert [json.load(urlopen(f"http://127.0.0.1:{port}/livez"))["status"] for port in ports] == ["ok"] * 3
    assert {path.name for path in tmp_path.glob("beat*")} == {"beat", "beat.home", "beat.eu", "beat.us"}
    call(crew, "run_in('eu', 'eu')")
    assert "Starting a new worker for 'eu'" in command.log
    command.signal(signal.SIGKILL)
    until(lambda: not worker_pid(servers["home"]) and not worker_pid(servers["us"]))


@pytest.mark.slow
def test_a_burst_ends_when_all_shards_are_empty_and_fails_if_one_worker_does(crew, servers):
    call(crew, "[work.enqueue(f'{shard}:a') for shard in DATABASES]")
    assert run_workers(crew, "--burst").ends() == 0
    assert [server.database.effects("work") for server in servers.values()] == [1, 1, 1]
    call(crew, "sleep_long.enqueue('us:a')")
    command = run_workers(crew, "--burst", "--backend", "eu,us")
    until(lambda: servers["us"].database.effects("sleep_long"))
    os.kill(worker_pid(servers["us"]), signal.SIGKILL)
    assert command.ends() == 1


def test_a_mistake_is_reported_once_before_any_worker_starts(crew):
    command = run_workers(crew, "--backend", "eu,asia")
    assert command.ends() == 1
    assert command.log.count("\n") == 1
    assert "--backend asia: TASKS has no such alias" in command.log


def test_a_breaker_opens_only_in_the_shard_whose_tasks_fail(crew, servers):
    call(crew, "[call_service.enqueue(f'{shard}:a') for shard in DATABASES for _ in range(30)]")
    start(crew, servers, "--no-schedule").says("The breaker service has opened")
    until(lambda: not unfinished(servers["home"]) and not unfinished(servers["us"]))
    rows = [server.database.rows("SELECT backend, opened_at IS NULL FROM dhara_breaker") for server in servers.values()]
    assert (rows, unfinished(servers["eu"])) == ([[], [("eu", False)], []], 30)
