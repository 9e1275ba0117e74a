"""A web process imports little at its start, and can import the rest from several threads at once."""

import ast
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from tests.support.new_site import run_after_start

pytestmark = [pytest.mark.thorough, pytest.mark.versions]

PACKAGE = Path(__file__).resolve().parents[2] / "django_dhara"
#: The modules that a site with the admin and one task imports, by package. Add one only if every site needs it.
AT_START = {
    "": "apps backend compat durations errors humanize lazy locales results signals states",
    "admin": "entries registration",
    "checks": "",
    "conf": "cores default_backend options problems project routes shards values",
    "database": "atomic_guard blocking connection_state direct notify ownership prepared sql "
    "setup_errors transactions views",
    "encoding": "annotations calls classes hints ids jsonb notes ordered payload records restore snapshots "
    "stored_options tracebacks typed",
    "mail": "checks options",
    "models": "alerts bounds collected events flows limits logs records retention schedules statistics steps tasks "
    "unique workers",
    "tasks": "after arguments backends backoff celery_checks celery_hints definition discovery flow hooks "
    "options parameters registry results scopes shards static_types",
    "telemetry": "counters floods log_events log_lines log_receivers optimizations task_warnings tracing",
}
#: Packages that import their own modules, although they are not loaded at the start. Only one thread imports them.
SINGLE_THREADED = ("contrib.", "doctor", "management.", "testing")


def modules_after(code):
    names = run_after_start(f"{code}\nprint(*sys.modules)").split()
    return {name.partition(".")[2] for name in names if name.partition(".")[0] == "django_dhara"}


def packages():
    return {".".join(path.relative_to(PACKAGE).parts[:-1]): path for path in PACKAGE.rglob("__init__.py")}


def test_a_site_imports_only_these_modules_at_its_start():
    expected = {f"{package}.{name}".lstrip(".") for package, names in AT_START.items() for name in names.split()}
    assert modules_after("") == expected | AT_START.keys()


def test_system_checks_templates_and_enqueueing_need_no_pages_worker_or_statistics():
    code = """
from django.core.checks import run_checks
from django.template import engines
assert run_checks() == [] and engines.all()
import django_dhara.enqueue.plain
"""
    modules = modules_after(code)
    assert {name for name in modules if name.startswith("admin.")} == {"admin.entries", "admin.registration"}
    assert modules.isdisjoint({"access", "api", "doctor", "maintenance", "search", "stats", "worker"})


def test_no_package_that_is_imported_late_imports_its_own_modules():
    """Two threads that enter such a package through different modules can get Python's `_DeadlockError`."""
    eager = {
        package
        for package, path in packages().items()
        for node in ast.parse(path.read_text(encoding="utf-8")).body
        if isinstance(node, ast.ImportFrom) and f"{node.module}.".startswith(f"django_dhara.{package}.")
    }
    late = {package for package in eager if not package.startswith(SINGLE_THREADED)}
    assert late == {"admin", "conf", "models", "tasks"}


@pytest.mark.parametrize(
    "package", [name for name, path in packages().items() if "django_dhara.lazy" in path.read_text()]
)
def test_a_package_gives_the_names_that_type_checkers_see(package):
    module = import_module(f"django_dhara.{package}".rstrip("."))
    blocks = [node for node in ast.parse(packages()[package].read_text()).body if isinstance(node, ast.If)]
    for statement in blocks[0].body:
        for alias in statement.names:
            assert module.__getattr__(alias.name) is getattr(import_module(statement.module), alias.name)
    assert all(hasattr(module, name) for name in module.__all__)
    assert not hasattr(module, "no_such_name")


def test_importing_a_module_does_not_hide_the_function_of_the_same_name():
    modules_after("import django_dhara.lifecycle.claim; assert callable(django_dhara.lifecycle.claim)")


def test_a_name_can_be_mocked_before_its_first_use():
    code = """
from unittest import mock
from django_dhara import limits, schedules
with mock.patch("django_dhara.limits.operations.pause"):
    limits.pause
assert not isinstance(limits.pause, mock.Mock) and mock.create_autospec(schedules).pause
"""
    run_after_start(code)


def test_the_urls_of_the_api_load_its_endpoints_on_first_use():
    """`check` and `reverse()` read all patterns, and each child process of a worker imports the URLconf."""
    code = "from django.urls import get_resolver as get; r = get('django_dhara.api.urls'); r.check(); r.reverse('docs')"
    assert {name for name in modules_after(code) if name.startswith("api.")} == {"api.urls"}


def test_a_settings_module_can_import_the_options_of_a_task(tmp_path):
    """`DHARA_EMAIL` takes them. If an import read a setting, Django would load the half-finished settings module."""
    (tmp_path / "early_settings.py").write_text("""
from django.conf import settings
from django_dhara import Limit, Rate
from django_dhara.retry import exponential
options = exponential(), Limit(1), Rate(1)
assert not settings.configured
""")
    code = f"""
import os, sys
sys.path.insert(0, {str(tmp_path)!r})
os.environ["DJANGO_SETTINGS_MODULE"] = "early_settings"
import early_settings
"""
    subprocess.run([sys.executable, "-c", code], cwd=PACKAGE.parent, check=True)
