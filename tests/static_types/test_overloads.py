"""Overloads that have to be written twice stay the same."""

from inspect import signature
from typing import get_overloads

import pytest

from django_dhara.steps.running.step_methods import StepMethods


@pytest.mark.parametrize("name", ["receive", "run"])
def test_an_async_wait_has_the_same_types_as_the_synchronous_one(name):
    expected, found = ([*map(signature, get_overloads(getattr(StepMethods, each)))] for each in (name, f"a{name}"))
    assert expected
    assert found == expected
