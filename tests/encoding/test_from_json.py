"""Plain JSON arguments are converted to the types of the function's annotations."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, Generic, Literal, NewType, NotRequired, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from django.contrib.auth.models import AbstractBaseUser, User
from django.db.models import Model
from hypothesis import given, settings
from hypothesis import strategies as st
from typing_extensions import TypeAliasType

from django_dhara.encoding import json_reader, payload
from django_dhara.encoding.calls import encode_call
from django_dhara.encoding.from_json import from_json
from django_dhara.errors import PayloadError, PayloadTooLarge
from tests.app.models import Note, Parcel, Seat
from tests.app.typed import Access, Basket, Color, Holiday, Invoice, Level, Line, Point

pytestmark = pytest.mark.oldest

T = TypeVar("T")
ID, DAY = UUID(int=7), date(2026, 5, 1)
OrderId = NewType("OrderId", UUID)
Tree = TypeAliasType("Tree", "date | list[Tree]")
Pair = TypeAliasType("Pair", tuple[T, T], type_params=(T,))
Nested = date | list["Nested"]


class Period(TypedDict):
    start: date
    end: NotRequired[date]


@dataclass
class Page(Generic[T]):
    items: list[T]
    count: int = field(init=False)

    def __post_init__(self):
        if not self.items:
            raise ValueError("no items")
        self.count = len(self.items)


@dataclass
class Add:
    operand: Add | Negate | int
    kind: Literal["add"] = "add"


@dataclass
class Negate:
    operand: Add | Negate | int
    kind: Literal["negate"] = "negate"


class Batch(pydantic.BaseModel):
    invoices: list[Invoice] = []
    size: int = pydantic.Field(1, gt=0)


class Days(pydantic.RootModel[list[date]]):
    pass


@cache
def task_for(annotation):
    def function(value): ...

    function.__annotations__["value"] = annotation
    return SimpleNamespace(func=function, takes_context=False)


def convert(annotation, value, previous=None):
    task = task_for(annotation)
    stored = previous and payload.read(encode_call(task, previous, {}, max_bytes=10**6).text)
    return from_json(task, [], {"value": value}, max_bytes=10**6, previous=stored)[1]["value"]


def encoded(annotation, value):
    return encode_call(task_for(annotation), [value], {}, max_bytes=10**6)


NOON = datetime(2026, 5, 1, 12, tzinfo=UTC)
INVOICE = Invoice(due=NOON, lines=[Line(Decimal("1.50"))], color=Color.BLUE, paymentId="x")
STORED = [
    (UUID, ID),
    (OrderId, ID),
    (Annotated[date, "note"], DAY),
    (time, time(8, 30, tzinfo=UTC)),
    (datetime, NOON),
    (timedelta, timedelta(days=-1, microseconds=5)),
    (Decimal, Decimal("9.90")),
    (set[Color], set(Color)),
    (frozenset[Level], frozenset(Level)),
    (Access, Access.READ | Access.WRITE),
    (Holiday, Holiday.NEW_YEAR),
    (Literal[Color.RED, 5], Color.RED),
    (Point, Point(1, Color.GREY)),
    (Basket, Basket([Line(Decimal(1), frozenset(Parcel.Size))], extra=Color.RED, parent=Basket([], Color.RED))),
    (Batch, Batch(invoices=[INVOICE], size=2)),
    (Days, Days([DAY])),
    (Page[UUID], Page([ID])),
    (Period, {"start": DAY}),
    (tuple[date, bytes, float], (DAY, b"\xff", 1.5)),
    (tuple[UUID, ...], (ID, ID)),
    (Mapping[tuple[int, date], Sequence[Decimal | None]], {(1, DAY): [None, Decimal(2)]}),
    (dict[int | Color, date], {7: DAY, Color.RED: DAY}),
    (Tree, [DAY, [[DAY]]]),
    (Nested, [DAY, [[DAY]]]),
    (Pair[date], (DAY, DAY)),
    (list[str | datetime | date | UUID | int], [NOON, DAY, ID, "text", 5]),
    (Add | Negate, Negate(Add(1))),
    (Color | None, None),
    (Any, "2026-05-01"),
]
OTHER_SPELLINGS = [
    (UUID, f" {{{ID.hex.upper()}}} ", ID),
    (date, "2026-5-1", DAY),
    (time, "8:30", time(8, 30)),
    (datetime, "2026-05-01 12:00Z", NOON),
    (datetime, "2026-05-01", datetime(2026, 5, 1)),
    (datetime, "2026-05-01T12:00Z[Asia/Tokyo]", NOON.astimezone(ZoneInfo("Asia/Tokyo"))),
    (datetime, "2026-05-01T21:00[Asia/Tokyo]", NOON.astimezone(ZoneInfo("Asia/Tokyo"))),
    (list[timedelta], [5400, "5400", "1h 30m", "PT1H30M", "1:30:00"], [timedelta(minutes=90)] * 5),
    (list[Decimal], [9.9, 3], [Decimal("9.9"), Decimal(3)]),
    (list[Color], ["RED", "blue", "2"], [Color.RED, Color.BLUE, Color.BLUE]),
    (Access, "read | WRITE", Access.READ | Access.WRITE),
    (Point, [1, "red"], Point(1, Color.RED)),
    (tuple[int, int, bool, float], ["7", 7.0, "True", 1], (7, 7, True, 1.0)),
    (int | date, "7", 7),
    (bytes, "text", b"text"),
    (Invoice, {"due": "2026-05-01T12:00Z", "paymentId": "x"}, Invoice(due=NOON, paymentId="x")),
    (Days, ["2026-05-01"], Days([DAY])),
]
MISFITS = [
    (date, "2026-02-30", 'kwargs.value: expected a date such as "2030-01-31", not "2026-02-30"'),
    (date | None, 5, "expected a date such"),
    (int | UUID, "x", 'expected an integer, or a UUID, not "x"'),
    (int, True, "expected an integer, not true"),
    (int, 1.5, "expected an integer"),
    (str, None, "expected a string, not null"),
    (float, "nan", "expected a number"),
    (time, "2026", "expected a time"),
    (timedelta, "", "expected a number of seconds"),
    (timedelta, 1e300, "expected a number of seconds"),
    (Decimal, "sNaN", "expected a decimal number"),
    (Decimal, "1e999999999", "expected a decimal number"),
    (datetime, "2026-05-01T12:00[Nowhere]", "expected a date and time"),
    (Level, True, "expected one of 1, 2, not true"),
    (Literal["a", "b"], "x" * 99, f'expected one of "a", "b", not "{"x" * 59}…'),
    (Basket | None, {"lines": [{"price": "x"}]}, "kwargs.value.lines[0].price: expected a decimal number"),
    (Line, {}, "kwargs.value.price: this field of Line is required"),
    (Line, {"prize": 1}, 'Line has no field "prize"; its fields are price, sizes'),
    (Period, {"end": "2026-05-01"}, "kwargs.value.start: this field of Period is required"),
    (Page[int], {"items": []}, "Page rejects these fields: ValueError: no items"),
    (Batch, {"size": 0}, "kwargs.value.size: Input should be greater than 0 (got 0)"),
    (tuple[int, int], [1], "expected a list of length 2, not [1]"),
    (set[Any], [[]], "must be hashable"),
    (set[int], [n * (2**61 - 1) for n in range(1100)], "have the same hash"),
    (dict[int, int], {"1": 1, "01": 2}, "two keys convert to the same value"),
    (Add | Negate, {"operand": 1}, "is ambiguous, because it matches Add and Negate"),
    (Note | User, 1, "is ambiguous"),
    (Parcel, 7, "expected a primary key of app.Parcel, not 7"),
    (Note, 2**70, "expected a primary key"),
    (Seat, ["2026-05-01"], "expected a primary key of app.Seat as [day, number]"),
    (Model, 1, "annotate a concrete model"),
    (Path, "a", "Path cannot be given as JSON"),
    (Callable[[int], int], "a", "cannot be given as JSON"),
    ("Undefined", 1, "uses 'Undefined', which is not defined at run time"),
    (Tree, json.loads("[" * 60 + "]" * 60), "nested more than 50 levels"),
    (str, "\0", "NUL"),
]


def test_the_stored_form_of_a_value_gives_that_value():
    for annotation, value in STORED:
        converted = convert(annotation, encoded(annotation, value).args[0])
        assert (converted, type(converted)) == (value, type(value)), annotation
        assert encoded(annotation, converted).args == encoded(annotation, value).args


def test_other_spellings_are_accepted():
    for annotation, text, value in OTHER_SPELLINGS:
        assert encoded(annotation, convert(annotation, text)).text == encoded(annotation, value).text


def test_an_error_has_the_path_the_value_and_what_is_expected():
    for annotation, value, message in MISFITS:
        with pytest.raises(PayloadError) as raised:
            convert(annotation, value)
        assert message in str(raised.value)


def test_a_model_is_given_by_its_primary_key_without_a_query():
    assert convert(list[Parcel | Note], [str(ID), 5]) == [Parcel(pk=ID), Note(pk=5)]
    assert convert(Seat, ["2026-05-01", "3"]).pk == (DAY, 3)
    assert convert(AbstractBaseUser, "5") == User(pk=5)


def test_the_work_is_limited(monkeypatch):
    monkeypatch.setattr(json_reader, "MAX_STEPS", 2000)
    value = "7"
    for _ in range(30):
        value = {"operand": value, "kind": "negate"}
    assert type(convert(Add | Negate, value)) is Negate
    with pytest.raises(PayloadTooLarge):
        convert(list[int], [1] * 2000)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.sampled_from(["2026-05-01", "1", "P1D"]),
    lambda inner: st.lists(inner) | st.dictionaries(st.sampled_from(["price", "lines", "due", "items", "[1]"]), inner),
    max_leaves=5,
)


@settings(max_examples=10, deadline=None)
@given(JSON)
def test_any_json_is_converted_or_rejected(value):
    for annotation, *_ in STORED + MISFITS:
        try:
            encoded(annotation, convert(annotation, value))
        except PayloadError as error:
            assert str(error).startswith(("kwargs.value", "args[0]"))


def test_an_unchanged_argument_keeps_types_that_the_annotation_does_not_determine():
    tokyo = NOON.astimezone(ZoneInfo("Asia/Tokyo"))
    assert convert(Any, str(ID), previous=[ID]) == ID
    assert convert(datetime, tokyo.isoformat(), previous=[tokyo]).tzinfo == tokyo.tzinfo


def test_a_changed_argument_is_rejected_if_it_would_lose_its_types():
    assert convert(datetime, "2026-05-01T12:00Z", previous=[datetime.now(ZoneInfo("Asia/Tokyo"))]) == NOON
    with pytest.raises(PayloadError, match="a new value would lose them"):
        convert(dict[str, Any], {"day": "2026-05-02"}, previous=[{"day": DAY}])
