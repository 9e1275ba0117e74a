"""The environment has a name. Once in its life, each worker reads another one right after a claim."""

from itertools import count
from unittest.mock import patch

from tests.chaos.mixed.catalog import IS_IN_A_RUN, occurrence, rule
from tests.chaos.mixed.records import event

SCHEMA = "INSERT INTO dhara_environment VALUES ('chaos')"
#: The number of the claim after which that happens.
REFUSED_CLAIM = 20


def _install():
    from django_dhara.database import environment
    from django_dhara.worker.claims import ClaimCoordinator

    start_runs, numbers = ClaimCoordinator._start_runs, count(1)

    def start_or_refuse(self, claims, sent_at):
        if not claims or next(numbers) != REFUSED_CLAIM:
            start_runs(self, claims, sent_at)
            return
        for claim in claims:
            event("foreign claim", id=str(claim.id), lease=claim.lease)
        with patch.object(environment, "_read_names", return_value="production"):
            start_runs(self, claims, sent_at)

    ClaimCoordinator._start_runs = start_or_refuse


if IS_IN_A_RUN:
    _install()


@rule("environments")
def a_task_of_another_environment_does_not_start(e):
    for claim in e.of("foreign claim"):
        if any(start["lease"] == claim["lease"] for start in e.starts_of.get(claim["id"], ())):
            yield f"task {claim['id']} has started in another environment", e.lives[claim["id"]]


@occurrence("foreign claims", 1)
def foreign_claims(e):
    return len(e.of("foreign claim"))
