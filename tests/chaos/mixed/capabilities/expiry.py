"""Expiry: a task that has not started in time never starts. `steps.drawn` gives some steps an expiry."""

from django_dhara.states import EXPIRED
from tests.chaos.mixed.catalog import cause, occurrence, rule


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
