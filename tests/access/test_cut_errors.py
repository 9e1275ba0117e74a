"""An error that is cut in the middle keeps the markers by which its end is hidden."""

from uuid import uuid4

import pytest

from django_dhara.access.logs import display_traceback
from django_dhara.api.access import Caller
from django_dhara.api.serializers import hide_other_queues
from django_dhara.encoding.tracebacks import clean_text, describe_exception
from tests.support.rows import a_task

SECRET = "c0ffee"
CALLER = Caller("token", lambda needs: True, ("default",))


def test_the_output_of_a_command_stays_hidden_wherever_the_cut_falls():
    for length in range(0, 1000, 7):
        errors = [ValueError("é" * 500) for _ in range(4)] + [ValueError("x" * length), ValueError("x" * 900)]
        errors[3].add_note(f"The output of backup ended with:\n{SECRET * 150}")
        text = describe_exception(ExceptionGroup("all", errors), max_bytes=4000).traceback
        assert len(text.encode()) <= 4000
        assert SECRET not in display_traceback("backup", text, may_see_logs=False)


def test_the_error_of_another_queue_stays_hidden_wherever_the_cut_falls(db):
    own, other = (f"Task {a_task(queue=queue).id} of shop.pay is DEAD: " for queue in ("default", "other"))
    for before, after in [*((n, 200) for n in range(0, 300, 10)), *((600, n) for n in range(30, 100, 3))]:
        error = describe_exception(ValueError("é" * before + own + other + SECRET * after), max_bytes=4000)
        assert error.message.endswith(SECRET)
        for text in error.message, error.traceback, clean_text(error.traceback, max_bytes=700):
            assert SECRET not in hide_other_queues(text, "default", CALLER)


@pytest.mark.parametrize("max_bytes", [10, 100, 1000])
def test_the_end_is_dropped_if_there_is_no_room_for_the_markers(max_bytes):
    text = clean_text("x" * 1000 + "".join(f"Task {uuid4()} of f: {SECRET}" for _ in range(99)), max_bytes=max_bytes)
    assert (SECRET in text, len(text) <= max_bytes) == (False, True)
