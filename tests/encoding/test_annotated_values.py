"""The annotation decides which types survive, whatever else the value or the annotation happens to contain."""

from __future__ import annotations

import json
from dataclasses import dataclass
from decimal import Decimal
from types import SimpleNamespace
from typing import TYPE_CHECKING, Annotated, NamedTuple, Self  # noqa: F401

import pydantic
import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.db import connection, models
from hypothesis import example, given
from hypothesis import strategies as st

from django_dhara import Limit
from django_dhara.encoding import calls, payload
from django_dhara.encoding.annotations import annotations_of
from django_dhara.encoding.from_json import from_json
from django_dhara.errors import PayloadError
from django_dhara.limits.keys import line_of
from django_dhara.steps import values

if TYPE_CHECKING:
    from collections.abc import Sequence  # noqa: F401

pytestmark = pytest.mark.versions
LIMIT = {"max_bytes": 10**6}


class Price(NamedTuple):
    sku: str
    amount: Decimal | None


@dataclass
class Node:
    children: list[Self]


@pydantic.dataclasses.dataclass
class Link:
    url: pydantic.HttpUrl


class Size(models.TextChoices):
    SMALL = "s"


def taking(hint):
    def function(value): ...

    function.__annotations__ = {"value": hint, "return": hint}
    return SimpleNamespace(func=function, takes_context=False)


def as_argument(task, value):
    stored = payload.read(calls.encode_call(task, [value], {}, **LIMIT).text)
    return calls.restore_call(task, stored.args, {}, stored.types)[0][0]


def as_result(task, value):
    stored = calls.stored_result_of(calls.encode_return_value(task, value, **LIMIT))
    return stored.restore(task) if isinstance(stored, calls.TypedResult) else stored


def as_step(task, value):
    annotation = annotations_of(task).result
    return values.decode(*values.encode(value, lambda: annotation, **LIMIT), lambda: annotation)


CASES = [
    ("dict[int, Decimal | None]", {1: None}),
    ("dict[bytes, Decimal | None]", {b"a": None}),
    ("Price", Price("a", None)),
    ("tuple[Decimal, ...]", ()),
    ("tuple[bytes, Decimal | None]", (b"text", None)),
    ("list[float]", [1e16, -6.02e23]),
    ("Node", Node([Node([])])),
    ("Link", Link("https://example.org/a")),
]
UNDEFINED = [("Sequence[Size]", [Size.SMALL]), ("abc.Sequence[Node] | Missing", [Node([])])]


@pytest.mark.parametrize("way", [as_argument, as_result, as_step])
@pytest.mark.parametrize(("hint", "value"), CASES + UNDEFINED)
def test_the_value_arrives_as_it_was_passed(way, hint, value):
    assert repr(way(taking(hint), value)) == repr(value)


@pytest.mark.parametrize(("hint", "value"), CASES)
def test_the_stored_form_can_be_sent_as_json(hint, value):
    task = taking(hint)
    [converted], _ = from_json(task, calls.encode_call(task, [value], {}, **LIMIT).args, {}, **LIMIT)
    assert repr(as_argument(task, converted)) == repr(value)


def test_a_choice_is_a_string_only_if_the_annotation_does_not_name_its_class():
    assert repr(as_argument(taking("Sequence[str]"), [Size.SMALL])) == "['s']"
    with pytest.raises(PayloadError, match="'choices', which is not defined at run time"):
        as_argument(taking("choices.Size"), Size.SMALL)


def test_an_uploaded_file_should_be_saved_first():
    with pytest.raises(PayloadError, match="save the file to a storage, and pass its name"):
        as_argument(taking("object"), SimpleUploadedFile("a.txt", b""))


@pytest.mark.django_db
@given(st.lists(st.floats(allow_nan=False, allow_infinity=False).filter(bool) | st.text('1e+,]"\\')))
@example([1e16, 1e23, -1.7976931348623157e308, "1e+16,", '\\"', 5e-324])
def test_floats_come_back_from_the_database_as_they_were(items):
    with connection.cursor() as cursor:
        cursor.execute("SELECT %s::jsonb::text", [payload.encode_value(items, "value", **LIMIT)])
        assert repr(json.loads(cursor.fetchone()[0])) == repr(items)


def test_a_limit_has_one_key_for_a_value_and_its_stored_form():
    task, value = taking("Price"), Price("a", None)
    task.limits = [Limit(1, per="value", name="prices")]
    stored = calls.encode_call(task, [value], {}, **LIMIT)
    assert line_of(task, [value], {}) == line_of(task, stored.args, {}, types=stored.types) == 'prices\t["a", null]\n'


def test_undefined_metadata_in_an_annotation_does_not_matter():
    assert as_argument(taking("Annotated[list[int], Marker]"), (1, 2)) == (1, 2)
