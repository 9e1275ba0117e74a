"""A sender cannot make a task exceed the size limit of its steps."""

import pytest

from django_dhara import send, task
from django_dhara.errors import PayloadTooLarge
from django_dhara.testing import run_all


@task(takes_context=True)
def collect(context):
    return sum(len(context.receive(f"part {number}")) for number in range(11))


@pytest.mark.thorough
@pytest.mark.parametrize("backend", ["django_dhara.backend.DharaBackend", "django_dhara.testing.ManualBackend"])
@pytest.mark.parametrize("is_waiting", [False, True])
def test_a_message_that_the_task_has_no_room_for_is_refused(db, settings, backend, is_waiting):
    settings.TASKS = {"default": {"BACKEND": backend}}
    result, text = collect.enqueue(), "x" * 990_000
    for number in range(10):
        send(result, f"part {number}", text)
    if is_waiting:
        run_all()
    with pytest.raises(PayloadTooLarge, match="10 MB"):
        send(result, "part 10", text)
    assert (send(result, "part 0", text), send(result, "part 10", "x")) == ("duplicate", "sent")
    run_all()
    result.refresh()
    assert result.return_value == 9_900_001
