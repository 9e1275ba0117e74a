"""The fixtures that all tests share."""

import gc
import os
import sys
from contextlib import contextmanager

import pytest
from django.apps import apps
from django.db import connection, connections, transaction
from django.db.backends.signals import connection_created
from django.test import TransactionTestCase
from hypothesis import register_random
from hypothesis import settings as hypothesis_settings

from django_dhara import probes
from django_dhara.database import failover, notify, sql
from django_dhara.durations import jitter
from django_dhara.limits import rate_tokens
from django_dhara.models import Task
from django_dhara.run.connections import isolation
from django_dhara.stats import survey
from django_dhara.tasks import registry
from django_dhara.telemetry import log_events, log_receivers

pytest.register_assert_rewrite("tests.support", "tests.agreement.cases")
pytest_plugins = ["tests.support.diagnosis", "tests.support.skips", "tests.support.tiers"]

from tests.support import processes  # noqa: E402
from tests.support.effort import examples  # noqa: E402
from tests.support.frozen_clock import FrozenClock  # noqa: E402
from tests.support.sessions import Caller, Session  # noqa: E402

# With these defaults, every Hypothesis test is seeded and has no deadline, so a busy machine cannot make it fail.
hypothesis_settings.register_profile("dhara", examples(100))
hypothesis_settings.load_profile("dhara")
register_random(jitter)

# Container images often forbid bytecode files. Each of the hundreds of processes would then compile the package again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

#: Measuring coverage makes a process start more slowly. These tests start many, which add little coverage.
UNMEASURED_PROCESSES = ("tests/contrib/", "tests/localdb/", "tests/moving/", "tests/repository/", "tests/upgrades/")


def pytest_collection():
    """Pause the garbage collector, because collecting tests creates millions of objects and hardly any garbage."""
    gc.disable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Have each pytest-xdist process start with a different folder, so that they share the work of compiling."""
    report = yield
    is_sorted_later = collector.config.getoption("randomly_reorganize", False)  # all must agree on the final order
    if collector.nodeid == "tests" and is_sorted_later and (worker := getattr(collector.config, "workerinput", None)):
        start = len(report.result) * int(worker["workerid"].removeprefix("gw")) // worker["workercount"]
        report.result = report.result[start:] + report.result[:start]
    return report


def pytest_collection_finish():
    """The objects that exist now are never freed, so the garbage collector can skip them."""
    gc.freeze()
    gc.enable()
    gc.set_threshold(20_000)


def pytest_xdist_auto_num_workers(config):
    """Use two processes per core, because most tests spend their time waiting. Named files run in this process."""
    return 0 if any("::" in word or word.endswith(".py") for word in config.args) else 2 * (os.cpu_count() or 1)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    """Escape output that is not valid UTF-8, because pytest-xdist cannot send it between processes."""
    report = yield
    report.sections = [(name, text.encode(errors="backslashreplace").decode()) for name, text in report.sections]
    return report


@pytest.fixture(scope="session", autouse=True)
def _tasks_are_known():
    """Import the task modules now, before any test overrides the settings."""
    registry.discover()


@pytest.fixture(autouse=True)
def _nothing_is_remembered(monkeypatch):
    """Reset the log throttles and the caches, so that one test cannot affect the next."""
    monkeypatch.setattr(log_events, "_throttle", log_events.LogThrottle())
    monkeypatch.setattr(log_receivers, "_logs_every_failure", False)
    monkeypatch.setattr(survey, "MIN_DEAD_ROWS", 10**12)  # an earlier test's dead rows would add queries
    caches = notify._last_sent_at, rate_tokens._declared_at, failover.primaries, failover._ranks
    for cache in *caches, probes._cache._results, probes._cache_without_shards._results:
        cache.clear()


@pytest.fixture(autouse=True)
def _only_some_tests_collect(request, monkeypatch):
    """A worker in this process would poll for the `Collect` of any test module that pytest has imported."""
    if request.path.parent.name != "collected":
        monkeypatch.setattr(registry, "collects", lambda backend: False)


@pytest.fixture(autouse=True)
def _no_worker_watches_queries():
    """If a test has run a worker in this process, remove the hooks that the worker has added to the connections."""
    yield
    if connection_created.disconnect(dispatch_uid="django_dhara.run.connections.isolation"):
        isolation._watching = False
        vars(connections).pop("create_connection", None)
        for each in connections.all(initialized_only=True):
            each.execute_wrappers.clear()


@pytest.fixture(autouse=True)
def _some_processes_are_not_measured(request, monkeypatch):
    if request.node.nodeid.startswith(UNMEASURED_PROCESSES):
        monkeypatch.delenv("COVERAGE_PROCESS_START", raising=False)
        monkeypatch.delenv("COVERAGE_PROCESS_CONFIG", raising=False)


@pytest.fixture(autouse=True)
def lease_seconds(request, monkeypatch):
    """The lease of the test's workers, which the marker `lease` changes."""
    if marker := request.node.get_closest_marker("lease"):
        values = [*marker.args, *marker.kwargs.values()]
        assert len(values) == 1, "The marker needs the seconds, as in `@pytest.mark.lease(2)`."
        monkeypatch.setitem(processes.DEFAULTS, "DHARA_LEASE_SECONDS", *values)
    return processes.DEFAULTS["DHARA_LEASE_SECONDS"]


