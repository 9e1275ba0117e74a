"""`Rate.take()` under interruptions and overload, and the values of `throttle()`."""

import asyncio
import time
from contextlib import ExitStack, closing, nullcontext
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from types import SimpleNamespace
from uuid import uuid4

import pytest
from asgiref.sync import async_to_sync
from django.db import OperationalError, transaction

from django_dhara import Breaker, Limit, Rate, task
from django_dhara.errors import SoftTimeout
from django_dhara.lifecycle.current import current_run
from django_dhara.limits import rate_tokens, token_waiter
from django_dhara.models import LimitKey
from django_dhara.tasks import limits as limit_options
from django_dhara.testing import assert_throttles, run_one
from tests.support.runs import a_run

pytestmark = [pytest.mark.oldest, pytest.mark.django_db]

HOUR = 3600


@pytest.fixture
def rate():
    """A rate of one token per hour, with no token left."""
    rate = Rate(1, seconds=HOUR, name=f"hourly {uuid4()}")
    rate.take()
    return rate


@pytest.fixture
def wait(rate):
    """A function that starts a waiter, and returns it along with the number of hours it must sleep."""
    with ExitStack() as stack:

        def start():
            waiter = stack.enter_context(closing(rate_tokens.waits("default", rate, rate.name, None)))
            return waiter, round(next(waiter) / HOUR)

        yield start


def reserved():
    return round(-LimitKey.objects.get().tokens)


def interrupt_sleep(monkeypatch, error):
    def sleep(seconds):
        raise error

    monkeypatch.setattr(limit_options, "time", SimpleNamespace(sleep=sleep))


@pytest.mark.parametrize("error", [SoftTimeout, asyncio.CancelledError, KeyboardInterrupt])
def test_an_interrupted_waiter_returns_its_token(rate, monkeypatch, error):
    interrupt_sleep(monkeypatch, error)
    with pytest.raises(error):
        rate.take()
    assert reserved() == 0


@pytest.mark.parametrize("block", [nullcontext, transaction.atomic])
def test_the_token_is_returned_outside_of_a_transaction(commits, rate, monkeypatch, block):
    interrupt_sleep(monkeypatch, SoftTimeout)
    with pytest.raises(SoftTimeout), block():
        rate.take()
    assert reserved() == 0


def test_a_failed_return_is_logged_and_does_not_hide_the_exception(rate, monkeypatch, caplog):
    def sleep(seconds):
        monkeypatch.setattr(rate_tokens, "outside_transaction", fail)
        raise SoftTimeout

    def fail(backend):
        raise OperationalError("the server is away")

    monkeypatch.setattr(limit_options, "time", SimpleNamespace(sleep=sleep))
    with pytest.raises(SoftTimeout):
        rate.take()
    assert f"Could not return a token to rate limit '{rate.name}': the server is away" in caplog.text


def test_canceled_coroutines_return_their_tokens(rate):
    async def cancel_waiters():
        waiters = [asyncio.create_task(rate.atake()) for _ in range(6)]
        while (await LimitKey.objects.aget()).tokens > -1.5:  # noqa: ASYNC110
            await asyncio.sleep(0)
        for waiter in waiters:
            waiter.cancel()
        return await asyncio.gather(*waiters, return_exceptions=True)

    assert {type(error) for error in async_to_sync(cancel_waiters)()} == {asyncio.CancelledError}
    assert reserved() == 0


def test_a_returned_token_is_reused_without_exceeding_the_rate(wait):
    (first, _), (_, later) = wait(), wait()
    first.close()
    assert (later, reserved()) == (2, 2)
    assert (wait()[1], reserved()) == (1, 2)


def hours_until(rate, cost, stack):
    waiter = stack.enter_context(closing(rate_tokens.waits("default", rate, rate.name, None, cost)))
    return round(next(waiter, 0) / HOUR)


def test_a_cost_waits_for_all_of_its_tokens_and_returns_them_if_it_is_interrupted():
    rate = Rate(1, seconds=HOUR, burst=100, name="tokens")
    rate.take(cost=70)
    with pytest.raises(TimeoutError):
        async_to_sync(rate.atake)(cost=31, timeout=HOUR / 2)
    with ExitStack() as stack:
        assert (hours_until(rate, 90, stack), reserved()) == (60, 60)
    assert reserved() == -30


def test_a_cost_above_the_burst_needs_a_full_bucket_and_the_next_call_waits_for_the_rest():
    rate = Rate(1, seconds=HOUR, burst=10, name="tokens")
    rate.take(cost=4)
    with ExitStack() as stack:
        assert hours_until(rate, 500, stack) == 4
    LimitKey.objects.update(tokens=None)
    rate.take(cost=500, timeout=0)
    with pytest.raises(TimeoutError):
        rate.take(timeout=490 * HOUR)
    key = LimitKey.objects.get()
    assert (reserved(), key.kept_until - key.counted_at > timedelta(hours=500)) == (490, True)


def test_a_caller_behind_a_high_cost_notices_a_new_rate():
    rate = Rate(1, HOUR, name="raised")
    rate.take(cost=100)
    delays = rate_tokens.waits("default", rate, rate.name, None)
    assert next(delays) <= token_waiter.BACK_OFF_SECONDS
    LimitKey.objects.update(tokens=None)
    assert list(delays) == []


def test_a_cost_of_zero_needs_no_token():
    rate = Rate(1, HOUR, name="free")
    rate.take(), rate.take(cost=0, timeout=0)
    with pytest.raises(TimeoutError):
        rate.take(timeout=0)


