"""Sets how many cases the randomized tests try. By default they are quick, and try the same cases in each run.

    EFFORT=50 .venv/bin/pytest tests/lifecycle/test_model.py

tries fifty times as many cases, and different ones on each run.
"""

import os
import random
from functools import lru_cache

from hypothesis import HealthCheck, settings

EFFORT = float(os.environ.get("EFFORT", "1"))


def times(number):
    """Scale a number of cases by EFFORT."""
    return max(1, round(number * EFFORT))


def some(cases, number):
    """A sample of `number` cases (scaled by EFFORT), or all of them if there are fewer."""
    cases = list(cases)
    draw = _generator_of(os.environ["PYTEST_CURRENT_TEST"]) if EFFORT == 1 else random
    return draw.sample(cases, min(len(cases), times(number)))


@lru_cache(maxsize=1)
def _generator_of(test):
    return random.Random(test)


def examples(number, **options):
    """Settings for a test of Hypothesis."""
    return settings(
        max_examples=times(number),
        derandomize=EFFORT == 1,
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
        **options,
    )
