"""Functions that follow the end of a task, in real workers."""

from pathlib import Path

from tests.workers.harness import until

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
    """The worker polls every minute, and sweeps as rarely."""
    (tmp_path / "follow.py").write_text(FOLLOW)
    crew.start("--poll-interval", "60", DHARA_SWEEP_SECONDS=60, PYTHONPATH=f"{tmp_path}:{Path.cwd()}")
    database.add("x", function="follow.end_badly", max_attempts=1)
    until(lambda: database.effects("DEAD: builtins.ValueError") == 1)
