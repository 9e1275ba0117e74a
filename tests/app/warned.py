"""Functions whose tasks get warnings."""

from contextlib import suppress

from asgiref.sync import sync_to_async
from django.db import DatabaseError, connection, transaction

from django_dhara import Retry, Snooze, task
from django_dhara.logs.warn import warn
from django_dhara.telemetry.task_warnings import WarningKind
from tests.app.models import Note
from tests.app.tasks import add


def notify_warehouse():
    raise ConnectionError("the warehouse refused the password hunter2")


def hide_password(function, text):
    return text.replace("hunter2", "***")


@task(atomic=True)
def pay():
    Note.objects.create(text="paid")
    transaction.on_commit(notify_warehouse)
    transaction.on_commit(lambda: Note.objects.create(text="notified"))


@task
def commit_early():
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("COMMIT")


@task
def send_sql(*statements, snoozes=False, fails=False):
    with connection.cursor() as cursor, suppress(DatabaseError):
        for statement in statements:
            cursor.execute(statement)
    if snoozes or fails:
        raise Snooze(60) if snoozes else Retry(60)


@task
def complain(*messages):
    for message in messages:
        warn(WarningKind.PATH_CHANGED, message)


@task
async def give(value):
    return await sync_to_async({"nan": float("nan"), "object": object()}.get)(value)


@task(takes_context=True)
def fan_out(context, key=None, continues=False, has_tenants=False):
    metadata = {"tenant": context.attempt} if has_tenants else None
    for _ in range(2):
        context.add(add.using(idempotency_key=key, metadata=metadata).bind(context.attempt if continues else 0))
    if context.attempt == 1:
        raise Retry(0)


@task(takes_context=True)
def remind(context):
    for day in "12":
        context.step(f"remind {day}", lambda: len(context.add(add.bind(1))))
        context.sleep(f"day {day}", 60)


@task(takes_context=True)
def ship(context):
    if not Note.objects.exists():
        context.step("charge", lambda: Note.objects.create(text="charged").pk)
        raise Retry(0)


@task
def leave_callback():
    transaction.atomic().__enter__()
    transaction.on_commit(notify_warehouse)
