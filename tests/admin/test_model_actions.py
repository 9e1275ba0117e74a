"""`task_action()` turns a task into an action of a project's own `ModelAdmin`."""

import re
from uuid import UUID

import pytest
from django.contrib import admin
from django.contrib.admin.models import LogEntry
from django.core.exceptions import ImproperlyConfigured
from django.test import Client

from django_dhara import Unique, task
from django_dhara.admin import task_action
from django_dhara.admin.model_actions import action, selection
from django_dhara.enqueue import general
from django_dhara.models import Task
from django_dhara.testing import run_all
from example_project.shop.models import Order, Product
from tests.app.models import Novel, Parcel
from tests.support.admin import a_client, messages, shown

LIST = "/admin/shop/product/"


@task
def by_key(product_id: int, user: int = 0):
    """Cut the price by 10%.

    This line is not a part of the label.
    """
    return [product_id, user]


@task(takes_context=True)
def by_instance(context, product: Product):
    return product.name


@task
def by_text(key: str):
    return key


@task
def by_uuid(key: UUID): ...


@task
def all_at_once(products: list[Product]):
    return [product.name for product in products]


@pytest.fixture
def products(db):
    return Product.objects.bulk_create(Product(name=name, price=1) for name in "abc")


@pytest.fixture
def click(products, monkeypatch):
    """Makes an action, and applies it to all products as a user who has none of Dhara's permissions."""
    client = a_client("view_product")

    def apply(function, **options):
        made = task_action(function, **{"permissions": ["view"], **options})
        monkeypatch.setattr(admin.site.get_model_admin(Product), "actions", [made])
        data = {"action": made.__name__, "select_across": "1", "_selected_action": [products[0].pk], "index": 0}
        return client.post(LIST, data, follow=True)

    apply.client = client
    return apply


def link(response):
    return re.search(r'href="([^"]+)">Show progress', response.text)[1].replace("&amp;", "&")


def values():
    return [result.return_value for result in run_all() if not result.task.module_path.endswith("close_batch")]


def test_each_row_gets_a_task_and_a_log_entry(click, products):
    response = click(by_key, kwargs={"user": lambda request: request.user.pk})
    assert "3 tasks were enqueued." in shown(response)
    assert "Cut the price by 10%<" in response.text
    assert values() == [[product.pk, click.client.user.pk] for product in products]
    assert sorted(LogEntry.objects.values_list("object_repr", flat=True)) == ["a", "b", "c"]


def test_the_annotation_decides_what_the_function_receives(click, products):
    click(by_instance)
    assert values() == ["a", "b", "c"]
    click(by_text)
    assert values() == [str(product.pk) for product in products]
    assert "1 task was enqueued." in shown(click(all_at_once, together=True))
    assert values() == [["a", "b", "c"]]


def test_a_large_selection_is_one_batch_and_one_log_entry(click, monkeypatch):
    monkeypatch.setattr(selection, "CHUNK_SIZE", 2)
    monkeypatch.setattr(action, "MAX_LOGGED_ROWS", 2)
    url = link(click(by_key))
    assert "0 of 3" in shown(click.client.get(f"{url}&format=page"))
    assert len(values()) == 3
    assert click.client.get(url).json()["status"] == "succeeded"
    assert LogEntry.objects.get().object_repr == "3 products"
    assert "3 products" in shown(click.client.get("/admin/"))


def test_calls_are_not_held_in_memory_until_the_commit(click, monkeypatch, django_capture_on_commit_callbacks):
    held = []
    monkeypatch.setattr(general, "_after_commit", lambda backend, rows, is_alone: held.append(rows))
    with django_capture_on_commit_callbacks(execute=True):
        click(by_key)
    assert (len(held[-1]), len({id(row) for row in held[-1]})) == (3, 1)


def test_an_error_in_a_later_chunk_enqueues_nothing(click, settings, monkeypatch):
    monkeypatch.setattr(selection, "CHUNK_SIZE", 2)
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"MAX_PAYLOAD_BYTES": 100}}}
    Product.objects.create(pk=10**15, name="d", price=1)
    [message] = messages(click(by_key, kwargs={"user": "x" * 55}))
    assert message.startswith("Nothing was enqueued: ")
    assert (Task.objects.count(), LogEntry.objects.count()) == (0, 0)


def test_duplicates_are_reported_and_are_part_of_the_progress(frozen_clock, click, products):
    unique = by_key.using(unique=Unique("product_id"))
    unique.enqueue(products[0].pk)
    response = click(unique)
    assert messages(response)[0].startswith("2 tasks were enqueued. 1 was already in the queue.")
    assert click.client.get(link(response)).json()["total"] == 3


def test_the_action_needs_the_change_permission_by_default(click):
    assert task_action(by_key).allowed_permissions == ("change",)
    click(by_key, permissions="change")
    assert not Task.objects.exists()


def test_the_progress_is_for_staff_and_links_to_the_tasks_for_those_who_may_see_them(click):
    url = f"{link(click(by_key))}&format=page"
    page = shown(click.client.get(url))
    assert "Cut the price by 10%" in page
    assert "Back to products" in page
    assert "Show the tasks" not in page
    operator = a_client("view_task")
    assert "Cut the price" not in shown(operator.get(url))
    assert "by_key" in shown(operator.get(operator.get(url).context["tasks_url"]))
    assert Client().get(url).status_code == 302
    assert operator.get("/admin/dhara/task/progress/x/?format=page&model=x").status_code == 404


def test_the_action_works_in_memory(click, settings):
    settings.TASKS = {"default": {"BACKEND": "django_dhara.testing.InlineBackend"}}
    answer = click.client.get(link(click(by_instance))).json()
    assert (answer["status"], answer["total"]) == ("succeeded", 3)


@pytest.mark.parametrize(
    ("function", "options", "words"),
    [
        (by_key.func, {}, "decorated with @task"),
        (by_key, {"kwargs": {"usr": 1}}, "unexpected keyword argument 'usr'"),
        (by_key, {"kwargs": {"product_id": 1}}, "multiple values"),
    ],
)
def test_a_call_that_cannot_work_is_refused_at_startup(function, options, words):
    with pytest.raises(ImproperlyConfigured, match=words):
        task_action(function, **options)


@pytest.mark.parametrize(
    ("model", "made", "words"),
    [
        (Order, task_action(by_instance), "annotate the parameter 'product' with Order"),
        (Parcel, task_action(by_key), "type of its primary key"),
        (Product, task_action(all_at_once), "Pass together=True"),
        (Product, task_action(by_key, together=True), "receives a list"),
        (Parcel, task_action(by_uuid), ""),
        (Parcel, task_action(by_text), ""),
        (Novel, task_action(by_key), ""),
    ],
)
def test_a_check_compares_the_annotation_with_the_model(model, made, words):
    site = admin.AdminSite(name="checked")
    site.register(model, actions=[made])
    errors = action.check_actions()
    site.unregister(model)
    assert [(error.id, words in error.msg) for error in errors] == [("dhara.E018", True)] * bool(words)
