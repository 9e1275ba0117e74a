from datetime import date

from django_dhara import Collect, task
from django_dhara.testing import enqueued
from tests.app.models import Note


@task(collect=Collect("items", size=3, wait=0))
def record(label: str, items: list[Note | date]):
    return repr([getattr(item, "text", item) for item in items])


def check(site):
    kept, deleted = Note.objects.create(text="kept"), Note.objects.create()
    record.collect("a", [kept, deleted])
    record.collect("a", [date(2030, 1, 2), kept])
    deleted.delete()
    site.run()
    assert [result.return_value for result in enqueued(record)] == [repr(["kept", date(2030, 1, 2)]), "['kept']"]
