import pytest

from django_dhara import Discard, batch, cancel, chain, task
from django_dhara.errors import TaskFailed, WaitTimeout
from tests.app.models import Effect
from tests.support.polling import TIMEOUT


@task
def mark(name):
    Effect.objects.create(task=name)


@task
def dies():
    raise Discard("no funds")


def check(site):
    result = chain(dies.bind(), mark.bind("pack"), mark.bind("ship"))
    handler = mark.using(after=result, when="dead").enqueue("handler")
    if site.runner != "memory":  # cancel() needs the database
        assert cancel(batch([mark.bind("mail")] * 12, then=mark.bind("close"))) == "canceled"
    site.run(handler)
    assert handler.state == ("COMPLETED" if site.is_new else "HELD")
    assert Effect.objects.filter(task="mail").count() == (0 if site.is_new or site.runner == "memory" else 12)
    with pytest.raises(TaskFailed, match="no funds") if site.is_new else pytest.raises(WaitTimeout):
        result.wait(TIMEOUT if site.is_new else 0)
