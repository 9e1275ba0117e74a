"""From an object to its tasks, and from a task to its objects."""

import json
import re
from dataclasses import dataclass
from html import unescape
from types import SimpleNamespace
from uuid import uuid4

import pytest
from django.apps import apps
from django.contrib import admin
from django.db import connection, models
from django.test.utils import isolate_apps

from django_dhara import Unique, enqueue_many, every, on, publish, revive, schedules, search, task
from django_dhara.access.stored_call import StoredCall
from django_dhara.admin import tasks_link
from django_dhara.admin.objects import load_objects
from django_dhara.admin.run_pages.arguments_form import ArgumentsForm
from django_dhara.database import sql, tuning
from django_dhara.encoding import objects
from django_dhara.models import Task
from django_dhara.pruning.retention import erase_all
from django_dhara.testing import run_all
from example_project.shop.models import Product
from tests.app.models import Book, Novel, Parcel, Seat, Shelf
from tests.support.admin import LIST, a_client, act, queries, shown

pytestmark = [pytest.mark.thorough, pytest.mark.django_db]


@dataclass
class Line:
    product: Product
    count: int


@task
def stock(product: Product, count: int = 0): ...


@task
def handle(value: Product | Line | Book | Parcel | Seat | Shelf | list | dict | tuple): ...


@task(unique=Unique("slot", replace=True))
def feature(product: Product, slot: int = 1): ...


@on("tests.objects.restocked")
def announce(product: Product): ...


@pytest.fixture
def tea():
    return Product.objects.create(name="Tea <b>", price=1)


def found(text):
    return {str(id_) for id_ in search.page("default", search.parse(text)).ids}


def follow_link(instance):
    [address] = re.findall('href="(.*?)"', tasks_link(instance))
    return {str(row.pk) for row in a_client("view_task").get(unescape(address)).context["cl"].result_list}


def page(client, result):
    return client.get(f"{LIST}{result.id}/change/")


@pytest.mark.parametrize(
    "wrap",
    [
        lambda it: it,
        lambda it: [it, it],
        lambda it: (1, it),
        lambda it: {"a": it},
        lambda it: {"a": [Line(it, 1)], "b": 2},
    ],
)
def test_an_object_leads_to_its_tasks_wherever_it_is_among_the_arguments(tea, wrap):
    other = Product.objects.create(name="Coffee", price=1)
    wanted = {handle.enqueue(wrap(tea)).id, handle.enqueue(value=wrap(tea)).id}
    handle.enqueue(wrap(other)), stock.enqueue(other, tea.pk), handle.enqueue(Book.objects.create(pk=tea.pk))
    assert follow_link(tea) == wanted


@pytest.mark.parametrize("code", ["a:b", 'x "y", *', "Ä"])
def test_any_primary_key_works(code):
    for instance in (Shelf.objects.create(code=code), Parcel.objects.create()):
        result = handle.enqueue(instance)
        assert follow_link(instance) == {result.id}
    assert found(f"object:{Parcel._meta.label}:{instance.pk.hex.upper()}") == {result.id}


def test_a_child_model_and_its_parent_are_the_same_object():
    novel = Novel.objects.create()
    both = {handle.enqueue(novel).id, handle.enqueue(book := Book.objects.get()).id}
    assert follow_link(novel) == follow_link(book) == both


def test_the_search_combines_with_others_and_uses_the_index(tea):
    dead, waiting, plain = stock.enqueue(tea), stock.enqueue(tea), handle.enqueue([])
    Task.objects.filter(pk=dead.id).update(state="DEAD", finished_at="2030-01-01T00:00Z")
    term = f"object:shop.product:{tea.pk}"
    assert (found(f"{term} state:pending"), found(f"-{term}")) == ({waiting.id}, {plain.id})
    with queries() as texts:
        found(term)
    with tuning.time_limit("default", 5, **search.sources.USE_INDEXES), connection.cursor() as cursor:
        cursor.execute(f"EXPLAIN {next(text for text in texts if 'dhara:search' in text)}")
        assert "Bitmap Index Scan on dhara_task_objects" in str(cursor.fetchall())


def test_a_list_of_ids_needs_the_model_only_once(tea):
    coffee, cocoa = (Product.objects.create(name=name, price=1) for name in ("Coffee", "Cocoa"))
    first, second, _ = (stock.enqueue(product).id for product in (tea, coffee, cocoa))
    assert found(f"object:shop.product:{tea.pk},{coffee.pk}") == {first, second}
    assert found(f"object:shop.product:{tea.pk},shop.product:{coffee.pk}") == {first, second}


