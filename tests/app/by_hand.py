"""Tasks with the signatures that the admin builds forms for."""

from __future__ import annotations

from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Literal
from uuid import UUID

from django_dhara import Unique, task
from tests.app.models import Parcel
from tests.app.typed import Color, Level, Line

if TYPE_CHECKING:
    from nowhere import Missing


@task(takes_context=True, aliases="old.dispatch", max_attempts=1)
def ship(context, order_id: int, carrier: str = "DHL", *, express: bool = False) -> str:
    """Hand an order over to a carrier.

    The customer gets the tracking number by email.

    Args:
        order_id: the number of the order, as it is
            printed on the invoice
        carrier (str): DHL or UPS.
        express: deliver on the next day
    """
    if carrier not in ("DHL", "UPS"):
        raise ValueError(f"There is no carrier {carrier}.")
    return f"{carrier}-{order_id}"


@task
def refund(reason, order_id, card=""):
    """Pay the money back.

    :param str reason: shown to the customer
    :param order_id: the order
    """


@task
def of_every_type(
    *,
    text: str = "",
    number: int | None = 1,
    price: Decimal | None = None,
    key: UUID | None = None,
    day: date | None = None,
    moment: datetime | None = None,
    duration: timedelta | None = None,
    color: Color = Color.RED,
    level: Level = Level.LOW,
    size: Literal["s", 2] = "s",
    parcel: Parcel | None = None,
    ids: list[int] | None = None,
    words: set[str] | None = None,
    line: Line | None = None,
    either: int | str = 0,
    unknown: Missing = None,
    anything=None,
    flag=False,
):
    """Take one argument of each kind.

    Parameters
    ----------
    text : str
        any text
    """


@task
def variadic(first, second=2, /, third=3, *more: int, **named: date):
    pass


@task(unique=Unique("product_id"))
def reindex(product_id: int):
    pass
