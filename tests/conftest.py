"""The fixtures that all tests share, and the rules that divide the tests into quick and thorough ones."""

import gc
import os
import sys
from collections import defaultdict
from contextlib import contextmanager
from zlib import crc32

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
from django_dhara.run import isolation
from django_dhara.tasks import registry
from django_dhara.telemetry import log_lines, log_receivers

pytest.register_assert_rewrite("tests.support", "tests.defaults.rows")
pytest_plugins = ["tests.support.outcomes", "tests.support.rotation", "tests.support.second_tries"]

from tests.support.effort import examples  # noqa: E402
from tests.support.sessions import Caller, Session  # noqa: E402

# With these defaults, every Hypothesis test is seeded and has no deadline, so a busy machine cannot make it fail.
hypothesis_settings.register_profile("dhara", examples(100))
hypothesis_settings.load_profile("dhara")
register_random(jitter)

# Container images often forbid bytecode files. Each of the hundreds of processes would then compile the package again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

#: Fixtures that start workers, commands or servers. Tests that use one are marked `thorough`.
STARTERS = {"crew", "server_crew", "own_cluster", "pair", "garden", "both", "lab", "citus", "three_servers"}
#: These files would make `pytest` exceed five minutes. They run in CI, and when you name them or their folder.
LONG_FILES = (
    "tests/admin/test_admin.py",
    "tests/admin/test_correct.py",
    "tests/admin/test_dead_letters.py",
    "tests/admin/test_events.py",
    "tests/admin/test_fleet.py",
    "tests/admin/test_limits.py",
    "tests/admin/test_overview.py",
    "tests/admin/test_run_by_hand.py",
    "tests/admin/test_schedules.py",
    "tests/admin/test_shards.py",
    "tests/admin/test_steps.py",
    "tests/admin/test_task_list.py",
    "tests/admin/test_task_page.py",
    "tests/api/test_access.py",
    "tests/api/test_fuzz.py",
    "tests/api/test_input.py",
    "tests/api/test_secrets.py",
    "tests/checks/test_checks.py",
    "tests/contrib/celery/test_links.py",
    "tests/contrib/celery/test_order.py",
    "tests/doctor/test_fleet.py",
    "tests/doctor/test_schema.py",
    "tests/doctor/test_server.py",
    "tests/doctor/test_upkeep.py",
    "tests/flows/test_needed.py",
    "tests/flows/test_parts.py",
    "tests/lifecycle/test_interleavings.py",
    "tests/localdb/test_crashes.py",
    "tests/localdb/test_surroundings.py",
    "tests/logs/test_secrets.py",
    "tests/management/test_commands_fuzz.py",
    "tests/operate/test_bulk.py",
    "tests/operate/test_correct.py",
    "tests/operate/test_tasks.py",
    "tests/progress/test_progress.py",
    "tests/repository/test_benchmarks.py",
    "tests/repository/test_demo.py",
    "tests/run/test_checkpoints.py",
    "tests/schedules/test_model.py",
    "tests/stats/test_stats.py",
    "tests/steps/test_paths.py",
    "tests/steps/test_programs.py",
    "tests/testing/test_durable.py",
    "tests/testing/test_simulate.py",
    "tests/testing/test_testing.py",
    "tests/upgrades/test_interrupted.py",
    "tests/worker/test_suspects.py",
)
#: The quick tests cover the core of the queue. Like the long files, these folders run in CI and when you name them.
#: Being listed here does not make a test rotate.
OUTER_FOLDERS = (
    "tests/admin/",
    "tests/alerts/",
    "tests/api/",
    "tests/contrib/",
    "tests/doctor/",
    "tests/localdb/",
    "tests/logs/",
    "tests/mail/",
    "tests/metrics/",
    "tests/moving/",
    "tests/repository/",
    "tests/search/",
    "tests/stats/",
    "tests/upgrades/",
)
#: The thorough tests of these files are slow, and rarely affected by a change elsewhere. CI runs a sixth of them.
ROTATING_FILES = (
    "tests/admin/test_admin.py",
    "tests/admin/test_correct.py",
    "tests/admin/test_dead_letters.py",
    "tests/admin/test_fleet.py",
    "tests/admin/test_overview.py",
    "tests/admin/test_run_by_hand.py",
    "tests/admin/test_schedules.py",
    "tests/admin/test_shards.py",
    "tests/admin/test_steps.py",
    "tests/admin/test_task_list.py",
    "tests/admin/test_task_page.py",
    "tests/api/test_fuzz.py",
    "tests/api/test_input.py",
    "tests/api/test_schemathesis.py",
    "tests/checks/test_checks.py",
    "tests/contrib/celery/test_links.py",
    "tests/doctor/",
    "tests/encoding/test_deferred_annotations.py",
    "tests/flows/test_cost.py",
    "tests/lifecycle/test_plans.py",
    "tests/lifecycle/test_scale.py",
    "tests/localdb/",
    "tests/management/test_commands_fuzz.py",
    "tests/metrics/test_metrics.py",
    "tests/operate/test_correct.py",
    "tests/operate/test_tasks.py",
    "tests/processes/test_awkward_values.py",
    "tests/processes/test_clocks.py",
    "tests/processes/test_commands.py",
    "tests/processes/test_commands_outage.py",
    "tests/processes/test_deploy.py",
    "tests/processes/test_django.py",
    "tests/processes/test_metrics.py",
    "tests/processes/test_pooler.py",
    "tests/processes/test_postgresql.py",
    "tests/processes/test_projects.py",
    "tests/processes/test_shards.py",
    "tests/processes/test_side_by_side.py",
    "tests/processes/test_tracing.py",
    "tests/repository/test_benchmarks.py",
    "tests/repository/test_demo.py",
    "tests/repository/test_second_tries.py",
    "tests/search/test_plans.py",
    "tests/search/test_search.py",
    "tests/stats/test_stats.py",
    "tests/testing/test_durable.py",
    "tests/testing/test_testing.py",
    "tests/upgrades/test_corrections.py",
    "tests/upgrades/test_held.py",
    "tests/upgrades/test_history.py",
    "tests/upgrades/test_interrupted.py",
    "tests/upgrades/test_lock.py",
    "tests/upgrades/test_steps.py",
    "tests/upgrades/test_waiting.py",
)
#: Measuring coverage makes a process start more slowly. These tests start many, which add little coverage.
UNMEASURED_PROCESSES = ("tests/contrib/", "tests/localdb/", "tests/moving/", "tests/repository/", "tests/upgrades/")
#: Saving the measurements of three processes can take longer than this test waits for their exit.
UNMEASURED_PROCESSES += ("tests/processes/test_children_faults.py::test_an_idle_worker_with_children_stops_at_once",)
#: Measuring adds about a second to the start of each child. These tests wait for one child after another.
UNMEASURED_PROCESSES += (
    "tests/processes/test_children.py::test_a_hung_function_is_killed_at_its_timeout_and_frees_its_slot",
    "tests/processes/test_children.py::test_the_worker_exits_with_a_reason_if_children_cannot_start",
)
#: When it runs the whole suite, `pytest` runs this many cases of each parametrized test. CI runs the others.
QUICK_CASES = 5


