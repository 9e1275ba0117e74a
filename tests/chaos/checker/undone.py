"""Claims that are not durable: a crash may undo them, and then two runs can have the same lease."""

from collections import Counter

from tests.chaos.checker.evidence import CLAIMS, Violation

#: A claim reaches the disk within this many seconds, because each heartbeat flushes the WAL.
FLUSHED = 5.0


def unexplained(e):
    """I24: only a crash undoes a claim, and a worker repeats only its own."""
    for (id_, _), claims in e.undone.items():
        for claim in claims:
            if e.was_up(claim["began"], claim["t"] + FLUSHED):
                yield Violation("I24", f"a claim of task {id_} is gone without a crash", (claim,))
    for change in e.changes:
        claims = e.undone.get((change.id, change.lease), ())
        if change.verb == "reclaim" and all(claim["worker"] != change.worker for claim in claims):
            yield Violation("I24", f"task {change.id}: a worker repeated a claim that was not its own", (change,))


def foreign_settles(e):
    """I24: if several runs have the same lease number, only the settle of the task's current owner is accepted."""
    owner = {(c.id, c.lease): c.worker for c in e.changes if c.verb in CLAIMS}
    accepted = [(event, (event["id"], event["lease"])) for event in e.of("settle in transaction")]
    for event in e.of("settle"):
        accepted += [(event, (id_, lease)) for id_, lease, _, said in event["runs"] if said not in (None, "refused")]
    for event, run in accepted:
        is_durable = event["e"] == "settle" or e.was_up(event["t"], event["t"] + 1.0)  # the COMMIT comes later
        if run in e.undone and is_durable and event["worker"] != owner.get(run):
            text = f"task {run[0]} was settled by a worker whose claim was undone"
            yield Violation("I24", text, (event, *e.changes_of.get(run[0], ())))


def second_starts(e):
    """I24: a task with one attempt starts once, even if its claim was undone."""
    for id_ in {id_ for id_, _ in e.undone} & e.row.keys():
        starts = e.starts_of.get(id_, ())
        if e.row[id_].max_attempts == 1 and len(starts) > 1:
            yield Violation("I24", f"task {id_} has one attempt and started {len(starts)} times", tuple(starts))


def hits(e):
    """Count the undone claims and their consequences."""
    found = Counter(reclaimed=sum(change.verb == "reclaim" for change in e.changes))
    for (id_, lease), claims in e.undone.items():
        row, starts = e.row.get(id_), [start for start in e.starts_of.get(id_, ()) if start["lease"] >= lease]
        found["undone"] += len(claims)
        found["undone atomic"] += bool(row and row.is_atomic)
        found["undone once"] += bool(row and row.max_attempts == 1)
        found["ran twice"] += any(map(e.was_given_up, starts[:-1]))
    return +found


RULES = (unexplained, foreign_settles, second_starts)
