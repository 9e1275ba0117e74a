"""Annotations with names that are imported under `TYPE_CHECKING` behave the same on every version of Python.

Each test runs with `from __future__ import annotations` and, from Python 3.14, also without it.
"""

import sys
from decimal import Decimal
from importlib import import_module
from io import StringIO

import pytest
from django.core.management import call_command

from django_dhara import every, publish, schedules
from django_dhara.contrib.celery import _state
from django_dhara.errors import ArgumentsError, PayloadTypeError
from django_dhara.events import topics
from django_dhara.models import Task
from django_dhara.tasks import registry
from django_dhara.testing import assert_enqueued, run_all
from example_project.localdb.place import PROJECT
from tests.app.models import Parcel
from tests.support.admin import LIST, a_client, page_of, shown
from tests.support.api import Api, a_secret, problem
from tests.support.polling import until
from tests.support.servers import crew, database  # noqa: F401

pytestmark = [pytest.mark.thorough, pytest.mark.versions, pytest.mark.django_db]

BASES = """
from decimal import Decimal as Money
from typing import TypedDict

class Priced(TypedDict):
    price: Money
"""
SHOP = """
import json
from dataclasses import dataclass
from decimal import Decimal
from functools import partial, wraps
from typing import TYPE_CHECKING, NamedTuple, NotRequired

from deferred_bases import Priced
from django_dhara import Limit, Unique, on, task
from django_dhara.contrib.celery import Celery

if TYPE_CHECKING:
    import json.tool
    from collections.abc import Sequence

    from django_dhara import Context
    from tests.app.models import Parcel

app, calls = Celery("shop"), []

@dataclass
class Box:
    parcel: Parcel
    ids: Sequence[int] = ()

class Pair(NamedTuple):
    parcel: Parcel | None
    price: Decimal

class Order(Priced):
    parcel: NotRequired[Parcel]

def logged(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)
    return wrapper

@on("deferred.counted")
@task(takes_context=True, unique=Unique("ids"), limits=Limit(1, per="shop"))
@logged
def total(context: Context, ids: Sequence[int], shop: int = 1, later: Later | None = None) -> Sequence[int]:
    return [sum(ids), shop]

@task
def ship(parcel: Parcel, box: Box, pair: Pair, order: Order, ids: Sequence[int] = ()) -> Parcel:
    calls.append((parcel, box, pair, order))
    return parcel

@task
def odd(missing: json.missing = 1, unsubscriptable: Decimal[int] = 2):
    return missing + unsubscriptable

def pack(parcel: Parcel, ids: Sequence[int]) -> Box:
    return Box(parcel, ids)

@task(takes_context=True)
def packs(context: Context, parcel: Parcel):
    calls.append(context.step("pack", partial(pack, parcel, [1])))

@app.task(bind=True)
def retries(self, ids: Sequence[int], again: bool = False):
    if not again:
        raise self.retry(kwargs={"again": True}, countdown=0)
    raise ValueError(ids)

@app.task
def errback(request: Context, error: Exception, traceback: str):
    calls.append(error.args)

@dataclass
class Later:
    price: Decimal
"""
LAZY = """
type Ids = Sequence[int]

@task
def by_alias(value: Ids | Box): ...

@task
def by_bound[T: Sequence[int]](value: T | Box): ...
"""
HEADERS = {"future": "from __future__ import annotations\n"} | ({"deferred": ""} if sys.version_info >= (3, 14) else {})


@pytest.fixture(params=HEADERS)
def shop(request, tmp_path, monkeypatch):
    """The module `SHOP`, whose tasks are known for the duration of the test."""
    registry.discover()
    monkeypatch.setattr(_state, "declared", _state.Declarations())
    for name in ("_tasks", "_aliases", "plain_paths", "limited", "followers"):
        monkeypatch.setattr(registry, name, getattr(registry, name).copy())
    monkeypatch.setattr(topics, "_subscribers", topics._subscribers.copy())
    header = HEADERS[request.param]
    (tmp_path / "deferred_bases.py").write_text(header + BASES)
    (tmp_path / "deferred_shop.py").write_text(header + SHOP + LAZY * (sys.version_info >= (3, 12)))
    monkeypatch.syspath_prepend(tmp_path)
    yield import_module("deferred_shop")
    del sys.modules["deferred_shop"], sys.modules["deferred_bases"]


def post(function, *args):
    return Api(a_secret()).post("/tasks", {"type": function.module_path, "typed": True, "payload": {"args": args}})


