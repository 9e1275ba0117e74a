"""Functions that follow the end of a task, in real workers."""

from pathlib import Path

import pytest

from tests.support.polling import NEVER, until

pytestmark = pytest.mark.thorough

FOLLOW = """
import time
from django_dhara import on, task
from tests.app.tasks import mark

@task(max_attempts=1)
def end_badly():
    time.sleep(0.3)  # past the claims that follow a wake-up
    raise ValueError("the reason")

@on(end_badly, "dead")
def tell(result):
    mark(f"{result.state}: {result.errors[0].exception_class_path}")
"""


def test_a_follower_starts_at_once(crew, database, tmp_path):
    """The worker neither polls nor sweeps."""
    (tmp_path / "follow.py").write_text(FOLLOW)
    crew.start("--poll-interval", str(NEVER), DHARA_SWEEP_SECONDS=NEVER, PYTHONPATH=f"{tmp_path}:{Path.cwd()}")
    database.add("x", function="follow.end_badly", max_attempts=1)
    until(lambda: database.effects("DEAD: builtins.ValueError") == 1)


LIMITED = """
from django_dhara import Limit, on, task
from tests.app.tasks import mark

@task
def first(): ...

@on(first)
@task(limits=Limit(1, fifo=True))
def second(result):
    mark("followed")

@task(limits=Limit(1, per=lambda order: order % 2))
def book(order):
    mark("booked")
"""


def test_a_burst_runs_the_held_tasks_of_followers_and_slots(crew, database, tmp_path):
    (tmp_path / "held").mkdir()
    (tmp_path / "held" / "tasks.py").write_text(LIMITED)
    database.add("x", function="held.tasks.first")
    database.rows(
        "INSERT INTO dhara_schedule (backend, name, source, function, payload, options, every_seconds,"
        " next_slot, due_at) VALUES ('default', 'book', 'PROGRAM', 'held.tasks.book', %s, '{}', 86400, now(), now())",
        '{"args": [7], "kwargs": {}}',
    )
    (tmp_path / "held_settings.py").write_text("from tests.settings import *\nINSTALLED_APPS += ['held']")
    env = {"PYTHONPATH": f"{tmp_path}:{Path.cwd()}", "DJANGO_SETTINGS_MODULE": "held_settings"}
    assert crew.run("dhara_worker", "--burst", "--poll-interval", str(NEVER), **env).ends() == 0
    assert (database.effects("followed"), database.effects("booked")) == (1, 1)
    assert database.rows("SELECT DISTINCT lease FROM dhara_task") == [(1,)], "none was handed back for its keys"
