"""A call keeps the arguments that it had when it was made."""

from collections import defaultdict
from dataclasses import dataclass

import pytest
from django.utils.datastructures import MultiValueDict

from django_dhara import Call, enqueue_many, task
from django_dhara.errors import PayloadError
from django_dhara.tasks.calls import collect_calls
from tests.app.models import Parcel


@dataclass(frozen=True)
class Page:
    ids: list[int]


@task
def index(value: Page | Parcel | list | dict | set):
    """Does nothing."""


def chunks():
    chunk = []
    for number in range(3):
        chunk.append(number)
        yield chunk
        chunk.clear()


@pytest.mark.parametrize(
    "wrap", [lambda ids: ids, lambda ids: {"a": [ids]}, lambda ids: defaultdict(list, a=ids), Page]
)
def test_a_reused_list_is_enqueued_as_it_was(wrap, db):
    expected = [wrap([number]) for number in range(3)]
    assert [each.args[0] for each in enqueue_many(index.bind(wrap(ids)) for ids in chunks())] == expected
    assert [each.args[0] for each in enqueue_many(Call(index, (wrap(ids),)) for ids in chunks())] == expected
    assert [
        each.kwargs["value"] for each in enqueue_many([index.bind(value=wrap(ids)) for ids in chunks()])
    ] == expected


def test_a_set_is_copied_but_an_instance_may_be_saved_later(db):
    call = index.bind([ids := {1}, parcel := Parcel(owner="Ada")])
    ids.clear()
    parcel.save()
    assert enqueue_many([call])[0].args == [[{1}, parcel]]


def test_a_list_that_contains_itself_is_refused_when_it_is_enqueued(db):
    loop = []
    loop += [loop, loop]
    call = index.bind(loop)
    with pytest.raises(PayloadError, match="contains itself"):
        enqueue_many([call])


def test_a_dict_with_several_values_for_a_key_keeps_them():
    call = index.bind(MultiValueDict({"a": [first := [1], [2]]}))
    first.clear()
    assert call.args[0].getlist("a") == [[1], [2]]


def test_bound_arguments_are_not_copied_again():
    call = index.bind([1])
    assert collect_calls(iter([call]))[0] is call
    assert call == Call(index, ([1],))
