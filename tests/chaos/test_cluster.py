"""One short failover on the cluster in deploy/patroni. For all faults and their timing, see `cluster/`."""

import random

import pytest

from tests.chaos import report
from tests.chaos.profiles import PROFILES
from tests.chaos.run import NotInstalled, run

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(600)]


def test_a_killed_leader_loses_nothing_and_every_worker_resumes():
    """Half of the processes connect through HAProxy, and the others by a list of hosts."""
    try:
        result = run(PROFILES["PS"], seed=random.SystemRandom().randrange(10**6), minutes=0)
    except NotInstalled as error:
        pytest.skip(f"{error}: apt-get install patroni etcd-server haproxy")
    print(report.text(result))
    assert result.verdict.word == "pass", report.text(result)
