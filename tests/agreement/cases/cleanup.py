"""A step in the handler of a failed step needs a declaration."""

from contextlib import nullcontext

from django_dhara import task
from django_dhara.testing import steps_of


@task(takes_context=True, max_attempts=2, backoff=0)
def deliver(context, form):
    try:
        context.step("ship", lambda: 1 / context.failures)
    except ZeroDivisionError:
        with getattr(context, form, nullcontext)():
            context.step("refund", int)
        raise


def check(site):
    cleanup, fallback, undeclared = results = [deliver.enqueue(form) for form in ("cleanup", "fallback", "")]
    site.run(*results)
    assert (cleanup.state, [*steps_of(cleanup)]) == ("COMPLETED", ["ship"])
    assert (fallback.state, [*steps_of(fallback)]) == ("DEAD", ["refund"])
    assert (undeclared.state, [*steps_of(undeclared)]) == ("DEAD", [])
