"""Each call of this version stores the table format, so that it is never left to a worker of 1.x."""

import re
from pathlib import Path

import django_dhara
from django_dhara import Unique
from django_dhara.database.schema import TABLE_FORMAT
from django_dhara.models import Task
from tests.app.tasks import add


def test_every_insert_names_the_column():
    source = "".join(path.read_text("utf-8") for path in Path(django_dhara.__file__).parent.rglob("*.py"))
    inserts = re.findall(r"INSERT INTO dhara_task\b[^)]*", source)
    assert inserts
    assert [insert for insert in inserts if "table_format" not in insert] == []


def test_a_call_that_replaces_an_older_one_stores_it(db):
    unique = add.using(unique=Unique("a", replace=True))
    first = unique.enqueue(1, 1)
    Task.objects.update(table_format=None)
    assert unique.enqueue(1, 2).id == first.id
    assert Task.objects.get().table_format == TABLE_FORMAT
