"""Every length of time may be seconds or a timedelta, and a task's other options take their usual spellings."""

import time
from datetime import timedelta
from decimal import Decimal
from fractions import Fraction
from types import SimpleNamespace
from uuid import uuid4

import pytest

from django_dhara import cron, every, registry, retry, task
from django_dhara.compat import InvalidTask
from tests.app.tasks import add

pytestmark = pytest.mark.fast

FAILURE = ValueError(), SimpleNamespace(attempts=1)


@pytest.fixture(autouse=True)
def _own_registry(monkeypatch):
    monkeypatch.setattr(registry, "_tasks", dict(registry._tasks))


def work():
    """A function."""


@pytest.mark.parametrize("option", ["run_after", "expires"])
def test_a_unix_timestamp_is_not_taken_for_seconds(option):
    with pytest.raises(InvalidTask, match=rf"{option} must be .* use datetime\.fromtimestamp"):
        add.using(**{option: time.time() + 30})


def test_a_shorter_timedelta_shortens_the_soft_timeout():
    assert task(soft_timeout=50)(work).using(timeout=timedelta(seconds=30)).soft_timeout == 30


@pytest.mark.parametrize("answer", [timedelta(seconds=90), Decimal(90), Fraction(90)], ids=repr)
def test_a_backoff_policy_may_return_any_length_of_time(answer):
    assert retry.delay_from(lambda *_: answer, *FAILURE, default=retry.NEVER) == (90, None)


@pytest.mark.parametrize("key", [uuid4(), 7, 0], ids=lambda key: type(key).__name__)
def test_a_primary_key_is_an_idempotency_key(key):
    assert add.using(idempotency_key=key).idempotency_key == str(key)


def test_a_schedule_may_be_a_plain_line_or_an_interval():
    for given in ("0 3 * * *", ["0 3 * * *"]):
        assert task(schedule=given)(work).schedule == (cron("0 3 * * *"),)
    for given in (timedelta(minutes=5), 300):
        assert task(schedule=given)(work).schedule == (every(minutes=5),)


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ("nightly", "work: 'nightly' is not a cron line"),
        (["0 3 * * *", "0 4 * * *"], "give each a name"),
        ({"hour": 3}, "or be a cron line or an interval, not {'hour': 3}"),
        (True, "not True"),
    ],
)
def test_a_wrong_schedule_is_refused(given, told):
    with pytest.raises(InvalidTask, match=told):
        task(schedule=given)(work)
