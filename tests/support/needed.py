"""Every way in which a finished task can be deleted."""

from io import StringIO

import pytest
from django.core.management import call_command

from django_dhara import search
from django_dhara.models import Task
from django_dhara.operate import bulk
from django_dhara.states import FINAL
from tests.support.flows import do, prune


def by_command(result):
    days = [f"--{state.lower()}-days=0" for state in FINAL]
    call_command("dhara_prune", *days, stdout=StringIO())


def by_bulk_change(result):
    bulk.step("default", bulk.create("default", "delete", search.parse(f"id:{result.id}")).pk)


WAYS = {
    "pruner": lambda result: prune(),
    "dhara_prune": by_command,
    "delete": lambda result: do("delete", result),
    "bulk change": by_bulk_change,
}
every_way = pytest.mark.parametrize("remove", WAYS.values(), ids=WAYS)


def exists(result):
    return Task.objects.filter(id=result.id).exists()
