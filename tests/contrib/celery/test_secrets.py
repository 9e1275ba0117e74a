"""Celery's tasks hide their secrets too."""

import pytest
from django.db import transaction
from django.views.decorators.debug import sensitive_variables

from django_dhara.tasks.sensitive import hide_secrets


@pytest.mark.parametrize("bind", [False, True])
def test_a_decorator_does_not_reveal_positional_secrets(app, bind):
    def pay(order, card, password): ...

    def pay_bound(self, order, card, password): ...

    task = app.task(bind=bind)(transaction.atomic(sensitive_variables("card")(pay_bound if bind else pay)))
    assert hide_secrets(task.native, {"args": [1, "a", "b"], "kwargs": {}})["args"] == [1, "…", "…"]
