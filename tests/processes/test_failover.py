"""Read-only servers, failovers, lost responses to an enqueue, and signals to the whole process group."""

import os
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from django_dhara.conf import Options
from django_dhara.database.session import Disconnected, Session
from tests.support.doctor import an_alias
from tests.support.failover import between
from tests.support.polling import NEVER, for_as_long_as, until
from tests.support.processes import Crew, Proxy, url_of

pytestmark = pytest.mark.thorough

ENQUEUE = "from tests.app.tasks import count; count.enqueue('once')"


REFUSED = "SELECT xact_rollback FROM pg_stat_database WHERE datname = current_database()"


def test_a_worker_reconnects_until_the_server_is_writable(crew, database):  # B11
    worker, name = crew.start(), database.parameters["dbname"]
    database.rows(f'ALTER DATABASE "{name}" SET default_transaction_read_only = on')  # for new sessions
    try:
        before = database.value(REFUSED)
        assert database.terminate("dhara worker%")
        task = database.add("count", "after")
        until(lambda: database.value(REFUSED) >= before + 2)  # it reconnects, is refused, and disconnects
        assert database.states(task) == ["PENDING"]
        assert worker.lives
    finally:
        database.rows(f'ALTER DATABASE "{name}" RESET default_transaction_read_only')
    until(lambda: database.states(task) == ["COMPLETED"])
    worker.says("has reconnected to the database")
    assert worker.stop() == 0


def test_an_enqueue_whose_response_is_lost_raises_and_is_not_resent(crew, database, proxy):  # B14
    proxy.swallows = b"INSERT INTO dhara_task"
    caller = crew.run("shell", "-c", ENQUEUE, **proxy.env)
    assert caller.ends() == 1
    assert "django.db.utils.OperationalError" in caller.log
    assert proxy.swallowed, "the answer came through"
    assert database.value("SELECT count(*) FROM dhara_task") <= 1


def test_an_enqueue_with_an_idempotency_key_can_be_repeated_after_a_lost_response(crew, database, proxy):  # B14
    code = ENQUEUE.replace("count.", "count.using(idempotency_key='k').")
    proxy.swallows = b"INSERT INTO dhara_task"
    assert crew.run("shell", "-c", code, **proxy.env).ends() == 1
    assert proxy.swallowed, "the answer came through"
    assert crew.run("shell", "-c", code, **proxy.env).ends() == 0
    assert database.rows("SELECT idempotency_key FROM dhara_task") == [("k",)]


def test_a_signal_to_the_whole_process_group_lets_functions_finish(crew, database, tmp_path):  # C04
    worker = crew.start()
    tasks = [database.add("hold", "held", str(tmp_path / "go")) for _ in range(3)]
    until(lambda: database.effects("held") == 3)
    os.killpg(os.getpgid(worker.pid), signal.SIGTERM)
    worker.says("is draining: 3 running task")
    (tmp_path / "go").touch()
    assert worker.ends() == 0
    assert database.states(*tasks) == ["COMPLETED"] * 3
    assert database.value("SELECT max(interrupted) FROM dhara_task") == 0


def test_by_default_a_dead_workers_task_is_back_within_a_minute():  # A18
    options = Options()
    assert options.lease_seconds + options.sweep_seconds + options.poll_seconds < 60


@pytest.mark.lease(2)
def test_after_a_failover_workers_use_the_new_primary_and_lose_no_run(pair, tmp_path):  # B11
    primary, standby = pair
    env = between(primary.parameters, standby.parameters)
    env["DATABASE_URL"] += "&target_session_attrs=read-write"  # for the functions' own connections, too
    crew = Crew(tmp_path, primary.database, **env)
    workers = [crew.start() for _ in range(2)]
    long = [primary.database.add("doze", f"long {n}", 9.0) for n in range(4)]
    until(lambda: all(primary.database.effects(f"long {n}") for n in range(4)))
    standby.has_all_of(primary)
    primary.stop()
    for worker in workers:
        worker.says("has lost the database")
    for_as_long_as(3.0, lambda: all(worker.lives for worker in workers))  # only the standby is there
    standby.promote()
    database = crew.database = standby.database
    after = database.add("count", "after")
    until(lambda: database.states(after) == ["COMPLETED"])
    until(lambda: database.states(*long) == ["COMPLETED"] * 4)
    assert [database.effects(f"long {n}") for n in range(4)] == [1] * 4
    assert [database.task(task)["lost"] for task in long] == [0] * 4
    assert [worker.log.count("has lost the database") for worker in workers] == [1, 1]  # it waited quietly
    assert [worker.stop() for worker in workers] == [0, 0]
    crew.end()


@pytest.mark.slow
def test_a_worker_connected_to_a_standby_waits_for_its_promotion(pair, tmp_path):  # B11, B12
    primary, standby = pair
    crew = Crew(tmp_path, primary.database, **between(standby.parameters, primary.parameters))
    finds = crew.start("--queues", "finds")  # it picks the writable host, although that is listed second
    task = primary.database.add("add", 1, 2, queue="finds")
    until(lambda: primary.database.states(task) == ["COMPLETED"])
    assert finds.stop() == 0
    waits = crew.run("dhara_worker", **between(standby.parameters))
    waits.says("is waiting for the database: the server is a read-only standby")
    for_as_long_as(4.0, lambda: waits.lives)
    assert waits.log.count("standby") == 1
    assert waits.cpu_seconds < 5
    standby.has_all_of(primary)
    primary.stop()
    standby.promote()
    task = standby.database.add("count", "after")
    until(lambda: standby.database.states(task) == ["COMPLETED"])
    assert waits.stop() == 0
    crew.database = standby.database
    crew.end()


