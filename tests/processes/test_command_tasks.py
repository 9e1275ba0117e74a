"""Real workers find commands through `TASK_MODULES`, and run them."""

import pytest

from django_dhara.errors import TaskFailed
from tests.app.listed_commands import rehearse
from tests.support.polling import TIMEOUT

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["threads", "child processes"])
def test_a_worker_runs_commands(crew, flags):
    printing, exiting = rehearse.enqueue("a", then="print"), rehearse.enqueue("b", then="exit")
    failing = rehearse.enqueue("c", then="exit", code=3)
    worker = crew.start(*flags, DJANGO_SETTINGS_MODULE="tests.app.with_commands")
    assert (printing.wait(TIMEOUT), exiting.wait(TIMEOUT)) == ("a\nout\nerr \ufffd\ufffd\n", "b\n")
    with pytest.raises(TaskFailed):
        failing.wait(TIMEOUT)
    assert "rehearse exited with code 3.\nThe output of rehearse ended with:\nc" in failing.errors[0].traceback
    worker.says("from another thread")
