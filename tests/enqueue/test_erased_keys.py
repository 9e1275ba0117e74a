"""The idempotency key of an erased task still knows its arguments, but does not reveal them."""

import pytest

from django_dhara import cancel, revive, task
from django_dhara.api.guesses import MAX_CONFLICTS
from django_dhara.errors import IdempotencyConflict
from django_dhara.models import Task
from django_dhara.testing import run_all
from tests.support.api import Api, a_secret

pytestmark = pytest.mark.django_db


@task(erase=True)
def pay(cents):
    pass


keyed = pay.using(idempotency_key="k")


@pytest.fixture(params=["django_dhara.backend.DharaBackend", "django_dhara.testing.ManualBackend"])
def erased(request, settings):
    settings.TASKS = {"default": {"BACKEND": request.param}}
    result = keyed.enqueue(100)
    run_all()
    return result


@pytest.mark.parametrize("is_rotated", [False, True])
def test_other_arguments_conflict_and_equal_ones_do_not(erased, settings, is_rotated):
    if is_rotated:
        settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = "new", [settings.SECRET_KEY]
    for function in keyed, keyed.using(erase=False):
        again = function.enqueue(100)
        assert (again.id, again.erased) == (erased.id, True)
        with pytest.raises(IdempotencyConflict, match="that task has erased arguments"):
            function.enqueue(200)


@pytest.mark.parametrize("secret", ["new", ""])
def test_a_repeated_call_does_not_fail_once_the_secret_key_is_gone(erased, settings, secret):
    settings.SECRET_KEY = secret
    assert keyed.enqueue(100).id == erased.id


def test_arguments_that_are_not_erased_yet_are_compared_without_the_secret_key(settings):
    first = keyed.enqueue(100)
    settings.SECRET_KEY = "new"
    assert keyed.enqueue(100).id == first.id
    with pytest.raises(IdempotencyConflict):
        keyed.enqueue(200)


def test_the_kept_hash_depends_on_the_secret_key_and_on_the_idempotency_key(settings):
    keyed.enqueue(100), pay.using(idempotency_key="other").enqueue(100)
    run_all()
    hashes = {bytes(row.payload_hash)[4:] for row in Task.objects.all()}
    Task.objects.all().delete()
    settings.SECRET_KEY = "new"
    keyed.enqueue(100)
    assert len(hashes | {bytes(Task.objects.get().payload_hash)[4:]}) == 3


def test_a_plain_hash_is_erased(settings):
    settings.SECRET_KEY = ""
    first = keyed.enqueue(100)
    run_all()
    assert (Task.objects.get().payload_hash, keyed.enqueue(100).id) == (None, first.id)


def test_the_corrected_arguments_do_not_conflict():
    cancel(first := keyed.enqueue(100))
    revive(first, arguments={"cents": 200}), run_all()
    assert keyed.enqueue(100).id == keyed.enqueue(200).id == first.id


def test_erased_arguments_cannot_be_guessed_through_the_api():
    keyed.enqueue(100), run_all()
    api = Api(a_secret())

    def guess(cents):
        body = {"type": pay.module_path, "idempotency_key": "k", "payload": {"args": [cents]}}
        return api.post("/tasks", body).status_code

    assert guess(100) == 200
    assert {guess(cents) for cents in [*range(MAX_CONFLICTS), 100]} == {409}
