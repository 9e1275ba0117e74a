"""Workers turn a group into a task when it is full or due, and people see the values that wait."""

import json
from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db.models import F
from prometheus_client import CollectorRegistry

from django_dhara import pause
from django_dhara.compat import task_backends
from django_dhara.database import sql
from django_dhara.database.session import Session
from django_dhara.humanize import strip_isolates
from django_dhara.metrics.queue import QueueFamilies
from django_dhara.mismatches import compare
from django_dhara.models import CollectedCall, Task
from django_dhara.stats import overview_data
from django_dhara.stats.aggregates import RANGES
from django_dhara.tasks import registry
from tests.app.collecting import in_order
from tests.app.collecting import reindex_soon as reindex
from tests.support.admin import a_client, shown
from tests.support.api import Api, a_secret
from tests.support.stepped.world import MINUTE, world  # noqa: F401

pytestmark = pytest.mark.thorough


def completed():
    return [task.result[1] for task in Task.objects.filter(state="COMPLETED").order_by("id")]


@pytest.fixture
def nothing_is_declared(monkeypatch):
    monkeypatch.setattr(registry, "collects", lambda backend: False)


@pytest.mark.quick
def test_a_group_runs_when_it_is_full_or_its_oldest_value_has_waited(world):
    world.start(), world.start()
    reindex.collect(1, [0])
    world.run(6)
    reindex.collect(1, [1])
    reindex.collect(2, list(range(6)))
    world.run(2)
    assert completed() == [[0, 1, 2, 3, 4]]
    world.run(1.9)
    assert Task.objects.count() == 1
    world.run(2)
    assert completed()[1:] == [[0, 1]]
    world.run(6)
    assert completed()[2:] == [[5]]


def test_a_batch_with_limits_starts_at_once(world):
    world.start()
    in_order.collect(1, [0, 1, 2, 3])
    assert world.run_until(lambda: completed() == [[0, 1], [2, 3]]) < 2


def test_a_burst_worker_runs_the_groups_that_are_ready(world, nothing_is_declared):
    reindex.collect(1, list(range(11)))
    worker = world.start("--burst")
    world.run_until(lambda: worker.exit_code is not None)
    assert (len(completed()), CollectedCall.objects.count()) == (2, 1)


def test_values_survive_an_outage_and_become_tasks_in_a_paused_queue(world):
    world.start()
    pause("default")
    with world.outage():
        reindex.collect(1, [1])
        world.run(20)
    world.run(10)
    assert [(task.state, task.payload["kwargs"]["ids"]) for task in Task.objects.all()] == [("PENDING", [1])]


def test_the_values_of_a_removed_function_become_a_task_that_is_reported(world, nothing_is_declared):
    world.start("--queues", "default")
    world.run(1)
    reindex.collect(1, [1])
    CollectedCall.objects.update(function="tests.app.collecting.removed")
    assert world.run_until(Task.objects.exists) < 15
    world.run(12 * MINUTE, step=5)
    result = task_backends["default"].get_result(str(Task.objects.get().id))
    assert [warning.kind for warning in result.warnings] == ["function_unknown"]


def test_the_values_of_a_renamed_function_run_under_its_alias(world, monkeypatch):
    monkeypatch.setitem(registry._aliases, "search.old", reindex.module_path)
    reindex.collect(1, [1])
    CollectedCall.objects.update(function="search.old")
    world.start()
    assert world.run_until(lambda: completed() == [[1]]) < 12


def test_a_project_that_collects_nothing_runs_no_statement_for_it(world, nothing_is_declared, monkeypatch):
    statements, execute = [], Session.execute
    monkeypatch.setattr(Session, "execute", lambda self, *args: statements.append(args[0]) or execute(self, *args))
    world.start()
    world.run(MINUTE)
    assert {text.split()[1] for text in statements if "dhara_collected" in text} == {"dhara:has_held"}


def test_a_worker_looks_less_often_while_that_is_slow(world, monkeypatch):
    times, original = [], world.database._execute

    def execute(raw, statement, run_statement):
        if "dhara:collected_groups" in statement:
            times.append(world.now)
            world.scheduler.sleep(1)
        return original(raw, statement, run_statement)

    monkeypatch.setattr(world.database, "_execute", execute)
    world.start()
    world.run_until(lambda: len(times) == 2)
    assert times[1] - times[0] == pytest.approx(6, abs=0.1)


def test_a_deploy_check_finds_the_calls_of_a_removed_function(db):
    reindex.collect(1, [1])
    assert not compare(sql.on("default"), "default", task_backends["default"].settings).mismatches
    CollectedCall.objects.update(function="tests.app.collecting.removed")
    [mismatch] = compare(sql.on("default"), "default", task_backends["default"].settings).mismatches.values()
    assert str(mismatch).startswith("1 collected call of tests.app.collecting.removed: ")


def test_migrating_back_does_not_drop_waiting_values(db):
    reindex.collect(1, [1])
    with pytest.raises(CommandError, match="Collected values would be lost"):
        call_command("migrate", "dhara", "0031", verbosity=0)


def test_a_copy_does_not_run_the_values_of_its_original(db, settings):
    reindex.collect(1, [1])
    settings.DHARA = {"ENVIRONMENT": "staging"}
    with pytest.raises(CommandError, match="Nothing was changed"):
        output("dhara_adopt")
    assert "Collected calls: 1" in output("dhara_adopt", "--tasks=cancel", "--schedules=pause")
    assert not CollectedCall.objects.exists()


def output(*words):
    call_command(*words, stdout=(text := StringIO()))
    return text.getvalue()


def test_waiting_values_are_shown_wherever_a_backlog_is(commits):
    reindex.collect(1, [1, 2])
    reindex.collect(2, [3])
    client, metrics = a_client(superuser=True), CollectorRegistry()
    for page in "/admin/dhara/", "/admin/dhara/queue/", "/admin/dhara/queue/default:default/change/":
        assert "Collected values 3" in shown(client.get(page, follow=True)), page
    assert "Collected values 3" in output("dhara_stats")
    assert json.loads(output("dhara_stats", "--format", "json"))["waiting"][0]["collected"]["number"] == 3
    assert {queue["name"]: queue["collected"] for queue in Api(a_secret("read")).get("/queues").json()["queues"]}[
        "default"
    ] == 3
    metrics.register(QueueFamilies(lambda: [task_backends["default"]]))
    assert metrics.get_sample_value("dhara_queue_collected_values", {"backend": "default", "queue": "default"}) == 3


def test_overdue_values_need_attention(frozen_clock):
    def problems():
        return [
            strip_isolates(item.sentence) for item in overview_data.overview("default", None, RANGES["1h"]).attention
        ]

    reindex.collect(1, [1])
    CollectedCall.objects.update(due_at=F("due_at") - timedelta(seconds=69))
    assert problems() == []
    CollectedCall.objects.update(due_at=F("due_at") - timedelta(seconds=2))
    assert problems() == ["No worker has turned the collected values of queue default into tasks."]
