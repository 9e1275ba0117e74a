"""A worker whose functions cannot use the database stops claiming, and their tasks keep their attempts."""

import json
import signal
import sys
from contextlib import closing
from pathlib import Path
from urllib.request import urlopen

import pytest

from example_project.localdb.place import PROJECT
from tests.support.polling import TIMEOUT, for_as_long_as, until
from tests.support.processes import Crew, free_port, url_of
from tests.support.webhook import Webhook

pytestmark = pytest.mark.thorough

#: Each fault with the change of the role that causes it, the one that ends it, and the reason in the worker's log.
FAULTS = {
    "password": ("PASSWORD 'new'", "PASSWORD 'old'", "password authentication failed"),
    "read-only": ("SET default_transaction_read_only = on", "RESET ALL", "new connections are read-only"),
    "full": ("CONNECTION LIMIT 1", "CONNECTION LIMIT -1", "too many connections"),
}
LAST_ATTEMPT = {"failures": 4, "max_attempts": 5}
STOPPED, RESUMED = "has stopped claiming", "is claiming tasks again"
AT_LIMIT = "has reached a connection limit"
PERSISTENT = {"DHARA_TEST_DB": "dhara", "DHARA_TEST_DATABASE": '{"CONN_MAX_AGE": 600}'}


class Site(Crew):
    """Workers that log in with a password, as a role that can be damaged. Their open sessions keep working."""

    def damage(self, fault):
        self.database.rows(f"ALTER ROLE site {FAULTS[fault][0]}")

    def repair(self, fault):
        self.database.rows(f"ALTER ROLE site {FAULTS[fault][1]}")

    def allow(self, connections):
        """Leave this many connections for functions, once the worker has opened its two sessions."""
        until(lambda: len(self.database.sessions("dhara %")) >= 2)
        self.database.rows(f"ALTER ROLE site CONNECTION LIMIT {connections + 2}")

    def counts(self):
        return set(self.database.rows("SELECT state, failures, interrupted FROM dhara_task"))

    def add(self, name, *args, **columns):
        return self.database.add(name, *args, function=f"tests.app.unhealthy.{name}", **columns)

    def after_run(self, task):
        """Wait until a run has been counted. Return the task's state, failures and interruptions."""
        statement = """SELECT state, failures, interrupted FROM dhara_task
                       WHERE id = %s AND attempted_at IS NOT NULL AND state <> 'RUNNING'"""
        return until(lambda: self.database.rows(statement, task))[0]

    def completes(self):
        until(lambda: self.database.states() == {"COMPLETED"})


@pytest.fixture
def site(server, tmp_path):
    rows = server.database.rows
    rules, rule = Path(server.database.value("SHOW hba_file")), "local all site scram-sha-256\n"
    if rule not in rules.read_text():
        rules.write_text(rule + rules.read_text())
        rows("SELECT pg_reload_conf()")
    rows("TRUNCATE dhara_alert_state, dhara_alert")  # an incident of an earlier test would not be announced again
    rows("DROP ROLE IF EXISTS site")
    rows("CREATE ROLE site LOGIN PASSWORD 'old' IN ROLE pg_read_all_data, pg_write_all_data")
    url = url_of(server.parameters | {"user": "site:old"})
    site = Site(tmp_path, server.database, DATABASE_URL=url, DHARA_BACKOFF_BASE_SECONDS=0.01)
    yield site
    site.end()


@pytest.mark.quick
@pytest.mark.parametrize("fault", FAULTS)
def test_tasks_keep_their_attempts_until_the_worker_is_healthy_again(site, fault):
    worker = site.start("--concurrency", "2", **PERSISTENT)
    site.damage(fault)
    tasks = [site.add("plain", **LAST_ATTEMPT) for _ in range(30)]
    assert site.after_run(tasks[0]) == ("PENDING", 4, 1)
    worker.says(STOPPED, FAULTS[fault][2])
    until(lambda: site.database.states() == {"PENDING"})
    late = site.add("plain", max_attempts=1, priority=9)
    for_as_long_as(1.2, lambda: site.database.task(late)["lease"] == 0)
    site.repair(fault)
    site.completes()
    assert site.database.effects() == 31
    worker.says(RESUMED)


