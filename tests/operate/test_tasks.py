"""cancel, revive, run_now, pause and resume, as a project's code calls them."""

import os
import re
import subprocess
import sys
from datetime import timedelta
from uuid import UUID, uuid4

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError, transaction

import django_dhara
from django_dhara.compat import InvalidTask, TaskResultDoesNotExist, task_backends, task_enqueued
from django_dhara.models import Queue
from django_dhara.operate import after_commit, tasks
from django_dhara.signals import task_canceled, task_committed
from django_dhara.states import State
from example_project.localdb.place import PROJECT
from tests.app.tasks import add
from tests.support.polling import TIMEOUT
from tests.support.rows import a_task, fresh

pytestmark = pytest.mark.versions


@pytest.mark.parametrize("of", [lambda r: r, lambda r: r.id, lambda r: UUID(r.id)], ids=["result", "str", "uuid"])
def test_a_task_is_named_by_its_result_or_its_id(db, of):
    result = add.using(run_after=timedelta(hours=1)).enqueue(1)
    assert django_dhara.run_now(of(result)) is True
    assert django_dhara.cancel(of(result)) == "canceled"
    assert django_dhara.cancel(of(result)) == "finished"
    assert django_dhara.revive(of(result)) is True
    assert django_dhara.revive(of(result)) is False


@pytest.mark.parametrize("verb", ["cancel", "revive", "run_now"])
def test_an_unknown_task_raises_does_not_exist(db, verb):
    for unknown in (str(uuid4()), uuid4(), "nonsense"):
        with pytest.raises(TaskResultDoesNotExist):
            getattr(django_dhara, verb)(unknown)


@pytest.mark.parametrize("verb", ["cancel", "revive", "run_now"])
def test_an_argument_of_the_wrong_type_is_refused(verb):
    with pytest.raises(TypeError, match=r"expected a task id or the result of enqueue\(\), not int"):
        getattr(django_dhara, verb)(5)


def test_a_rolled_back_cancel_has_no_effect(db):
    task = a_task()
    with transaction.atomic():
        assert django_dhara.cancel(task.id) == "canceled"
        transaction.set_rollback(True)
    assert fresh(task).state == State.PENDING


def test_a_cancel_is_announced_at_its_commit(commits):
    seen = []

    def receive(task_result, **named):
        seen.append((task_result.id, task_result.is_canceled))

    task_canceled.connect(receive)
    try:
        task = a_task()
        with transaction.atomic():
            django_dhara.cancel(task.id)
            assert not seen
    finally:
        task_canceled.disconnect(receive)
    assert seen == [(str(task.id), True)]


def test_a_paused_queue_stays_paused_until_it_is_resumed(db):
    for _ in range(2):
        django_dhara.pause("mail")
    assert Queue.objects.get(name="mail").paused_at is not None
    django_dhara.resume("mail")
    assert Queue.objects.get(name="mail").paused_at is None


def test_a_queue_that_the_backend_does_not_have_cannot_be_paused(db, settings):
    settings.TASKS = {"default": {**settings.TASKS["default"], "QUEUES": ["mail", "default"]}}
    with pytest.raises(
        ValueError, match=r"TASKS\['default'\] has no queue named 'mial'\. Available queues: default, mail\."
    ):
        django_dhara.pause("mial")
    assert not Queue.objects.exists()


def test_enqueue_many_says_what_it_takes():
    with pytest.raises(TypeError, match=r"calls created with task\.bind\(\.\.\.\), not Task"):
        django_dhara.enqueue_many([add])


@pytest.mark.parametrize("priority", ["hi", float("nan"), [1]])
def test_a_priority_that_cannot_be_compared_is_named(priority):
    with pytest.raises(InvalidTask, match="priority must be a whole number between -100 and 100, not"):
        add.using(priority=priority)


def test_enqueue_without_the_installed_app_explains_the_fix(db, settings):
    settings.INSTALLED_APPS = [app for app in settings.INSTALLED_APPS if app != "django_dhara"]
    with pytest.raises(ImproperlyConfigured, match="Add 'django_dhara' to INSTALLED_APPS"):
        task_backends["default"].enqueue(add, (1,), {})


