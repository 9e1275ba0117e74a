"""The rule for the order of claims, with one worker that has one slot."""

from typing import NamedTuple

from tests.chaos.checker.evidence import Violation


class Wait(NamedTuple):
    """A period from when a task became ready until it was claimed."""

    since: float
    place: tuple
    claim: object


def overtaken(e):
    """I12: tasks that have waited for a moment are claimed in order of priority, due time and id.

    A task that was just committed or just became due may be missed until the worker's next rescan. Suspects are
    ordered separately.
    """
    if e.limits.order is None:
        return
    coming = sorted(_waits(e))
    known = set()
    for wait in sorted(coming, key=lambda each: each.claim.n):
        while coming and coming[0].since < wait.claim.t - e.limits.order:
            known.add(coming.pop(0))
        known.discard(wait)
        first = min((other for other in known if other.claim.n > wait.claim.n), key=lambda o: o.place, default=wait)
        if first.place < wait.place:
            text = (
                f"task {first.claim.id} waited for {wait.claim.t - first.since:.1f} s when {wait.claim.id} was claimed"
            )
            yield Violation("I12", text, (first, wait))


def _waits(e):
    """The waits of tasks that had not lost a run."""
    acked = {id_: ack["t"] for ack in e.of("ack") for _, id_, _ in ack["made"]}
    for id_, changes in e.changes_of.items():
        since = acked.get(id_)
        for change in changes:
            if change.verb == "claim" and since is not None and not change.lost:
                place = (-e.row[id_].priority, change.run_at, id_)
                yield Wait(max(since, change.run_at), place, change)
            since = change.t


RULES = (overtaken,)
