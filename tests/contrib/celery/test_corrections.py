"""The arguments of a Celery task can be corrected like those of any other task."""

from decimal import Decimal

import pytest

from django_dhara import revive
from django_dhara.testing import run_all

pytestmark = pytest.mark.thorough


def test_a_celery_task_keeps_its_other_arguments(app, db):
    @app.task
    def multiply(prices, factor):
        return [f"{name} {amount * factor!r}" for name, amount in prices.items()]

    result = multiply.delay({"zebra": Decimal(1), "ant": Decimal(2)}, None)
    run_all(raise_errors=False)
    revive(result.id, arguments={"factor": Decimal("1.5")})
    run_all()
    assert result.get() == ["zebra Decimal('1.5')", "ant Decimal('3.0')"]
