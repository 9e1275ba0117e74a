"""The checker's rules for undone claims allow one further run, and nothing else."""

import pytest

from tests.support.chaos_stories import OTHER, WORKER, A, Story

pytestmark = pytest.mark.oldest


def _settles(worker):
    runs = [[A, 1, "complete", "COMPLETED"]]
    return lambda story: story.event("settle", began=story.t, worker=worker, runs=runs).changed("settle", "COMPLETED")


STEPS = {
    "once": lambda story: story.rows.update({A: story.rows[A]._replace(max_attempts=1)}),
    "crash": lambda story: story.event("fault", kind="crash", down=True).event("heal", kind="crash"),
    "reclaim": lambda story: story.changed("reclaim", "RUNNING", worker="first"),
    "theft": lambda story: story.changed("reclaim", "RUNNING", worker="second"),
    "claim": lambda story: story.claimed(worker="second"),
    "start": lambda story: story.started(pid=OTHER),
    "first": _settles("first"),
    "second": _settles("second"),
}


@pytest.mark.parametrize(
    ("steps", "broken", "twice"),
    [
        ("crash reclaim first", set(), 0),
        ("crash claim start second", set(), 1),
        ("crash reclaim start first", {"I5"}, 0),
        ("crash claim start start second", {"I5"}, 1),
        ("claim start second", {"I24"}, 1),
        ("crash claim start first", {"I24"}, 1),
        ("crash theft second", {"I24"}, 0),
        ("once crash claim start second", {"I24"}, 1),
    ],
)
def test_only_the_allowed_events_may_follow_an_undone_claim(steps, broken, twice):
    story = Story().enqueued()
    story.event("claimed", WORKER, began=story.t, worker="first", runs=[[A, 1]]).started(lease=1)
    for step in steps.split():
        STEPS[step](story)
    assert story.broken() == broken
    assert story.verdict().hits["ran twice"] == twice
