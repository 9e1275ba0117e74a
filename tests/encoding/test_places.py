"""A value is kept or refused in each of the five places: arguments, results, steps, messages and events."""

import enum
import json
from collections import ChainMap, OrderedDict, defaultdict, namedtuple
from dataclasses import dataclass
from datetime import datetime, timedelta, tzinfo
from decimal import Decimal
from functools import cached_property
from threading import Lock
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from django.db.models import QuerySet
from django.http import HttpResponse, QueryDict
from django.utils.safestring import mark_safe
from django.utils.translation import gettext_lazy
from hypothesis import HealthCheck, example, given, settings

from django_dhara import Topic, publish, send, task
from django_dhara.encoding.annotations import ANY_CLASS
from django_dhara.encoding.typed import convert
from django_dhara.errors import PayloadError, ResultMissing
from django_dhara.events import topics
from django_dhara.models import Event, Task
from django_dhara.states import State
from tests.app.models import Parcel
from tests.app.tasks import django_task
from tests.app.typed import Basket, Color, Value, echo, untyped
from tests.encoding.generated import VALUES, exactly
from tests.support.durable_runs import enqueue, finish, outcome, pass_deadlines, work

pytestmark = [pytest.mark.django_db, pytest.mark.versions]

ID = UUID(int=7)
BERLIN = ZoneInfo("Europe/Berlin")
ROW = {"name": "Lee", "city": "Oslo", "n": 1}
given_values, received = [], []


@task
def keep(value: Value):
    received.append(value)


@task
def keep_row(**row):
    received.append(row)


@task
def give() -> Value:
    return given_values[-1]


@django_task
def djangos_echo(value):
    received.append(value)
    return value


def as_argument(value):
    keep.enqueue(value)
    work()
    return received.pop()


def as_result(value):
    given_values.append(value)
    keep.enqueue(result := give.enqueue())
    work()
    result.refresh()
    assert exactly(result.return_value) == exactly(received[-1])
    return received.pop()


def as_step(value):
    def body(context):
        received.append(context.step("value", lambda: value, returns=Value))
        context.sleep("pause", 60)

    result = enqueue(body)
    work(), pass_deadlines(), work()
    if "cannot be stored" in str(outcome(result)):
        raise PayloadError(outcome(result))
    return received.pop()


def as_message(value):
    has_classes = "classes" in (convert(value, ANY_CLASS, "value")[1] or ())

    def body(context):
        received.append(context.receive("value", returns=Value | Any if has_classes else None))

    send(enqueue(body), "value", value)
    work()
    return received.pop()


def as_event(value):
    publish(Topic("kept", keep=60), value=value)
    topics._deliver([Event.objects.latest("published_at")], keep, "default", "default")  # `replay()` needs commits
    work()
    return received.pop()


PLACES = [as_argument, as_result, as_step, as_message, as_event]


@pytest.fixture(autouse=True)
def _topic(monkeypatch):
    monkeypatch.setattr(topics, "_retained_topics", {})


@pytest.mark.quick
@pytest.mark.parametrize("place", PLACES)
@settings(derandomize=True, max_examples=25, deadline=None, database=None, suppress_health_check=[*HealthCheck])
@given(value=VALUES)
@example(value=[ROW, (1, 2), b"\x89PNG\0", b"text", float("inf"), -0.0, QueryDict("id=1&id=2&id=3"), {(1, 2): ROW}])
@example(value=[datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN, fold=1), datetime(2026, 3, 29, 2, 30, tzinfo=BERLIN)])
@example(value=[timedelta.min, timedelta.max, timedelta(microseconds=-1), Decimal("NaN"), 1e22, Color.NONE, None])
@example(value=[ROW] * 5 + [{"n": 1, "name": "Kim"}, None, {"é": 1, "z": 2, "zz": 3}])
def test_a_value_arrives_as_it_was_passed_or_is_refused(place, value):
    check_arrives(place, value)


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES)
@settings(derandomize=True, max_examples=300, deadline=None, database=None, suppress_health_check=[*HealthCheck])
@given(value=VALUES)
def test_many_more_values_arrive_as_they_were_passed(place, value):
    check_arrives(place, value)


def check_arrives(place, value):
    try:
        assert exactly(place(value)) == exactly(value)
    except (PayloadError, ResultMissing) as error:
        assert "another key is also stored as" in str(error)  # the only reason to refuse one of these values
    Task.objects.filter(finished_at=None).delete()


class Status(str, enum.Enum):  # noqa: UP042 - unlike a StrEnum, it is not formatted as its value
    OPEN = "open"


class Summer(tzinfo):
    def utcoffset(self, moment):
        return moment and timedelta(hours=moment.month > 3)

    dst = utcoffset


