"""Warnings: each is stored on its own task, before the outcome of its run."""

from django_dhara.logs.warn import warn
from django_dhara.telemetry.task_warnings import WarningKind
from tests.chaos.mixed.catalog import action, function, occurrence, path_of, rule


@function()
def complain(context, uid):
    warn(WarningKind.PATH_CHANGED, context.task_result.id)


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


@occurrence("warnings stored", 2)
def stored(e):
    return len(e.noted("warning"))
