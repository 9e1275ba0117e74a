"""Waiting tasks, keys and pauses after a deploy that renames a function or moves its parameters."""

import pytest

from django_dhara import Limit, Unique, enqueue_many, limits, revive, task
from django_dhara.errors import ArgumentsError, IdempotencyConflict
from django_dhara.tasks import registry
from django_dhara.testing import run_all
from tests.enqueue.slots import start_slot
from tests.support.api import Api, a_secret

pytestmark = pytest.mark.django_db

NAME = "shop.tasks.credit"


@pytest.fixture(autouse=True)
def _registry_is_restored(monkeypatch):
    for name in ("_tasks", "_aliases", "plain_paths", "limited"):
        monkeypatch.setattr(registry, name, getattr(registry, name).copy())


def deploy(function, name=NAME, **options):
    registry._tasks.pop(NAME, None)
    registry.limited.pop(NAME, None)
    function.__qualname__ = function.__name__ = "credit"
    return task(name=name, max_attempts=1, **options)(function)


def rename(**options):
    return deploy(lambda number: number, "billing.tasks.credit", aliases=[NAME], **options)


@pytest.mark.parametrize("backend", ["db", "dhara_manual"])
def test_keys_and_unique_tasks_carry_over_to_a_new_name(backend, request):
    request.getfixturevalue(backend)
    options = {"idempotency_key": "7"}, {"unique": Unique("number")}
    old = deploy(lambda number: number)
    ids = [old.using(**each).enqueue(7).id for each in options]
    new = rename()
    assert [new.using(**each).enqueue(7).id for each in options] == ids
    assert [result.id for result in enqueue_many(new.using(**each).bind(7) for each in options)] == ids
    with pytest.raises(IdempotencyConflict):
        new.using(idempotency_key="7").enqueue(8)


@pytest.mark.parametrize("options", [{}, {"limits": Limit(5, name="credits")}], ids=["plain", "limited"])
@pytest.mark.parametrize("paused", ["old", "new"])
def test_a_pause_applies_to_all_names_of_a_function(options, paused):
    (old := deploy(lambda number: number, **options)).enqueue(1)
    (new := rename(**options)).enqueue(2)
    limits.pause(old if paused == "old" else new)
    assert not [each for each in run_all() if each.is_finished]
    assert limits.resume(new)
    assert sorted(each.return_value for each in run_all()) == [1, 2]


def test_a_slot_is_a_duplicate_of_a_unique_task_with_the_old_name():
    deploy(lambda number: number, unique=Unique("number")).enqueue(7)
    assert start_slot(rename(unique=Unique("number")).bind(7)) == []


CHANGES = {
    "inserted": (lambda a, b: 0, lambda a, fee=0, b=0: 0, "DEAD"),
    "swapped": (lambda a, b: 0, lambda b, a: 0, "DEAD"),
    "removed": (lambda a, fee=0, b=0: 0, lambda a, b=0: 0, "DEAD"),
    "made a keyword": (lambda a, b: 0, lambda a, fee=0, *, b=0: 0, "DEAD"),
    "inserted before the rest": (lambda a, *rest: 0, lambda a, fee=0, *rest: 0, "DEAD"),
    "inserted before all": (lambda *ids: 0, lambda mode, *ids: 0, "DEAD"),
    "removed before all": (lambda mode, *ids: 0, lambda *ids: 0, "DEAD"),
    "unwrapped": (lambda *args: 0, lambda a, b: 0, "COMPLETED"),
    "renamed": (lambda a, b: 0, lambda x, y: 0, "COMPLETED"),
    "appended": (lambda a, b: 0, lambda a, b, c=0: 0, "COMPLETED"),
    "moved but not passed": (lambda a, b, c=0: 0, lambda a, b, fee=0, c=0: 0, "COMPLETED"),
    "wrapped": (lambda a, b: 0, lambda *args: 0, "COMPLETED"),
}


@pytest.mark.parametrize(("before", "after", "state"), CHANGES.values(), ids=CHANGES)
def test_a_task_does_not_run_if_its_positional_arguments_have_moved(before, after, state):
    old = deploy(before)
    old.enqueue(7, 500)
    enqueue_many([old.bind(7, 500), old.using(metadata={"user": 1}).bind(7, 500)])
    deploy(after)
    assert [each.state for each in run_all(raise_errors=False)] == [state] * 3


def test_moved_arguments_must_be_given_again_in_a_correction():
    result = deploy(lambda account, amount: 0).enqueue(7, 500)
    shown = Api(a_secret()).get(f"/tasks/{result.id}").json()
    assert (shown["payload"], shown["metadata"]) == ({"args": [7, 500], "kwargs": {}}, None)
    deploy(lambda context, account, fee=0, amount=0: [account, fee, amount], takes_context=True)
    assert (
        "argument 2 was passed for 'amount', but would now go to 'fee'"
        in run_all(raise_errors=False)[0].errors[0].traceback
    )
    with pytest.raises(ArgumentsError, match="Give account, fee again"):
        revive(result, arguments={"amount": 500})
    revive(result, arguments={"account": 7, "fee": 0, "amount": 500})
    assert run_all()[0].return_value == [7, 0, 500]
