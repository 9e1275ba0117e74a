"""Rules for every task: it is not lost, it makes only allowed transitions, and it fails only for a valid reason."""

from collections import Counter
from itertools import chain

from django_dhara import Cancel, Discard, Snooze
from django_dhara.states import TRANSITIONS
from tests.chaos.checker.evidence import FINAL
from tests.chaos.mixed import catalog
from tests.chaos.mixed.catalog import action, cause, occurrence, rule
from tests.chaos.mixed.evidence import grouped
from tests.chaos.mixed.steps import behavior, drawn, perform, step

EDGES = {(arrow.source.value, arrow.target.value) for arrow in TRANSITIONS}
#: The exceptions that functions raise on purpose.
ON_PURPOSE = {"Planned", "Retry", "Snooze", "Discard", "Cancel"}
#: The exceptions raised when an operator cancels a run, or when a run has lost its task.
STOPPED = {"TaskCanceled", "CancelledError", "QueryInterrupted", "LeaseLost"}
#: The exceptions that a fault can cause. A commit or a child process can fail outside the function.
HARMED = {"OperationalError", "InterfaceError", "InternalError", "ChildDied", "WorkerLost", "LeaseLost"}
#: The documented server errors, as (SQLSTATE, part of the statement). Workers cancel slow statements, the server
#: cancels vacuums, the scheduler does not wait for a lock held by a user's transaction, and logs do not wait for a
#: vacuum that shortens their table.
NAMED = (("57014", ""), ("55P03", "dhara:tick"), ("55P03", "dhara:check_log_lock"))


class Planned(Exception):
    """A failure that is part of the load."""


@step(6)
def plain(context, **call):
    return perform(context, call)


@step(3, atomic=True)
def atomic(context, **call):
    return perform(context, call)


@behavior(60)
def succeeds(context, call):
    pass


@behavior(8)
def fails_once(context, call):
    if context.attempt == 1:
        raise Planned


@behavior(4)
def snoozes(context, call):
    if context.lease == 1:
        raise Snooze(0.1)


@behavior(9)
def dies(context, call):
    """Fail permanently on the first run, and succeed after a revival."""
    if context.lease == 1:
        raise Discard("on purpose")


@behavior(2)
def calls_off(context, call):
    if context.lease == 1:
        raise Cancel("on purpose")


@action("user", 3)
def enqueue_one(user):
    user.made.append(user.name())
    call = drawn(user.draw, user.made[0])
    with user.maybe_transaction():
        call.task.enqueue(**call.kwargs)


@rule("lost")
def committed_means_queued(e):
    """A task exists once if its caller has committed, and never if the caller has rolled back."""
    rows = Counter(life.kwargs.get("uid") for life in e.lives.values())
    for event in e.of("done", "undone"):
        for uid in event["made"]:
            if rows[uid] != (event["e"] == "done"):
                yield f"{uid} has {rows[uid]} rows after an action that was {event['e']}", event


@rule("lost")
def completed_means_run(e):
    """A task is COMPLETED by a run that has returned, and no task is deleted before it has ended."""
    for version in e.versions:
        if version.state == "COMPLETED" != version.was and not e.end_of.get((version.id, version.lease), {}).get("ok"):
            yield f"task {version.id} is COMPLETED, but its function has not returned", e.lives[version.id]
        if version.is_deleted and version.state not in FINAL:
            yield f"task {version.id} was deleted while {version.state}", e.lives[version.id]


@rule("state")
def changes_are_arrows(e):
    for version in e.versions:
        if version.was not in (None, version.state) and (version.was, version.state) not in EDGES:
            yield f"task {version.id} went from {version.was} to {version.state}", version


@rule("state")
def each_run_has_its_own_claim(e):
    claims = {(claim.id, claim.lease): claim for claim in e.runs}
    for run, count in Counter((start["id"], start["lease"]) for start in e.of("start")).items():
        if run not in claims:
            yield f"task {run[0]} started without a claim", e.start_of[run]
        elif count > 1:
            yield f"task {run[0]} started {count} times with one lease", e.lives[run[0]]
        elif claims[run].at < claims[run].before.run_at:
            yield f"task {run[0]} was claimed before its time", claims[run]


@rule("atomic")
def effects_happen_once(e):
    """An atomic task has one effect if it is COMPLETED, in the same transaction, and otherwise none."""
    effects = grouped(e.noted("effect"), lambda note: note["id"])
    for life in e.lives.values():
        wanted = [end.xid for end in life.ends if end.state == "COMPLETED" and life.options.get("atomic")]
        if [note.xid for note in effects.get(life.id, ())] != wanted:
            yield f"task {life.id} is {life[-1].state} and has other effects", life, *effects.get(life.id, ())


@rule("cause")
def failures_have_a_cause(e):
    """A task that fails or is canceled without a documented reason also counts as lost work."""
    failures = (version for version in e.versions if version.before and version.failures > version.before.failures)
    ends = (end for life in e.lives.values() for end in life.ends if end.state != "COMPLETED")
    for version in dict.fromkeys(chain(failures, ends)):
        if not any(explains(e, version) for explains in catalog.CAUSES):
            why = version.reason or version.error_class
            yield f"task {version.id} is {version.state} without a cause: {why}", e.lives[version.id], version


@cause
def raised_by_the_function(e, version):
    return version.was == "RUNNING" and _is_on_purpose(e, e.end_of.get((version.id, version.lease), {}))


def _is_on_purpose(e, event):
    life = e.lives.get(event.get("id"))
    return event.get("error") in {*ON_PURPOSE, *catalog.RAISES.get(life and life[0].function, ())}


@cause
def harmed_by_a_fault(e, version):
    """The `error` rule separately checks that the only database errors are lost connections."""
    return version.was == "RUNNING" and (version.error_class or "").rpartition(".")[2] in HARMED


@rule("error")
def no_unexpected_exceptions(e):
    """Users, operators and functions see no errors except lost connections and those that their own code expects."""
    for event in e.of("unknown", "end"):
        is_expected = event.get("error") in {None, *STOPPED, "Suspended"} or _is_on_purpose(e, event)
        if not (is_expected or event["is_outage"]):
            who = event.get("action") or f"task {event['id']}"
            yield f"{who} met {event['error']}: {event['message']}", *event.get("where", "").splitlines()[-12::2]


@rule("error")
def no_errors_in_the_server(e):
    """The server reports no error that the manual does not name, such as a deadlock."""
    for line in e.errors:
        if not any(line["state_code"] == code and tag in line.get("statement", "") for code, tag in NAMED):
            text = f"{line.get('application_name')}: {line['message']}"
            yield text, *(line[name] for name in ("detail", "context", "statement") if name in line)


@occurrence("rolled back", 6)
def rollbacks(e):
    return sum(len(event["made"]) for event in e.of("undone"))


@occurrence("atomic effects", 20)
def effects(e):
    return len(e.noted("effect"))


@occurrence("atomic runs rolled back", 4)
def undone_effects(e):
    return sum(bool(e.lives[claim.id].options.get("atomic")) for claim in e.runs) - effects(e)


@occurrence("rescued", 2)
def rescues(e):
    return sum(version.verb == "rescue" and version.was == "RUNNING" for version in e.versions)
