"""A backfill on real workers obeys each kind of pause, holds no lock meanwhile, and changes each row once."""

from functools import partial
from pathlib import Path

import pytest

from django_dhara import limits, pause, resume
from tests.app import backfills
from tests.app.models import Book
from tests.support.durable_runs import row
from tests.support.polling import TIMEOUT, until

pytestmark = pytest.mark.thorough

#: With this timeout, only a pause ends a run.
DAY = 86_400
CHILDREN = ("--processes", "1")
PLACES = pytest.mark.parametrize("place", ["thread", "child", "coroutine"])


def pauses_of(function):
    """Return the functions that begin and end each kind of pause."""
    subjects = {"function": (function, None), "limit": (backfills.SHELVES, None), "key": (backfills.SHELVES, "a")}
    subjects["rate"] = backfills.ROWS, None
    return {"queue": (partial(pause, "default"), partial(resume, "default"))} | {
        kind: (partial(limits.pause, what, key=key), partial(limits.resume, what, key=key))
        for kind, (what, key) in subjects.items()
    }


@pytest.fixture
def keys(database):
    return [book.pk for book in Book.objects.bulk_create(Book() for _ in range(50))]


def check_pause(database, result, go, begin, end):
    """Pause the task while it is in a batch. Return how many rows have changed during the pause."""
    until(Path(f"{go}.waits").exists)
    begin(), go.touch()
    until(lambda: row(result).state != "RUNNING")
    assert len(database.rows("SELECT id FROM app_book FOR UPDATE NOWAIT")) == 50
    changed = Book.objects.filter(reads=1).count()
    end()
    assert (result.wait(TIMEOUT), Book.objects.filter(reads=1).count()) == (50, 50)
    assert (row(result).interrupted, database.history(result.id)) == (0, [])
    return changed


@PLACES
@pytest.mark.parametrize("kind", ["queue", "function", "limit", "key", "rate"])
def test_a_pause_stops_a_backfill_after_its_batch(crew, database, keys, tmp_path, kind, place):
    function = backfills.in_async_batches if place == "coroutine" else backfills.in_batches
    result = function.using(timeout=DAY).enqueue("a", keys[15], str(go := tmp_path / "go"))
    worker = crew.start(*CHILDREN if place == "child" else ())
    assert check_pause(database, result, go, *pauses_of(function)[kind]) == 20
    assert "Traceback" not in worker.log


@PLACES
def test_take_gives_up_the_locks_of_a_batch_if_its_rate_is_paused(crew, database, keys, tmp_path, place):
    function = backfills.taking_tokens_async if place == "coroutine" else backfills.taking_tokens
    result = function.using(timeout=DAY).enqueue(keys[15], str(go := tmp_path / "go"))
    worker = crew.start(*CHILDREN if place == "child" else ())
    assert check_pause(database, result, go, *pauses_of(function)["rate"]) <= 15
    assert "Traceback" not in worker.log


def test_a_long_wait_holds_no_thread_and_ends_when_the_rate_is_raised(crew, keys):
    result = backfills.slowly.enqueue()
    worker = crew.start()
    until(lambda: row(result).state == "HELD")
    assert worker.stop() == 0
    assert Book.objects.filter(reads=1).count() == 1
    assert "allows the next start in" in result.waits_for()
    crew.start()
    limits.set("backfill-slow-rows", 10**9)
    assert (result.wait(TIMEOUT), Book.objects.filter(reads=1).count()) == (50, 50)