@pytest.mark.parametrize("cost", [-1, 1.5, True, "1", None])
def test_an_invalid_cost_is_refused(cost):
    with pytest.raises(ValueError, match=f"^cost must be a whole number from 0 to 1,000,000,000, not {cost!r}.$"):
        Rate(1, name="tokens").take(cost=cost)


def test_only_a_few_tokens_are_reserved_ahead(wait):
    for _ in range(20):
        wait()
    assert 2 <= reserved() <= 4


def test_a_waiter_that_cannot_reserve_a_token_gets_one_later(rate, wait):
    LimitKey.objects.update(tokens=-5)  # beyond any waiter's random bound, which is at most four tokens
    waiter, _ = wait()
    assert reserved() == 5
    LimitKey.objects.update(tokens=1)
    assert (list(waiter), reserved()) == ([], 0)


@pytest.mark.parametrize("line_seconds", [2.5, 4.0])
def test_a_waiter_that_cannot_reserve_backs_off_but_wakes_before_the_reservations_end(line_seconds):
    rate = Rate(10, name=f"busy {uuid4()}")
    rate.take()
    for _ in range(20):
        # The bucket earns no tokens while `counted_at` is in the future.
        LimitKey.objects.update(tokens=1 - 10 * line_seconds, counted_at=datetime.now(UTC) + timedelta(hours=1))
        assert line_seconds / 2 <= next(rate_tokens.waits("default", rate, rate.name, None)) <= line_seconds


def test_a_waiter_that_cannot_get_a_token_in_time_fails_immediately(rate, wait):
    for _ in range(6):
        wait()
    with pytest.raises(TimeoutError):
        next(rate_tokens.waits("default", rate, rate.name, 2.5 * HOUR))


@pytest.mark.parametrize(
    ("timeout", "soft_timeout", "tokens_reserved"), [(60, None, 0), (9 * HOUR, 60, 0), (5, None, 0), (9 * HOUR, 5, 1)]
)
def test_a_run_reserves_no_token_that_comes_after_its_timeout(wait, timeout, soft_timeout, tokens_reserved):
    """A killed child process could not return the token, and an overdue thread would hold it until it is useless."""
    run = a_run(task=SimpleNamespace(soft_timeout=soft_timeout), started=100.0, ended=110.0)
    run.claim.timeout = timeout
    reset = current_run.set(run)
    try:
        wait()
    finally:
        current_run.reset(reset)
    assert reserved() == tokens_reserved


API = Rate(5, name="retry-after")


@task(limits=API, takes_context=True, max_attempts=1)
def refused(context, header):
    context.throttle(header)


@task(limits=API, takes_context=True, max_attempts=1)
async def arefused(context, header):
    await context.athrottle(header)


def throttled_for():
    return LimitKey.objects.get(key=API.name).throttled_until.timestamp() - time.time()


FORMS = {
    "seconds": lambda when: " 7200 ",
    "date": lambda when: format_datetime(when, usegmt=True),
    "obsolete RFC 850 date": lambda when: when.strftime("%A, %d-%b-%y %H:%M:%S GMT"),
    "obsolete asctime date": datetime.ctime,
}


@pytest.mark.parametrize("function", [refused, arefused], ids=["plain", "async"])
@pytest.mark.parametrize("form", FORMS)
def test_throttle_takes_every_form_of_retry_after(frozen_clock, function, form, settings):
    settings.TIME_ZONE = "Asia/Tokyo"
    function.enqueue(FORMS[form](datetime.now(UTC) + timedelta(hours=2)))
    with assert_throttles(API):
        assert run_one().state == "COMPLETED"
    assert throttled_for() == 2 * HOUR


FAIR, EACH = Limit(per="customer", name="fair"), Limit(1, per="customer", name="each")
ALL = Limit(2, name="all")


@pytest.mark.parametrize(
    ("limits", "throttled"),
    [
        ([ALL, FAIR], "all"),
        ([FAIR], "fair"),
        ([ALL, EACH], "each"),
        ([ALL, EACH, FAIR], "each"),
        ([ALL, EACH, FAIR, API], API.name),
    ],
)
def test_a_throttle_prefers_rates_then_numbers_then_keys(limits, throttled):
    assert throttled_names(limits) == throttled


@pytest.mark.parametrize("per", [None, "customer"])
def test_a_breaker_is_throttled_only_if_the_task_has_no_other_limit(per):
    breaker = Breaker(on=ConnectionError, per=per, name="breaker")
    for other in ALL, EACH, FAIR, API:
        assert throttled_names([breaker, other]) == other.name
    assert throttled_names([breaker]) == "breaker"


def throttled_names(limits):
    keys = rate_tokens.keys_to_throttle(limits, "".join(f"{limit.name}\n" for limit in limits))
    return " ".join(keys)


def test_a_date_in_the_past_does_not_throttle():
    API.throttle("Wed, 21 Oct 2015 07:28:00 GMT")
    assert throttled_for() == pytest.approx(0, abs=60)


def test_a_date_may_be_years_ahead():
    API.throttle("Wed, 21 Oct 2037 07:28:00 GMT")
    assert LimitKey.objects.get().throttled_until.year == 2037


@pytest.mark.parametrize(
    "value",
    ["", "soon", "-1", "nan", "Wed, 32 Oct 2037 07:28:00 GMT", "1 Jan 9999 0:00", None, True, "1799543207", 1.8e9],
)
def test_throttle_reports_an_invalid_value(value):
    with pytest.raises(ValueError, match=f"a Retry-After header, not {value!r}"):
        API.throttle(value)
