"""Tools for a project's tests: run its tasks, replace its backend, and check what was enqueued.

    from django_dhara.testing import assert_enqueued, run_all

    class OrderTests(TestCase):
        def test_receipt(self):
            self.client.post("/order/", {...})
            assert_enqueued(send_receipt, order_id=1)
            [result] = run_all()
            self.assertEqual(result.status, "SUCCESSFUL")

`run_all` and `run_one` run the tasks of the real backend inside the test's transaction; `drain` lists the differences
from a worker. `fire` and `fire_all` enqueue the tasks of schedules without waiting, and `assert_published` checks
published events. For tests without the queue, `InlineBackend` runs each call immediately, and `ManualBackend` keeps
calls in memory. `make_context` lets a test call a function directly, and `simulate_shutdown` and `simulate_cancel` stop
a run. `steps_of` returns the steps of a durable task. Importing this package imports no models.
"""

from typing import TYPE_CHECKING

from django_dhara.lazy import import_on_first_use

if TYPE_CHECKING:
    from django_dhara.testing.asserts import assert_enqueued, assert_not_enqueued, enqueued
    from django_dhara.testing.backends import InlineBackend, ManualBackend
    from django_dhara.testing.context import RecordingContext, make_context
    from django_dhara.testing.drain import arun_all, run_all, run_one
    from django_dhara.testing.events import assert_not_published, assert_published, published
    from django_dhara.testing.limits import assert_limited, assert_throttles
    from django_dhara.testing.schedules import assert_scheduled, fire, fire_all
    from django_dhara.testing.simulate import simulate_cancel, simulate_shutdown
    from django_dhara.testing.steps import steps_of

__all__ = [
    "InlineBackend",
    "ManualBackend",
    "RecordingContext",
    "arun_all",
    "assert_enqueued",
    "assert_limited",
    "assert_not_enqueued",
    "assert_not_published",
    "assert_published",
    "assert_scheduled",
    "assert_throttles",
    "enqueued",
    "fire",
    "fire_all",
    "make_context",
    "published",
    "run_all",
    "run_one",
    "simulate_cancel",
    "simulate_shutdown",
    "steps_of",
]

_NAMES = {
    "asserts": "assert_enqueued assert_not_enqueued enqueued",
    "backends": "InlineBackend ManualBackend",
    "context": "RecordingContext make_context",
    "drain": "arun_all run_all run_one",
    "events": "assert_not_published assert_published published",
    "limits": "assert_limited assert_throttles",
    "schedules": "assert_scheduled fire fire_all",
    "simulate": "simulate_cancel simulate_shutdown",
    "steps": "steps_of",
}

if not TYPE_CHECKING:  # hidden from type checkers, so that they still report unknown names
    __getattr__ = import_on_first_use(__name__, _NAMES)
