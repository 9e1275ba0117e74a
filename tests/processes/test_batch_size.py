"""How many rows one statement changes."""

import pytest

from django_dhara.database.session import Busy
from django_dhara.worker.settle.batch_size import BatchSize

pytestmark = [pytest.mark.thorough, pytest.mark.versions]


def said(portion, rows, most=1000):
    """Return the size of each batch. A batch of more than `most` rows fails."""
    sizes = []

    def say(part):
        sizes.append(len(part))
        if len(part) > most:
            raise Busy

    try:
        portion.for_each_batch(range(rows), say)
    except Busy:
        sizes.append("busy")
    return sizes


def test_batches_have_the_full_size_and_no_rows_make_one_empty_batch():
    assert said(BatchSize(100), 80) == [80]
    assert said(BatchSize(100), 250) == [100, 100, 50]
    assert said(BatchSize(100), 0) == [0]


def test_the_size_drops_to_a_quarter_after_a_failure_and_grows_after_each_success():
    portion = BatchSize(100)
    assert said(portion, 80, most=50) == [80, "busy"]
    assert said(portion, 80, most=60) == [20, 26, 33, 1]
    assert said(portion, 200)[:3] == [53, 67, 80]


def test_the_size_never_drops_below_the_minimum():
    portion = BatchSize(100)
    for _ in range(9):
        said(portion, 100, most=0)
    assert portion.size == BatchSize.MIN_SIZE
