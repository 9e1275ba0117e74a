"""The checker's rules for flows, on small histories in which B waits for A."""

import pytest

from tests.support.chaos_stories import A, B, Story

pytestmark = pytest.mark.oldest

STEPS = {
    "succeeds": lambda story: story.ran(A),
    "dies": lambda story: story.claimed(A).changed("settle", "DEAD"),
    "grows": lambda story: story.enqueued("part").event("parts", id=A, parts=["part"]),
    "part": lambda story: story.ran("part"),
    "released": lambda story: story.changed("release", "PENDING", B).ran(B),
    "canceled": lambda story: story.changed("release", "CANCELED", B),
}


@pytest.mark.parametrize(
    ("when", "steps", "broken"),
    [
        ("succeeded", "grows succeeds part released", ""),
        ("ended", "dies released", ""),
        ("dead", "dies released", ""),
        ("dead", "succeeds canceled", ""),
        ("ended", "released succeeds", "I21"),
        ("succeeded", "grows succeeds released part", "I21"),
        ("succeeded", "dies released", "I21"),
        ("dead", "succeeds released", "I21"),
        ("dead", "dies canceled", "I22"),
        ("dead", "succeeds", "I22 I2"),
        ("succeeded", "succeeds released released", "I23 I6 I8"),
    ],
)
def test_a_dependent_task_must_be_released_on_time_and_only_once(when, steps, broken):
    story = Story().enqueued(A).enqueued(B, "callback").event("waits", uid="callback", when=when, after=[A])
    story.rows[B] = story.rows[B]._replace(state="HELD")
    for step in steps.split():
        STEPS[step](story)
    assert story.broken() == set(broken.split())
