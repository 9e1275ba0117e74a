"""Tasks for flows."""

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
    """It is dead until there is a note."""
    if not Note.objects.exists():
        raise Discard("card declined")
    return "paid"


@task
def report(result):
    return [result.state.value, [error.exception_class_path for error in result.errors]]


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