def test_a_task_is_enqueued_and_runs(shop):
    result = shop.total.enqueue([1, 2], later=shop.Later(Decimal(1)))
    assert shop.total.enqueue(ids=[1, 2]).id == result.id
    assert_enqueued(shop.total, ids=[1, 2], later=shop.Later(Decimal(1)))
    run_all()
    result.refresh()
    assert result.return_value == [3, 1]


def test_annotations_that_raise_other_errors_are_ignored_too(shop):
    result = shop.odd.enqueue(3)
    run_all()
    result.refresh()
    assert result.return_value == 5


def test_wrong_arguments_are_rejected_with_the_signature_as_it_is_written(shop):
    with pytest.raises(ArgumentsError, match=r"total\(ids: 'Sequence\[int\]', shop: 'int' = 1, .*'ids'"):
        shop.total.enqueue()


def test_a_typed_value_is_rejected_with_advice_if_its_own_annotation_is_undefined(shop):
    with pytest.raises(PayloadTypeError, match="'ids' uses 'Sequence', which is not defined at run time"):
        shop.total.enqueue([shop.Later(Decimal(1))])


def test_models_and_classes_arrive_as_they_were_sent(shop):
    parcel = Parcel.objects.create()
    sent = (parcel, shop.Box(parcel, [1]), shop.Pair(parcel, Decimal(2)), {"price": Decimal(3), "parcel": parcel})
    result = shop.ship.enqueue(*sent)
    run_all()
    result.refresh()
    assert (shop.calls, type(shop.calls[0][2]), result.return_value) == ([sent], shop.Pair, parcel)


def test_a_child_process_restores_the_arguments(shop, crew, tmp_path):
    parcel = Parcel.objects.create()
    result = shop.ship.enqueue(parcel, shop.Box(parcel), shop.Pair(parcel, Decimal(2)), {"price": Decimal(3)})
    crew.start("--processes", "1", PYTHONPATH=f"{tmp_path}:{PROJECT}")
    until(lambda: Task.objects.exclude(finished_at=None).exists())
    result.refresh()
    assert result.return_value == parcel


def test_the_value_of_a_step_has_the_type_of_its_return_annotation(shop):
    parcel = Parcel.objects.create()
    shop.packs.enqueue(parcel)
    run_all()
    assert shop.calls == [shop.Box(parcel, [1])]


def test_events_and_schedules_start_the_task(shop):
    publish("deferred.counted", ids=[1])
    schedules.set("total", every(hours=1), shop.total.bind([2]))
    schedules.run_now("total")
    run_all()
    assert sorted(Task.objects.values_list("result", flat=True)) == [[1, 1], [2, 1]]


def test_the_checks_compare_waiting_tasks_with_the_signature(shop):
    shop.total.enqueue([1])
    Task.objects.update(payload={"args": [], "kwargs": {}})
    output = StringIO()
    call_command("check", database=["default"], fail_level="CRITICAL", stderr=output)
    assert "missing a required argument: 'ids'" in output.getvalue()


def test_the_api_converts_json_to_the_annotated_types(shop):
    key = str((parcel := Parcel.objects.create()).pk)
    response = post(shop.ship, key, {"parcel": key}, [key, "2"], {"price": "3"})
    assert response.status_code == 201, response.content
    run_all()
    assert shop.calls == [(parcel, shop.Box(parcel), (parcel, Decimal(2)), {"price": Decimal(3)})]


def test_the_admin_shows_a_form_and_a_task(shop):
    client, result = a_client("view_task", "enqueue_task"), shop.total.enqueue([1])
    form = client.get(f"{LIST}run/", {"function": shop.ship.module_path}).context["arguments"]
    assert [field.name for field in form] == ["parcel", "box", "pair", "order", "ids"]
    assert "ids" in shown(client.get(page_of(Task.objects.get(pk=result.id))))


def test_a_celery_task_checks_its_arguments_retries_and_calls_its_errback(shop):
    with pytest.raises(ArgumentsError, match="missing a required argument: 'ids'"):
        shop.retries.delay()
    shop.retries.apply_async([[1]], link_error=shop.errback.s())
    run_all(raise_errors=False)
    assert shop.calls == [([1],)]


@pytest.mark.skipif(sys.version_info < (3, 12), reason="needs Python 3.12 or later")
@pytest.mark.parametrize("name", ["by_alias", "by_bound"])
def test_an_alias_or_a_bound_with_an_undefined_name_gets_the_same_advice(shop, name):
    function, advice = getattr(shop, name), "uses 'Sequence', which is not defined at run time"
    with pytest.raises(PayloadTypeError, match=advice):
        function.enqueue(shop.Box(None))
    assert advice in problem(post(function, [1]), 400)["detail"]
