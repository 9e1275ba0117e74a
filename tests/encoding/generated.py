"""Generates values of all supported types, and compares them exactly."""

from collections import Counter, OrderedDict, deque
from dataclasses import fields, is_dataclass
from datetime import UTC, datetime, time, timedelta, timezone
from zoneinfo import ZoneInfo

import pydantic
from django.http import QueryDict
from django.utils.datastructures import MultiValueDict
from hypothesis import strategies as st

from tests.app.models import Parcel
from tests.app.typed import Access, Basket, Color, Holiday, Invoice, Level, Line, Point


def exactly(value):
    """A form of the value that is equal only for the same types, order of keys, time zones and digits."""
    if is_dataclass(value):
        parts = [exactly(getattr(value, each.name)) for each in fields(value)]
    elif isinstance(value, pydantic.BaseModel):
        parts = exactly(dict(value)), sorted(value.model_fields_set)
    elif isinstance(value, (list, tuple, deque)):
        parts = [*map(exactly, value)], getattr(value, "maxlen", None)
    elif isinstance(value, dict):
        parts = [*map(exactly, value.lists() if isinstance(value, MultiValueDict) else value.items())]
    elif isinstance(value, (set, frozenset)):  # a durable task gets a sorted subclass
        return isinstance(value, set), sorted(repr(exactly(each)) for each in value)
    elif isinstance(value, (datetime, time)):
        parts = value.isoformat(), value.fold, value.tzname(), getattr(value.tzinfo, "key", None)
    else:
        parts = repr(value)
    return type(value), parts


OFFSETS = [UTC, timezone(timedelta(hours=-3, seconds=7)), timezone(timedelta(hours=1), "CET")]
ZONES = st.sampled_from([None, *OFFSETS, ZoneInfo("Europe/Berlin"), ZoneInfo("Australia/Lord_Howe")])
TEXT = st.text(st.characters(codec="utf-8", exclude_characters="\0"), max_size=4)
LINES = st.builds(Line, st.decimals(allow_nan=False), st.frozensets(st.sampled_from(Parcel.Size)))
SCALARS = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(),
    TEXT,
    st.binary(max_size=4),
    st.uuids(),
    st.dates(),
    st.times(timezones=ZONES),
    st.datetimes(timezones=ZONES),
    st.timedeltas(),
    st.decimals(allow_nan=False),
    st.sampled_from([*Color, *Level, *Holiday, *Parcel.Size, Access(0), Access.READ | Access.WRITE]),
    st.builds(Point, st.integers(), st.sampled_from(Color)),
    LINES,
)
HASHABLE = SCALARS | st.tuples(SCALARS, SCALARS) | st.frozensets(SCALARS, max_size=2)
LEAVES = st.one_of(
    SCALARS,
    st.builds(Invoice, due=st.datetimes(timezones=ZONES), lines=st.lists(LINES, max_size=2)),
    st.builds(QueryDict, st.text("ab=&1", max_size=12)),
    st.builds(Counter, TEXT),
    st.builds(bytearray, st.binary(max_size=4)),
)
VALUES = st.recursive(
    LEAVES,
    lambda inner: st.one_of(
        st.lists(inner, max_size=5),
        st.tuples(inner, inner),
        st.sets(HASHABLE, max_size=3),
        st.dictionaries(TEXT, inner, max_size=5),
        st.dictionaries(HASHABLE, inner, max_size=3),
        st.dictionaries(TEXT, inner, max_size=3, dict_class=OrderedDict),
        st.builds(deque, st.lists(inner, max_size=2), st.none() | st.just(3)),
        st.builds(MultiValueDict, st.dictionaries(TEXT, st.lists(inner, max_size=2), max_size=2)),
        st.builds(Basket, st.lists(LINES, max_size=2), inner),
    ),
    max_leaves=8,
)
