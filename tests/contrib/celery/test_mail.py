"""Celery's tasks poll with `retry()`, so their mail is only suppressed after a failure."""

import pytest

from django_dhara.testing import run_all
from tests.support.mail import configure, send, smtp, smtp_server  # noqa: F401


@pytest.mark.parametrize(("has_failed", "expected"), [(False, 3), (True, 1)])
def test_a_task_that_retries_without_an_exception_is_a_poller(app, either_backend, smtp, has_failed, expected):
    @app.task(bind=True, max_retries=2)
    def remind(self):
        send()
        raise self.retry(countdown=0, exc=ValueError() if has_failed else None)

    remind.delay()
    run_all(include_scheduled=True, raise_errors=False)
    assert len(smtp.received) == expected
