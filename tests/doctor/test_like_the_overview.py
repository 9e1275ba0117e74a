"""The overview and the doctor look at the same database, and agree about how serious its problems are."""

from uuid import uuid4

import pytest
from django.db.models.functions import Now, TruncMinute

from django_dhara import doctor, pause
from django_dhara.models import Minute, Worker
from django_dhara.stats import overview_data
from django_dhara.stats.aggregates import RANGES
from django_dhara.tasks.backends import backend_of
from tests.app.tasks import add
from tests.support.rows import a_task, ago, ahead

pytestmark = [pytest.mark.thorough, pytest.mark.postgresql, pytest.mark.usefixtures("frozen_clock")]

LEVELS = {"harm": doctor.Severity.ERROR, "warning": doctor.Severity.WARNING}


def a_worker(**columns):
    values = {"backend": "default", "name": "w", "host": "h", "pid": 1, "version": "0", "concurrency": 1}
    Worker.objects.create(id=uuid4(), heartbeat_at=Now(), lease_seconds=300.0, **values | columns)


def runs(failed, completed):
    about = {"backend": "default", "queue": "default", "function": add.module_path}
    Minute.objects.create(minute=TruncMinute(Now()), worker_id=uuid4(), failed=failed, completed=completed, **about)


def waiting(seconds):
    a_task(run_at=ago(seconds))


CASES = {
    "no worker": (lambda: waiting(40), "harm"),
    "a worker for other queues": (lambda: (waiting(40), a_worker(queues=["mail"])), "harm"),
    "a draining worker": (lambda: (waiting(40), a_worker(draining_at=Now())), "harm"),
    "a short wait": (lambda: (waiting(20), a_worker()), None),
    "a long wait": (lambda: (waiting(70), a_worker()), "harm"),
    "a paused queue without workers": (lambda: (waiting(400), pause("default")), "warning"),
    "few failures": (lambda: runs(4, 0), None),
    "some failures": (lambda: runs(5, 40), "warning"),
    "mostly failures": (lambda: runs(5, 5), "harm"),
}


@pytest.mark.parametrize("case", CASES)
def test_the_worst_problem_has_the_same_level(commits, case):
    prepare, level = CASES[case]
    prepare()
    items = overview_data.overview("default", "default", RANGES["5m"]).attention
    findings = [each for each in doctor.examine([backend_of(add)]) if each.id >= "dhara.D070"]
    assert max((LEVELS[item.level] for item in items if item.level in LEVELS), default=None) == LEVELS.get(level)
    assert max((each.severity for each in findings if each.severity in LEVELS.values()), default=None) == LEVELS.get(
        level
    )


@pytest.mark.parametrize(("completed", "id_"), [(5, "dhara.D088"), (40, "dhara.D089")])
def test_a_failing_function_is_named(commits, completed, id_):
    runs(5, completed)
    [finding] = [each for each in doctor.examine([backend_of(add)]) if each.id == id_]
    assert finding.what.startswith(f"{add.module_path} is failing: 5 of {5 + completed} runs (")


def test_a_task_that_keeps_failing_is_named_with_its_error(commits):
    task = a_task(failures=7, run_at=ahead(60), error_class="builtins.KeyError")
    [finding] = [each for each in doctor.examine([backend_of(add)]) if each.id == "dhara.D098"]
    assert finding.what == f"1 task of {task.function} keeps failing. Failed attempts: 7. Error: KeyError."
