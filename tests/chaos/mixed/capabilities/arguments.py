"""Typed arguments and results: every run receives exactly what was sent, however the value has reached it.

The sender notes a description of each parcel under a label, and each run records a description of what it has received.
The descriptions do not use Dhara's encoding, so a bug in the encoding cannot hide itself.
"""

from __future__ import annotations

from dataclasses import dataclass, fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import TYPE_CHECKING
from uuid import UUID
from zoneinfo import ZoneInfo

from django.apps import apps
from django.db.models import IntegerChoices, Model

from django_dhara import Limit, Topic, every, publish, schedules
from django_dhara.events.topics import replay
from tests.chaos.mixed.capabilities.basics import Planned
from tests.chaos.mixed.catalog import action, cause, function, hook, occurrence, on, rule
from tests.chaos.mixed.records import event, note, run_of

if TYPE_CHECKING:
    from tests.chaos.app.models import Written

SHIPPED = Topic("chaos.shipped", keep=timedelta(days=1))
SCHEDULE = "typed"
WAYS = ("a call", "a result", "a follower", "an event", "a replay", "a schedule")
ZONES = ("Europe/Berlin", "America/St_Johns", "UTC")


class Size(Enum):
    SMALL = "s"
    LARGE = "l"


class Speed(IntegerChoices):
    SLOW = 1
    FAST = 2


@dataclass(frozen=True)
class Item:
    sku: UUID
    price: Decimal
    size: Size
    maker: Written


@dataclass
class Parcel:
    label: str
    items: list[Item]
    speeds: frozenset[Speed]
    windows: dict[date, tuple[time, timedelta]]
    packed_at: datetime
    inner: Parcel | None


def describe(value):
    """Describe a value with all of its types. An instance's description includes a column, which has to be loaded."""
    if isinstance(value, Model):
        parts = [repr(value.pk), repr(vars(value).get("op"))]
    elif is_dataclass(value):
        parts = [describe(getattr(value, field.name)) for field in fields(value)]
    elif isinstance(value, dict | frozenset):
        parts = sorted(map(describe, value.items() if isinstance(value, dict) else value))
    elif isinstance(value, list | tuple):
        parts = map(describe, value)
    else:
        return repr(value)
    return f"{type(value).__name__}({', '.join(parts)})"


def _draw_parcel(user, label, depth=1):
    draw, makers = user.draw, apps.get_model("chaos.Written").objects
    items = [
        Item(
            UUID(int=draw.getrandbits(128)),
            Decimal(draw.randrange(1000) * 10).scaleb(-2),
            draw.choice(list(Size)),
            makers.create(op=user.name()),
        )
        for _ in range(draw.randint(1, 2))
    ]
    window = time(draw.randrange(24), 30), timedelta(microseconds=draw.randint(-(10**12), 10**12))
    zone = ZoneInfo(draw.choice(ZONES))
    fold = draw.randint(0, 1) if zone.key == "Europe/Berlin" else 0  # this hour occurs twice in Berlin
    return Parcel(
        label,
        items,
        frozenset(draw.sample(list(Speed), draw.randint(0, 2))),
        {date(2027, 1, day): window for day in draw.sample(range(1, 29), 2)},
        datetime(2027, 10, 31, 2, 30, 0, draw.randrange(10**6), zone, fold=fold),
        _draw_parcel(user, label, depth - 1) if depth and draw.random() < 0.5 else None,
    )


def _send(user):
    """Return the arguments for a new parcel. Call this in the transaction that passes them on."""
    parcel = _draw_parcel(user, user.name())
    note("sent", label=parcel.label, value=describe(parcel))
    return {"label": parcel.label, "parcel": parcel}


def _receive(context, way, label, parcel):
    event("received", way=way, label=label, value=describe(parcel), **run_of(context))


@function()
def forward(context, label, parcel: Parcel, uid, fails) -> Parcel:
    _receive(context, "a call", label, parcel)
    if fails and context.attempt == 1:
        parcel.items.clear()  # the retry must not see this
        raise Planned
    return parcel


@function(atomic=True)
def unpack(context, label, parcel: Parcel, **step):
    _receive(context, "a result", label, parcel)


@on(forward, "succeeded")
@function()
def confirm(context, result):
    _receive(context, "a follower", result.kwargs["label"], result.return_value)


@on(SHIPPED)
@function(limits=Limit(1, name="parcels", per="label"))
def track(context, label, parcel: Parcel):
    _receive(context, "an event", label, parcel)


@function()
def archive(context, label, parcel: Parcel):
    """Only replays deliver events to this function."""
    _receive(context, "a replay", label, parcel)


@function()
def inspect(context, label, parcel: Parcel):
    _receive(context, "a schedule", label, parcel)


@function()
def restock(context, label, counts: dict[int, int]):
    _receive(context, "the keys of a dict", label, counts)


@action("user", 0.5)
def send_counts(user):
    label, counts = user.name(), {user.draw.randrange(100): number for number in range(3)}
    with user.transaction():
        note("sent", label=label, value=describe(counts))
        restock.enqueue(label=label, counts=counts)


@action("user", 2)
def forward_parcel(user, is_incomplete=False):
    """Enqueue a task that returns its argument, and another that takes the result."""
    first, second = user.made = [user.name(), user.name()]
    with user.transaction():
        sent = _send(user)
        result = forward.enqueue(**sent, uid=first, fails=user.draw.random() < 0.3)
        unpack.enqueue(label=sent["label"], parcel=result, uid=second, after=[first], when="succeeded")
        if is_incomplete:
            sent["parcel"].items[-1].maker.delete()
            note("incomplete", label=sent["label"])


@action("user", 0.5)
def forward_parcel_and_delete_a_row(user):
    forward_parcel(user, is_incomplete=True)


@action("user", 1)
def publish_parcel(user):
    with user.transaction():
        publish(SHIPPED, **_send(user))


@action("user", 1)
def schedule_parcel(user):
    with user.transaction():
        schedules.set(SCHEDULE, every(seconds=1), inspect.bind(**_send(user)))


@action("operator", 1)
def replay_parcels(operator):
    on(SHIPPED)(archive)  # only the operators, who publish nothing, know this subscriber
    replay(SHIPPED, archive, since=timedelta(minutes=1))


@hook("close")
def remove_schedule(operator):
    schedules.remove(SCHEDULE)


def _incomplete(e):
    return {each["label"] for each in e.noted("incomplete")}


@rule("types")
def each_run_receives_what_was_sent(e):
    sent = {each["label"]: each["value"] for each in e.noted("sent")}
    for each in e.of("received"):
        if each["value"] != sent.get(each["label"]):
            text = f"task {each['id']} received another value through {each['way']}"
            yield text, f"sent {sent.get(each['label'])}", f"received {each['value']}"


@rule("types")
def no_function_is_called_without_its_instances(e):
    incomplete = _incomplete(e)
    for life in e.lives_of(forward):
        if life.kwargs["label"] in incomplete and any((life.id, claim.lease) in e.start_of for claim in life.claims):
            yield f"task {life.id} has started, although an instance in its arguments was deleted", life


@cause
def lacks_an_instance(e, version):
    is_discarded = version.state == "DEAD" and (version.error_class or "").endswith(".Discard")
    return is_discarded and version.kwargs.get("label") in _incomplete(e)


def _received(way):
    return lambda e: sum(each["way"] == way for each in e.of("received"))


for _way in WAYS:
    occurrence(f"typed values passed through {_way}", 2)(_received(_way))


@occurrence("instances missing", 1)
def missing(e):
    return sum(lacks_an_instance(e, end) for life in e.lives_of(forward) for end in life.ends)
