"""Tasks whose arguments are corrected."""

from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from http import HTTPStatus
from typing import Annotated

import pydantic

from django_dhara import Limit, Unique, task
from django_dhara.errors import Discard
from tests.app.models import Effect, Parcel


@task(takes_context=True)
def fulfill(context, order_id: int, carrier: str):
    """Charge an order, wait for the payment, and ship it."""
    charge = context.step("charge", lambda: Effect.objects.create(task=context.token("charge")).task)
    paid = context.receive("paid")
    if carrier != "DHL":
        raise Discard(f"There is no carrier {carrier}.")
    return [charge == context.token("charge"), paid, context.receive("packed")]


@task(takes_context=True, max_attempts=1)
def rent(context, days: int):
    try:
        return context.step("divide", lambda: 30 // days)
    finally:
        with context.cleanup():
            context.step("release", lambda: None)


@task(takes_context=True, max_attempts=1)
def check_out(context, method: str, carrier: str):
    def do(name):
        if name == "ship" and carrier != "DHL":
            raise Discard(f"There is no carrier {carrier}.")
        Effect.objects.create(task=name)

    if method == "gift":
        return
    context.step("reserve", lambda: do("reserve"))
    context.step(method, lambda: do(method))
    if carrier == "snail":
        context.sleep("crawl", 3600)
    context.step("ship", lambda: do("ship"))


@task(takes_context=True, max_attempts=1)
def ship_or_refund(context, method: str, carrier: str):
    context.step(method, lambda: Effect.objects.create(task=method).task)
    try:
        context.step("ship", lambda: Effect.objects.create(task={"DHL": "ship"}[carrier]).task)
    except KeyError:
        with context.cleanup():
            context.step("refund", lambda: Effect.objects.create(task="refund").task)
        raise
    context.sleep("rest", 0)
    context.step("mail", lambda: None)


@task
def pay(amount: Decimal, currency: str = "EUR", card: dict | str = ""):
    if currency != "EUR":
        raise Discard("Unknown currency.")
    return f"{amount!r} {card}"


@task(atomic=True)
def pay_atomically(currency: str):
    if currency != "EUR":
        raise Discard("Unknown currency.")


@task(unique=Unique("currency", replace=True))
def fetch_rate(currency: str):
    if currency != "EUR":
        raise Discard("Unknown currency.")


@task(limits=Limit(1, per="tenant", name="corrected"), unique=Unique("tenant", until="ended"))
def export(tenant: str, note: str = ""):
    return tenant


@task
def price() -> Decimal:
    return Decimal("9.90")


@task
def weigh(parcel: Parcel):
    return isinstance(parcel, Parcel)


@task
def weigh_by_id(parcel: str):
    return parcel


def hide_card(function, payload):
    """Hide the card or its number, unless the currency is TEST."""
    card = payload["kwargs"].get("card")
    if card and payload["kwargs"].get("currency") != "TEST":
        payload["kwargs"]["card"] = {**card, "number": "…"} if isinstance(card, dict) else "…"
    return payload


@dataclass
class Bill:
    email: str
    cents: int
    count: int = 1
    total: int = 0

    def __post_init__(self):
        self.cents += 30  # a fee, which each conversion adds again
        self.total = self.count * 7


class Price(pydantic.BaseModel):
    email: str
    cents: Annotated[
        int,
        pydantic.Field(le=1000, validation_alias=pydantic.AliasChoices("cents", "Cents")),
        pydantic.AfterValidator(lambda euros: euros * 100),
    ]


class Offer(Price):
    note: str = ""


@task
def make_offers(offers: list[Offer]):
    return [offer.model_dump(exclude_unset=True) for offer in offers]


@task
def send_bills(bill: Bill | None = None, prices: list[Price] | None = None, **more: Bill):
    return repr([bill, prices, more])


@task
def label(zip_code: str, amount: Decimal | None, status: HTTPStatus, weight: float, note="none"):
    return repr([zip_code, amount, status, weight, note])


class Patch(pydantic.BaseModel, frozen=True):
    name: str | None = None
    stock: int = 0
    due: datetime | None = None


@dataclass(frozen=True)
class Booking:
    email: str
    starts: tuple[datetime, ...]


@task
def book(patches: list[Patch], booking: Booking, until: datetime):
    zones = [str(time.tzinfo) for time in (patches[0].due, *booking.starts, until)]
    return [[sorted(patch.model_fields_set) for patch in patches], zones]


@task
def notify(copy_to: str | None = "accounts", subject: str = "Invoice", note: str | None = None):
    return [copy_to, subject, note]
