"""How the log and the health check describe a worker that is draining."""

from unittest.mock import Mock

import pytest

from django_dhara.database import sql
from django_dhara.formatters import LineFormatter
from django_dhara.health import checks
from django_dhara.worker.control.drain import Drain
from tests.support.rows import ago
from tests.support.worker_rows import worker_row


@pytest.mark.parametrize(("signals", "ending"), [(0, "to finish"), (1, "a second signal interrupts them immediately")])
def test_the_log_mentions_a_second_signal_only_after_a_first_one(caplog, signals, ending):
    caplog.set_level("INFO", "django_dhara")
    drain = Drain(Mock(), 30)
    drain.is_requested, drain.signals = True, signals
    drain.update(Mock(running=0, is_busy=False))
    [line] = [LineFormatter().format(record) for record in caplog.records if "is draining" in record.getMessage()]
    assert line.endswith(ending)


@pytest.mark.parametrize(("draining_at", "state"), [(None, "alive"), (ago(1), "draining")])
def test_the_health_check_passes_and_says_whether_the_worker_is_draining(db, draining_at, state):
    worker_row(draining_at=draining_at, lease_seconds=3600)
    _, is_good, text = checks.check_worker(sql.on("default"), ["default"], checks.WorkerFilter())
    assert (is_good, text.partition(",")[0]) == (True, f"worker w is {state}")
