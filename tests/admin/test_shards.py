"""The admin of a project with shards."""

import threading
from unittest.mock import patch
from urllib.parse import urlencode

import pytest
from django.contrib import admin
from django.db import OperationalError, connections
from django.db.models.functions import Now
from django.urls import reverse

from django_dhara import models, revive, schedules, task, testing
from django_dhara.admin import task_action
from django_dhara.admin.overview_page import shard_table
from django_dhara.errors import ShardError
from django_dhara.stats import overview_data
from django_dhara.tasks import instances, routing
from example_project.shop.models import Product
from tests.app import sharded
from tests.app.models import Note
from tests.app.sharded import work
from tests.support.admin import LIST, a_client, messages, shown
from tests.support.html_forms import find_press
from tests.support.polling import TIMEOUT
from tests.support.shards import shard_schemas, shards, stored, take_down  # noqa: F401

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("shards")]

OVERVIEW = "/admin/dhara/"


@task
def reprice(product_id: int): ...


@pytest.fixture
def client(shards, monkeypatch):
    monkeypatch.setattr(shard_table, "WAIT_SECONDS", 60)  # a busy machine must not make a shard look frozen
    return a_client(superuser=True)


def run_by_hand(client, function, **data):
    address = f"{LIST}run/?{urlencode({'function': function.module_path})}"
    return client.post(address, {**client.get(address).context["hidden"], **data}, follow=True)


def test_the_overview_shows_all_shards_and_the_details_of_one(client):
    sharded.fail.enqueue("us:a")
    testing.run_all(raise_errors=False)
    work.enqueue("eu:a")
    work.enqueue("eu:b")
    page = client.get(OVERVIEW, {"database": "db_eu"})
    rows = [[str(cell.value) for cell in row] for row in page.context["shards"].rows]
    assert [(row[2], row[5]) for row in rows] == [("0", "0"), ("2", "0"), ("0", "1")]
    assert ["href" in row[0] for row in rows] == [True, False, True]
    assert "home ✓ OK" in shown(page)
    assert "Database db_eu Needs attention" in shown(page)


def test_a_shard_that_is_down_leaves_the_pages_of_the_others_working(client):
    result, lost = work.enqueue("us:a"), work.enqueue("eu:a")
    take_down("eu")
    assert "eu ! Unavailable" in shown(client.get(OVERVIEW))
    assert "db_eu cannot be queried (OperationalError)" in shown(client.get(OVERVIEW, {"database": "db_eu"}))
    assert result.id in shown(client.get(f"{LIST}{result.id}/change/"))
    names = [model._meta.model_name for model in admin.site._registry if model._meta.app_label == "dhara"]
    for name in set(names) - {"token"}:  # tokens are in one database only
        page = client.get(reverse(f"admin:dhara_{name}_changelist"), {"database": "db_us"}, follow=True)
        assert page.status_code == 200, name
    page = client.get(f"{LIST}{lost.id}/change/", follow=True)  # the task is not reported as deleted
    assert (page.redirect_chain, messages(page)) == ([(OVERVIEW, 302)], ["These databases are unavailable: db_eu"])


def test_a_list_moves_on_to_another_shard_unless_its_url_names_the_one_that_is_down(client, settings):
    settings.TASKS = {"eu": settings.TASKS["eu"], **settings.TASKS}
    take_down("eu")
    assert client.get(LIST, {"q": "work"}).url == f"{LIST}?q=work&database=default"
    assert client.get(LIST, {"database": "db_eu"}).url == OVERVIEW


def test_a_frozen_shard_holds_one_thread_and_no_page(client, monkeypatch):
    thawed, asked, overview = threading.Event(), [], overview_data.overview

    def freeze_eu(database, *arguments):
        if database == "db_eu":
            asked.append(database)
            thawed.wait(TIMEOUT)
        return overview(database, *arguments)

    monkeypatch.setattr(overview_data, "overview", freeze_eu)
    monkeypatch.setattr(shard_table, "WAIT_SECONDS", 0.05)
    for _ in range(2):
        assert "db_eu cannot be queried (TimeoutError)" in shown(client.get(OVERVIEW, {"database": "db_eu"}))
    thawed.set()
    assert all(read.result(TIMEOUT).overview for read in shard_table._reads.values())
    assert asked == ["db_eu"]


def test_a_task_that_is_run_by_hand_goes_to_the_routed_or_chosen_shard(client):
    run_by_hand(client, work, **{"argument-tenant": "us:a"})
    run_by_hand(client, work, shard="eu")
    assert "Cannot choose a shard for these arguments" in shown(run_by_hand(client, work, **{"argument-tenant": "7"}))
    assert "Select a valid choice" in shown(run_by_hand(client, work, shard="asia", **{"argument-tenant": "us:a"}))
    assert stored() == [("us", "work"), ("eu", "work")]


def test_a_form_cannot_give_a_task_the_row_of_another_shard(client):
    note = Note.objects.create()
    page = run_by_hand(client, sharded.read_note, shard="eu", **{"argument-note": note.pk})
    assert "its Note is from the database 'default'" in shown(page)
    assert stored() == []


