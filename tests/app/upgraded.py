"""Durable tasks that an earlier version leaves waiting. The tests copy this file into that version's folder.

Version 1.0 read the source of a handler to find out what its steps are for. So a function that needs a declaration is
written twice, and the variable `FIXED_PROGRAMS` names those whose second form has been deployed.
"""

import os
from datetime import UTC, datetime
from decimal import Decimal

from django_dhara import task
from django_dhara.errors import Snooze, TaskFailed, WaitTimeout
from tests.app.models import Effect, Parcel
from tests.app.tasks import mark
from tests.app.typed import Color, Line, echo


class Declined(Exception):
    pass


def decline(name):
    mark(name)
    raise Declined("no funds")


@task(takes_context=True, max_attempts=1)
def divides(context, name, seconds):
    """It dies if `seconds` is 0. A correction of both arguments changes one step and misses another."""
    context.sleep("pause", seconds)
    context.step(name, bool)
    return 100 // seconds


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
def keeps_types(context, parcel: Parcel, color: Color):
    line = context.step("line", lambda: mark("line") or Line(Decimal("9.90")), returns=Line)
    when = context.step("when", lambda: datetime(2030, 1, 1, tzinfo=UTC))
    same = context.step("parcel", lambda: parcel)
    called = context.run("echo", echo.bind(color))
    for name in context.step("names", lambda: {"Ann", "Bob", "Cem"}):
        context.step(f"pay {name}", lambda name=name: mark("pay"))
    context.receive("paid")
    return [line == Line(Decimal("9.90")), when.year == 2030, same == parcel, called is color is Color.BLUE]


@task(takes_context=True, max_attempts=2, backoff=0)
def handles(context, program):
    is_fixed = program in os.environ.get("FIXED_PROGRAMS", "").split()
    return (FIXED if is_fixed else PROGRAMS)[program](context, Effects(program))


class Effects:
    """Records the effects of one program, under the names of its steps."""

    def __init__(self, program):
        self.program = program

    def count(self, name):
        return Effect.objects.filter(task=f"{self.program}: {name}").count()

    def get(self, name):
        return Effect.objects.get(task=f"{self.program}: {name}")

    def do(self, name, fails=0):
        def function():
            (decline if self.count(name) < fails else mark)(f"{self.program}: {name}")

        return function


ALWAYS = 100
PROGRAMS, FIXED = {}, {}


def program(function):
    PROGRAMS[function.__name__] = function
    return function


def fixes(original):
    return lambda function: FIXED.setdefault(original.__name__, function)


@program
def in_a_cleanup(context, effects):
    try:
        context.step("ship", effects.do("ship", ALWAYS))
    except Declined:
        context.step("refund", effects.do("refund"))
        context.receive("paid")
        context.step("apologize", effects.do("apologize"))
        raise


@fixes(in_a_cleanup)
def _(context, effects):
    try:
        context.step("ship", effects.do("ship", ALWAYS))
    except Declined:
        with context.cleanup():
            context.step("refund", effects.do("refund"))
            context.receive("paid")
            context.step("apologize", effects.do("apologize"))
        raise


@program
def after_a_cleanup(context, effects):
    try:
        try:
            context.step("use", effects.do("use", ALWAYS))
        finally:
            context.step("release", effects.do("release"))
    except Declined:
        pass
    return context.receive("paid")


@fixes(after_a_cleanup)
def _(context, effects):
    try:
        try:
            context.step("use", effects.do("use", ALWAYS))
        finally:
            with context.cleanup():
                context.step("release", effects.do("release"))
    except Declined:
        pass
    return context.receive("paid")


@program
def in_a_fallback(context, effects):
    try:
        context.run("ship", ship.bind())
    except TaskFailed as error:
        context.step("refund", effects.do("refund"))
        return context.receive("paid") if "no funds" in str(error) else None


@fixes(in_a_fallback)
def _(context, effects):
    try:
        context.run("ship", ship.bind())
    except TaskFailed as error:
        with context.fallback():
            context.step("refund", effects.do("refund"))
            return context.receive("paid") if "no funds" in str(error) else None


@program
def after_a_fallback(context, effects):
    try:
        context.step("card", effects.do("card", ALWAYS))
    except Declined:
        context.step("wallet", effects.do("wallet"))
    return context.receive("paid")


@fixes(after_a_fallback)
def _(context, effects):
    try:
        context.step("card", effects.do("card", ALWAYS))
    except Declined:
        with context.fallback():
            context.step("wallet", effects.do("wallet"))
    return context.receive("paid")


@program
def in_a_fallback_for_plain_code(context, effects):
    try:
        return int("many")
    except ValueError:
        context.step("ask", effects.do("ask"))
        return context.receive("paid")


@fixes(in_a_fallback_for_plain_code)
def _(context, effects):
    try:
        return int("many")
    except ValueError:
        with context.fallback():
            context.step("ask", effects.do("ask"))
            return context.receive("paid")


@program
def before_a_creation(context, effects):
    try:
        effects.get("create")
    except Effect.DoesNotExist:
        paid = context.receive("paid")
        context.step("create", effects.do("create"))
    return paid


@fixes(before_a_creation)
def _(context, effects):
    try:
        effects.get("create")
    except Effect.DoesNotExist:
        with context.fallback():
            paid = context.receive("paid")
            context.step("create", effects.do("create"))
    return paid


@program
def in_a_creation(context, effects):
    try:
        effects.get("create")
    except Effect.DoesNotExist:
        context.step("create", effects.do("create"))
        context.receive("paid")
        context.step("welcome", effects.do("welcome"))
    context.step("end", effects.do("end"))
    return 7


@program
def after_a_creation(context, effects):
    try:
        effects.get("create")
    except Effect.DoesNotExist:
        context.step("create", effects.do("create"))
        context.step("welcome", effects.do("welcome"))
    return context.receive("paid")


@program
def in_a_snooze(context, effects):
    try:
        context.step("download", effects.do("download", 2))
    except Declined:
        context.step("request", effects.do("request"))
        raise Snooze(3600) from None
    return context.receive("paid")


@fixes(in_a_snooze)
def _(context, effects):
    def download():
        try:
            effects.do("download", 2)()
        except Declined:
            effects.do("request in the step")()
            raise Snooze(3600) from None

    context.step("download", download)
    return context.receive("paid")


@program
def after_a_snooze(context, effects):
    try:
        context.step("download", effects.do("download", 1))
    except Declined:
        context.step("request", effects.do("request"))
        raise Snooze(0) from None
    return context.receive("paid")


@program
def on_another_path(context, effects):
    if not effects.count("card"):
        context.step("card", effects.do("card"))
        raise Snooze(0)
    context.step("wallet", effects.do("wallet"))
    paid = context.receive("paid")
    context.step("ship", effects.do("ship"))
    return paid


@program
def with_calls_in_another_order(context, effects):
    numbers = [4, 3] if effects.count("report") else [3, 4]
    total = sum(context.run("echo", [echo.bind(number) for number in numbers]))
    context.step("report", effects.do("report"))
    context.receive("paid")
    return total


@program
def with_numbers_as_keys(context, effects):
    prices = context.step("prices", lambda: effects.do("prices")() or {1: 3})
    echoed = context.run("echo", [echo.bind({2: 4}), echo.bind(prices)])
    context.receive("paid")
    return sum(price for each in echoed for price in each.values())
