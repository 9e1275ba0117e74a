"""Work that a copy of a database must not repeat."""

from django_dhara import on, task
from tests.app.tasks import mark


@task
def charge():
    mark("charge")


@on(charge, "canceled")
def apologize(result):
    mark("apology")
