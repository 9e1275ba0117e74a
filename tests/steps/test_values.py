"""A function gets a copy of the value of a step or a message. It is faithful, or the log says how it differs."""

from collections import Counter, OrderedDict, deque
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Any, Literal, NotRequired, TypedDict

import pytest
from django.db.models import Value
from django.http import HttpResponse
from pydantic import BaseModel

from django_dhara import send
from django_dhara.errors import PayloadError
from django_dhara.states import State
from tests.app.models import Book, Shelf
from tests.app.typed import Line
from tests.support.durable_runs import enqueue, finish, pass_deadlines, work

pytestmark = pytest.mark.django_db
BOOKS = Book.shelf.field.remote_field.accessor_name


@dataclass
class Box:
    content: Any


class Crate(BaseModel):
    content: Any


def changes(caplog, function):
    Shelf.objects.create()
    assert finish(lambda context: [context.step("load", function, returns=Box | Crate | Shelf), "done"][1]) == "done"
    return [record.dhara_change for record in caplog.records if record.dhara_event == "run.step_value_changed"]


@pytest.mark.parametrize(
    ("function", "change"),
    [
        (lambda: HttpResponse().headers, "ResponseHeaders to dict"),
        (lambda: {"totals": [Counter(ann=1)]}, "Counter to dict"),
        (lambda: Box(Counter(ann=1)), "Counter to dict"),
        (lambda: Crate(content=Counter(ann=1)), "Counter to dict"),
        (lambda: (1, deque([1])), "deque to list"),
        (lambda: State.DEAD, "State to str"),
        (lambda: [{"left": 100}] * 2, "separate objects"),
        (lambda: Shelf.objects.annotate(total=Value(1)).get(), "'total'"),
        (lambda: [Shelf.objects.prefetch_related(BOOKS).get()], "Shelf has lost"),
    ],
)
def test_a_copy_that_behaves_differently_is_reported(caplog, function, change):
    [reported] = changes(caplog, function)
    assert change in reported


@pytest.mark.parametrize(
    "function",
    [
        lambda: (None, 1e16, {"b": [1], "a": {}}),
        lambda: OrderedDict(b=1, a=2),
        lambda: {1: Decimal(1), date(2026, 1, 1): {"a", "b"}},
        lambda: [(1, 2), Decimal(1)] * 2,
        lambda: Box((1, b"a")),
        lambda: Shelf.objects.only("pk").get(),
    ],
)
def test_a_faithful_copy_is_not_reported(caplog, function):
    assert changes(caplog, function) == []


def test_a_value_that_cannot_be_compared_does_not_fail_its_step(caplog, monkeypatch):
    monkeypatch.setattr("django_dhara.steps.values._parts", lambda value: 1 / 0)
    assert "raised ZeroDivisionError" in changes(caplog, lambda: Box(1))[0]


class Verdict(TypedDict):
    approved: bool
    amount: Decimal
    remark: NotRequired[Literal["late"]]


ONE = Decimal(1)


@pytest.mark.parametrize(
    ("returns", "sent", "received"),
    [
        (Verdict, {"approved": "false", "amount": ONE}, {"approved": False, "amount": ONE}),
        (Verdict, {"approved": True, "amount": ONE, "more": ONE}, ...),
        (Verdict, {"amount": ONE}, PayloadError),
        (Verdict, {"approved": True, "amount": ONE, "remark": "early"}, PayloadError),
        (Verdict, [ONE], PayloadError),
        (list[int], [Decimal("1.5")], PayloadError),
        (list[Line] | None, [{"price": ONE}], [Line(ONE)]),
        (list[Line] | None, [Line(ONE)], ...),
        (tuple[Decimal, bool], (ONE, "false"), (ONE, False)),
        (tuple[Decimal | float, ...], (ONE, 1), ...),
        (list[dict], ({"a": ONE},), ...),
        (dict[str, Any], {"a": ONE}, ...),
        (dict[int, Decimal], {"7": ONE}, {7: ONE}),
        (dict[int, int], {7: 500}, ...),
    ],
)
def test_a_message_gets_the_type_that_its_receiver_names(returns, sent, received):
    def body(context):
        try:
            values.append(context.receive("verdict", returns=returns))
        except PayloadError:
            values.append(PayloadError)
        context.sleep("pause", 60)

    values = []
    send(enqueue(body), "verdict", sent), work(), pass_deadlines(), work()
    assert values == [sent if received is ... else received] * 2
