"""Truncated lists still include the important entries: live workers, the longest waits, and paused queues."""

from uuid import uuid4

import pytest
from django.db import connection
from django.db.models.functions import Now

from django_dhara.admin.queue_pages import queue_data
from django_dhara.database import sql
from django_dhara.health import checks
from django_dhara.models import Queue, Task, Worker
from django_dhara.operate import fleet
from django_dhara.stats import current
from tests.support.rows import a_task, ago

pytestmark = [pytest.mark.thorough, pytest.mark.oldest, pytest.mark.usefixtures("frozen_clock")]


def workers(number, *, name="killed", silent=3000, **columns):
    values = {"backend": "default", "host": "a", "pid": 1, "version": "0", "concurrency": 1, "lease_seconds": 30.0}
    Worker.objects.bulk_create(
        Worker(id=uuid4(), name=name, heartbeat_at=ago(silent), **values | columns) for _ in range(number)
    )


def tasks(number, **columns):
    """Creates this many tasks, each in its own queue."""
    values = {"backend": "default", "function": "f", "payload": {"args": [], "kwargs": {}}, "run_at": Now()}
    Task.objects.bulk_create(Task(id=uuid4(), queue=f"queue {each:05}", **values | columns) for each in range(number))


def test_a_live_worker_is_listed_despite_many_lost_workers(db, monkeypatch):
    monkeypatch.setattr("django_dhara.stats.current.WORKERS", 20)
    workers(30)
    workers(1, name="late", silent=40, host="y")
    workers(1, name="alive", silent=0, host="z")
    found = current.workers("default", None)
    assert [worker.status for worker in found if worker.name != "killed"] == ["late", "alive"]
    assert len(found) == 20


def test_more_than_1000_live_workers_are_listed(db):
    workers(1100, silent=0, queues=["mail"])
    workers(1, silent=0, host="z", queues=["reports"])
    assert len(current.workers("default", None)) == 1101
    assert fleet.is_served("default", "reports")


def test_health_judges_each_worker_by_its_own_lease(db):
    workers(1, name="late", silent=40)
    workers(1, name="patient", silent=50, lease_seconds=600.0)
    finding = checks.check_worker(sql.on("default"), ["default"], checks.WorkerFilter())
    assert (finding.is_good, "patient" in finding.reason) == (True, True)


def test_the_longest_waiting_queue_is_listed_among_thousands(db):
    tasks(1100)
    a_task(queue="zeta", run_at=ago(5000))
    found = {each.queue: each for each in current.waiting("default", None)}
    assert found["zeta"].ready == 1
    assert len(found) == 1000


def test_every_paused_queue_is_seen(db):
    Queue.objects.bulk_create(
        Queue(backend="default", name=f"queue {each:05}", paused_at=Now()) for each in range(1100)
    )
    Queue.objects.create(backend="default", name="zeta", paused_at=Now())
    a_task(queue="zeta")
    assert {each.queue: each for each in current.waiting("default", None)}["zeta"].paused_at


def test_dead_tasks_of_another_backend_do_not_crowd_out_ours(db):
    a_task("DEAD", function="ours", finished_at=ago(60))
    with connection.cursor() as cursor:
        cursor.execute("""
            INSERT INTO dhara_task (id, backend, queue, function, payload, state, finished_at, lease)
            SELECT gen_random_uuid(), 'other', 'q', 'f', '{}', 'DEAD', now(), 1 FROM generate_series(1, 2100)""")
    assert [each.function for each in current.count_recently_dead(sql.on("default"), "default", 3600)] == ["ours"]


def test_the_truncated_queue_list_keeps_paused_and_nonempty_queues(db, monkeypatch):
    monkeypatch.setattr(queue_data, "MAX_QUEUES", 5)
    Queue.objects.bulk_create(Queue(backend="default", name=f"idle {each}", paused_at=None) for each in range(10))
    Queue.objects.create(backend="default", name="paused", paused_at=Now())
    a_task(queue="zeta")
    found = [row.queue for row in queue_data.load_queues("default").rows]
    assert {"paused", "zeta"} <= set(found)
    assert (len(found), found) == (5, sorted(found))