def pytest_collection():
    """Pause the garbage collector, because collecting tests creates millions of objects and hardly any garbage."""
    gc.disable()


def pytest_ignore_collect(collection_path, config):
    """Do not import the long files for a run that would leave out all their tests."""
    name = collection_path.relative_to(config.rootpath).as_posix()
    is_quick = _is_whole_suite(config) and config.option.markexpr.startswith("(promise or not thorough) and not slow")
    is_outer = f"{name}/" in OUTER_FOLDERS and name != "tests/upgrades"  # that folder has tests marked `promise`
    return (is_quick and (is_outer or name in (*LONG_FILES, "tests/browser"))) or None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Have each pytest-xdist process start with a different folder, so that they share the work of compiling."""
    report = yield
    is_sorted_later = collector.config.getoption("randomly_reorganize", False)  # all must agree on the final order
    if collector.nodeid == "tests" and is_sorted_later and (worker := getattr(collector.config, "workerinput", None)):
        start = len(report.result) * int(worker["workerid"].removeprefix("gw")) // worker["workercount"]
        report.result = report.result[start:] + report.result[:start]
    return report


def _is_whole_suite(config):
    return config.args == config.getini("testpaths") and "fast" not in config.option.markexpr


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """Mark the slower tests as `thorough`, so that only CI runs them. Tests marked `promise` always run."""
    is_whole_suite, cases = _is_whole_suite(config), defaultdict(list)
    for item in items:
        if STARTERS & set(item.fixturenames) or (is_whole_suite and item.nodeid.startswith(LONG_FILES)):
            item.add_marker("thorough")
        elif not item.get_closest_marker("thorough") and not item.get_closest_marker("slow"):
            cases[item.nodeid.partition("[")[0]].append(item)
    for group in cases.values():
        for item in sorted(group, key=lambda case: crc32(case.nodeid.encode()))[QUICK_CASES:]:
            item.add_marker("extra_case")
            if is_whole_suite:
                item.add_marker("thorough")
    _mark_rotating(items)
    _mark_outer(items, is_whole_suite)


def _mark_outer(items, is_whole_suite):
    for item in items:
        if is_whole_suite and item.nodeid.startswith(OUTER_FOLDERS):
            item.add_marker("thorough")


def _mark_rotating(items):
    for item in items:
        is_thorough = item.get_closest_marker("thorough") and not item.get_closest_marker("promise")
        if is_thorough and item.nodeid.startswith(ROTATING_FILES):
            item.add_marker("rotating")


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
    throttle = log_lines.LogThrottle
    monkeypatch.setattr(log_lines, "_throttle", throttle(log_lines.PAUSE_SECONDS, log_lines.MAX_PAUSE_SECONDS))
    for name in "_failure_throttle", "_dead_task_throttle":
        monkeypatch.setattr(log_receivers, name, throttle(*[log_receivers.SAME_FAILURE_SECONDS] * 2))
    caches = notify._last_sent_at, rate_tokens._declared_at, failover.primaries, failover._ranks
    for cache in *caches, probes._cache._results, probes._cache_without_shards._results:
        cache.clear()


@pytest.fixture(autouse=True)
def _no_worker_watches_queries():
    """If a test has run a worker in this process, remove the hooks that the worker has added to the connections."""
    yield
    if connection_created.disconnect(dispatch_uid="django_dhara.run.isolation"):
        isolation._watching = False
        vars(connections).pop("create_connection", None)
        for each in connections.all(initialized_only=True):
            each.execute_wrappers.clear()


@pytest.fixture(autouse=True)
def _some_processes_are_not_measured(request, monkeypatch):
    if request.node.nodeid.startswith(UNMEASURED_PROCESSES):
        monkeypatch.delenv("COVERAGE_PROCESS_START", raising=False)
        monkeypatch.delenv("COVERAGE_PROCESS_CONFIG", raising=False)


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
        with connection.cursor() as cursor:
            [used] = cursor.execute(USED_TABLES, [list(names)]).fetchone()
            if used:
                cursor.execute(f"TRUNCATE {used} CASCADE")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TransactionTestCase, "_fixture_teardown", staticmethod(empty))
        yield


@pytest.fixture
def strict_replays(settings):
    """Set STRICT_REPLAYS. Request this fixture before any that replaces the backend."""
    default = settings.TASKS["default"]
    settings.TASKS = settings.TASKS | {"default": default | {"OPTIONS": default["OPTIONS"] | {"STRICT_REPLAYS": True}}}


@pytest.fixture
def new_defaults(settings):
    """Adopt the newest defaults in this process. A worker needs `DHARA_TEST_DEFAULTS="1.1"`."""
    settings.DHARA = settings.DHARA | {"DEFAULTS": "1.1"}


@pytest.fixture
def commits(transactional_db):
    """Let the test's transactions really commit."""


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
