"""Runs that time out in a slow statement, swallow the error and try to go on writing."""

import json
from contextlib import suppress

from asgiref.sync import sync_to_async
from django.db import connection

from django_dhara.errors import LeaseLost, TaskTimeout
from tests.chaos.mixed import catalog
from tests.chaos.mixed.catalog import action, cause, function, occurrence, path_of, rule
from tests.chaos.mixed.records import event, note, run_of

#: The statement lasts longer than several freezes in a row, so that its worker has a chance to notice the timeout.
TIMEOUT, STATEMENT_SECONDS = 1.0, 45


def write_slowly(context):
    if context.lease > 1:
        return
    statement = "INSERT INTO chaos_note (kind, fields) SELECT 'late write', %s FROM pg_sleep(%s)"
    with suppress(TaskTimeout, LeaseLost), connection.cursor() as cursor:
        event("slow statement", **run_of(context))
        cursor.execute(statement, [json.dumps(run_of(context)), STATEMENT_SECONDS])
    note("late write", **run_of(context))


@function(timeout=TIMEOUT)
def outlast(context, uid):
    write_slowly(context)


@function(timeout=TIMEOUT)
async def aoutlast(context, uid):
    await sync_to_async(write_slowly)(context)


PATHS = {path_of(outlast), path_of(aoutlast)}
catalog.RAISES |= {path: {"TaskTimeout"} for path in PATHS}


@action("user", 0.5)
def enqueue_slow_write(user):
    user.made.append(user.name())
    user.draw.choice([outlast, aoutlast]).enqueue(uid=user.made[0])


@rule("cutoff")
def a_run_that_has_ended_writes_nothing(e):
    """However the first run ends, neither its statement nor the write after it may commit."""
    for late in e.noted("late write"):
        yield f"task {late['id']} has written after the end of its run", e.lives[late["id"]], late


@cause
def timed_out(e, version):
    return version.was == "RUNNING" and version.function in PATHS and "TaskTimeout" in (version.error_class or "")


@occurrence("statements cut off", 1)
def cut_off(e):
    slow_runs = {(each["id"], each["lease"]) for each in e.of("slow statement")}
    return len(slow_runs & {(version.id, version.lease) for version in e.versions if timed_out(e, version)})
