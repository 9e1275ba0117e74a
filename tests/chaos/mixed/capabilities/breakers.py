"""Breakers. Each key stands for a service that is down until a given time, or for good."""

from datetime import datetime
from itertools import pairwise
from time import time

from django_dhara import Breaker, enqueue_many
from django_dhara.lifecycle.current import current_run
from tests.chaos.mixed import catalog
from tests.chaos.mixed.catalog import action, cause, function, occurrence, path_of, rule
from tests.chaos.mixed.evidence import grouped
from tests.chaos.mixed.records import event, run_of
from tests.chaos.mixed.steps import drawn, perform


class ServiceDown(Exception):
    pass


BREAKER = Breaker(on=ServiceDown, per="key", name="service", give_up_after=3)


@function(limits=BREAKER)
def calls_a_service(context, key, down_until, **call):
    """First attempts fail too, or a key would never open if a slow machine starts its tasks after the outage."""
    is_probe = bool(current_run.get().claim.probes)
    event("called", is_probe=is_probe, **run_of(context))
    if down_until is None or time() < down_until or (context.attempt == 1 and not is_probe):
        raise ServiceDown
    return perform(context, call)


catalog.RAISES[path_of(calls_a_service)] = {"ServiceDown"}


@action("user", 0.5)
def call_a_service_that_is_down(user):
    user.made += [user.name() for _ in range(7)]
    down_until = user.draw.choice([time() + 2, None])
    with user.maybe_transaction():
        enqueue_many(
            drawn(user.draw, uid, calls_a_service, key=user.made[0], down_until=down_until) for uid in user.made
        )


def _calls(e, *, are_probes):
    """The claims of the runs that have called their service."""
    runs = {(each["id"], each["lease"]) for each in e.of("called") if each["is_probe"] == are_probes}
    return [claim for claim in e.runs if (claim.id, claim.lease) in runs]


def _key(e, version):
    return f"{BREAKER.name}\t{e.lives[version.id].kwargs['key']}"


def _opened_at(e, version):
    """When the task's key opened, if the statement that wrote this version could see that it was open."""
    rows = [note for note in e.noted("breaker") if note["key"] == _key(e, version) and version.saw(note)]
    return datetime.fromisoformat(rows[-1]["opened_at"]).timestamp() if rows and rows[-1]["opened_at"] else None


@rule("breaker")
def only_probes_start_while_a_key_is_open(e):
    """A worker reads a key before it claims, so its first claim after the opening may come from an older read."""
    late = grouped(_calls(e, are_probes=False), lambda claim: (_opened_at(e, claim), _key(e, claim), claim.worker_id))
    for (opened_at, key, _), claims in late.items():
        if opened_at and len({claim.xid for claim in claims}) > 1:
            yield f"a worker went on claiming tasks of the open key {key!r}", *claims


@rule("breaker")
def probes_are_a_second_apart(e):
    for claims in grouped(_calls(e, are_probes=True), lambda claim: _key(e, claim)).values():
        for first, second in pairwise(sorted(claims, key=lambda claim: claim.stated)):
            if second.stated - first.stated < 0.999:
                yield f"two probes were {second.stated - first.stated:.3f} s apart", first, second


@rule("breaker")
def a_failed_probe_uses_no_attempt(e):
    for claim in _calls(e, are_probes=True):
        is_free = claim.failures + 1 < claim.max_attempts and claim.expires_at is None
        for end in (each for each in e.lives[claim.id] if each.was == "RUNNING" and each.lease == claim.lease):
            if is_free and end.failures > claim.failures and (end.error_class or "").endswith(".ServiceDown"):
                yield f"task {claim.id} has used an attempt as a probe", e.lives[claim.id]


@cause
def held_for_too_long(e, version):
    opened_at = _opened_at(e, version) if version.verb == "give_up" else None
    return opened_at is not None and version.at - max(opened_at, version.run_at) >= BREAKER.give_up_after


@occurrence("breaker probes", 3)
def probes(e):
    return len(_calls(e, are_probes=True))


@occurrence("breaker recovered", 1)
def recoveries(e):
    return len({note["key"] for note in e.noted("breaker") if note["closed_at"]})


@occurrence("breaker gave up", 2)
def given_up(e):
    return sum(version.verb == "give_up" for version in e.versions)
