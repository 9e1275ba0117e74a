"""Short chaos runs: half a minute each of three profiles, and a shorter run of the mixed profile.

For long runs, use `python -m tests.chaos`. The seed is fixed, so that a verdict does not depend on luck. Set
`CHAOS_SEED` to another number, or to `random` as the nightly run does. A failure shows the seed.
"""

from collections import Counter
from dataclasses import replace

import pytest

from tests.chaos import report
from tests.chaos.app.plants import FOUND_BY
from tests.chaos.profiles import PROFILES, Lane
from tests.chaos.run import run
from tests.chaos.seed import SEED
from tests.chaos.stage import LONG_MINUTES

pytestmark = [pytest.mark.slow, pytest.mark.chaos, pytest.mark.timeout(400)]

SHORT = ("A", "B", "C")
MIXED = [bug for bug, (profile, _) in FOUND_BY.items() if profile == "M"]
#: Bugs that the profile's own faults would often hide in a short run. The first needs many freezes. The second is only
#: reported after three leases without a fault of the database.
OWN_LANES = {"settle by state": (Lane({"freeze": 1}, 1.0),), "renewals from the pool": ()}


def check(result):
    print(report.text(result))
    assert result.verdict.word == "pass", report.text(result)


@pytest.mark.parametrize("profile", SHORT)
def test_nothing_is_lost_and_nothing_happens_twice(profile):
    check(run(PROFILES[profile], seed=SEED, minutes=0.5))


@pytest.mark.parametrize("minutes", [pytest.param(0.2, marks=pytest.mark.thorough), LONG_MINUTES])
def test_all_features_work_together(minutes):
    """Only the longer run has a second shard, and workers on standby."""
    check(run(PROFILES["M"], seed=SEED, minutes=minutes))


def check_is_found(bug, minutes):
    name, rules = FOUND_BY[bug]
    profile = replace(PROFILES[name], lanes=OWN_LANES.get(bug, PROFILES[name].lanes))
    result = run(profile, seed=SEED, minutes=minutes, plant=bug)
    found = Counter(violation.rule for violation in result.verdict.violations)
    print(f"{bug}: {dict(found)}")
    assert found.keys() & rules, report.text(result)


@pytest.mark.parametrize("bug", [bug for bug in FOUND_BY if bug not in MIXED])
def test_a_planted_bug_is_found(bug):
    check_is_found(bug, minutes=1.0)


@pytest.mark.parametrize("bug", MIXED)
def test_the_mixed_profile_finds_a_planted_bug(bug):
    """It goes on until it has found its bug."""
    check_is_found(bug, minutes=0.05)
