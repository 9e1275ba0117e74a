"""How the sweep divides its work into slices."""

from uuid import UUID

import pytest

from django_dhara.flows import sweep
from django_dhara.flows.advance import Advance
from tests.app.steps import echo
from tests.support.flows import here

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize("count", [2, 3, 7])
def test_a_sweep_checks_each_waiting_task_once(monkeypatch, count):
    monkeypatch.setattr(sweep, "SLICE", 3)
    first = echo.enqueue()
    waiting = [UUID(echo.using(after=first).enqueue().id) for _ in range(count)]
    cursor, checked = sweep.START, []
    while cursor:
        cursor = sweep.sweep_slice(here, cursor, advance := Advance())
        checked += advance.waiters
        assert len(checked) <= count
    assert sorted(checked) == sorted(waiting)
