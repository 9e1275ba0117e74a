"""Expiry: no task starts that has expired, even after its claim. `steps.drawn` gives some steps an expiry."""

from itertools import pairwise

from django_dhara.states import EXPIRED
from tests.chaos.mixed.catalog import cause, occurrence, rule

#: The value of `expires` for a task that is to expire just after its claim.
AFTER_ITS_CLAIM = 86_400
#: No fixed expiry falls between a claim and a start on machines of every speed, so the claim itself moves it there.
SCHEMA = f"""
CREATE FUNCTION chaos_expire() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    NEW.expires_at = statement_timestamp() + interval '1 microsecond';
    RETURN NEW;
END $$;
CREATE TRIGGER chaos_expire BEFORE UPDATE ON dhara_task FOR EACH ROW
    WHEN (OLD.lease = 0 AND NEW.state = 'RUNNING' AND NEW.expires_at IS NOT NULL
          AND NEW.payload #>> '{{kwargs,expires}}' = '{AFTER_ITS_CLAIM}')
    EXECUTE FUNCTION chaos_expire();
"""


@rule("expiry")
def expiry_is_stored(e):
    """Every task with the argument `expires` was enqueued with that option, whatever its origin."""
    for life in e.lives.values():
        first, seconds = life[0], life.kwargs.get("expires")
        if seconds and (first.expires_at is None or first.expires_at > first.at + seconds):
            yield f"task {life.id} should expire after {seconds} s", first


@rule("expiry")
def expired_tasks_do_not_start(e):
    for claim in e.runs:
        waiting = claim.before
        if waiting.started_at is None and waiting.expires_at is not None and waiting.expires_at <= claim.stated:
            yield f"task {claim.id} started {claim.stated - waiting.expires_at:.3f} s after its expiry", claim


@rule("expiry")
def a_task_that_was_handed_back_still_expires(e):
    """The rule above trusts `started_at`, which a claim might wrongly set for a task that is only prefetched."""
    for claim in _late_claims_after_hand_backs(e):
        if (claim.id, claim.lease) in e.start_of:
            yield f"task {claim.id} was handed back, and claimed and started after its expiry", e.lives[claim.id]


def _late_claims_after_hand_backs(e):
    """The claims of expired tasks whose earlier claims have all ended with a hand-back that the worker saw commit."""
    outcomes = (run for settle in e.of("settle") for run in settle["runs"])
    returned = {(id_, n) for id_, n, verb, state in outcomes if verb == "hand back" and state in ("PENDING", "HELD")}
    for id_ in {id_ for id_, _ in returned}:
        for earlier, claim in pairwise(e.lives[id_].claims):
            if (id_, earlier.lease) not in returned:
                break
            if claim.expires_at is not None and claim.expires_at <= claim.stated:
                yield claim


@cause
def has_expired(e, version):
    """Retries and revived tasks do not expire."""
    if version.reason != EXPIRED or version.before.expires_at is None or version.before.expires_at > version.at:
        return False
    life = e.lives[version.id]
    has_run = any((life.id, claim.lease) in e.start_of for claim in life.claims if claim.n < version.n)
    return not has_run and life.ends[0] is version


@occurrence("expired", 4)
def expired(e):
    return sum(end.reason == EXPIRED for life in e.lives.values() for end in life.ends)


def _expired_right_after_their_claims(e):
    """The tasks whose expiry the trigger has moved, and that were not revived."""
    firsts = ((life, claim) for life in e.lives.values() for claim in life.claims[:1] if claim.expires_at)
    moved = (life for life, claim in firsts if claim.expires_at < (claim.before.expires_at or 0))
    return [life for life in moved if all(claim.expires_at for claim in life.claims)]


@rule("expiry")
def prefetched_tasks_expire(e):
    for life in _expired_right_after_their_claims(e):
        if life.id in e.starts_of:
            yield f"task {life.id} expired after its claim, and started", life


@occurrence("expired while prefetched", 2)
def expired_while_prefetched(e):
    return len(_expired_right_after_their_claims(e))


@occurrence("expired after a hand-back", 0)
def expired_after_a_hand_back(e):
    ends = (end for life in e.lives.values() for end in life.ends if end.reason == EXPIRED)
    return sum(end.lease > (end.was == "RUNNING") for end in ends)