@pytest.fixture
def execute(transactional_db):
    """A function that runs each statement in its own transaction, as a worker's session does."""
    return sql.on("default")


@pytest.fixture
def other_session(transactional_db):
    """A second real session on the test database."""
    connection = connections.create_connection("default")
    yield connection
    connection.close()


@pytest.fixture
def a_role_that_sees_only_itself(db):
    """A context manager that switches to a role that can read our tables, but cannot see other roles' sessions."""

    @contextmanager
    def block():
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("CREATE ROLE dhara_blinkered")
            cursor.execute("GRANT SELECT ON ALL TABLES IN SCHEMA public TO dhara_blinkered")
            cursor.execute("SET LOCAL ROLE dhara_blinkered")
            yield
            transaction.set_rollback(True)

    return block


USED_TABLES = """
SELECT string_agg(quote_ident(relname), ', ') FROM pg_class
WHERE oid = ANY (ARRAY(SELECT to_regclass(unnest(%s::text[])))) AND (pg_relation_size(oid) > 0 OR reltuples >= 0)
"""


@pytest.fixture(scope="session", autouse=True)
def _only_used_tables_are_emptied():
    """After a test that commits, truncate only the tables it used. Django would also recreate all permissions."""
    names = {model._meta.db_table for model in apps.get_models()} - {"auth_permission", "django_content_type"}

    def empty():
        if connection.connection and not connection.is_usable():  # some tests end all sessions of the database
            connection.close()
        with connection.cursor() as cursor:
            [used] = cursor.execute(USED_TABLES, [list(names)]).fetchone()
            if used:
                cursor.execute(f"TRUNCATE {used} CASCADE")
                # TRUNCATE keeps the statistics of the columns, which would change the plans of later tests.
                cursor.execute("DELETE FROM pg_statistic WHERE starelid = ANY (%s::regclass[])", [used.split(", ")])

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TransactionTestCase, "_fixture_teardown", staticmethod(empty))
        yield


@pytest.fixture
def commits(transactional_db):
    """Let the test's transactions really commit."""


@pytest.fixture
def frozen_clock(db):
    """Stop the clocks of the test database and of this process (see frozen_clock.py). Not for tests with workers.

    Request it before any fixture that creates rows.
    """
    assert not Task.objects.exists(), "Request `frozen_clock` before the fixtures that create rows."

    def execute(statement):
        with connection.cursor() as cursor:
            cursor.execute(statement)

    is_rolled_back = connection.in_atomic_block
    with FrozenClock(execute).installed() as clock:
        yield clock
    if not is_rolled_back:
        clock.thaw_database()


@pytest.fixture
def sessions(commits):
    """A factory for database sessions (see sessions.py). They are closed before the tables are emptied."""
    made = []

    def make(count):
        made.extend(Session() for _ in range(count))
        return made[-count:]

    yield make
    for session in made:
        session.cancel()
    for session in made:
        session.close()


@pytest.fixture
def callers(commits):
    """A factory for threads that have their own Django connections (see sessions.py)."""
    made = []

    def make(count, alias="default"):
        made.extend(Caller(alias) for _ in range(count))
        return made[-count:]

    yield make
    for caller in made:
        caller.close()


@pytest.fixture
def database(commits):
    """A factory for additional aliases of the test database, each with its own OPTIONS."""
    made = []

    def make(alias, **options):
        default = connections.databases["default"]
        connections.databases[alias] = {**default, "OPTIONS": {**default["OPTIONS"], **options}}
        made.append(alias)
        connections[alias].connect()  # Django's test case blocks only connections that are not open yet
        return connections[alias]

    yield make
    for alias in made:
        connections[alias].close()
        del connections[alias], connections.databases[alias]
