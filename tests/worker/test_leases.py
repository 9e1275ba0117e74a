"""How a worker keeps track of its leases, and when its lease backup process exits."""

import json
from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import pytest

from django_dhara.compat import task_backends
from django_dhara.database import sql
from django_dhara.states import State
from django_dhara.worker.lease import lease_backup_process, leases
from django_dhara.worker.runs import ClaimedRuns, RunOrigin
from tests.support.rows import WORKER, a_task


def a_run_at_risk(**columns):
    return Mock(key=(a_task(State.RUNNING, **columns).id, 1), lease_ends=5.0, at_risk=True)


def leases_of(*runs, on_lost=pytest.fail, **options):
    options = replace(task_backends["default"].settings, **options)
    table = Mock(
        origin=RunOrigin(WORKER, None, "default", options),
        runs=runs,
        endings={},
        renewed=partial(ClaimedRuns.renewed, None),
    )
    return leases.Leases(table, on_lost=on_lost, register=Mock())


def test_after_an_outage_only_renewed_leases_are_extended_and_no_longer_at_risk(db, monkeypatch):
    monkeypatch.setattr(leases, "monotonic", lambda: 100.0)
    kept, rescued, lost = a_run_at_risk(), a_run_at_risk(lease=2), []
    leases_of(kept, rescued, on_lost=lost.append, lease_seconds=30.0).renew_all(sql.on("default"))
    assert [(run.lease_ends, run.at_risk) for run in (kept, rescued)] == [(130.0, False), (5.0, True)]
    assert lost == [rescued]


@pytest.mark.parametrize(("count", "is_durable", "is_checked"), [(1, False, True), (1, True, False), (0, False, False)])
def test_only_claims_that_a_crash_can_undo_are_checked_after_an_outage(db, count, is_durable, is_checked):
    execute = Mock(wraps=sql.on("default"))
    leases_of(*[a_run_at_risk() for _ in range(count)], durable_claims=is_durable).reclaim(execute)
    assert execute.called == is_checked


@pytest.mark.parametrize(("is_closed", "parent"), [(True, 100), (False, 1)], ids=["pipe closed", "worker gone"])
def test_the_backup_process_exits_if_its_pipe_is_closed_or_its_worker_is_gone(monkeypatch, is_closed, parent):
    fake = Mock()
    for name in ("os", "select", "signal", "sys", "Renewer"):
        monkeypatch.setattr(lease_backup_process, name, getattr(fake, name))
    fake.sys.path = []
    fake.sys.stdin.buffer.readline.return_value = json.dumps({"path": [], "silence": 1, "worker": 100})
    fake.select.poll().poll.side_effect = [False, False, is_closed]
    fake.os.getppid.side_effect = [100, 100, parent]
    fake.Renewer().check.return_value = 1
    lease_backup_process.main()
    assert fake.Renewer().check.call_count == 2
