"""A task that makes the new connections of its worker's functions fail, until the worker has probed the database."""

import threading
from time import monotonic

from asgiref.sync import sync_to_async
from django.db import connection
from django.db.backends.postgresql.base import DatabaseWrapper

from django_dhara.lifecycle.current import current_run
from tests.chaos.mixed.catalog import IS_IN_A_RUN, action, function, occurrence, rule
from tests.chaos.mixed.records import event, run_of
from tests.chaos.plan import Plan

#: A lockout also ends after this many seconds, since a run that has lost its task causes no probe.
MAX_SECONDS = 2.0
#: The runs that have caused the current lockout, each with its deadline.
_lockouts = []


def _install():
    get_parameters = DatabaseWrapper.get_connection_params

    def misdirect(self):
        is_probe = threading.current_thread().name == "dhara-probe"
        runs = [run for run, deadline in list(_lockouts) if monotonic() < deadline]
        if not runs or not (is_probe or current_run.get()):
            return get_parameters(self)
        if is_probe:
            _lockouts.clear()
            for run in runs:
                event("probe refused", **run)
        return get_parameters(self) | {"host": str(Plan.here().folder), "port": 1}  # the folder has no such socket

    DatabaseWrapper.get_connection_params = misdirect


if IS_IN_A_RUN:  # at once, because each connection of a worker keeps the method that it first sees
    _install()


def _lock_out(context):
    if context.lease == 1:  # later runs may be in a child, where the probe would not notice
        _lockouts.append((run_of(context), monotonic() + MAX_SECONDS))
        connection.close()
        connection.ensure_connection()


@function()
async def locked_out(context, uid):
    await sync_to_async(_lock_out)(context)


@function(max_attempts=1)
async def locked_out_once(context, uid):
    await sync_to_async(_lock_out)(context)


@action("user", 1)
def lock_a_worker_out(user):
    user.made.append(user.name())
    user.draw.choice([locked_out, locked_out, locked_out_once]).enqueue(uid=user.made[0])


def _settled_after_a_refusal(e, declared):
    """Yield the versions that ended a run whose database error was followed by a refused probe."""
    refused_at = {(each["id"], each["lease"]): each["t"] for each in e.of("probe refused")}
    for life in e.lives_of(declared):
        end = e.end_of.get((life.id, 1), {})
        if end.get("is_outage") and end["t"] <= refused_at.get((life.id, 1), -1):
            yield from (each for each in life if (each.verb, each.was, each.lease) == ("settle", "RUNNING", 1))


@rule("unhealthy")
def a_refused_worker_costs_no_attempt(e):
    for version in _settled_after_a_refusal(e, locked_out):
        if version.failures:
            yield f"task {version.id} has paid for an unhealthy worker", e.lives[version.id], version


@rule("unhealthy")
def a_single_attempt_is_not_repeated(e):
    for version in _settled_after_a_refusal(e, locked_out_once):
        if version.state == "PENDING":
            yield f"task {version.id} is requeued after its only attempt", e.lives[version.id], version


@occurrence("attempts kept", 1)
def kept(e):
    return sum(not version.failures for version in _settled_after_a_refusal(e, locked_out))
