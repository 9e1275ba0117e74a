"""A message is converted to the type that its receiver names. See also `tests/encoding/test_places.py`."""

from decimal import Decimal
from typing import Any, Literal, NotRequired, TypedDict

import pytest

from django_dhara import send
from django_dhara.errors import PayloadError
from tests.app.typed import Line
from tests.support.durable_runs import enqueue, pass_deadlines, work

pytestmark = pytest.mark.django_db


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
        (list[dict], ({"a": ONE},), [{"a": ONE}]),
        (dict, {"a": (1, 2)}, ...),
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
