"""The records of functions, users and operators: events, which are permanent, and notes, which can be rolled back."""

import json
import os
from contextlib import contextmanager
from functools import cache, wraps
from inspect import iscoroutinefunction

from django.core.management import CommandError
from django.db import InterfaceError, InternalError, OperationalError, connections

from django_dhara import shards
from django_dhara.errors import Suspended
from django_dhara.lifecycle.current import current_run
from tests.chaos.history import Ledger
from tests.chaos.plan import Plan


@cache
def _ledger():
    return Ledger(Plan.here().folder, os.environ["CHAOS_ROLE"])


def event(name, **fields):
    """Write into the history of this process."""
    _ledger().write(name, **fields)


def note(kind, *, using=None, **fields):
    """Write a row in the current transaction. The checker sees it if that has committed."""
    with connections[using or shards.current_database() or "default"].cursor() as cursor:
        cursor.execute("INSERT INTO chaos_note (kind, fields) VALUES (%s, %s)", [kind, json.dumps(fields)])


def run_of(context):
    """The fields that name a run."""
    return {"id": context.task_result.id, "lease": context.lease}


def recorded(body, *, is_atomic):
    """Wrap a function to record its start and its end. An atomic function also writes a note as its effect."""

    @wraps(body)
    def runs(context, *args, **kwargs):
        with recording(context):
            if is_atomic:
                note("effect", **run_of(context))
            return body(context, *args, **kwargs)

    @wraps(body)
    async def awaits(context, *args, **kwargs):
        with recording(context):
            return await body(context, *args, **kwargs)

    return awaits if iscoroutinefunction(body) else runs


@contextmanager
def recording(context):
    """Record the start and the end of a run."""
    event("start", **run_of(context))
    try:
        yield
    except BaseException as error:
        event("end", ok=False, **described(_stands_for(error)), **run_of(context))
        raise
    event("end", ok=True, **run_of(context))


def _stands_for(error):
    """A cleanup that waits for a retry leaves the function with `Suspended`, in place of the function's failure."""
    run = current_run.get()
    postponed_by = run.steps.failures.postponed_by if run and run.steps else None
    return postponed_by if isinstance(error, Suspended) and postponed_by else error


def described(error):
    """Describe an exception. `is_outage` is true if the connection was lost or could not be opened."""
    return {"error": type(error).__name__, "message": str(error)[:300], "is_outage": _is_outage(error)}


def _is_outage(error):
    if isinstance(error, CommandError):
        return _is_outage(error.__cause__)
    if not isinstance(error, (OperationalError, InterfaceError, InternalError)):
        return False
    code = getattr(error.__cause__, "sqlstate", None)
    return code is None or code.startswith(("08", "57P", "25P03"))  # the last ends the session of a frozen step
