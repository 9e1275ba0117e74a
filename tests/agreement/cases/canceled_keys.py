import pytest

from django_dhara import task
from django_dhara.errors import Cancel, KeyCanceled


@task
def remind():
    raise Cancel("The meeting was moved.")


def check(site):
    keyed = remind.using(idempotency_key="meeting-7")
    site.run(first := keyed.enqueue())
    assert first.state == "CANCELED"
    with pytest.raises(KeyCanceled, match=rf"'meeting-7'.*{first.id}.*another key.*revive"):
        keyed.enqueue()
