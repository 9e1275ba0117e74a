"""The rules and figures of the failover drills, on small histories."""

import pytest

from tests.chaos.cluster import verdict
from tests.chaos.mixed import verdict as mixed
from tests.chaos.mixed.audit import Version
from tests.chaos.mixed.capabilities.probes import probe
from tests.chaos.mixed.catalog import path_of
from tests.chaos.mixed.evidence import MixedEvidence
from tests.chaos.profiles import PROBES

PROBED = {"e": "probed", "t": 9, "fault": "switchover", "since": 100.0}


def life(id_, *states, committed=0.0, verb=None, **columns):
    before = None
    for state in states:
        before = Version(0, 0.0, 0.0, committed, 0, "", id_, verb, state=state, lease=1, before=before, **columns)
        yield before


def probes(*seconds):
    columns = {"function": path_of(probe), "payload": {"kwargs": {"fault": "switchover"}}}
    return [
        version
        for queue, delay in zip(PROBES, seconds, strict=False)
        for version in life(queue, "RUNNING", "COMPLETED", committed=100.0 + delay, queue=queue, **columns)
    ]


@pytest.mark.parametrize(
    ("seconds", "found"), [((1, 2, 3, 5), []), ((1, 5.2, 3, 4), ["only after 5.2 s"]), ((1, 2, 3), ["never"])]
)
def test_every_worker_must_resume_in_time(seconds, found):
    violations = verdict.slow_resumptions(MixedEvidence([PROBED], versions=probes(*seconds)), 5.0)
    assert [violation.text.partition("resumed ")[2] for violation in violations] == found


@pytest.mark.parametrize(("verb", "count"), [("settle", 0), ("rescue", 1)])
def test_no_task_may_be_rescued(verb, count):
    e = MixedEvidence(versions=list(life("a", "RUNNING", "PENDING", verb=verb)))
    assert len(list(verdict.rescues(e))) == count


def test_losses_are_what_only_the_processes_remember():
    events = [
        {"e": "done", "t": 1, "made": ["kept", "lost"]},
        {"e": "start", "t": 2, "id": "a", "lease": 1},
        {"e": "start", "t": 2, "id": "b", "lease": 1},
        {"e": "beat", "t": 2, "id": "a"},
        {"e": "beat", "t": 2, "id": "b"},
        {"e": "start", "t": 7, "id": "a", "lease": 1},
    ]
    e = MixedEvidence(events, versions=list(life("a", "PENDING", "RUNNING", payload={"kwargs": {"uid": "kept"}})))
    assert verdict.losses(e, 0, 5) == {"tasks lost": 1, "runs undone": 2, "slots repeated": 1}
    assert verdict.losses(e, 5, 9) == {"tasks lost": 0, "runs undone": 0, "slots repeated": 0}


def test_only_an_asynchronous_standby_may_lose_a_canceled_job():
    e = MixedEvidence([{"e": "job canceled", "t": 1, "id": "lost", "began": 0.0, "ended": 0.1}])
    assert mixed.check(e, only=verdict.DESPITE_LOSS).violations == []
    assert len(mixed.check(e, only={"job"}).violations) == 1
