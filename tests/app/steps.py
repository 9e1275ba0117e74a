"""Tasks for flows."""

from fractions import Fraction

from django_dhara import Cancel, Discard, task
from tests.app.models import Note


@task
def echo(value=None):
    return value


@task
async def total(values):
    return sum(values)


@task
def charge():
    """Fail permanently unless a note exists."""
    if not Note.objects.exists():
        raise Discard("card declined")
    return "paid"


@task
def report(result):
    return [result.state.value, [error.exception_class_path for error in result.errors]]


@task
def give(what):
    return {"fraction": {"total": Fraction(1, 3)}, "large": "x" * 2_000_000, "nul": "\0", "none": None}[what]


@task(atomic=True)
def give_atomically(what):
    return give.func(what)


@task
def use_result(result):
    return result.return_value


@task
def find_nothing():
    raise Cancel("no alert matches")


@task(takes_context=True)
def grow(context, depth, last="echo"):
    context.add(grow.bind(depth - 1, last) if depth else globals()[last].bind())


@task(takes_context=True)
def charge_or_tell(context):
    [charged] = context.add(charge.bind())
    [handler] = context.add(echo.using(after=charged, when="dead").bind())
    return handler.id


@task(takes_context=True, max_attempts=1)
def wait_for_itself(context):
    context.add([echo.using(after=context.task_result).bind()])
