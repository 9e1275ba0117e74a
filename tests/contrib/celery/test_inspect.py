"""`app.control.inspect()` answers from the rows of workers and tasks."""

from datetime import timedelta
from uuid import UUID

import pytest
from django.db.models.functions import Now

from django_dhara.contrib.celery.app.settings import SUPPORTED_SETTINGS
from django_dhara.contrib.celery.exceptions import Ignore
from django_dhara.models import Task as Row
from django_dhara.models import Worker
from django_dhara.testing import run_all, run_one

pytestmark = pytest.mark.thorough


@pytest.fixture(autouse=True)
def workers(db):
    common = {"backend": "default", "host": "here", "version": "2.2", "concurrency": 4, "lease_seconds": 600}
    names = enumerate(["mail-1", "web-1"], 10)
    return [Worker.objects.create(id=UUID(int=pid), name=name, pid=pid, **common) for pid, name in names]


@pytest.fixture
def inspect(app):
    return app.control.inspect()


def start(result, worker):
    lease = {"lease": 1, "lease_until": Now() + timedelta(hours=1), "worker_id": worker.id}
    Row.objects.filter(id=result.native.id).update(state="RUNNING", attempted_at=Now(), **lease)
    return result


def hide_y(function, payload):
    return payload | {"kwargs": {"y": "hidden"}}


def test_query_task_finds_active_and_scheduled_tasks(inspect, add, workers):
    running, later = start(add.apply_async((1, 2), task_id="mine"), workers[1]), add.apply_async((3, 4), countdown=99)
    ids = [running.id, later.id, add.delay(5, 6).id, "unknown"]
    found = inspect.query_task(*ids)
    assert found == inspect.query_task(ids)
    assert found == {
        "mail-1": {later.id: ["scheduled", inspect.scheduled()["mail-1"][0]["request"]]},
        "web-1": {"mine": ["active", inspect.active()["web-1"][0]]},
    }
    assert found["web-1"]["mine"][1].items() >= {"args": [1, 2], "acknowledged": True, "worker_pid": 11}.items()


def test_a_scheduled_task_shows_its_priority_and_arguments_as_they_were_passed(app, inspect, echo, workers):
    app.conf.broker_url = "redis://"
    echo.apply_async([{"zebra": 1, "a": 2}], priority=4, countdown=99)
    [entry] = inspect.scheduled()["mail-1"]
    assert (entry["priority"], [*entry["request"]["args"][0]]) == (4, ["zebra", "a"])


def test_a_running_step_is_listed_with_the_result_that_it_got(inspect, add, echo, workers):
    step = (echo.s(1) | add.s(2)).delay()
    run_one()
    start(step, workers[1])
    assert [task["args"] for task in inspect.active()["web-1"]] == [[1, 2]]


def test_revoked_lists_what_was_revoked_or_has_expired_lately(app, inspect, echo, workers):
    @app.task
    def ignore():
        raise Ignore

    ignore.delay()
    expired, old, revoked = echo.apply_async(expires=-1), echo.delay(), echo.apply_async(task_id="mine")
    app.control.revoke([old.id, revoked.id])
    run_all()
    Row.objects.filter(id=old.id).update(finished_at=Now() - timedelta(hours=4))
    stopping = start(echo.delay(), workers[0])
    app.control.terminate(stopping.id)
    ids = [stopping.id, expired.id, "mine"]
    assert inspect.revoked() == {"mail-1": ids, "web-1": ids}


@pytest.mark.parametrize("with_defaults", [False, True])
def test_conf_shows_no_secret(app, inspect, settings, with_defaults):
    settings.CELERY_BROKER_URL = "redis://:hunter2@localhost"
    settings.CELERY_BROKER_TRANSPORT_OPTIONS = {"sentinel": ["hunter2"]}
    settings.CELERY_BEAT_SCHEDULE = {"nightly": {"task": "add", "schedule": 5, "args": ["hunter2"]}}
    app.conf.update(anything="hunter2", task_time_limit=30)
    found = inspect.conf(with_defaults)["web-1"]
    assert "hunter2" not in repr(found)
    assert found.items() >= {"broker_url": "********", "task_time_limit": 30, "worker_concurrency": 4}.items()
    assert ("task_acks_late" in found) is with_defaults


def test_registered_adds_the_attributes_that_a_task_has(app, inspect):
    app.task(name="slow", time_limit=9)(lambda: None)
    assert "slow" in inspect.registered()["web-1"]
    assert "slow [name=slow time_limit=9]" in inspect.registered("name", "queue", "time_limit", "_app")["web-1"]


def test_safe_arguments_are_redacted_text(inspect, add, workers, settings):
    settings.DHARA = {"REDACT": f"{__name__}.hide_y"}
    start(add.delay(1, y="hunter2"), workers[0])
    assert inspect.active(safe=True)["mail-1"][0].items() >= {"args": "[1]", "kwargs": "{'y': 'hidden'}"}.items()


def test_the_default_queue_is_listed_under_both_of_its_names(inspect):
    Worker.objects.filter(name="mail-1").update(queues=["mail"])
    Worker.objects.filter(name="web-1").update(queues=["default"])
    found = {name: [queue["name"] for queue in queues] for name, queues in inspect.active_queues().items()}
    assert found == {"mail-1": ["mail"], "web-1": ["celery", "default"]}


def test_report_describes_the_worker(inspect):
    assert "django_dhara:2.2\nworker -> host:here pid:11 concurrency:4" in inspect.report()["web-1"]["ok"]


@pytest.mark.parametrize(
    "options", [{"pattern": "web-*"}, {"pattern": r"w.b-\d", "matcher": "pcre"}, {"destination": ["web-1"]}], ids=str
)
def test_only_the_chosen_workers_answer(app, options):
    heard = []
    assert [app.control.inspect(callback=heard.append, **options).ping()] == heard == [{"web-1": {"ok": "pong"}}]


def test_unsupported_inspect_queries_raise_helpful_errors(app, inspect):
    with pytest.raises(AttributeError, match="all use the database's clock"):
        inspect.clock()
    with pytest.raises(KeyError, match=r"keys are max-concurrency.*dhara_stats"):
        inspect.stats()["web-1"]["pool"]["processes"]
    with pytest.raises(KeyError, match=r"no key .worker_log_color.*with_defaults"):
        inspect.conf()["web-1"]["worker_log_color"]
    with pytest.raises(ValueError, match="'glob' or 'pcre', not 'regex'"):
        app.control.inspect(matcher="regex")


@pytest.mark.parametrize("name", [name for name in SUPPORTED_SETTINGS if name.endswith("url")])
def test_conf_hides_every_url_of_the_broker(app, inspect, name):
    app.conf[name] = "redis://:secret@localhost"
    assert inspect.conf()["web-1"][name] == "********"
