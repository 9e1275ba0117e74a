"""A durable task iterates its stored sets in the same order in every process."""

import copy
import operator
import pickle
from datetime import date

import pytest

from django_dhara import send, task
from django_dhara.encoding.calls import encode_call
from django_dhara.encoding.ordered import SortedFrozenset, SortedSet
from tests.app.typed import echo
from tests.support.durable_runs import enqueue, finish, outcome, work

NAMES = [f"customer-{number:02}" for number in range(30)]
SOURCES = {
    "step": lambda context, value: context.step("value", lambda: value),
    "message": lambda context, value: send(context.task_result, "value", value) and context.receive("value"),
    "call": lambda context, value: context.run("value", echo.bind(value)),
}


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("cls", [set, frozenset])
def test_a_stored_set_is_iterated_in_sorted_order(db, source, cls):
    def body(context):
        value = SOURCES[source](context, {"names": [cls(NAMES)]})["names"][0]
        return [isinstance(value, cls), value == cls(NAMES), list(value)]

    assert finish(body) == [True, True, NAMES]


@pytest.mark.parametrize(("cls", "text"), [(SortedSet, "{%s}"), (SortedFrozenset, "frozenset({%s})")])
def test_the_text_of_a_stored_set_is_sorted_too(cls, text):
    assert str(cls(NAMES)) == text % ", ".join(map(repr, NAMES))
    assert repr(cls()) == repr(cls.stands_for())


@pytest.mark.parametrize("item", [lambda n: date(2026, 1, n), lambda n: (n, "a")], ids=["date", "tuple"])
def test_all_items_with_a_random_hash_are_sorted(db, item):
    items = [item(number) for number in range(10, 30)]
    assert finish(lambda context: list(context.step("value", lambda: set(items))) == items) is True


def test_a_set_that_always_had_a_fixed_order_keeps_it(db):
    result = enqueue(lambda context: list(context.step("value", lambda: {1, 2, 10, 100})))
    work()
    assert outcome(result) == list(set([1, 10, 100, 2]))  # noqa: C405 - added in the order in which they are stored


@task(takes_context=True)
def durable(context, names: set[str]):
    return list(names)


@task
def plain(names: set[str]):
    return type(names) is set


def test_only_a_task_with_a_context_gets_sorted_arguments(db):
    results = [durable.enqueue(set(NAMES)), plain.enqueue(set(NAMES)), durable.enqueue(echo.enqueue(set(NAMES)))]
    work()
    assert [*map(outcome, results)] == [NAMES, True, NAMES]


@pytest.mark.parametrize("cls", [SortedSet, SortedFrozenset])
def test_sets_that_are_derived_from_a_sorted_set_are_sorted(cls):
    names, others = cls(NAMES[:20]), cls.stands_for(NAMES[10:])
    operations = [operator.or_, operator.and_, operator.sub, operator.xor]
    derived = [result for operation in operations for result in (operation(names, others), operation(others, names))]
    derived += [names.union(NAMES), names.intersection(NAMES), names.difference([]), names.symmetric_difference(others)]
    derived += [names.copy(), copy.deepcopy(names), pickle.loads(pickle.dumps(names))]
    assert [list(result) for result in derived] == [sorted(result) for result in derived]
    assert others - names == set(NAMES[20:])


def test_a_sorted_set_pops_in_order_and_can_be_passed_on():
    names = SortedSet(NAMES)
    limit = {"max_bytes": 10_000}
    assert encode_call(None, [names], {}, **limit).text == encode_call(None, [set(NAMES)], {}, **limit).text
    assert [names.pop() for _ in NAMES] == NAMES
    with pytest.raises(KeyError):
        names.pop()