@pytest.mark.parametrize("place", [as_argument, as_result, as_step])
@pytest.mark.parametrize(
    ("value", "message"),
    [
        (HttpResponse().headers, "ResponseHeaders would arrive as a plain dict"),
        ([range(3)], r"\[0\]: range would arrive as a plain list"),
        (type("Money", (Decimal,), {})(1), "Money would arrive as a plain Decimal"),
        (namedtuple("Pair", "a b")(1, 2), "or use tuple"),
        (Status.OPEN, "Status to the annotation"),
        (datetime(2026, 1, 1, tzinfo=Summer()), "would arrive as a fixed offset"),
        (memoryview(b"a"), "would arrive as a plain bytes"),
        ("a\0", "NUL"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_value_that_would_change_is_refused(place, value, message):
    with pytest.raises((PayloadError, ResultMissing), match=message):
        place(value)


def test_a_step_with_such_a_value_does_not_run_again():
    calls = []
    result = enqueue(lambda context: context.step("get", lambda: calls.append(1) or range(3)), max_attempts=5)
    work(), pass_deadlines(), work()
    assert ("cannot be stored" in outcome(result), calls) == (True, [1])


@pytest.mark.parametrize("place", PLACES[:3])
def test_base_values_are_equal(place):
    value = [mark_safe("<b>"), gettext_lazy("Yes"), defaultdict(list, b=[1], a=[])]
    assert exactly(place(value)) == exactly(["<b>", "Yes", {"b": [1], "a": []}])
    assert finish(lambda context: repr(context.step("state", lambda: State.DEAD))) == "'DEAD'"


def test_keyword_arguments_keep_their_order():
    keep_row.enqueue(**ROW)
    publish(Topic("kept", keep=60), **ROW)
    topics._deliver([Event.objects.get()], keep_row, "default", "default")
    work()
    assert [[*received.pop()], [*received.pop()]] == [[*ROW]] * 2


def test_a_call_with_ids_and_strings_stores_nothing_else():
    keep.enqueue([1, "a"])
    untyped.enqueue(value=7, n="a")
    payloads = [*Task.objects.order_by("id").values_list("payload", flat=True)]
    assert payloads == [{"args": [[1, "a"]], "kwargs": {}}, {"args": [], "kwargs": {"value": 7, "n": "a"}}]


def test_results_of_other_tasks_can_be_in_any_ordered_container():
    first = echo.enqueue(ROW)
    keep.enqueue(OrderedDict(z=(first, ID), a={"row": first, "n": 1}))
    work()
    assert exactly(received.pop()) == exactly(OrderedDict(z=(ROW, ID), a={"row": ROW, "n": 1}))
    with pytest.raises(PayloadError, match=r"args\[0\].extra: .*TaskResult is not a JSON type; use its id"):
        keep.enqueue(Basket([], first))


def test_a_called_task_returns_its_keys_in_order():
    assert finish(lambda context: [*context.run("row", echo.bind(ROW))]) == [*ROW]


def test_the_arguments_of_a_result_do_not_change_with_those_of_the_caller():
    result = untyped.enqueue(row := dict(ROW), pair := ([1], 2))
    row.clear(), pair[0].clear()
    assert result.args == [ROW, ([1], 2)]


def test_djangos_own_decorator_converts_as_django_documents():
    result = djangos_echo.enqueue([(1, b"a"), ChainMap(ROW), range(2), {(1, 2): 3}])
    djangos_echo.enqueue((ID, b"a"))
    work(), result.refresh()
    assert exactly(received.pop()) == exactly((ID, b"a"))
    assert exactly(received.pop()) == exactly(result.return_value) == exactly([[1, "a"], ROW, [0, 1], {(1, 2): 3}])


@dataclass
class Cart:
    prices: list[int]

    def __post_init__(self):
        self.total, self.lock = sum(self.prices), Lock()

    @cached_property
    def count(self):
        return len(self.prices)


class Session(pydantic.BaseModel):
    _user: str = ""


@task
def check_out(value: Cart | Session): ...


def test_an_object_is_refused_only_if_it_would_lose_an_attribute():
    cart, session = Cart([1, 2]), Session()
    assert (cart.count, check_out.enqueue(cart).state, check_out.enqueue(session).state) == (2, "PENDING", "PENDING")
    discounted, tagged, session._user = Cart([1, 2]), Cart([]), "ada"
    discounted.total, tagged.tag = 1, "gift"
    for value, name in (discounted, "total"), (tagged, "tag"), (session, "_user"):
        with pytest.raises(PayloadError, match=f"would lose its attribute '{name}'; make that a field"):
            check_out.enqueue(value)


def test_an_instance_is_loaded_past_cacheops(monkeypatch):
    """The real library needs Redis. It adds this method to all querysets."""
    parcel, calls = Parcel.objects.create(), []
    monkeypatch.setattr(QuerySet, "nocache", lambda rows: calls.append(rows.model) or rows, raising=False)
    assert (as_argument(parcel), calls) == (parcel, [Parcel])


def test_the_deepest_value_that_is_allowed_arrives():
    value = ROW
    for level in range(198):
        value = {"next": value, "a": (level,)} if level % 2 else OrderedDict(b=value, a=1)
    assert json.dumps(as_argument(value)) == json.dumps(value)
