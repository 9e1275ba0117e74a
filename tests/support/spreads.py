"""Bulk changes that spread their tasks over a duration."""

import pytest

from django_dhara.operate import bulk
from django_dhara.search import parse

VERBS = pytest.mark.parametrize("verb", ["revive", "run_now"])


def begin(verb, spread, query=""):
    return bulk.create("default", verb, parse(query), {"spread": spread})


def step(started, size=500):
    return bulk.step("default", started.pk, seconds=0, batch=size)


def finish(started, size=500):
    while not (started := step(started, size)).finished_at:
        pass
    return started
