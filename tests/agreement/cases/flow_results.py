import pytest

from django_dhara import Discard, batch, cancel, chain, task
from django_dhara.errors import TaskFailed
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
    assert handler.state == "COMPLETED"
    assert not Effect.objects.filter(task="mail").exists()
    with pytest.raises(TaskFailed, match="no funds"):
        result.wait(TIMEOUT)
