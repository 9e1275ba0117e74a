"""A test of the recipe for status 429 sees one refused request, as with a worker."""

from django_dhara import Rate, Snooze, task
from django_dhara.testing import run_all

NOT_WITH = {"worker": "A worker always respects throttles."}


@task(takes_context=True, atomic=True, limits=Rate(9, seconds=1, name="refusing crm"))
def push(context):
    if context.lease == 1:
        context.throttle("60")
        raise Snooze(0)


def check(site):
    first, second = push.enqueue(), push.enqueue()
    assert len(run_all()) == 1
    site.run(first, second)
    assert (first.is_finished, second.is_finished) == (False, False)
    run_all(include_scheduled=True), first.refresh(), second.refresh()
    assert (first.state, second.state) == ("COMPLETED", "COMPLETED")