def test_an_edited_task_stays_in_its_shard(client):
    result = work.using(backend="eu").enqueue("us:a")
    testing.run_all()
    address = f"{LIST}{result.id}/edit/"
    client.post(address, {**client.get(address).context["hidden"], "argument-tenant": "us:b"})
    assert stored() == [("eu", "work")] * 2


@pytest.mark.parametrize("action", ["edit", "correct"])
def test_an_edit_that_belongs_to_another_shard_is_refused(client, action):
    result = sharded.fail.enqueue("eu:a")
    testing.run_all(raise_errors=False)
    address = f"{LIST}{result.id}/{action}/"
    hidden = client.get(address).context["hidden"]
    page = client.post(address, {**hidden, "argument-tenant": "us:a"}, follow=True)
    assert "belong to the shard 'us', but the task is in 'eu'" in shown(page)
    assert (stored(), sharded.fail.get_result(result.id).args) == ([("eu", "fail")], ["eu:a"])
    page = client.post(address, {**hidden, "argument-tenant": "eu:b"}, follow=True)
    corrected = sharded.fail.get_result(str(page.context["original"].pk))
    assert (corrected.backend, corrected.args, corrected.id == result.id) == ("eu", ["eu:b"], action == "correct")


def test_a_correction_in_python_finds_its_shard_and_stays_there():
    result = sharded.fail.enqueue("eu:a")
    testing.run_all(raise_errors=False)
    with pytest.raises(ShardError, match="belong to the shard 'us'"):
        revive(result.id, arguments={"tenant": "us:a"})
    assert revive(result.id, arguments={"tenant": "eu:b"})


def test_a_correction_cannot_give_a_task_the_row_of_another_database(client, monkeypatch):
    monkeypatch.setattr(instances, "shard_databases", tuple)  # code may pass such a row, but a form has only its key
    note = Note.objects.create()
    row = models.Task.objects.using("db_eu").create(
        backend="eu",
        function=sharded.read_note.module_path,
        queue="default",
        payload={},
        state="DEAD",
        finished_at=Now(),
    )
    address = f"{LIST}{row.id}/correct/"
    page = client.post(address, {**client.get(address).context["hidden"], "argument-note": note.pk}, follow=True)
    assert "its Note is from the database 'default'" in shown(page)


def test_a_schedule_of_a_sharded_function_needs_a_shard(client):
    data = {"name": "mine", "function": work.module_path, "cron": "0 3 * * *", "arguments_of": work.module_path}
    data |= {"overlap": "skip", "missed": "1", "jitter": "0", "interval_1": "minutes"}
    add = f"{OVERVIEW}schedule/add/"
    assert "Choose one of this function's shards." in shown(client.post(add, data))
    assert messages(client.post(add, {**data, "shard": "us"}, follow=True)) == ["Schedule mine was saved."]
    made = schedules.get("mine")
    client.post(f"{OVERVIEW}schedule/{made.pk}@db_us/edit/", {**data, "name": "yours", "revision": made.revision})
    assert schedules.get("yours").backend == "us"


@pytest.mark.parametrize("targets", [["us", "us", "us"], ["eu", "us", "eu"], ["eu", "us", "asia"]])
def test_an_action_enqueues_one_batch_in_each_shard_or_nothing(client, monkeypatch, targets):
    products = Product.objects.bulk_create(Product(name=name, price=1) for name in "abc")
    names = {product.pk: shard for product, shard in zip(products, targets, strict=True)}
    monkeypatch.setattr(routing, "load_router", lambda path: lambda subject, arguments: names[arguments["product_id"]])
    action = task_action(reprice, permissions=["view"])
    monkeypatch.setattr(admin.site.get_model_admin(Product), "actions", [action])
    data = {"action": action.__name__, "_selected_action": list(names), "index": 0}
    [message] = messages(client.post("/admin/shop/product/", data, follow=True))
    if "asia" in targets:
        assert (message.partition(":")[0], stored()) == ("Nothing was enqueued", [])
        return
    expected = [*((shard, "reprice") for shard in targets), *((shard, "close_batch") for shard in set(targets))]
    assert sorted(stored()) == sorted(expected)
    assert ("Show progress" in message) == (len(set(targets)) == 1)
    testing.run_all()
    assert not models.Task.objects.using("db_us").exclude(state="COMPLETED").exists()


def test_an_action_enqueues_nothing_if_one_of_its_shards_is_down(monkeypatch):
    first, _ = Product.objects.bulk_create(Product(name=name, price=1) for name in "ab")
    monkeypatch.setattr(
        routing, "load_router", lambda path: lambda _, given: "eu" if first.pk in given.values() else "us"
    )
    take_down("us")
    with pytest.raises(OperationalError):
        task_action(reprice).row_task.enqueue(None, Product.objects.all())
    assert not models.Task.objects.using("db_eu").exists()


def test_a_form_for_a_healthy_shard_works_once_while_the_first_is_down(client, settings):
    settings.TASKS = {name: settings.TASKS[name] for name in ("default", "eu", "us", "home")}
    press = find_press(client.get(f"{LIST}run/?function={work.module_path}"), "Run")
    connections["db_eu"].close()
    with patch.object(connections["db_eu"], "get_new_connection", side_effect=OperationalError("down")):
        for _ in range(2):
            assert press.send(client, follow=False, **{"argument-tenant": "us:a"}).status_code == 302
    assert stored() == [("us", "work")]