def test_an_object_with_very_many_tasks_lists_the_newest(tea, monkeypatch):
    monkeypatch.setattr(search.sources, "MAX_SMALL_SOURCE_ROWS", 2)
    ids = {stock.enqueue(tea).id for _ in range(6)}
    assert follow_link(tea) == ids


def test_the_search_follows_the_arguments(frozen_clock, tea):
    other = Product.objects.create(name="Coffee", price=1)
    corrected, replaced = stock.enqueue(tea), feature.enqueue(tea)
    feature.enqueue(other)
    Task.objects.filter(pk=corrected.id).update(state="DEAD", finished_at="2020-01-01T00:00Z")
    act(a_client(superuser=True), "copy", [Task.objects.get(pk=corrected.id)])
    revive(corrected.id, arguments={"product": other})
    [copy] = follow_link(tea)
    assert follow_link(other) == {corrected.id, replaced.id}
    stock.using(erase=True).enqueue(tea)
    run_all()
    frozen_clock.advance(1)
    erase_all(sql.on("default"), "default")
    assert follow_link(tea) == {copy}


def test_tasks_of_every_origin_are_found(tea):
    schedules.set("stock", every(hours=1), stock.bind(tea))
    ids = [schedules.run_now("stock"), *(each.id for each in enqueue_many([stock.bind(tea), stock.bind(tea, 2)]))]
    ids += [each.id for each in publish("tests.objects.restocked", product=tea)]
    ids.append(stock.using(metadata={"a": 1}, keep=60).enqueue(tea, stock.enqueue(Product.objects.create(price=1))).id)
    assert follow_link(tea) == set(ids), list(Task.objects.values_list("id", "function", "metadata"))
    assert len(ids) == 5


def test_each_task_of_a_bulk_enqueue_has_its_own_objects(tea):
    other = Product.objects.create(name="Coffee", price=1)
    first, second = enqueue_many(stock.bind(product) for product in (tea, other))
    assert (follow_link(tea), follow_link(other)) == ({first.id}, {second.id})


def test_only_the_first_objects_of_a_task_are_indexed(tea, monkeypatch):
    monkeypatch.setattr(objects, "MAX_LISTED", 1)
    other = Product.objects.create(name="Coffee", price=1)
    assert (follow_link(tea), follow_link(other)) == (set(), set())
    result = handle.enqueue([tea, other])
    assert (follow_link(tea), follow_link(other)) == ({result.id}, set())


@pytest.mark.parametrize(
    "value", ["26", "shop.product", "shop.product:", "shop.nothing:1", "shop.product:x", "a.b.c:1", "app.seat:1"]
)
def test_an_invalid_object_is_explained(value):
    with pytest.raises(search.SearchError, match=r"as in shop\.order:26"):
        search.parse(f"object:{value}")


def test_an_unsaved_object_has_no_link():
    assert tasks_link(Product()) == tasks_link(Parcel()) == "-"


def test_a_task_names_its_objects_and_links_to_them(tea):
    result, client = handle.enqueue([Line(tea, 2)]), a_client("view_task", "view_product")
    assert "value.0.product Tea <b> Product" in shown(page(client, result))
    for response in (page(client, result), client.get(LIST)):
        assert f'href="/admin/shop/product/{tea.pk}/change/"><bdi class="dhara-name">Tea &lt;b&gt;' in response.text


def hide(function, payload):
    payload["kwargs"]["product"] = "…"
    return payload


def swap(function, payload):
    payload["args"][0] -= 1
    return payload


def keep(function, payload):
    return payload


def fail(self):
    raise KeyError("Tea")


@pytest.mark.parametrize(
    "obstacle", ["permission", "row permission", "queryset", "hide", "swap", "deleted", "database", "tenant", "str"]
)
def test_a_task_does_not_name_an_object_that_the_user_must_not_see(tea, settings, monkeypatch, obstacle):
    product, product_admin = Product.objects.create(name="Tea 2", price=1), admin.site.get_model_admin(Product)
    result, client = stock.enqueue(product), a_client("view_task", *["view_product"] * (obstacle != "permission"))
    if obstacle == "row permission":
        monkeypatch.setattr(product_admin, "has_view_permission", lambda request, obj=None: obj is None)
    elif obstacle == "queryset":
        monkeypatch.setattr(product_admin, "get_queryset", lambda request: Product.objects.none())
    elif obstacle in ("hide", "swap"):
        settings.DHARA = {"REDACT": f"{__name__}.{obstacle}"}
    elif obstacle == "deleted":
        Product.objects.filter(pk=product.pk).delete()
    elif obstacle == "database":
        row = Task.objects.get()
        row.payload["types"]["args"][0][2] = "archive"
        row.save(update_fields=["payload"])
    elif obstacle == "tenant":
        settings.TENANT_APPS = ["example_project.shop"]
    elif obstacle == "str":
        monkeypatch.setattr(Product, "__str__", fail)
    assert "Tea" not in shown(page(client, result)) + shown(client.get(LIST))


