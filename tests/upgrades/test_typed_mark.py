"""The message that table formats 3 to 6 have in typed payloads makes no difference."""

from decimal import Decimal

import pytest

from django_dhara import Unique
from django_dhara.models import Task
from django_dhara.testing import run_all
from tests.app.typed import echo
from tests.support.admin import page_of, shown
from tests.support.stored import mark_typed_payloads

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize("options", [{"idempotency_key": "key"}, {"unique": Unique("value")}], ids=["key", "unique"])
def test_an_equal_call_finds_the_task_and_it_runs_with_its_types(options):
    first = echo.using(**options).enqueue(Decimal("9.90"))
    mark_typed_payloads()
    assert echo.using(**options).enqueue(Decimal("9.90")).id == first.id
    [result] = run_all()
    assert (result.args, result.return_value) == ([Decimal("9.90")], Decimal("9.90"))


def test_the_admin_does_not_take_the_task_for_a_follower(admin_client):
    parent, child = echo.enqueue(1), echo.enqueue(Decimal(1))
    Task.objects.filter(id=child.id).update(parent_id=parent.id)
    mark_typed_payloads()
    assert "Enqueued by" in shown(admin_client.get(page_of(Task.objects.get(id=child.id))))
