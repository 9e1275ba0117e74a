"""A replay that returns before its stored steps is DEAD, or an order would be paid and never shipped."""

from django_dhara import send, task
from django_dhara.testing import steps_of
from tests.app.models import Note


@task(takes_context=True)
def fulfill(context, order: Note):
    if order.text != "new":
        return
    context.step("pay", lambda: Note.objects.filter(pk=order.pk).update(text="paid"), atomic=True)
    context.receive("packed")
    context.step("ship", int)


def check(site):
    result = fulfill.enqueue(Note.objects.create(text="new"))
    site.run()
    send(result, "packed")
    site.run(result)
    assert (result.state, [*steps_of(result)]) == ("DEAD", ["pay"])
    assert "returns on another path" in result.errors[-1].traceback
