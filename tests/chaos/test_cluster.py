"""One short failover on the cluster in deploy/patroni. For all faults and their timing, see `cluster/`."""

import subprocess
import sys

import pytest

from tests.chaos import report
from tests.chaos.cluster.network import NoNamespace, isolated
from tests.chaos.profiles import PROFILES
from tests.chaos.run import NotInstalled, run
from tests.chaos.seed import SEED

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(600)]


@pytest.mark.slow
@pytest.mark.chaos
def test_a_killed_leader_loses_nothing_and_every_worker_resumes():
    """Half of the processes connect through HAProxy, and the others by a list of hosts."""
    try:
        result = run(PROFILES["PS"], seed=SEED, minutes=0)
    except NotInstalled as error:
        pytest.skip(f"{error}: apt-get install patroni etcd-server haproxy")
    print(report.text(result))
    assert result.verdict.word == "pass", report.text(result)


def test_the_mail_server_of_a_drill_starts_in_its_namespace(pytestconfig):
    """CI does not run the drills, and they start this server before they set up the network of their nodes."""
    code = "from tests.chaos.mixed import smtp\nwith smtp.serving(2525, None): print('serving')"
    try:
        words = isolated([sys.executable, "-c", code])
    except NoNamespace as error:
        pytest.skip(f"cannot create a network namespace: {error}")
    done = subprocess.run(words, cwd=pytestconfig.rootpath, check=False, capture_output=True, text=True)
    assert done.stdout == "serving\n", done.stderr
