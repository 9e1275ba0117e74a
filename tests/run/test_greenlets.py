"""An exception reaches a function that waits for another greenlet, and leaves that greenlet alive."""

import sys

import pytest

from django_dhara.run.host import greenlets

greenlet = pytest.importorskip("greenlet")


def test_an_exception_from_a_nested_greenlet_is_raised_in_the_first_one():
    def dispatch():
        return greenlet.greenlet(lambda: greenlets.raise_in_function(KeyError)).switch()

    dispatcher = greenlet.greenlet(dispatch)
    with pytest.raises(KeyError):
        dispatcher.switch()
    assert not dispatcher.dead


def test_nothing_is_checked_without_the_library(monkeypatch):
    monkeypatch.setitem(sys.modules, "greenlet", None)
    monkeypatch.setattr(greenlets, "_import_greenlet", greenlets._import_greenlet.__wrapped__)
    with greenlets.on_resume(pytest.fail):
        assert greenlet.gettrace() is None
