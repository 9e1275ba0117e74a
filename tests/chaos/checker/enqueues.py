"""Rules for enqueueing: a committed task exists, a rolled-back task does not, and each key has one row."""

from collections import Counter, defaultdict
from math import inf

from tests.chaos.checker.evidence import SLACK, Violation


def made(event):
    """(uid, id, duplicate) of each call of an operation."""
    return [tuple(each) for each in event.get("made", ())]


def lost(e):
    """I1: every acknowledged task exists, and so does the row that its caller wrote in the same transaction."""
    for ack in e.of("ack"):
        for uid, id_, _ in made(ack):
            if id_ not in e.row:
                yield Violation("I1", f"task {id_} ({uid}) was acknowledged and is not there", (ack,))
        if e.written and ack["op"] not in e.written and _wrote(e, ack):
            yield Violation("I1", f"what {ack['op']} wrote beside its tasks is not there", (ack,))


def _wrote(e, ack):
    """Did the caller write a row of its own? Enqueues in autocommit mode do not."""
    return e.modes.get(ack["op"]) != "autocommit"


def phantoms(e):
    """I3: a task whose transaction was rolled back, with or without an exception, never runs and has no row."""
    acked = {uid for ack in e.of("ack") for uid, _, _ in made(ack)}
    started = {event["uid"] for event in e.of("start")}
    rows = {row.uid for row in e.rows}
    keys = {event["uid"] for event in e.of("try") if event.get("key")}
    for event in e.of("rb", "silent"):
        for uid, id_, _ in made(event):
            if uid in keys:
                continue  # others race for the key; see I9
            if uid in started:
                yield Violation("I3", f"{uid} was rolled back and ran", (event,))
            elif uid in rows and uid not in acked:
                yield Violation("I3", f"{uid} was rolled back and is task {id_}", (event,))


def strangers(e):
    """I1: every task was enqueued by one of the callers."""
    tried = {event["uid"] for event in e.of("try")}
    for row in e.rows:
        if row.uid not in tried:
            yield Violation("I1", f"task {row.id} ({row.uid}) was enqueued by nobody")


def too_early(e):
    """I4: no task starts before its caller begins to commit."""
    precommits = {}
    for event in e.of("precommit"):
        precommits.setdefault(event["op"], event["t"])
    earliest = {}
    for event in e.of("try"):
        if event["op"] in precommits:
            known = earliest.get(event["uid"], float("inf"))
            earliest[event["uid"]] = min(known, precommits[event["op"]])
    for start in e.of("start"):
        if start["t"] < earliest.get(start["uid"], 0.0):
            yield Violation("I4", f"{start['uid']} started before its caller committed", (start,))


def keys(e):
    """I9: each key has one row. Every acknowledged caller gets its id, and at most one is told that it is new."""
    per_key = Counter(row.key for row in e.rows if row.key is not None)
    for key, count in per_key.items():
        if count > 1:
            yield Violation("I9", f"{count} rows have the key {key!r}")
    for key, got in _answers_by_key(e).items():
        shown = tuple(ack for _, _, ack in got[:5])
        if len({id_ for id_, _, _ in got}) > 1:
            yield Violation("I9", f"callers with the key {key!r} got different tasks", shown)
        if sum(not duplicate for _, duplicate, _ in got) > 1:
            yield Violation("I9", f"several callers were told that the key {key!r} was new", shown)


def _answers_by_key(e):
    """(id, duplicate, event) of each acknowledged call."""
    keyed = {event["uid"]: event["key"] for event in e.of("try") if event.get("key")}
    answers = defaultdict(list)
    for ack in e.of("ack"):
        for uid, id_, duplicate in made(ack):
            if uid in keyed:
                answers[keyed[uid]].append((id_, duplicate, ack))
    return answers


def refusals(e):
    """The events of the operations that have ended with `KeyCanceled`."""
    return [event for event in e.of("rb") if event.get("error") == "KeyCanceled"]


def refused_keys(e):
    """I9: a call raises `KeyCanceled` only if its key's task is CANCELED."""
    calls = _keyed_calls(e)
    for event in refusals(e):
        is_canceled = any(_may_be_canceled(e, id_, call["t"], event["t"]) for call, id_ in calls[event["op"]])
        if not is_canceled:
            yield Violation("I9", f"{event['op']} got KeyCanceled without a reason", (event, *calls[event["op"]]))


def _may_be_canceled(e, id_, since, until):
    """Could a call in this period see the task as CANCELED?

    The log has the time of a revival, but not that of its commit. Only the next change shows that it has committed.
    """
    changes = e.changes_of.get(id_, [])
    revived_by = [*(change.t for change in changes[2:]), inf, inf]
    return any(
        change.state == "CANCELED" and change.t <= until + SLACK and revived >= since - SLACK
        for change, revived in zip(changes, revived_by, strict=False)
    )


def accepted_keys(e):
    """I9: no call gets a task that was CANCELED during the whole call."""
    calls, cancels = _keyed_calls(e), defaultdict(list)
    for event in e.of("cancel"):
        if event["answer"] == "canceled":
            cancels[event["id"]].append(event)
    for ack in e.of("ack"):
        for call, id_ in calls[ack["op"]]:
            for cancel in cancels[id_]:
                if cancel["t"] < call["t"] and not _was_revived(e, id_, cancel["began"], ack["t"]):
                    yield Violation("I9", f"{ack['op']} got task {id_}, which was CANCELED", (cancel, call, ack))


def _was_revived(e, id_, since, until):
    return any(c.verb == "revive" and since - SLACK <= c.t <= until + SLACK for c in e.changes_of.get(id_, ()))


def _keyed_calls(e):
    """(event, id of the key's task) for the calls of each operation whose key has a task."""
    owners = {row.key: row.id for row in e.rows if row.key is not None}
    calls = defaultdict(list)
    for event in e.of("try"):
        if event.get("key") in owners:
            calls[event["op"]].append((event, owners[event["key"]]))
    return calls


RULES = (lost, phantoms, strangers, too_early, keys, refused_keys, accepted_keys)