WITHOUT_THE_APP = """
import django
from django.conf import settings
from django.core.management import execute_from_command_line

apps = ["django.contrib.contenttypes"] + ([] if django.VERSION >= (6, 0) else ["django_tasks"])
settings.configure(SECRET_KEY="k", ROOT_URLCONF="addresses", INSTALLED_APPS=apps)
execute_from_command_line(["manage.py", "check"])
"""


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("module", "needs"),
    [
        ("django_dhara.api.urls", "ninja"),
        ("django_dhara.probes", "django"),
        ("django_dhara.metrics.urls", "prometheus_client"),
    ],
)
def test_urls_without_the_installed_app_explain_the_fix(tmp_path, module, needs):
    pytest.importorskip(needs)
    (tmp_path / "addresses.py").write_text(
        f"from django.urls import include, path\nurlpatterns = [path('', include('{module}'))]\n"
    )
    env = os.environ | {"PYTHONPATH": f"{tmp_path}{os.pathsep}{PROJECT}"}
    words = [sys.executable, "-c", WITHOUT_THE_APP]
    done = subprocess.run(words, env=env, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 1
    assert done.stderr.splitlines()[-1].endswith("Add 'django_dhara' to INSTALLED_APPS and run `manage.py migrate`.")


def log_of(setup):
    """Returns what a new interpreter logs to stderr. In this process, pytest's own log handlers would interfere."""
    twice = "console.setup_logging(); console.setup_logging(); logging.getLogger('django_dhara.worker').info('a drain')"
    code = f"import logging; from django_dhara.management import console; {setup}; {twice}"
    return subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True).stderr


def test_a_worker_without_logging_configuration_logs_to_stderr():
    assert log_of("pass").count("INFO    django_dhara.worker: a drain\n") == 1


@pytest.mark.parametrize("logger", ["", "django_dhara"])
def test_a_log_that_the_project_has_configured_is_left_alone(logger):
    assert log_of(f"logging.getLogger({logger!r}).addHandler(logging.StreamHandler())") == ""


# Verbs that take arguments, called through `change`


@pytest.mark.parametrize(
    ("verb", "arguments", "said"),
    [
        ("cancel", {"queue": "x"}, "cancel takes no argument, not queue."),
        ("snooze", {}, "snooze takes seconds, not nothing."),
        ("snooze", {"seconds": 0}, "the delay must be between 0 and 315360000 seconds, not 0."),
        ("snooze", {"seconds": "nan"}, "the delay must be between"),
        ("snooze", {"seconds": True}, "the delay must be between"),
        (
            "change_priority",
            {"priority": "101"},
            "the priority must be a whole number between -100 and 100, not '101'.",
        ),
        ("change_priority", {"priority": 0.5}, "the priority must be a whole number"),
        ("change_priority", {"priority": None}, "the priority must be a whole number"),
        ("change_queue", {"queue": "a,b"}, "queue 'a,b' must not contain a comma, or start or end with a space"),
        (
            "change_queue",
            {"queue": "mial"},
            "no backend in TASKS has a queue named 'mial'. Available queues: default, mail.",
        ),
    ],
)
def test_an_invalid_argument_is_refused_before_any_query(settings, verb, arguments, said):
    settings.TASKS = {"default": {**settings.TASKS["default"], "QUEUES": ["mail", "default"]}}
    with pytest.raises(ValueError, match=re.escape(said)):
        tasks.change(verb, [uuid4()], database="default", **arguments)


def test_numbers_may_come_as_text(db):
    task = a_task()
    assert tasks.change("change_priority", [task.id], database="default", priority="7").changed
    assert tasks.change("snooze", [task.id], database="default", seconds="90").changed
    assert fresh(task).priority == 7
    assert fresh(task).run_at > fresh(task).enqueued_at + timedelta(seconds=89)


def test_a_task_moves_only_to_a_queue_that_its_own_backend_has(db, settings):
    ours = settings.TASKS["default"]
    settings.TASKS = {"default": {**ours, "QUEUES": ["default"]}, "other": {**ours, "QUEUES": ["mail"]}}
    here, there, unknown = (a_task(backend=backend) for backend in ("default", "other", "gone"))
    tally = tasks.change("change_queue", [here.id, there.id, unknown.id], database="default", queue="mail")
    assert (sorted(tally.changed["moved"]), tally.refused) == (sorted([there.id, unknown.id]), 1)


def test_a_copy_is_announced_as_an_enqueue(commits):
    seen = []

    def receive(signal, task_result, **named):
        seen.append((signal is task_committed, task_result.id))

    for signal in (task_enqueued, task_committed):
        signal.connect(receive)
    try:
        task = a_task(State.DEAD)
        with transaction.atomic():
            tally = tasks.change("copy", [task.id], database="default")
            assert [is_committed for is_committed, _ in seen] == [False]
    finally:
        for signal in (task_enqueued, task_committed):
            signal.disconnect(receive)
    assert seen == [(False, str(tally.copies[task.id])), (True, str(tally.copies[task.id]))]


def test_a_cancellation_succeeds_if_the_database_fails_after_its_commit(commits, monkeypatch, caplog):
    def fail(*arguments):
        raise OperationalError("the connection is lost")

    for name in ("announce_canceled", "follow_up"):
        monkeypatch.setattr(after_commit, name, fail)
    row = a_task()
    assert django_dhara.cancel(row.id) == "canceled"
    assert fresh(row).state == State.CANCELED
    assert caplog.text.count("in on_commit() (the connection is lost)") == 2
