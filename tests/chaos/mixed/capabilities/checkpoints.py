"""Checkpoints in transactions: a checkpoint that outlived a rollback would make the next run skip rows."""

from django.db import transaction

from django_dhara import Snooze
from tests.chaos.mixed.capabilities.basics import Planned
from tests.chaos.mixed.catalog import action, function, occurrence, rule
from tests.chaos.mixed.evidence import grouped
from tests.chaos.mixed.records import note

ROWS = 6


@function(atomic=True)
def copy_at_once(context, uid, snoozes):
    _copy(context, ROWS, snoozes)


@function()
def copy_in_halves(context, uid, snoozes):
    for last in (ROWS // 2, ROWS):
        with transaction.atomic():
            _copy(context, last, snoozes)


def _copy(context, last, snoozes):
    """The first run stops in the middle of the second half."""
    for row in range((context.checkpoint or 0) + 1, last + 1):
        if row == ROWS and context.lease == 1:
            raise Snooze(0) if snoozes else Planned
        note("row", id=context.task_result.id, row=row)
        context.save_checkpoint(row)


@action("user", 2)
def enqueue_copy(user):
    user.made.append(user.name())
    user.draw.choice([copy_at_once, copy_in_halves]).enqueue(uid=user.made[0], snoozes=user.draw.random() < 0.5)


def _completed(e):
    return [life for life in e.lives_of(copy_at_once) + e.lives_of(copy_in_halves) if life[-1].state == "COMPLETED"]


@rule("checkpoint")
def each_row_is_written_once(e):
    written = grouped(e.noted("row"), lambda each: each["id"])
    for life in _completed(e):
        rows = [each["row"] for each in written.get(life.id, ())]
        if rows != list(range(1, ROWS + 1)):
            yield f"task {life.id} is COMPLETED with the rows {rows}", life


@occurrence("checkpoints rolled back", 4)
def resumed(e):
    return sum(life[-1].lease > 1 for life in _completed(e))
