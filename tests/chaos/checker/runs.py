"""Rules for runs: which run may settle a task, how often a task runs, and that every task ends."""

from collections import Counter
from itertools import pairwise

from tests.chaos.checker.evidence import CLAIMS, FINAL, SLACK, Violation

#: Allowed changes of state, by the tag of the statement.
EDGES = {
    "claim": {("PENDING", "RUNNING")},
    "reclaim": {("PENDING", "RUNNING")},
    "settle": {("RUNNING", "COMPLETED"), ("RUNNING", "PENDING"), ("RUNNING", "DEAD"), ("RUNNING", "CANCELED")},
    "rescue": {("RUNNING", "PENDING"), ("RUNNING", "DEAD"), ("RUNNING", "CANCELED")},
    "cancel": {("PENDING", "CANCELED"), ("RUNNING", "RUNNING")},
    "release": {("HELD", "PENDING"), ("HELD", "CANCELED")},
    "revive": {("DEAD", "PENDING"), ("CANCELED", "PENDING")},
}


def unfinished(e):
    """I2: once all faults are healed and the queue is drained, every task that was due has ended."""
    for row in e.rows:
        if row.state not in FINAL and row.is_due:
            shown = tuple(e.starts_of.get(row.id, ())[-3:])
            yield Violation("I2", f"task {row.id} ({row.uid}) is left {row.state}", shown)


def false_starts(e):
    """I5: each run starts after its claim, runs do not share a lease number, and later runs have higher numbers.

    Each claim that a crash has undone also allows one run.
    """
    claimed = {(c.id, c.lease): c.t for c in e.changes if c.verb == "claim"}
    for id_, starts in e.starts_of.items():
        for lease, count in Counter(start["lease"] for start in starts).items():
            claims = [claim["began"] for claim in e.undone.get((id_, lease), ())]
            claims += [claimed[id_, lease]] if (id_, lease) in claimed else []
            if count > max(len(claims), 1):
                yield Violation("I5", f"{count} runs of task {id_} have the lease {lease}", tuple(starts))
            first = min(start["t"] for start in starts if start["lease"] == lease)
            if min(claims, default=float("inf")) > first + SLACK:
                text = f"a run of task {id_} has the lease {lease}, which nobody had claimed"
                yield Violation("I7", text, tuple(starts))
        for before, after in pairwise(starts):
            late = after["lease"] < before["lease"]
            if late and not e.was_harmed(after["p"], before["t"] - e.limits.lease * 4, after["t"]):
                yield Violation("I5", f"an older run of task {id_} started after a newer one", (before, after))


def stale_settles(e):
    """I5: only the run with the newest lease can settle a task."""
    for event in e.of("settle"):
        for id_, lease, _, answer in event["runs"]:
            if answer not in (None, "refused"):
                newer = [s for s in e.starts_of.get(id_, ()) if s["lease"] > lease and s["t"] < event["began"]]
                if newer:
                    text = f"task {id_} was settled by the run with the lease {lease}, which was no longer its own"
                    yield Violation("I5", text, (*newer, event))


def wrong_edges(e):
    """I6: every state change is an allowed transition, uses the newest lease, and continues from the previous state."""
    for id_, changes in e.changes_of.items():
        state, lease = "HELD" if id_ in e.waits else "PENDING", 0
        for change in changes:
            if (change.was, change.old_lease) != (state, lease):
                yield Violation("I6", f"task {id_} went from {state} to {change.was} unseen", (change,))
            if (change.was, change.state) not in EDGES.get(change.verb, ()):
                yield Violation("I6", f"task {id_}: no {change.verb} from {change.was} to {change.state}", (change,))
            if change.lease != change.old_lease + (change.verb in CLAIMS):
                yield Violation("I6", f"task {id_}: a {change.verb} changed the lease", (change,))
            state, lease = change.state, change.lease


def attempts(e):
    """I7: each failed or lost run is counted once and has a row, and no task exceeds its retry limits."""
    for row in e.rows:
        changes = e.changes_of.get(row.id, [])
        losses = [c for c in changes if c.verb == "rescue"]
        since = max((place for place, c in enumerate(changes) if c.verb == "revive"), default=-1)
        counted = [c for c in changes[since + 1 :] if c.verb == "rescue"]
        if row.lost != len(counted):
            yield Violation("I7", f"task {row.id} was lost {len(counted)} times and says {row.lost}", tuple(counted))
        used = row.failures + (row.lost if row.max_attempts == 1 else 0)
        if row.lost > e.limits.max_lost or used > row.max_attempts:
            yield Violation("I7", f"task {row.id} has overdrawn its budget: {row}")
        if row.interrupted > e.limits.max_interrupted:
            yield Violation("I7", f"task {row.id} was interrupted {row.interrupted} times")
        rows = [attempt for attempt in e.attempts_of.get(row.id, ()) if attempt.ended == "LOST"]
        if len(rows) != len(losses):
            yield Violation("I7", f"task {row.id}: {len(losses)} losses, {len(rows)} rows of them", tuple(losses))
        yield from _accounts(row, changes)


