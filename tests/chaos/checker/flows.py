"""Rules for tasks that wait for others, based on the callers' requests instead of the links. None is revived."""

from math import inf

from tests.chaos.checker.evidence import FINAL, SLACK, Violation


def _allowances(e):
    """For each waiting task: its id, the change that allows it to start or None, and whether all upstreams ended."""
    parts = {event["id"]: event["parts"] for event in e.of("parts")}
    end_of = {change.id: change for change in reversed(e.changes) if change.state in FINAL}
    for id_, asked in e.waits.items():
        ends = [end_of.get(each) for upstream in asked["after"] for each in (upstream, *parts.get(upstream, ()))]
        if asked["when"] == "dead":
            allowance = min((end for end in ends if end and end.state == "DEAD"), default=None)
        else:
            wanted = FINAL if asked["when"] == "ended" else {"COMPLETED"}
            allowance = max(ends) if all(end and end.state in wanted for end in ends) else None
        yield id_, allowance, all(ends)


def _releases(e, id_):
    return [change for change in e.changes_of.get(id_, ()) if change.verb == "release" and change.state == "PENDING"]


def started_before_allowed(e):
    """I21: a task is neither released nor started before its upstreams allow it."""
    for id_, allowance, _ in _allowances(e):
        n, t = (allowance.n, allowance.t) if allowance else (inf, inf)
        early = [change for change in _releases(e, id_) if change.n < n]
        early += [start for start in e.starts_of.get(id_, ()) if start["t"] < t - SLACK]
        if early:
            yield Violation("I21", f"task {id_} started before it was allowed to", (*early, allowance, e.waits[id_]))


def never_released(e):
    """I22: a task that may start is released, and no task stays HELD after all its upstreams have ended."""
    for id_, allowance, have_ended in _allowances(e):
        state = e.row[id_].state
        if (allowance and not _releases(e, id_)) or (have_ended and state == "HELD"):
            yield Violation("I22", f"task {id_} was never released and is {state}", (allowance, e.waits[id_]))


def released_twice(e):
    """I23: a callback is released once. I8 judges further runs after one release."""
    for id_ in e.waits:
        if len(releases := _releases(e, id_)) > 1:
            yield Violation("I23", f"task {id_} was released {len(releases)} times", tuple(releases))


RULES = (started_before_allowed, never_released, released_twice)
