"""Claims tasks that have limits, as a worker would."""

import json

from django_dhara import lifecycle
from django_dhara.database import sql
from django_dhara.lifecycle import ClaimSettings, QueueSelection
from django_dhara.limits.claim_planner import LimitClaimer
from tests.support.rows import WORKER, an_ending

here = sql.on("default")
TERMS = ClaimSettings(WORKER, 60)


def arguments(claims):
    return [json.loads(claim.payload)["args"] for claim in claims]


def end(claims, verb="complete"):
    answers = lifecycle.settle(here, WORKER, [an_ending(claim, verb) for claim in claims], max_interrupted=9)
    return [answer.state for answer in answers]


def taken(most=100, *, execute=here, left_out=(), taker=None, terms=TERMS):
    """Claim what a worker with capacity for `most` tasks would claim now."""
    taker, claims = taker or LimitClaimer(QueueSelection("default"), 1), []
    taker.scan(execute)
    while len(claims) < most and taker.next_lane(left_out):
        claims += taker.claim(execute, terms, most - len(claims), left_out)
    lifecycle.read_contents(execute, *claims)
    return claims