def _accounts(row, changes):
    """Check that each claim since the last revival has an outcome, and that the task's counters match."""
    claims, outcomes, before = 0, Counter(), None
    for change in changes:
        if change.verb == "revive":
            claims, outcomes = 0, Counter()
        elif change.verb in CLAIMS:
            claims += 1
        elif change.was == "RUNNING" and change.state != "RUNNING":
            outcomes[_became(before, change)] += 1
        before = change
    if row.state != "RUNNING" and claims != sum(outcomes.values()):
        yield Violation("I7", f"task {row.id}: {claims} claims, and {dict(outcomes)} came of them", tuple(changes))
    for name in ("failures", "interrupted", "snoozed"):
        if getattr(row, name) != outcomes[name]:
            text = f"task {row.id} counts {getattr(row, name)} {name}, the log {outcomes[name]}"
            yield Violation("I7", text, tuple(changes))


def _became(before, change):
    """The counter that the end of a run incremented, or "free" if it incremented none."""
    if change.verb == "rescue":
        return "lost"
    for name in ("failures", "interrupted", "snoozed"):
        if before is not None and getattr(change, name) > getattr(before, name):
            return name
    return "free"


def repeats(e):
    """I8: a function that succeeded does not run again, unless its process was killed, frozen or stopped meanwhile.

    The only other valid cause is a jump of the server's clock, which measures leases. Outages of any length and
    terminated sessions are not valid causes. An atomic run ends with its transaction, not with its function, so I20
    checks its reruns. A run whose claim was undone and not repeated does not count.
    """
    atomic = {row.id for row in e.rows if row.is_atomic}
    for id_, ends in e.ends_of.items():
        if id_ in atomic:
            continue
        for end in ends:
            if not end["ok"] or e.was_given_up(end):
                continue
            again = [s for s in e.starts_of.get(id_, ()) if s["t"] > end["t"] and s["lease"] > end["lease"]]
            began = min([end["t"], *(c.t for c in e.changes_of.get(id_, ()) if c.lease == end["lease"])])
            revived = any(c.verb == "revive" and c.t > began for c in e.changes_of.get(id_, ()))
            if not again or revived or e.was_stepped(began, again[0]["t"]):
                continue
            if not e.was_harmed(end["p"], began, again[0]["t"]):
                yield Violation("I8", f"task {id_} had ended well and ran again", (end, again[0]))


def early_claims(e):
    """I13: no task is claimed before it is due, according to the database's clock.

    A statement uses the time at which it began, so during a clock jump its logged time may be off by an hour.
    """
    for change in e.changes:
        if change.verb in CLAIMS and change.t < change.run_at - 0.001 and not e.is_at_a_step(change.t):
            yield Violation("I13", f"task {change.id} was claimed {change.run_at - change.t:.3f} s early", (change,))


def effects(e):
    """I20: an atomic task has one effect if it is COMPLETED, written by the run that settled it, and otherwise none."""
    found = Counter(id_ for id_, _ in e.effects)
    lease_of = dict(e.effects)
    for row in e.rows:
        if not row.is_atomic:
            continue
        wanted = int(row.state == "COMPLETED")
        if found[row.id] != wanted:
            text = f"task {row.id} is {row.state} and has {found[row.id]} effects"
            yield Violation("I20", text, tuple(e.changes_of.get(row.id, ())))
        elif wanted and lease_of[row.id] != row.lease:
            yield Violation("I20", f"the effect of task {row.id} is not that of the run that settled it")


def language(e):
    """clean: no run starts with a language that another run has activated."""
    for start in e.of("start"):
        if start.get("lang", "en-us") != "en-us":
            yield Violation("clean", f"a run of {start['uid']} began in the language {start['lang']}", (start,))


RULES = (
    unfinished,
    false_starts,
    stale_settles,
    wrong_edges,
    attempts,
    repeats,
    early_claims,
    effects,
    language,
)