@pytest.mark.parametrize(("fault", "flags"), [("password", ()), ("read-only", ("--processes", "1"))])
def test_no_kind_of_run_uses_an_attempt(site, fault, flags):
    site.start(*flags, DHARA_REUSE_CONNECTIONS=0)
    for name in ("wrapped", "coroutine", "atomic", "durable"):
        site.damage(fault)
        assert site.after_run(site.add(name, **LAST_ATTEMPT)) == ("PENDING", 4, 1), name
        site.repair(fault)
        site.completes()
        assert site.database.effects(name) == 1
    assert not site.database.effects("undone")


@pytest.mark.parametrize("flags", [(), ("--processes", "1")])
def test_a_task_that_must_not_be_repeated_uses_its_attempt(site, flags):
    worker = site.start(*flags, DHARA_REUSE_CONNECTIONS=0)
    cases = [
        ("plain", {"max_attempts": 1}, ("DEAD", 1, 0)),
        ("plain", {**LAST_ATTEMPT, "interrupted": 19}, ("DEAD", 5, 19)),
        *((name, LAST_ATTEMPT, ("DEAD", 5, 0)) for name in ("fragile", "told", "retrying")),
    ]
    for number, (name, columns, expected) in enumerate(cases, 1):
        site.damage("read-only")
        assert site.after_run(site.add(name, **columns)) == expected, name
        site.repair("read-only")
        until(lambda number=number: worker.log.count(RESUMED) == number)


def test_a_task_pays_for_its_own_errors(site):
    worker = site.start()
    tasks = [site.add("own_fault", **LAST_ATTEMPT) for _ in range(30)]
    assert {site.after_run(task) for task in tasks} == {("DEAD", 5, 0)}
    assert STOPPED not in worker.log


def test_an_unhealthy_worker_says_so(site, server, tmp_path):
    file, port = tmp_path / "heartbeat", free_port()
    site.start("--heartbeat-file", str(file), "--metrics-port", str(port))

    def signs():
        with urlopen(f"http://127.0.0.1:{port}/metrics") as response:
            metric = b"\ndhara_worker_healthy 0" in response.read()
        row = site.database.value("SELECT concurrency = 0 FROM dhara_worker")
        return {metric, row, "unhealthy" in json.loads(file.read_text())}

    site.damage("password")
    site.add("plain")
    until(lambda: signs() == {True})
    health = site.run("dhara_health", "--worker", **server.env)
    assert health.ends() == 1
    assert "the database is unusable" in health.log
    site.repair("password")
    until(lambda: signs() == {False})


@pytest.fixture
def webhook(tmp_path):
    with closing(Webhook()) as webhook:
        options = {"ALERT_WEBHOOK_URL": webhook.url, "ALERT_CHECK_SECONDS": 1, "ALERT_AFTER_SECONDS": 0}
        (tmp_path / "alerting.py").write_text(f"from tests.settings import *\nDHARA = {options}")
        webhook.env = {"DJANGO_SETTINGS_MODULE": "alerting", "PYTHONPATH": f"{tmp_path}:{PROJECT}"}
        yield webhook


@pytest.mark.parametrize("count", [1, 2])
def test_workers_whose_functions_keep_all_connections_leave_one_to_their_alerts(site, webhook, count):
    workers = [site.start("--concurrency", "3", **PERSISTENT, **webhook.env) for _ in range(count)]
    functions = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'site' AND query LIKE '%%app_effect%%'"

    def keep_busy():
        if site.database.value("SELECT count(*) FROM dhara_task WHERE state = 'PENDING'") < 10:
            for _ in range(20):
                site.database.add("nap", "busy", 0.1)

    until(lambda: keep_busy() or site.database.value(functions) == 3 * count)
    site.allow(5 * count - 2)
    until(lambda: keep_busy() or any(AT_LIMIT in worker.log for worker in workers))
    site.database.add("count", "x", state="DEAD", finished_at="now", error_class="builtins.KeyError")
    until(lambda: keep_busy() or "dead" in webhook.kinds("began"))


def test_a_healthy_worker_takes_over_and_sends_an_alert(site, server, webhook):
    worker = site.start()
    site.damage("password")
    site.add("plain")
    worker.says(STOPPED)
    site.start(**webhook.env, **server.env)
    site.completes()
    until(lambda: "unhealthy" in webhook.kinds("began"))


