"""Where and when an alarm raises CancelledError in a call on another thread."""

import threading
import time
from asyncio import CancelledError
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import FunctionType

import pytest

from django_dhara.errors import LeaseLost
from django_dhara.run import interrupts
from django_dhara.run.interrupts import Alarm
from tests.support.polling import TIMEOUT


@pytest.fixture
def call():
    """Return a function that makes a call on another thread, always the same one, and returns its exception."""
    with ThreadPoolExecutor(1) as pool:
        yield lambda alarm, function: pool.submit(alarm.call, function).exception(TIMEOUT)


def ring(alarm):
    """Set the alarm from another thread, and give it time to go off."""
    has_started = threading.Event()
    setter = threading.Thread(target=lambda: has_started.wait() and alarm.set(CancelledError))
    setter.start()  # after a test of Sentry, this runs its code, which may be interrupted
    has_started.set()
    setter.join()
    for _ in range(5):
        time.sleep(interrupts.CHECK_SECONDS)  # the watcher announces none of its checks


def wait():
    for _ in range(int(TIMEOUT * 100)):
        time.sleep(0.01)  # until the alarm interrupts it


def test_an_alarm_waits_until_our_own_code_has_returned(call):
    alarm, done = Alarm(), []
    own = FunctionType(ring.__code__, globals() | {"__name__": "django_dhara.enqueue"})
    assert isinstance(call(alarm, lambda: (own(alarm), done.append(True), wait())), CancelledError)
    assert done


def test_an_alarm_waits_for_a_cleanup_that_has_begun(call):
    alarm, done = Alarm(), []

    def function():
        try:
            raise LeaseLost
        except LeaseLost:
            ring(alarm)
            done.append(True)
        wait()

    assert isinstance(call(alarm, function), CancelledError)
    assert done


def test_a_call_does_not_begin_after_its_alarm(call):
    (alarm := Alarm()).set(CancelledError)
    assert isinstance(call(alarm, lambda: 1 / 0), CancelledError)


def test_an_alarm_never_reaches_the_next_call(call):
    late, postponed = Alarm(), Alarm()
    own = FunctionType(ring.__code__, globals() | {"__name__": "django_dhara.enqueue"})
    assert call(late, int) is None
    assert call(Alarm(), lambda: ring(late)) is None
    assert call(postponed, partial(own, postponed)) is None
    assert call(Alarm(), lambda: ring(Alarm())) is None
    assert postponed not in interrupts._alarms.values()
