"""Warnings: each is stored on its own task, before the outcome of its run. Repeated effects are found after it."""

from django_dhara.logs.warn import warn
from django_dhara.telemetry.task_warnings import WarningKind
from tests.chaos.mixed.capabilities.basics import Planned
from tests.chaos.mixed.catalog import action, function, occurrence, path_of, rule


@function()
def complain(context, uid):
    warn(WarningKind.PATH_CHANGED, context.task_result.id)


@function()
def enqueue_and_fail(context, uid):
    if context.lease == 1:
        follow.enqueue()
        raise Planned


@function()
def follow(context):
    pass


@action("user", 1)
def enqueue_repetition(user):
    user.made.append(user.name())
    enqueue_and_fail.enqueue(uid=user.made[-1])


@action("user", 1)
def enqueue_complaints(user):
    for _ in range(2):
        user.made.append(user.name())
        complain.enqueue(uid=user.made[-1])


@rule("warning")
def a_completed_task_has_its_warning_once(e):
    for life in e.lives_of(path_of(complain)):
        rows = {each["lease"] for each in e.noted("warning") if each["task_id"] == each["lines"][0][4] == life.id}
        if any(end.state == "COMPLETED" for end in life.ends) and len(rows) != 1:
            yield f"task {life.id} has its warning {len(rows)} times", life


@rule("warning")
def only_a_retried_failure_repeats_its_enqueues(e):
    for note, life, ends in _runs_warned_of(e, WarningKind.ENQUEUED_BEFORE_FAILURE):
        if not any(end.failures > end.before.failures and end.state in ("PENDING", "HELD") for end in ends):
            yield f"task {life.id} has a warning about a retry, but that run did not lead to one", life, note


@rule("warning")
def only_a_timeout_leads_to_a_warning_about_a_query(e):
    for note, life, ends in _runs_warned_of(e, WarningKind.QUERY_REFUSED):
        if any(end.state == "COMPLETED" or end.interrupted > end.before.interrupted for end in ends):
            yield f"task {life.id} has a warning about a refused query, but that run did not time out", life, note


def _runs_warned_of(e, kind):
    """Yield each warning that still has its message, its task, and the versions that ended the run that it names."""
    for note in _of_kind(e, kind):
        if message := note["lines"][0][4]:
            life, lease = e.lives[note["task_id"]], int(message.split()[1])
            yield note, life, [each for each in life if each.was == "RUNNING" != each.state and each.lease == lease]


def _of_kind(e, kind):
    return [note for note in e.noted("warning") if note["lines"][0][3] == kind]


@occurrence("warnings stored", 2)
def stored(e):
    return len(_of_kind(e, WarningKind.PATH_CHANGED))


@occurrence("warnings about repeated enqueues", 1)
def repeated(e):
    return len(_of_kind(e, WarningKind.ENQUEUED_BEFORE_FAILURE))