@pytest.mark.lease(2)
def test_functions_leave_a_frozen_primary_for_the_new_one(pair, tmp_path):
    """Each worker has one slot. Its function waits for the old primary, which is also first in the list of hosts."""
    primary, standby = pair
    where, queues = primary.parameters, {"thread": ("--concurrency", "1"), "child": ("--processes", "1")}
    proxy = Proxy(Path(where["host"]) / f".s.PGSQL.{where['port']}")
    hosts = {"host": f"127.0.0.1,{standby.parameters['host']}", "port": f"{proxy.port},{where['port']}"}
    crew = Crew(tmp_path, primary.database, DATABASE_URL=url_of(where | hosts) + "&connect_timeout=600")
    try:
        workers = [crew.start("--queues", queue, *flags) for queue, flags in queues.items()]
        stuck = [primary.database.add("nap_in_database", "stuck", 600, queue=q, max_attempts=1) for q in queues]
        until(lambda: primary.database.effects("stuck") == 2)
        standby.has_all_of(primary)
        proxy.freeze()
        standby.promote()
        database = standby.database
        after = [database.add("count", "after", queue=queue) for queue in queues]
        until(lambda: database.states(*after, *stuck) == ["COMPLETED", "COMPLETED", "DEAD", "DEAD"])
        for worker in workers:
            worker.says("has found a new primary")
    finally:
        crew.end()
        proxy.close()


_CANCEL_WAITS = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


@pytest.fixture
def unconfirmed(server):
    """A session on a server whose commits wait for a synchronous standby that does not exist."""

    def require(names):
        server.database.rows(f"ALTER SYSTEM SET synchronous_standby_names = '{names}'")
        server.stop()  # a reload would take effect at an unknown time
        server.start()
        server.connect()

    require("absent")
    where = server.parameters
    given = {"HOST": where["host"], "PORT": str(where["port"]), "NAME": where["dbname"], "USER": where["user"]}
    with (
        an_alias("waiting", **given, ENGINE="django.db.backends.postgresql", OPTIONS={}),
        closing(Session("waiting", "dhara test", deadline_seconds=30)) as session,
    ):
        session.open()
        yield session
    require("")


def test_a_worker_does_not_trust_a_commit_that_no_standby_has_confirmed(server, unconfirmed):
    """If the wait for the standby is canceled, PostgreSQL only warns. The worker's own timeout does not cancel it."""
    write = "INSERT INTO app_effect (task, worker, at) VALUES ('unconfirmed', '', now())"
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(unconfirmed.execute, write)
        until(lambda: server.database.rows(_CANCEL_WAITS))
        with pytest.raises(Disconnected, match="before a synchronous standby had confirmed it"):
            result.result()
    unconfirmed.deadline_seconds = 0.5  # the server's statement timeout is a little shorter
    unconfirmed.open()
    with pytest.raises(Disconnected, match="no response"):
        unconfirmed.execute(write)
    assert server.database.effects("unconfirmed") == 1
    assert server.database.rows(_CANCEL_WAITS)


def test_canceling_the_commit_of_an_enqueue_makes_it_look_committed(server, server_crew, unconfirmed):
    """The manual warns of this. Django's connection gets the same warning, and Django ignores it."""
    caller = server_crew.run("shell", "-c", ENQUEUE.replace("count.e", "print('committed:', count.e") + ".committed)")
    until(lambda: not server.database.rows(_CANCEL_WAITS) and not caller.lives)
    assert "committed: True" in caller.log


@pytest.fixture
def silent():
    """A port that accepts connections but never responds, like a network that drops packets."""
    with socket.create_server(("127.0.0.1", 0), backlog=500) as listener:
        yield listener.getsockname()


@pytest.mark.slow
def test_an_unresponsive_listen_dsn_does_not_lose_leases(crew, database, silent):  # B07, B10
    dsn = f"host={silent[0]} port={silent[1]} dbname=x user=x connect_timeout={NEVER}"
    worker = crew.start(DHARA_LISTEN_DSN=dsn, DHARA_LEASE_SECONDS=6)
    crew.start("--queues", "idle")
    task = database.add("doze", "long", 14.0)
    until(lambda: database.effects("long") == 1)
    for n in range(10):
        other = database.add("count", f"task {n}")
        until(lambda other=other: database.states(other) == ["COMPLETED"])  # connecting would block for minutes
    until(lambda: database.states(task) == ["COMPLETED"])
    assert database.task(task)["lost"] == 0
    worker.says("Not listening for notifications yet")
    assert worker.stop() == 0


def test_a_worker_skips_an_unresponsive_host_in_time(crew, database, proxy, silent):  # B10, B11
    name, user = database.parameters["dbname"], database.parameters["user"]
    # Two hosts, both of 127.0.0.1: the first port is silent, the second leads to the server.
    ports = f"{silent[1]},{proxy.port}"
    url = f"postgresql://{user}@/{name}?host=127.0.0.1,127.0.0.1&port={ports}&connect_timeout={NEVER}"
    worker = crew.run("dhara_worker", DATABASE_URL=url, DHARA_NOTIFY="false", DHARA_LEASE_SECONDS=10)
    until(lambda: crew.id_of(worker), what="the worker to give up on the first host")
    task = database.add("add", 1, 2)
    until(lambda: database.states(task) == ["COMPLETED"])
    assert worker.stop() == 0
