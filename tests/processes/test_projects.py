"""Workers and results in projects with settings and libraries that are common, but not the default."""

from random import Random

import pytest

from tests.support.polling import until
from tests.support.processes import PROJECT

pytestmark = pytest.mark.thorough

VIEWS = """
from django_dhara import task
urlpatterns = []
@task
def plain(): ...
@task(name="named")
def named(): ...
"""
SITE_MODULE = """
import sys
from django.template import Library
urlpatterns, register = [], Library()
class Middleware: ...
print("child" if "-c" in sys.orig_argv else "worker", "imports", __name__, flush=True)
"""
SPAWN = {"DHARA_START_METHOD": "spawn"}
SITE_SETTINGS = """
ROOT_URLCONF = "own_urls"
INSTALLED_APPS = [*INSTALLED_APPS, "own_app"]
MIDDLEWARE = ["only_on_the_site.Middleware", "own_middleware.Middleware", *MIDDLEWARE]
TEMPLATES[0]["OPTIONS"] |= {"libraries": {"own": "own_library"}, "builtins": ["own_builtins"]}
"""
SEEDED = """
import random, time
from {} as task
random.seed(42)
@task
def draw():
    return random.random()
@task
def draw_slowly():
    random.seed(7)
    # The pauses give the worker time to poll, which draws a random delay.
    return [time.sleep(0.3) or random.random() for _ in range(4)]
"""
#: By default, cachalot ignores the database of the tests, because it does not know its engine.
CACHALOT = "INSTALLED_APPS = ['cachalot', *INSTALLED_APPS]\nCACHALOT_DATABASES = ['default']"
CACHED_INSTANCE = """
from django.db import connection
from django_dhara.encoding.calls import encode_return_value, stored_result_of
from tests.app.models import Parcel
from tests.app.typed import echo
parcel = Parcel.objects.create(owner="old")
stored = stored_result_of(encode_return_value(echo, parcel, max_bytes=1000))
cached = lambda rows=Parcel._base_manager.filter(pk__in=[parcel.pk]): list(rows.all())[0].owner
change = lambda owner: connection.connection.execute("UPDATE app_parcel SET owner = %s", [owner])
cached(), change("new")
print(f"cached: {cached()}, loaded: {stored.restore(echo).owner}")
cached(), change("newer")
print(f"still caching: {cached() != 'newer'}")
"""
CACHED_RESULT = """
from tests.app.tasks import add
result = add.enqueue(1, 2)
result.refresh()
print("state:", result.state, flush=True)
print("value:", result.wait(60))
"""


@pytest.fixture
def project(tmp_path):
    """Returns the environment for a project with these further settings."""

    def project(settings):
        (tmp_path / "own_settings.py").write_text(f"from tests.settings import *\n{settings}")
        return {"DJANGO_SETTINGS_MODULE": "own_settings", "PYTHONPATH": f"{tmp_path}:{PROJECT}"}

    return project


@pytest.mark.parametrize("function", ["own_views.plain", "named"])
def test_a_child_process_finds_a_task_in_a_module_of_views(crew, database, project, tmp_path, function):
    (tmp_path / "own_views.py").write_text(VIEWS)
    task = database.add("", function=function)
    crew.start("--processes", "1", **project("ROOT_URLCONF = 'own_views'\nSILENCED_SYSTEM_CHECKS = ['dhara.E035']"))
    until(lambda: database.states(task) == ["COMPLETED"])
    assert database.task(task)["lease"] == 1


def test_a_child_process_imports_what_the_system_checks_have_imported(crew, project, tmp_path):
    """These modules may connect signal receivers, which a task must find in a child as it does on a thread."""
    (tmp_path / "own_app/templatetags").mkdir(parents=True)
    (tmp_path / "own_app/templatetags/__init__.py").touch()
    names = "own_urls", "own_middleware", "own_library", "own_builtins", "own_app.templatetags.menu"
    for name in names:
        (tmp_path / f"{name.replace('.', '/')}.py").write_text(SITE_MODULE)
    worker = crew.start("--processes", "1", **project(SITE_SETTINGS), **SPAWN)
    for name in names:
        worker.says(f"worker imports {name}")
        worker.says(f"child imports {name}")


@pytest.mark.parametrize(
    ("decorator", "flag"),
    [
        ("django_dhara import task", "--processes=1"),
        ("django_dhara.contrib.celery import shared_task", "--concurrency=1"),
    ],
)
def test_a_seed_that_a_module_sets_does_not_reach_the_tasks(crew, database, project, tmp_path, decorator, flag):
    (tmp_path / "seeded.py").write_text(SEEDED.format(decorator))
    task = database.add("", function="seeded.draw")
    crew.start(flag, **project("DHARA = {'TASK_MODULES': ['seeded']}"))
    until(lambda: database.states(task) == ["COMPLETED"])
    assert 0 < database.task(task)["result"] != Random(42).random()


def test_a_worker_does_not_disturb_a_task_that_sets_a_seed(crew, database, project, tmp_path):
    (tmp_path / "seeded.py").write_text(SEEDED.format("django_dhara import task"))
    task, expected = database.add("", function="seeded.draw_slowly"), Random(7)
    crew.start("--concurrency=2", **project(""))
    until(lambda: database.states(task) == ["COMPLETED"])
    assert database.task(task)["result"] == [expected.random() for _ in range(4)]


def test_the_settings_of_a_child_process_see_the_command_line_of_its_worker(crew, project):
    settings = "import sys\nprint('child' if '-c' in sys.orig_argv else 'worker', sys.argv[1:], flush=True)"
    crew.start("--processes", "1", **project(settings), **SPAWN).says("child ['dhara_worker', '--processes', '1']")


def test_a_child_that_cannot_load_the_apps_exits_even_under_auto_reload(crew, project):
    settings = "import sys\nINSTALLED_APPS += ['missing_in_children'] * ('-c' in sys.orig_argv)"
    worker = crew.start("--processes", "1", "--reload", **project(settings), **SPAWN)
    worker.says("child processes failed to start: exit code 1")


def test_cacheops_is_told_not_to_cache_tasks(crew, project, tmp_path):
    (tmp_path / "cacheops.py").touch()  # the real one needs Redis
    settings = "INSTALLED_APPS = ['cacheops', *INSTALLED_APPS]\nCACHEOPS = {'*.*': {'ops': 'all'}}"
    shell = crew.run("shell", "-c", "from django.conf import settings; print(settings.CACHEOPS)", **project(settings))
    shell.says("{'*.*': {'ops': 'all'}, 'dhara.*': None}")


def test_a_worker_logs_although_existing_loggers_are_disabled(crew, database, project):
    database.add("fail", max_attempts=1)
    settings = "import django_dhara.telemetry.log_lines\nLOGGING['disable_existing_loggers'] = True"
    crew.start(**project(settings)).says("django_dhara.worker", "the reason")


def test_cachalot_does_not_hide_a_change_to_an_instance(crew, project):
    settings = project(CACHALOT)
    crew.run("shell", "-c", CACHED_INSTANCE, **settings).says("cached: old, loaded: new", "still caching: True")


def test_cachalot_does_not_cache_tasks(crew, project):
    caller = crew.run("shell", "-c", CACHED_RESULT, **project(CACHALOT))
    caller.says("state: PENDING")
    crew.start()
    assert caller.ends() == 0
    assert "value: 3" in caller.log