@pytest.mark.parametrize("fault", ["password", "read-only"])
def test_the_only_worker_sends_the_alert_about_itself(site, webhook, fault):
    site.start(**webhook.env)
    site.damage(fault)
    site.add("plain")
    until(lambda: "unhealthy" in webhook.kinds("began"))
    site.repair(fault)
    until(lambda: "unhealthy" in webhook.kinds("ended"))


def with_pool(site, **pool):
    where = {name: site.database.parameters[name] for name in ("host", "port")}
    return json.dumps({"OPTIONS": {**where, "pool": pool, "application_name": "pool"}})


def test_the_alert_does_not_wait_for_djangos_pool(site, webhook):
    pool = with_pool(site, min_size=1, timeout=600)
    worker = site.start(**webhook.env, DHARA_TEST_DB="dhara", DHARA_TEST_DATABASE=pool)
    site.damage("password")
    site.add("connects_directly")
    worker.says(STOPPED)
    site.database.terminate("pool")
    until(lambda: "unhealthy" in webhook.kinds("began"))


def test_connections_that_a_pool_has_opened_while_they_were_read_only_are_replaced(site):
    pool = with_pool(site, min_size=2)
    worker = site.start(DHARA_TEST_DB="dhara", DHARA_TEST_DATABASE=pool)
    site.damage("read-only")
    task = site.add("plain", **LAST_ATTEMPT)
    worker.says(STOPPED)
    until(lambda: len(site.database.sessions("pool")) == 2)
    site.repair("read-only")
    until(lambda: site.database.task(task)["finished_at"])
    assert site.database.states(task) == ["COMPLETED"]


def test_a_worker_that_cannot_log_in_again_exits(site):
    worker = site.start(DHARA_LEASE_SECONDS=2)
    site.damage("password")
    assert site.database.terminate("dhara worker%")
    assert worker.ends() == 1
    assert "only a restart" in worker.log


def test_a_worker_with_an_old_password_exits(site):
    worker = site.start(DHARA_LEASE_SECONDS=2)
    site.damage("password")
    task = site.add("plain", **LAST_ATTEMPT)
    assert worker.ends() == 1
    assert "only a restart" in worker.log
    assert site.after_run(task) == ("PENDING", 4, 1)


GROUPS = ("dhara_worker", "--capacity", "idle:threads=1", "--no-reload")


def start_groups(site, **env):
    command = site.run(*GROUPS, DHARA_LEASE_SECONDS=2, DHARA_TEST_SETTINGS="{}", **env)
    until(lambda: site.database.value("SELECT count(*) FROM dhara_worker") == 2)
    return command


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc")
def test_the_successor_of_a_supervised_worker_reads_a_new_password_from_dotenv(site, server, tmp_path):
    dotenv = tmp_path / ".env"
    dotenv.write_text("PGPASSWORD=old")
    code = f"import environ; environ.Env.read_env({str(dotenv)!r}); from tests.settings import *"
    (tmp_path / "with_dotenv.py").write_text(code)
    url = url_of(server.parameters | {"user": "site"})
    env = {"DJANGO_SETTINGS_MODULE": "with_dotenv", "PYTHONPATH": f"{tmp_path}:{PROJECT}", "DATABASE_URL": url}
    command = start_groups(site, **env)
    site.damage("password")
    dotenv.write_text("PGPASSWORD=new")
    site.add("plain", **LAST_ATTEMPT)
    site.completes()
    assert command.log.count("'default' has exited with code 1") == 1
    assert command.stop() == 0


def test_a_supervisor_with_an_old_password_exits_although_one_group_is_idle(site):
    command = start_groups(site)
    site.damage("password")
    task = site.add("plain", **LAST_ATTEMPT)
    assert command.ends(within=2 * TIMEOUT) == 1
    assert "exits with code 1 (default: is refused by its database)" in command.log
    assert site.after_run(task) == ("PENDING", 4, 1)


def test_a_worker_on_a_full_server_stays_and_tries_its_tasks_again(site):
    worker = site.start(DHARA_LEASE_SECONDS=2)
    site.damage("full")
    task = site.add("plain")
    until(lambda: site.database.task(task)["interrupted"] > 1 or not worker.lives)
    assert worker.stop() == 0


