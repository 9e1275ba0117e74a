"""The control loop sleeps only if it has no work, and one byte is enough to wake it."""

import os
from contextlib import closing
from selectors import DefaultSelector
from unittest.mock import call, patch

import pytest

from django_dhara.worker.control.waker import NOW, Waker


@pytest.fixture
def waker():
    with closing(Waker()) as waker:
        yield waker


def unread_bytes(waker):
    try:
        return len(os.read(waker.reader, 100))
    except BlockingIOError:
        return 0


@pytest.mark.parametrize(("has_work", "sleeps"), [(False, [call(5)]), (True, [])])
def test_the_loop_sleeps_only_if_it_has_no_work(waker, has_work, sleeps, monkeypatch):
    monkeypatch.setattr("django_dhara.worker.control.waker.monotonic", lambda: 2)
    with patch.object(waker, "_selector", spec=DefaultSelector) as selector:
        waker.sleep_until(lambda: NOW if has_work else 7)
    assert selector.select.call_args_list == sleeps


def test_several_wakeups_during_one_wait_write_to_the_pipe_once(waker):
    def end_three_runs():
        for _ in range(3):
            waker.wake()
        return NOW

    waker.sleep_until(end_three_runs)
    assert unread_bytes(waker) == 1


def test_a_wakeup_does_not_cut_the_next_wait_short(waker):
    waker.sleep_until(lambda: waker.wake() or 0)
    waker.wake()
    assert unread_bytes(waker) == 0
