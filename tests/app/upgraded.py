"""Durable tasks that pass between two versions. The tests copy this file into the previous version's folder."""

from datetime import UTC, datetime
from decimal import Decimal

from django_dhara import task
from django_dhara.errors import TaskFailed, WaitTimeout
from tests.app.models import Parcel
from tests.app.tasks import mark
from tests.app.typed import Color, Line, echo


class Declined(Exception):
    pass


def decline(name):
    mark(name)
    raise Declined("no funds")


@task(max_attempts=1)
def ship():
    decline("ship")


@task(takes_context=True)
def sleeps(context):
    context.step("before", lambda: mark("before sleep"))
    context.sleep("pause", 3600)
    context.step("after", lambda: mark("after sleep"))
    return "rested"


@task(takes_context=True)
def receives(context):
    try:
        context.receive("early", timeout=0)
    except WaitTimeout:
        context.step("remind", lambda: mark("remind"))
    return context.receive("paid")


@task(takes_context=True)
def calls(context):
    return repr(context.run("echo", [echo.using(queue_name="later").bind(value) for value in (Color.RED, 1)]))


@task(takes_context=True)
def refunds(context):
    try:
        context.run("ship", ship.bind())
    except TaskFailed as error:
        context.step("refund", lambda: mark("refund"))
        context.receive("paid")
        return "no funds" in str(error)


@task(takes_context=True)
def keeps_types(context, parcel: Parcel, color: Color):
    line = context.step("line", lambda: mark("line") or Line(Decimal("9.90")), returns=Line)
    when = context.step("when", lambda: datetime(2030, 1, 1, tzinfo=UTC))
    same = context.step("parcel", lambda: parcel)
    called = context.run("echo", echo.bind(color))
    for name in context.step("names", lambda: {"Ann", "Bob", "Cem"}):
        context.step(f"pay {name}", lambda name=name: mark("pay"))
    context.receive("paid")
    return [line == Line(Decimal("9.90")), when.year == 2030, same == parcel, called is color is Color.BLUE]


@task(takes_context=True)
def falls_back(context):
    try:
        context.step("card", lambda: decline("card"))
    except Declined:
        context.step("wallet", lambda: mark("wallet"))
    return context.receive("paid")
