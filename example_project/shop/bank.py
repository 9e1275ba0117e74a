"""A stand-in for the payment provider: its API, and the signed events that it sends to the shop's webhook."""

from dataclasses import dataclass
from decimal import Decimal

from django.core import signing

_SALT = "shop.bank"


@dataclass(frozen=True)
class Charge:
    id: str
    amount: Decimal


def charge(amount: Decimal, *, key: str) -> Charge:
    """Begin to charge the card. As at a real provider, a second call with the same key gives the same charge."""
    return Charge(f"charge-{key}", amount)


def refund(charge_id: str, *, key: str) -> str:
    """Give the money back, or call off a charge that is still open. Return the id of the refund."""
    return f"refund-{key}"


def paid_event(order_id: int) -> str:
    """Return the event that the provider sends once an order is paid."""
    return signing.dumps(order_id, salt=_SALT)


def read_event(event: str) -> int:
    """Return the id of the order that is paid.

    Raises:
        BadSignature: the event is not from the provider.
    """
    return signing.loads(event, salt=_SALT)
