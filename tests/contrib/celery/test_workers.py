"""Celery's tasks in real workers."""

import re
from decimal import Decimal
from runpy import run_module
from types import SimpleNamespace

import pytest
from django.utils import timezone

from django_dhara.contrib.celery import _lookup
from django_dhara.contrib.celery.exceptions import TaskRevokedError, TimeLimitExceeded, WorkerLostError
from django_dhara.errors import ChildDied
from django_dhara.models import Task as Row
from tests.support.polling import TIMEOUT, until
from tests.support.servers import crew, database  # noqa: F401

pytestmark = pytest.mark.thorough

SHOP = "tests.contrib.celery.shop"


@pytest.fixture
def shop():
    return SimpleNamespace(**run_module(SHOP))


def crash(crew, *flags):
    """Run a worker until a task has killed it, and rescue its tasks."""
    worker = crew.run("dhara_worker", *flags, settings=SHOP)
    worker.ends()
    crew.rescue(worker)


@pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["threads", "processes"])
def test_a_worker_does_the_work_of_celerys_worker_and_of_beat(crew, shop, flags):
    control = shop.app.control
    worker = crew.start("--name", "one", *flags, settings=SHOP)
    assert shop.spread.delay([Decimal("0.1"), 2]).get(timeout=TIMEOUT) == Decimal("4.2")
    assert shop.linger.apply_async(soft_time_limit=0.5).get(timeout=TIMEOUT) == "saved"
    until(Row.objects.filter(queue="beat", result=42).exists)

    running, later = shop.linger.apply_async(task_id="mine"), shop.linger.apply_async(countdown=999)
    until(lambda: (running.state, running.info) == ("WAITING", {"for": "you"}))
    assert control.ping() == [{"one": {"ok": "pong"}}]
    assert "mine" in [each["id"] for each in control.inspect().active()["one"]]
    assert later.id in [each["request"]["id"] for each in control.inspect().scheduled()["one"]]
    assert control.inspect(["one"]).stats()["one"]["pid"] == worker.pid
    control.revoke("mine", terminate=True, signal="SIGKILL")
    with pytest.raises(TaskRevokedError):
        running.get(timeout=TIMEOUT)

    worker.stop()
    assert control.inspect().ping() is None
    assert "published [[40, 2]]." in worker.log
    assert ("Start the worker with --processes" in worker.log) == (not flags)
    [(pid, name)] = re.findall(r"process (\d+) is called (\S+)\.", worker.log)
    assert name == (f"ForkPoolWorker-{pid}" if flags else "MainProcess")
    heard = sorted(re.findall(r"heard worker_(\w+)\.", worker.log))
    assert heard == ["process_init", "process_shutdown", "ready", "shutdown", "shutting_down"]


def test_a_task_that_has_lost_its_connection_can_retry_with_other_arguments(crew, shop):
    crew.start(settings=SHOP)
    assert shop.reconnect.delay().get(timeout=TIMEOUT) is True


def test_only_a_task_that_asks_for_it_runs_again_when_its_child_dies(crew, shop):
    worker = crew.start("--processes", "1", settings=SHOP)
    stubborn, late = shop.stubborn.delay(), shop.late.delay()
    assert stubborn.get(timeout=TIMEOUT) == "again"
    assert isinstance(late.get(timeout=TIMEOUT, propagate=False), ChildDied)
    overdue = shop.linger.apply_async(time_limit=0.2)
    assert isinstance(overdue.get(timeout=TIMEOUT, propagate=False), TimeLimitExceeded)
    worker.stop()
    assert re.findall(r"failure of (.*?)\.", worker.log) == ["late: WorkerLost", "linger: TaskTimeout"]


@pytest.mark.parametrize("dies", ["child", "worker"])
def test_a_redelivered_task_finds_the_state_that_it_has_reported(crew, shop, dies):
    result = shop.resume.delay()
    if dies == "worker":
        crash(crew)
    crew.start("--processes", "1", settings=SHOP)
    assert result.get(timeout=TIMEOUT) == ["PROGRESS", {"done": 4}]


@pytest.mark.parametrize(("snoozed", "state"), [(0, "SUCCESS"), (1, "REVOKED")])
def test_an_interrupted_first_run_expires_only_if_the_task_has_also_snoozed(crew, shop, tmp_path, snoozed, state):
    started, may_end = tmp_path / "started", tmp_path / "may_end"
    worker = crew.start("--drain-timeout", "0.1", settings=SHOP)
    result = shop.note_late.apply_async([str(started), str(may_end)], expires=600)
    until(started.exists)
    worker.stop()
    assert Row.objects.filter(id=result.native.id, interrupted=1).update(expires_at=timezone.now(), snoozed=snoozed)
    may_end.touch()
    crew.start(settings=SHOP)
    until(result.ready)
    assert result.state == state


@pytest.mark.slow
def test_only_a_task_with_acks_late_runs_again_when_its_worker_dies(crew, shop):
    results = []
    for task in (shop.early, shop.late):
        results.append(task.apply_async(queue=task.name))
        crash(crew, "--queues", task.name)
    crew.start(settings=SHOP)
    early, late = (each.get(timeout=TIMEOUT, propagate=False) for each in results)
    assert (type(early), late) == (WorkerLostError, "again")


@pytest.mark.parametrize(
    ("name", "flag"),
    [
        ("note_early", "--concurrency"),
        ("note_late", "--concurrency"),
        ("note_late", "--processes"),
        ("note_limited", "--concurrency"),
        ("note_unique", "--concurrency"),
    ],
)
def test_a_prefetched_task_is_pending_and_can_be_revoked(crew, database, shop, tmp_path, name, flag):
    note, control = getattr(shop, name), shop.app.control
    crew.start("--name", "one", flag, "1", settings=SHOP)
    database.add("aseem_fast", False)
    until(Row.objects.filter(function__endswith="seem_fast", state="COMPLETED").exists)
    note.delay(str(tmp_path / "first")).get(timeout=TIMEOUT)  # the worker now takes its functions to be short
    running = note.delay(str(tmp_path / "running"), str(tmp_path / "go"))
    until((tmp_path / "running").exists)
    waiting = note.delay(str(tmp_path / "waiting"))
    until(lambda: waiting.native.state == "RUNNING")
    assert (running.state, waiting.state) == ("STARTED", "PENDING")
    assert [each["id"] for each in control.inspect().active()["one"]] == [running.id]
    assert control.inspect().query_task(waiting.id)["one"][waiting.id][0] == "reserved"
    assert waiting.id in [each["id"] for each in control.inspect().reserved()["one"]]
    control.revoke([running.id, waiting.id])
    assert Row.objects.get(id=running.native.id).cancel_requested_at is None
    (tmp_path / "go").touch()
    until(waiting.ready)
    assert (running.get(timeout=TIMEOUT), waiting.state, (tmp_path / "waiting").exists()) == (None, "REVOKED", False)
    assert not _lookup.was_terminated(waiting.native.id)