def test_with_redaction_only_listed_models_can_be_searched(tea, settings):
    settings.DHARA = {"REDACT": f"{__name__}.keep"}
    result = stock.enqueue(tea)
    assert "Tea" in shown(page(a_client("view_task", "view_product"), result))
    with pytest.raises(search.SearchError, match=r"add shop\.product to DHARA"):
        found(f"object:shop.product:{tea.pk}")
    settings.DHARA |= {"SEARCHABLE_MODELS": ["shop.Product"]}
    assert follow_link(tea) == {result.id}


def test_a_model_without_an_admin_is_not_named(monkeypatch):
    monkeypatch.setattr(Parcel, "__str__", lambda self: "Ann's parcel", raising=False)
    assert "Ann's parcel" not in shown(page(a_client(superuser=True), handle.enqueue(Parcel.objects.create())))


@pytest.mark.parametrize("may_view", [True, False])
def test_a_form_offers_the_list_of_a_model_to_those_who_may_view_it(tea, may_view):
    result, client = stock.enqueue(tea), a_client("view_task", "enqueue_task", *["view_product"] * may_view)
    run_all()
    response = client.get(f"{LIST}{result.id}/edit/")
    picker = 'id="lookup_id_argument-product" href="/admin/shop/product/"'
    assert (picker in response.text, "Tea" in shown(response)) == (may_view, may_view)


@pytest.mark.parametrize("spell", [lambda key: key.hex, lambda key: str(key).upper()])
def test_an_instance_is_found_and_named_however_its_key_was_spelled(spell, admin_user, request):
    site = admin.AdminSite("parcels")
    site.register(Parcel)
    request.addfinalizer(lambda: site.unregister(Parcel))  # other tests see the site until it is garbage-collected
    result = handle.enqueue(Parcel.objects.create(pk=(key := spell(uuid4()))))
    assert follow_link(Parcel.objects.get()) == {result.id}
    [named] = load_objects(SimpleNamespace(user=admin_user), site, [objects.Reference((), Parcel, key, None)]).values()
    assert named.name == str(Parcel.objects.get())


@pytest.mark.parametrize(
    ("field", "spellings"),
    [
        (models.DecimalField(max_digits=5, decimal_places=2), ["1.5", "1.50"]),
        (models.DecimalField(max_digits=5, decimal_places=2), ["100", "100.00", 100]),
        (models.DateTimeField(), ["2026-01-01T12:00:00+02:00", "2026-01-01T10:00:00+00:00", "2026-01-01 10:00Z"]),
        (models.IntegerField(), ["0099", 99]),
    ],
)
def test_equal_keys_have_one_spelling_in_the_index(field, spellings):
    model = SimpleNamespace(_meta=SimpleNamespace(pk=field))
    assert len({objects.normalize_key(model, each) for each in spellings}) == 1


@task
def shelve(shelf: Shelf): ...


@pytest.mark.parametrize(("text", "key"), [(" a", " a"), ('"a"', '"a"'), ("[a", "[a"), ("a  ", "a")])
def test_a_form_takes_a_key_as_the_picker_enters_it(text, key):
    Shelf.objects.bulk_create(Shelf(code) for code in ("a", " a", '"a"', "[a"))
    form = ArgumentsForm(shelve, {"argument-shelf": text})
    assert (form.errors, form.cleaned_data["shelf"].pk) == ({}, key)


@isolate_apps("example_project.shop")
def test_an_edit_does_not_turn_a_proxy_into_its_model(tea, monkeypatch):
    class Offer(Product):
        class Meta:
            app_label, proxy = "shop", True

    monkeypatch.setitem(apps.all_models["shop"], "offer", Offer)
    other = Product.objects.create(name="Coffee", price=1)
    stock.enqueue(Offer.objects.get(pk=tea.pk))
    stored = StoredCall(stock, stock.module_path, json.dumps(Task.objects.get().payload))
    form = ArgumentsForm(stock, {"argument-product": str(other.pk)}, stored)
    assert "make the annotation more specific" in form.errors["product"][0]