@pytest.mark.parametrize("kind", ["persistent", "reused", "closed", "pool", "children", "coroutines"])
def test_a_worker_at_its_connection_limit_uses_the_connections_that_it_gets(site, tmp_path, kind):
    env = {
        "reused": {"DHARA_REUSE_CONNECTIONS": 1},
        "closed": {"DHARA_REUSE_CONNECTIONS": 0},
        "pool": {**PERSISTENT, "DHARA_TEST_DATABASE": with_pool(site, min_size=1, max_size=4, timeout=5)},
    }.get(kind, PERSISTENT)
    worker = site.start("--processes" if kind == "children" else "--concurrency", "4", DHARA_ASYNC_CONCURRENCY=4, **env)
    site.allow(2)
    name = "holding_coroutine" if kind == "coroutines" else "holding"
    for _ in range(6):
        site.add(name, str(tmp_path / "go"), interrupted=19, **LAST_ATTEMPT)
    worker.says(AT_LIMIT)
    until(lambda: site.database.value("SELECT count(*) FROM dhara_task WHERE state = 'PENDING'") >= 4)
    if kind != "pool":  # a pool may take longer than its timeout to try again
        site.repair("full")
        until(lambda: site.database.effects() == 4)
    (tmp_path / "go").touch()
    site.completes()
    assert (site.counts(), site.database.effects()) == ({("COMPLETED", 4, 19)}, 6)
    assert (worker.log.count(AT_LIMIT), STOPPED in worker.log) == (1, False)
    assert worker.stop() == 0


@pytest.mark.parametrize("flag", ["--concurrency", "--processes"])
def test_idle_slots_give_up_their_connections_at_the_limit(site, flag):
    worker = site.start(flag, "3", **PERSISTENT)
    site.allow(1)

    def run_task():
        site.add("plain", **LAST_ATTEMPT)
        site.completes()
        return AT_LIMIT in worker.log

    until(run_task)
    for _ in range(3):
        run_task()
    assert worker.stop() == 0


@pytest.mark.quick
def test_a_task_that_must_not_be_repeated_fails_at_the_limit_and_the_next_one_waits(site, tmp_path):
    site.start(**PERSISTENT)
    site.allow(1)
    holder = site.add("holding", str(tmp_path / "go"))
    until(site.database.effects)
    assert site.after_run(site.add("plain", max_attempts=1)) == ("DEAD", 1, 0)
    late = site.add("plain", max_attempts=1)
    for_as_long_as(1.2, lambda: site.database.task(late)["lease"] == 0)
    (tmp_path / "go").touch()
    until(lambda: site.database.states(holder, late) == ["COMPLETED"] * 2)


@pytest.mark.parametrize("ending", ["burst", "drain"])
def test_a_worker_that_ends_leaves_the_task_its_attempt(site, tmp_path, ending):
    task = site.add("gated", str(tmp_path / "go"), **LAST_ATTEMPT)
    worker = site.start("--burst")
    worker.says("at the gate")
    site.damage("read-only")
    if ending == "drain":
        worker.signal(signal.SIGTERM)
        until(lambda: site.database.value("SELECT draining_at FROM dhara_worker"))
    (tmp_path / "go").touch()
    assert worker.ends() == (ending == "burst")
    assert site.after_run(task) == ("PENDING", 4, 1)


def test_an_outage_uses_no_attempt(site, server, tmp_path):
    worker = site.start()
    task = site.add("gated", str(tmp_path / "go"), **LAST_ATTEMPT)
    worker.says("at the gate")
    server.stop()
    (tmp_path / "go").touch()
    worker.says(STOPPED)
    server.start()
    site.database = server.connect()
    site.completes()
    assert site.after_run(task) == ("COMPLETED", 4, 1)


def test_besides_the_queues_database_only_the_default_one_stops_a_worker(site, server):
    env = {"DJANGO_SETTINGS_MODULE": "tests.app.with_roles", "DHARA_TEST_QUEUE_USER": server.parameters["user"]}
    worker = site.start("--skip-checks", **env)
    site.damage("read-only")
    assert site.after_run(site.add("plain", "other", **LAST_ATTEMPT)) == ("DEAD", 5, 0)
    assert STOPPED not in worker.log
    assert site.after_run(site.add("plain", **LAST_ATTEMPT)) == ("PENDING", 4, 1)
    worker.says("cannot use the database default")
