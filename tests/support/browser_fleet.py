"""Workers and queues to render."""

from uuid import UUID

import pytest

from django_dhara.models import Command, Worker
from tests.support.minutes import a_crew, an_afternoon
from tests.support.rows import a_task, ago

BUSY = UUID(int=1)
STACK = """  File "/usr/lib/python3.13/threading.py", line 1044, in _bootstrap
    self._bootstrap_inner()
  File "/srv/shop/.venv/lib/python3.13/site-packages/django_dhara/run/executors.py", line 221, in _serve
    run.outcome = call(run)
  File "/srv/shop/images/tasks.py", line 31, in shrink
    image.thumbnail((size, size))
"""
IDLE = """  File "/usr/lib/python3.13/threading.py", line 1044, in _bootstrap
    self._bootstrap_inner()
  File "/srv/shop/.venv/lib/python3.13/site-packages/django_dhara/run/executors.py", line 210, in _next
    self._tickets.get()
"""


@pytest.fixture
def fleet(transactional_db):
    """A shop's afternoon of data, with a queue that has no worker, and with draining, killed and stopped workers."""
    an_afternoon()
    a_crew()
    Worker.objects.update(queues=["email", "default", "images", "reports"], memory_bytes=187_000_000)
    for pid, columns in {
        21: {"draining_at": ago(9), "version": "2.1.9"},
        22: {"heartbeat_at": ago(45)},
        23: {"heartbeat_at": ago(90_00)},
        24: {"stopped_at": ago(600), "heartbeat_at": ago(610)},
    }.items():
        values = {"backend": "default", "version": "2.2.0", "concurrency": 4, "lease_seconds": 30.0}
        Worker.objects.create(
            **{**values, "name": f"box5-{pid}", "host": "box5", "pid": pid, "queues": ["email"], **columns}
        )
    for _ in range(3):
        a_task(queue="exports", function="shop.reports.tasks.export_everything", run_at=ago(400))
    stacks = {f"dhara-thread_{n} 1400{n}": IDLE for n in range(7)} | {"dhara-thread_8 14008": STACK}
    Command.objects.create(worker_id=BUSY, verb="STACKS", created_at=ago(31), answered_at=ago(30), answer=stacks)
