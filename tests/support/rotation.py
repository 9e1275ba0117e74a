"""A pytest plugin with which `PART=2/6` leaves out all but the second sixth of the tests that take long."""

import os
import re
from collections import Counter
from zlib import crc32

import pytest

MARKERS = ("slow", "browser", "peers", "rotating")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if text := os.environ.get("PART"):
        left_out = other_parts([item.nodeid for item in items if any(map(item.get_closest_marker, MARKERS))], text)
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in left_out])
        items[:] = [item for item in items if item.nodeid not in left_out]


def other_parts(tests, text):
    """The cases of a test take turns, since they are about equally slow. A new test does not move the others."""
    part, parts = map(int, text.split("/")) if re.fullmatch(r"\d+/\d+", text) else (0, 0)
    if not 1 <= part <= parts:
        raise pytest.UsageError(f"PART={text} names no part. For the second of six, write PART=2/6.")
    cases, others = Counter(), set()
    for test in sorted(tests):
        cases[function := test.partition("[")[0]] += 1
        if (crc32(function.encode()) + cases[function]) % parts != part - 1:
            others.add(test)
    return others
