"""Settings, discovery and system checks."""

import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from django.core.exceptions import ImproperlyConfigured

from django_dhara import Rate
from django_dhara.contrib.celery import Celery, Task, bootsteps, signals, stand_in_for_celery
from django_dhara.contrib.celery._checks import check_celery
from django_dhara.contrib.celery.schedules import crontab, running_entries
from django_dhara.tasks import registry
from django_dhara.testing import run_all

pytestmark = pytest.mark.thorough

EARLY = """
import sys
from django.conf import settings
import django_dhara.contrib.celery as ours
assert "celery" not in sys.modules
ours.stand_in_for_celery()
from celery import Celery, shared_task
from celery.app.task import Task
from celery.schedules import crontab
from celery.utils.log import get_task_logger

shared_task(name="first")(lambda: 1)
app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks(lambda: settings.INSTALLED_APPS)
app.conf.beat_schedule = {"nightly": {"task": "first", "schedule": crontab(0, 3)}}
app.task(bind=True)(lambda self: 2)
assert Task is ours.Task and get_task_logger("shop").parent.name == "celery.task"
assert not settings.configured and "django_dhara.models" not in sys.modules
"""


def test_an_app_and_its_tasks_can_be_created_before_settings_are_configured():
    subprocess.run([sys.executable, "-c", EARLY], check=True)


def test_a_check_reports_tasks_that_still_belong_to_celery(app, monkeypatch):
    theirs = SimpleNamespace(main="default", tasks=["celery.chord", "library.send"])
    monkeypatch.setitem(sys.modules, "celery", SimpleNamespace(current_app=theirs))
    [message] = check_celery()
    assert (message.id, message.msg.split(": ")[1]) == ("dhara.W109", "library.send.")
    assert "adopt_shared_tasks()" in message.hint
    with pytest.raises(ImproperlyConfigured, match="already imported"):
        stand_in_for_celery()


def test_an_old_setting_name_applies_unless_the_new_one_is_set(app, settings):
    settings.CELERY_ALWAYS_EAGER = True
    assert app.conf.task_always_eager
    assert Celery(config_source="django.conf:settings").conf.task_always_eager
    assert [each.id for each in check_celery()] == ["dhara.W110"]
    settings.CELERY_TASK_ALWAYS_EAGER = False
    assert not app.conf.task_always_eager


def test_a_check_reports_a_setting_that_the_app_replaces(app, settings):
    settings.CELERY_TASK_TIME_LIMIT = settings.CELERY_TASK_SOFT_TIME_LIMIT = 30
    app.conf.update(task_time_limit=60, task_soft_time_limit=30, task_acks_late=True)
    settings.CELERY_TASK_DEFAULT_QUEUE, app.conf["CELERY_TASK_DEFAULT_QUEUE"] = "old", "new"
    [message] = check_celery()
    assert (message.id, message.hint) == (
        "dhara.W110",
        "To keep what Celery 5.6 does, set only CELERY_TASK_TIME_LIMIT.",
    )


def test_a_check_reports_an_old_name_that_is_set_on_the_app(app):
    app.conf.update(CELERY_ALWAYS_EAGER=True)
    assert [each.hint for each in check_celery()] == ["Rename it to CELERY_TASK_ALWAYS_EAGER, or remove it."]


def test_a_setting_can_be_patched(app):
    with mock.patch.object(app.conf, "task_always_eager", True):
        assert app.conf["CELERY_TASK_ALWAYS_EAGER"]
    assert not app.conf.task_always_eager


def test_discovery_skips_missing_packages_and_reports_broken_ones(app, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "broken_jobs.py").write_text("import missing_library")
    app.autodiscover_tasks(["no.such.package", "json"])
    assert check_celery() == []
    app.autodiscover_tasks(["broken_jobs"], related_name=None)
    assert [(each.id, "missing_library" in each.msg) for each in check_celery()] == [("dhara.E101", True)]


def test_an_unknown_option_becomes_an_attribute_without_a_warning(app):
    assert app.task(verbose_name="Report", ignore_result=True)(lambda: None).verbose_name == "Report"
    assert check_celery() == []


def test_a_base_that_is_not_ours_is_refused(app):
    with pytest.raises(TypeError, match="Change its import"):
        app.task(base=dict)(lambda: None)


def test_an_invalid_beat_entry_does_not_disable_the_others(app, add):
    app.add_periodic_task(60, add.s(1), name="wrong")
    app.add_periodic_task(60, add.s(1, 2), name="right")
    assert (running_entries(), registry.known("add")) == ({"right"}, add.native)


