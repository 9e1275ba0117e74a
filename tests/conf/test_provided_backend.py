"""With only the app in INSTALLED_APPS, Dhara is the backend. The tests start small projects in new processes."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.polling import TIMEOUT

pytestmark = [pytest.mark.thorough, pytest.mark.versions]

SETTINGS = """
SECRET_KEY = "x"
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "nowhere"}}
INSTALLED_APPS = ["shop", "django_dhara"]
"""
TASKS = "from django_dhara import task\n\n@task(queue_name={queue!r})\ndef ship(): ...\n"
PRINT_BACKEND = "django.setup(); from shop.tasks import ship; print(type(ship.get_backend()).__name__)"
OWN = '{"default": {"BACKEND": "django_dhara.testing.InlineBackend", "QUEUES": []}}'


@pytest.fixture
def project(tmp_path):
    """Return a function that runs Python with these arguments in a project, and returns the completed process."""
    (tmp_path / "shop").mkdir()

    def run(*words, settings=SETTINGS, queue="any name", imported_by="models"):
        (tmp_path / "project.py").write_text(settings)
        (tmp_path / "shop/__init__.py").touch()
        (tmp_path / "shop/tasks.py").write_text(TASKS.format(queue=queue))
        (tmp_path / f"shop/{imported_by}.py").write_text("from shop import tasks")
        environ = {name: value for name, value in os.environ.items() if not name.startswith(("DHARA_", "DJANGO_"))}
        environ["PYTHONPATH"] = os.pathsep.join([str(tmp_path), str(Path(__file__).parents[2])])
        environ["DJANGO_SETTINGS_MODULE"] = "project"
        return subprocess.run([sys.executable, *words], env=environ, capture_output=True, text=True, timeout=TIMEOUT)

    return run


def backend_of(project, before="", **options):
    done = project("-c", f"import django; from django.conf import settings; {before}{PRINT_BACKEND}", **options)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.quick
def test_the_app_provides_its_backend_with_any_queue(project):
    assert backend_of(project) == "DharaBackend"


def test_the_checks_are_silent(project):
    done = project("-m", "django", "check")
    assert (done.returncode, done.stderr, "no issues (0 silenced)" in done.stdout) == (0, "", True)


def test_a_task_that_an_earlier_app_has_defined_gets_the_backend_too(project):
    assert backend_of(project, imported_by="__init__") == "DharaBackend"


def test_a_copy_of_djangos_defaults_is_not_the_projects_own_setting(project):
    assert backend_of(project, settings=f"from django.conf.global_settings import *\n{SETTINGS}") == "DharaBackend"


def test_the_projects_own_setting_wins(project):
    assert backend_of(project, settings=f"{SETTINGS}TASKS = {OWN}") == "InlineBackend"
    assert backend_of(project, before=f"settings.TASKS = {OWN}; ") == "InlineBackend"


def test_the_project_may_choose_djangos_default(project):
    choose = (
        "import django\npackage = 'django.tasks' if django.VERSION >= (6, 0) else 'django_tasks'\n"
        "TASKS = {'default': {'BACKEND': f'{package}.backends.immediate.ImmediateBackend'}}"
    )
    assert backend_of(project, settings=SETTINGS + choose, queue="default") == "ImmediateBackend"


def test_on_sqlite_the_error_names_both_remedies_and_the_second_one_works(project):
    sqlite = SETTINGS.replace("postgresql", "sqlite3").replace("nowhere", ":memory:")
    error = project("-m", "django", "check", settings=sqlite).stderr
    assert ("dhara.E008" in error, "['ENGINE'] to 'django.db.backends.postgresql'" in error) == (True, True)
    option = '\nTASKS["default"]["OPTIONS"] |= {"MAX_ATTEMPTS": 3}'
    remedy = error[error.index("TASKS = ") : error.index("}}}") + 3]
    assert project("-m", "django", "check", "--fail-level=WARNING", settings=sqlite + remedy + option).returncode == 0
