"""Celery's tasks hide their secrets too."""

import pytest
from django.db import transaction
from django.views.decorators.debug import sensitive_variables

from django_dhara.models import Attempt
from django_dhara.tasks.sensitive import hide_secrets
from django_dhara.testing import run_all


@pytest.mark.parametrize("bind", [False, True])
def test_a_decorator_does_not_reveal_positional_secrets(app, bind):
    def pay(order, card, password): ...

    def pay_bound(self, order, card, password): ...

    task = app.task(bind=bind)(transaction.atomic(sensitive_variables("card")(pay_bound if bind else pay)))
    assert hide_secrets(task.native, {"args": [1, "a", "b"], "kwargs": {}})["args"] == [1, "…", "…"]


def test_an_errback_masks_the_secrets_of_the_failed_task(app, db):
    @app.task(name="log_in")
    def log_in(user, password):
        raise ValueError("refused")

    @app.task(name="report")
    def report(request, error, traceback):
        raise ValueError(f"failed {request.args}")

    log_in.apply_async(("ann", "hunter" + "2222"), link_error=report.s())
    run_all(raise_errors=False)
    errors = str([*Attempt.objects.values_list("message", "traceback")])
    assert ("failed ['ann', '…']" in errors, "hunter2222" in errors) == (True, False)
