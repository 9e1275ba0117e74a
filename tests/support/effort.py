"""How hard the tests try that make up their cases: quickly and the same each time by default.

    EFFORT=50 .venv/bin/pytest -m "not slow" tests/lifecycle/test_model.py

tries fifty times as many, and others each time.
"""

import os
import random

from hypothesis import HealthCheck, settings

EFFORT = float(os.environ.get("EFFORT", "1"))


def times(number):
    """So many, at the usual effort."""
    return max(1, round(number * EFFORT))


def some(cases, number):
    """So many of these cases, drawn anew in each run, or all if there are no more."""
    cases = list(cases)
    return random.sample(cases, min(len(cases), times(number)))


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
