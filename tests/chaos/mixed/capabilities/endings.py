"""Runs that must not complete or start again: after a cancellation, a single attempt or an expiry."""

from time import monotonic, sleep

from django_dhara import cancel
from tests.chaos.mixed.catalog import action, cause, function, occurrence, rule
from tests.chaos.mixed.records import event, run_of


@function()
def returns_when_canceled(context, uid):
    if context.lease == 1:
        cancel(context.task_result.id)
    deadline = monotonic() + 2 * (context.lease == 1)
    while monotonic() < deadline and not context.canceled:
        sleep(0.02)
    if context.canceled:
        event("saw cancel", **run_of(context))


@function(max_attempts=1)
def starts_once(context, uid):
    sleep(0.3)


@action("user", 1)
def enqueue_tasks_that_end_early(user):
    with user.transaction():
        for each in returns_when_canceled, starts_once:
            user.made.append(user.name())
            each.enqueue(uid=user.made[-1])


@rule("ending")
def a_run_that_has_seen_its_cancellation_does_not_complete(e):
    for seen in e.of("saw cancel"):
        life = e.lives[seen["id"]]
        if any((end.state, end.lease) == ("COMPLETED", seen["lease"]) for end in life.ends):
            yield f"task {life.id} has seen its cancellation, and is COMPLETED", life


@rule("ending")
def one_attempt_means_one_start(e):
    for life in e.lives_of(starts_once):
        if len(e.starts_of.get(life.id, ())) > 1 + len(life.revivals):
            yield f"task {life.id} has one attempt, and has started again", life


@cause
def was_not_allowed_to_start_again(e, version):
    """Its retry was claimed after its expiry, or its only attempt was interrupted."""
    if version.was != "RUNNING":
        return False
    error, claim = (version.error_class or "").rpartition(".")[2], version.before
    if error == "TaskInterrupted":
        return version.max_attempts == 1
    return error == "Discard" and claim.failures > 0 and claim.expires_at is not None and claim.expires_at <= claim.at


@occurrence("cancellations seen", 1)
def cancellations_seen(e):
    return len(e.of("saw cancel"))
