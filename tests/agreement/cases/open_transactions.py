"""A function that leaves writes in an open transaction loses them."""

from asgiref.sync import sync_to_async
from django.db import transaction

from django_dhara import task
from tests.app.models import Note


@task
def leave_open(writes):
    Note.objects.create(text="committed")
    transaction.atomic().__enter__()
    return Note.objects.create(text="lost").text if writes else Note.objects.count()


@task
async def aleave_open(writes):
    await sync_to_async(leave_open.func)(writes)


def check(site):
    writers, readers = ([each.enqueue(writes) for each in (leave_open, aleave_open)] for writes in (True, False))
    site.run(*writers, *readers)
    assert list(Note.objects.values_list("text", flat=True)) == ["committed"] * 4
    assert [(each.state, each.warnings) for each in readers] == [("COMPLETED", ())] * 2
    for result in writers:
        assert (result.state, result.attempts) == ("DEAD", 1)
        assert "left a transaction open on 'default'" in result.errors[0].traceback