@pytest.mark.parametrize(
    ("mistake", "id_", "text"),
    [
        (lambda app: app.conf.update(dhara_backend="nowhere"), "E101", "nowhere"),
        (lambda app: app.task(time_limit=-1)(lambda: 1), "E102", "timeout must be"),
        (lambda app: app.add_periodic_task(0.1, app.signature("echo")), "E102", "between one second"),
        (lambda app: app.task(max_retry=1)(lambda: 1), "W101", "Did you mean 'max_retries'"),
        (lambda app: app.task(rate_limit="1/d")(lambda: 1), "W102", "such as '10/s', '10/m' or '10/h', not '1/d'"),
        (lambda app: app.task(rate_limit=5, dhara={"limits": Rate(1)})(lambda: 1), "W102", "already sets a Rate"),
        (lambda app: app.task(retry_kwargs={"link_error": "x"})(lambda: 1), "W102", "'link_error' in the retry_kwargs"),
        (lambda app: app.task(rate_limit="1/s")(lambda: 1), "W130", "shared by all workers"),
        (lambda app: app.conf.update(task_default_rate_limit="9/m"), "W130", "echo (9/m)"),
        (lambda app: app.task(soft_time_limit=2, time_limit=1)(lambda: 1), "W131", "Lower soft_time_limit"),
        (lambda app: app.task(time_limit=1, on_failure=print)(lambda: 1), "W132", "link_error"),
        (lambda app: app.task(time_limit=1, after_return=print)(lambda: 1), "W132", "call after_return()"),
        (lambda app: app.add_periodic_task(5, app.signature("echo"), qeue="a"), "W102", "'queue'"),
        (lambda app: app.conf.update(task_serializer="pickle"), "W103", "pass its id"),
        (lambda app: app.conf.update(always_eager=True), "W103", "task_always_eager"),
        (lambda app: app.conf.update(result_backend="django-db"), "W104", "result_backend"),
        (lambda app: app.add_periodic_task(5, app.signature("eccho")), "W105", "Did you mean 'echo'"),
        (lambda app: app.add_periodic_task(crontab(hour=4), app.signature("echo")), "W106", "minute=0"),
        (lambda app: signals.setup_logging.connect(print), "W107", "LOGGING"),
        (lambda app: app.steps["worker"].add(bootsteps.Step), "W107", "--heartbeat-file"),
        (lambda app: app.task(name="echo")(lambda: 1), "W108", "another function"),
    ],
)
def test_a_check_names_the_mistake_and_the_remedy(app, echo, mistake, id_, text):
    mistake(app)
    [message] = check_celery()
    assert message.id == f"dhara.{id_}"
    assert text in str(message)


def test_a_class_can_be_a_task(app, db):
    class Double(Task):
        def run(self, number):
            return 2 * number

    app.register_task(Double)
    result = app.signature(f"{__name__}.Double", [4]).delay()
    run_all()
    assert result.get() == 8


def test_the_examples_of_the_guide_run(db):
    docs, names = Path(__file__).parents[3] / "docs", {"__name__": "guide"}
    pages = (docs / "moving/celery.md").read_text() + (docs / "reference/celery.md").read_text()
    for example in re.findall(r"```python\n(.*?)```", pages, re.DOTALL):
        if "stand_in" not in example:  # it would change this process
            exec(example, names)
    assert (check_celery(), running_entries()) == ([], {"nightly"})
    assert names["sync"].delay(7).native.state == "HELD"
    with mock.patch.object(names["sync"], "run", side_effect=OSError):
        assert [each.task.name for each in run_all(raise_errors=False)] == ["sync", "tell_support"]


def test_a_check_reports_the_keys_of_an_entry_that_only_django_celery_beat_reads(app, echo):
    app.conf.beat_schedule = {"off": {"task": echo.name, "schedule": 60, "enabled": False}}
    assert [(each.id, "'enabled'" in each.msg) for each in check_celery()] == [("dhara.W102", True)]


def test_an_app_has_the_attributes_that_libraries_read_with_a_fallback():
    app = Celery()
    assert (app.namespace, app.conf.enable_utc, app.conf.result_expires.days) == (None, True, 1)
    app.config_from_object({}, namespace="CELERY")
    app.config_from_object({})
    assert app.namespace == "CELERY"


def test_a_check_names_the_line_at_which_an_included_module_fails(app, tmp_path, monkeypatch):
    (tmp_path / "broken_jobs.py").write_text("\n1 / 0")
    monkeypatch.syspath_prepend(tmp_path)
    app.conf.include = ["broken_jobs"]
    [message] = check_celery()
    assert message.msg.endswith("by zero (in broken_jobs, line 2)")
