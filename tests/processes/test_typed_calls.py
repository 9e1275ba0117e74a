"""Real workers pass typed arguments to functions, and typed results back."""

from datetime import datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest

from tests.app.models import Note, Parcel
from tests.app.typed import Basket, Invoice, Line, aecho, describe, echo
from tests.support.polling import TIMEOUT

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["threads", "child processes"])
def test_values_keep_their_types(crew, flags):
    parcel = Parcel.objects.create(owner="old")
    value = [
        parcel,
        Basket([Line(Decimal("1.10"))]),
        Invoice(due=datetime(2026, 7, 1, tzinfo=ZoneInfo("Europe/Paris"))),
    ]
    results = [echo.enqueue(value), aecho.enqueue(value), aecho.enqueue(echo.enqueue(value))]
    atomic, plain = describe.enqueue(parcel), echo.enqueue("plain")
    Parcel.objects.update(owner="new")
    crew.start(*flags)
    assert [result.wait(TIMEOUT) for result in results] == [value] * 3
    assert (atomic.wait(TIMEOUT), plain.wait(TIMEOUT), Note.objects.get().text) == (None, "plain", "Parcel new")
