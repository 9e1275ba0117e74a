"""The example project: the shop, the demo that runs it, and what the demo reports when a promise is broken."""

import io
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import urllib.request
from dataclasses import replace
from datetime import timedelta
from html import unescape
from pathlib import Path
from unittest.mock import MagicMock, Mock
from urllib.parse import quote, urlencode

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.core.management import CommandError, call_command
from django.db import connection
from django.db.migrations.executor import MigrationExecutor
from django.test import override_settings
from django.utils import timezone

from django_dhara import Discard, Snooze, cron, limits, revive, schedules
from django_dhara.errors import TaskCanceled
from django_dhara.models import Link, Override, Queue, Schedule, Step, Task, Worker
from django_dhara.testing import assert_not_published, assert_published, enqueued, fire, fire_all, run_all, steps_of
from example_project.shop import bank, orders, tasks, wholesale
from example_project.shop.demo import open_shop, play, report, stage
from example_project.shop.demo.crew import Crew
from example_project.shop.demo.screen import Screen
from example_project.shop.management.commands.dhara_demo import Command
from example_project.shop.models import Order, Product, Receipt
from tests.support.polling import TIMEOUT, until
from tests.support.rows import a_task

# Marked `versions` because a change in Django would show up in the shop.
pytestmark = [pytest.mark.thorough, pytest.mark.oldest]

ROOT = Path(__file__).resolve().parents[2]
EXHIBITS = [tasks.call_supplier.module_path, tasks.send_newsletter.module_path]


# The shop


@pytest.fixture
def tea(db):
    with connection.cursor() as cursor:  # the receipt of every tenth order fails on purpose
        cursor.execute("SELECT setval(pg_get_serial_sequence('shop_order', 'id'), 1, false)")
    return Product.objects.create(name="Tea", price=4)


def test_an_order_is_saved_with_the_tasks_of_its_subscribers(tea):
    order = orders.place(tea, 1, "a@example.com")
    assert_published("order.placed", order=order, times=1)
    tasks = Task.objects.filter(function__in=stage.FUNCTIONS)
    assert sorted(tasks.values_list("function", flat=True)) == sorted(stage.FUNCTIONS)


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (b"\xff", "encoding UTF-8"),
        (b"a,b\n1,2", "must name the columns"),
        (b"x" * 1_000_001, "larger"),
        (b"name,price\n", "no products"),
        (b"name,price\nTea,4,90", "too many commas"),
    ],
    ids=["encoding", "columns", "size", "empty", "decimal comma"],
)
def test_an_import_of_a_bad_file_is_refused(db, client, content, words):
    assert words in client.post("/import/", {"file": SimpleUploadedFile("a.csv", content)}).text
    assert not Task.objects.exists()


def test_the_example_file_starts_an_import_whose_progress_is_shown(db, client):
    file = SimpleUploadedFile("a.csv", client.get("/import/example.csv").content)
    assert "0 of 200" in client.post("/import/", {"file": file}, follow=True).text


def import_prices(client, rows):
    client.post("/import/", {"file": SimpleUploadedFile("a.csv", f"name,price\n{rows}".encode())})
    run_all(raise_errors=False)


def test_an_import_skips_the_rows_that_are_not_valid(tea, client):
    import_prices(client, f"Tea,-5\n{'x' * 101},1\nSample,0,")
    assert dict(Product.objects.values_list("name", "price")) == {"Tea": 4, "Sample": 0}
    assert "3 of 3, 2 failed" in client.get("/import/").text


def test_an_order_keeps_its_price_after_an_import(tea, admin_client):
    cheap, expensive = place_wholesale(tea, 40)[0], place_wholesale(tea, 1004)[0]
    import_prices(admin_client, "Tea,1")
    assert [order.total for order in Order.objects.order_by("id")] == [40, 1004]
    assert f"Order {expensive.pk} is approved" in answer(admin_client, "approve", expensive)
    assert f"Order {cheap.pk} needs no approval" in answer(admin_client, "approve", cheap)
    sales = tasks.report_sales.enqueue()  # without a slot, as from "Run a task"
    Order.objects.update(placed_at=timezone.now() - timedelta(hours=1))
    run_all()
    assert sales.wait() == {"orders": 2, "total": 1044}


def test_the_orders_of_an_older_database_get_a_price(tea):
    def migrate(name):
        with connection.cursor() as cursor:
            cursor.execute("SET CONSTRAINTS ALL IMMEDIATE")
        MigrationExecutor(connection).migrate([("shop", name)])

    order = orders.place(tea, 2, "a@example.com")
    migrate("0001_initial")
    migrate("0002_order_price")
    order.refresh_from_db()
    assert order.total == 8


@pytest.mark.parametrize(("quantity", "count"), [(1, 3), (orders.LARGE, 6)])
def test_the_admin_links_an_order_to_all_of_its_tasks(tea, admin_client, quantity, count):
    orders.place(tea, quantity, "a@example.com")
    run_all()
    [link] = re.findall(r'href="([^"]+)"[^>]*>Show tasks', admin_client.get("/admin/shop/order/").text)
    assert len(admin_client.get(unescape(link)).context["cl"].result_list) == count


def test_a_product_can_be_ordered_whatever_its_name(db, client):
    product = Product.objects.create(name="Earl  Grey", price=4)  # a browser collapses the spaces of an option's text
    assert f'<option value="{product.pk}"' in client.get("/").text
    assert "Select a valid choice" in client.post("/", {"product": product.pk + 1}).text


def test_only_a_large_order_is_reordered(tea):
    for quantity in (1, orders.LARGE):
        orders.place(tea, quantity, "a@example.com")
    run_all(queues=[tasks.QUEUE], include_scheduled=True)
    tea.refresh_from_db()
    assert tea.reordered == orders.LARGE
    assert {result.return_value for result in enqueued(tasks.pack)} == {
        "1 x Tea, for a@example.com",
        "3 x Tea, for a@example.com",
    }


def test_a_large_order_is_shipped_with_its_label(tea):
    _, large = [orders.place(tea, quantity, "a@example.com").pk for quantity in (1, orders.LARGE)]
    run_all(queues=[tasks.QUEUE])
    assert shipping() == ["COMPLETED", "COMPLETED", "CANCELED"]
    assert enqueued(tasks.ship)[0].return_value == f"order {large} is on its way as PARCEL-{large}"
    assert report.read(rolled_back=0, comeback=None).shipped == 1
    stage._clear()
    assert not Link.objects.exists()


def test_support_is_notified_of_an_order_without_a_label(tea, monkeypatch):
    monkeypatch.setattr(tasks.CARRIER, "take", Mock(side_effect=Discard("unknown address")))
    orders.place(tea, orders.LARGE, "a@example.com")
    run_all(queues=[tasks.QUEUE], raise_errors=False)
    assert shipping() == ["DEAD", "HELD", "COMPLETED"]


def shipping():
    return [Task.objects.get(function=function).state for function in stage.SHIPPING]


def test_each_order_is_in_one_nightly_report(tea):
    midnight = timezone.now().replace(hour=0, minute=0, second=0, microsecond=0)
    for hours in (1, 3, 25, 27):
        order = orders.place(tea, 1, "a@example.com")
        Order.objects.filter(pk=order.pk).update(placed_at=midnight + timedelta(hours=hours))
    fired = fire_all(tasks.report_sales, since=midnight, until=timedelta(days=3))
    run_all(queues=[tasks.QUEUE])
    reports = [result.return_value for result in enqueued(tasks.report_sales)]
    assert len(fired) == 3
    assert reports == [{"orders": count, "total": 4.0 * count} for count in (1, 2, 1)]


def test_a_declined_payment_leaves_neither_order_nor_task(tea):
    with pytest.raises(orders.PaymentDeclined):
        orders.place(tea, orders.LARGE, "a@example.com", card_works=False)
    assert not Order.objects.exists()
    assert not Task.objects.exists()
    assert_not_published("order.placed")


def test_a_receipt_task_that_runs_twice_writes_one_receipt(tea):
    class Second:
        attempt = 2

    order = orders.place(tea, 1, "a@example.com")
    for _ in range(2):
        tasks.send_receipt.func(Second, order)
    assert Receipt.objects.filter(order=order).count() == 1


def test_the_shops_page_places_orders_and_shows_their_receipts(tea, client):
    page = client.post("/", {"product": tea.pk}, follow=True).content.decode()
    assert "Thank you" in page
    assert str(Task.objects.get(function__endswith="send_receipt").pk) in page
    page = client.post("/", {"product": tea.pk, "declined": "on"}, follow=True).content.decode()
    assert "Payment declined" in page
    assert Order.objects.count() == 1


@pytest.mark.parametrize("page", ["product", "order", "receipt"])
def test_the_admin_shows_the_shop(tea, admin_client, page):
    Receipt.objects.create(order=orders.place(tea, 1, "a@example.com"))
    answer = admin_client.get(f"/admin/shop/{page}/")
    assert answer.status_code == 200
    assert answer.context["cl"].result_count == 1


# Wholesale orders


def place_wholesale(tea, total):
    tea.refresh_from_db()
    order = wholesale.place(tea, total // 4, "a@example.com")
    return order, enqueued(tasks.fulfill)[-1]


def answer(client, action, order):
    data = {"action": action, "_selected_action": order.pk}
    return client.post("/admin/shop/order/", data, follow=True).content.decode()


def test_a_wholesale_order_is_shipped_after_the_webhook(tea, client):
    order, result = place_wholesale(tea, 1000)
    run_all(replay=True)
    assert list(steps_of(result)) == ["charge"]
    for expected in (b"sent", b"duplicate"):
        assert client.post("/webhooks/payment/", {"event": bank.paid_event(order.pk)}).content == expected
    run_all(replay=True)
    assert result.wait() == f"order {order.pk} is on its way as PARCEL-{order.pk}"
    assert result.return_value in client.get("/").content.decode()


def test_the_webhook_refuses_unsigned_events_and_unknown_orders(db, client):
    assert client.post("/webhooks/payment/", {"event": "7"}).status_code == 400
    assert client.post("/webhooks/payment/", {"event": bank.paid_event(7)}).status_code == 404


@pytest.mark.parametrize(("action", "steps"), [("approve", ["label", "ship"]), ("reject", ["refund"])])
def test_a_manager_decides_on_an_expensive_order(tea, admin_client, action, steps):
    order, result = place_wholesale(tea, 1004)
    run_all(messages={"paid": None}, include_scheduled=True)
    assert f"Order {order.pk} is {action}" in answer(admin_client, action, order)
    assert "has already been decided" in answer(admin_client, action, order)
    run_all(replay=True)
    assert list(steps_of(result)) == ["charge", "paid", "approved", *steps]


def test_other_orders_need_no_approval(tea, admin_client):
    for order in (place_wholesale(tea, 1000)[0], orders.place(tea, 300, "a@example.com")):
        assert "needs no approval" in answer(admin_client, "reject", order)


def test_an_order_that_is_not_paid_within_a_day_is_refunded(tea):
    order, result = place_wholesale(tea, 40)
    run_all(at=timedelta(hours=23))
    assert "refund" not in steps_of(result)
    run_all(at=timedelta(hours=25))
    assert result.wait() == f"order {order.pk} is refunded. The message 'paid' did not arrive in time."


def test_an_order_that_cannot_be_shipped_is_refunded_once(tea, monkeypatch):
    monkeypatch.setattr(tasks.CARRIER, "take", Mock(side_effect=Discard("unknown address")))
    monkeypatch.setattr(bank, "refund", refund := Mock(return_value="refund-1"))
    _, result = place_wholesale(tea, 40)
    run_all(messages={"paid": None}, replay=True, raise_errors=False)
    assert "unknown address" in result.wait()
    refund.assert_called_once_with(steps_of(result)["charge"]["id"], key=f"{result.id}:refund")


def test_the_page_takes_wholesale_orders_and_plays_the_provider(tea, client):
    page = client.post("/", {"product": tea.pk, "wholesale": ""}, follow=True).content.decode()
    [(url, event)] = re.findall(r'action="(.*?)".*name="event" value="(.*?)"', page)
    for words in ("The payment is confirmed", "already confirmed"):
        response = client.post(url, {"event": event}, follow=True)
        assert response.redirect_chain == [("/", 302)]
        assert words in response.text
    run_all()
    assert "is on its way" in client.get("/").text


def test_a_declined_card_leaves_no_wholesale_order(tea, client):
    page = client.post("/", {"product": tea.pk, "wholesale": "", "declined": "on"}, follow=True).text
    assert "Payment declined" in page
    assert (Order.objects.count(), Task.objects.count()) == (0, 0)


@pytest.mark.parametrize("key", [None, "by hand", "order-x", "order-404", "order-" + "9" * 30])
def test_the_front_page_survives_tasks_that_it_has_not_started(tea, client, key):
    order, result = place_wholesale(tea, 40)
    (tasks.fulfill.using(idempotency_key=key) if key else tasks.fulfill).enqueue(order=order)
    a_task(function=tasks.send_receipt.module_path, payload={"args": [order.pk], "kwargs": {}})
    assert [(row[0], row[1].id) for row in client.get("/").context["wholesale"]] == [(order, result.id)]


def test_the_link_to_approve_lists_only_wholesale_orders(tea, admin_client):
    placed = [place_wholesale(tea, total)[0] for total in (1004, 2000)]
    orders.place(tea, 1, "a@example.com")
    [link] = re.findall(r'href="([^"]+)">approve it', admin_client.get("/").text)
    assert list(admin_client.get(link).context["cl"].result_list) == placed[::-1]


def test_a_refunded_order_is_not_called_decided(tea, admin_client):
    order, _ = place_wholesale(tea, 1004)
    run_all(at=timedelta(days=2))
    assert f"Order {order.pk} is closed" in answer(admin_client, "approve", order)


def test_the_demo_has_orders_that_wait(tea):
    open_shop.exhibit_wholesale()
    run_all()
    waits = [result.waits_for() for result in enqueued(tasks.fulfill)]
    assert re.fullmatch("the message “paid”, for up to (1 d|23 h 5. min)", waits[0])
    assert waits[1:] == ["the message “approved”", None]
    stage._clear()
    assert not Step.objects.exists()


# The verdict


def test_a_report_counts_what_it_finds_wrong(tea):
    unserved, doubled = [orders.place(tea, orders.LARGE, "a@example.com") for _ in range(2)]
    Receipt.objects.bulk_create(Receipt(order_id=id_) for id_ in (doubled.pk, doubled.pk, unserved.pk + 1000))
    found = report.read(rolled_back=0, comeback=None)
    assert (found.duplicates, found.strangers, found.unserved, found.pieces_off) == (1, 1, 1, 2 * orders.LARGE)
    assert found.wrong() == (
        "duplicate receipts: 1, work without an order: 1, orders without a receipt: 1, "
        "pieces reordered twice or never: 6"
    )


def test_a_report_counts_the_tasks_of_an_order_that_does_not_exist(tea):
    orders.place(tea, 1, "a@example.com").delete()
    assert report.read(rolled_back=0, comeback=None).strangers == len(stage.FUNCTIONS)


def test_the_play_and_the_report_give_one_time_for_a_recovery(tea, monkeypatch):
    """A task that starts once more, for example after waiting for a rate, then has a later time in its row."""
    monkeypatch.setattr(report, "comeback", Mock(side_effect=[FINE.comeback, FINE.comeback._replace(last=9.0)]))
    monkeypatch.setattr(play, "wait_for_workers", Mock())
    monkeypatch.setattr(play, "run_report", Mock())

    def run(self):
        self.killed = Mock()
        self._look()
        self._look()

    monkeypatch.setattr(play.Play, "run", run)
    command = Command(stdout=io.StringIO(), no_color=True)
    command._play(Screen(command.stdout, command.style), MagicMock(), 20)
    said = command.stdout._out.getvalue()
    assert re.findall(r"(?:again elsewhere|again after) +(.*?) s ", said) == ["3.0", "3.0"]


def test_a_report_has_what_the_nightly_report_returned(tea):
    orders.place(tea, 3, "a@example.com")
    fire(tasks.report_sales)
    run_all(queues=[tasks.QUEUE], raise_errors=False)
    found = report.read(rolled_back=0, comeback=None)
    assert (found.orders, found.events, found.sales) == (1, 1, {"orders": 1, "total": 12.0})


FINE = report.Report(
    orders=2,
    rolled_back=1,
    events=2,
    shipped=1,
    sales={"orders": 2, "total": 1234.5},
    tasks={"COMPLETED": 2},
    failed_runs=0,
    lost_runs=0,
    per_worker={"demo-1": 2},
    latency=(1.0, 2.0, 3.0),
    comeback=report.Comeback("demo-1", tasks=1, back=1, first=3.0, last=3.0, written=0),
    duplicates=0,
    strangers=0,
    unserved=0,
    pieces_off=0,
)


def told(found):
    command = Command(stdout=io.StringIO(), no_color=True)
    command._tell(Screen(command.stdout, command.style), found)
    return command.stdout._out.getvalue()


def test_a_good_report_is_printed():
    said = told(FINE)
    assert "All as promised" in said
    assert re.search(r"events +2 order\.placed, each with 3 subscribers\n", said)
    assert re.search(r"nightly report, run now +2 orders for 1,234\.50 since the last one\n", said)


@pytest.mark.parametrize("what", ["duplicates", "strangers", "unserved", "pieces_off"])
def test_a_broken_promise_is_an_error_in_one_line(what):
    with pytest.raises(CommandError, match=r"^not as promised: [a-z ]+: 3\.$"):
        told(replace(FINE, **{what: 3}))


# The stage


def test_only_rows_of_the_demo_are_cleared(tea):
    foreign = a_task()
    orders.place(tea, 1, "a@example.com")
    Worker.objects.create(backend="default", name="mine", host="h", pid=1, version="0", concurrency=1, lease_seconds=30)
    stage._clear()
    assert list(Task.objects.values_list("id", flat=True)) == [foreign.id]
    assert list(Worker.objects.values_list("name", flat=True)) == ["mine"]
    assert not Order.objects.exists()
    assert_not_published("order.placed")


def test_whatever_a_visitor_has_started_or_paused_is_cleared(tea, admin_client):
    import_prices(admin_client, "Tea,-5")
    [action] = re.findall(r'value="([^"]+)">Order more', admin_client.get("/admin/shop/product/").text)
    admin_client.post("/admin/shop/product/", {"action": action, "_selected_action": [tea.pk, coffee().pk]})
    assert len(enqueued(tasks.reorder)) == 2
    schedules.set("weekly", cron("0 9 * * 1"), tasks.send_newsletter.bind(3))
    for paused in (tasks.pack, tasks.CARRIER):
        limits.pause(paused)
    for name in (tasks.QUEUE, "theirs"):
        Queue.objects.create(backend="default", name=name, paused_at=timezone.now())
    stage._clear()
    assert [model for model in (Task, Link, Schedule, Override) if model.objects.exists()] == []
    assert Queue.objects.get().name == "theirs"


def coffee():
    return Product.objects.create(name="Coffee", price=9)


def test_a_demo_refuses_to_disturb_another(db):
    worker = Worker.objects.create(
        backend="default", name="demo-1", host="h", pid=1, version="0", queues=["shop"], concurrency=1, lease_seconds=3
    )
    beats = iter([{1: worker.heartbeat_at}, {1: worker.heartbeat_at.replace(year=2999)}])
    with pytest.MonkeyPatch.context() as patch, pytest.raises(CommandError, match="another dhara_demo"):
        patch.setattr(stage, "_last_words", lambda: next(beats))
        stage._wait_for_silence()


def test_too_few_orders_are_refused():
    with pytest.raises(CommandError, match="at least 20"):
        call_command("dhara_demo", orders=3)


def test_a_process_that_exits_is_reported_with_its_last_output():
    with (
        Crew() as crew,
        pytest.raises(CommandError, match=r"(?s)^worker ended with code 1\. It said: .*no_such_command"),
    ):
        crew.start("worker", "no_such_command")
        crew.wait_until(lambda: False)


def test_the_login_is_made_once_and_only_with_debug(db, django_user_model):
    assert "createsuperuser" in open_shop.make_login()
    with override_settings(DEBUG=True):
        assert open_shop.make_login() == "login: demo, password: demo"
        assert "unless you changed it" in open_shop.make_login()
    assert django_user_model.objects.get().is_superuser


def test_there_is_a_task_for_each_button_of_the_admin(db, monkeypatch):
    monkeypatch.setattr(tasks.time, "sleep", lambda seconds: None)
    monkeypatch.setattr(open_shop, "READERS", 3)
    call, newsletter = EXHIBITS
    waiting = [(newsletter, "CANCELED"), (newsletter, "PENDING")]
    open_shop.exhibit()
    assert exhibited() == sorted([(call, "PENDING"), (newsletter, "PENDING"), *waiting])
    run_all(at=timedelta(hours=1), raise_errors=False)
    assert exhibited() == sorted([(call, "DEAD"), (newsletter, "COMPLETED"), *waiting])
    assert revive(Task.objects.get(function=call).id)
    run_all()
    assert Task.objects.get(function=call).state == "COMPLETED"
    stage._clear()
    assert not exhibited()


def exhibited():
    return sorted(Task.objects.filter(function__in=EXHIBITS).values_list("function", "state"))


def test_the_newsletter_honors_cancel_and_stop_requests(db):
    class Asked:
        checkpoint, canceled, stopping = 3, True, True

    with pytest.raises(TaskCanceled):
        tasks.send_newsletter.func(Asked, 9)
    Asked.canceled = False
    with pytest.raises(Snooze):
        tasks.send_newsletter.func(Asked, 9)


def test_a_port_that_is_taken_is_left_alone(monkeypatch):
    with socket.create_server((open_shop.HOST, 0)) as taken:
        monkeypatch.setattr(open_shop, "FIRST_PORT", taken.getsockname()[1])
        monkeypatch.setattr(open_shop, "LAST_PORT", taken.getsockname()[1])
        with pytest.raises(CommandError, match="no port"):
            open_shop.start_site(crew=None)


def test_the_site_moves_on_if_its_port_is_taken_while_it_starts(transactional_db, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", database_url())
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "example_project.settings")
    monkeypatch.setenv("DEBUG", "false")
    with socket.create_server((open_shop.HOST, 0)) as taken, Crew() as crew:
        first, is_free = taken.getsockname()[1], open_shop.is_free
        monkeypatch.setattr(open_shop, "FIRST_PORT", first)
        monkeypatch.setattr(open_shop, "LAST_PORT", 65535)
        monkeypatch.setattr(open_shop, "is_free", lambda port: port == first or is_free(port))
        port = open_shop.start_site(crew)
        assert port > first
        with urllib.request.urlopen(
            f"http://{open_shop.HOST}:{port}/static/dhara/progress.css", timeout=TIMEOUT
        ) as css:
            assert css.status == 200


# The whole demo.


@pytest.fixture
def demo(transactional_db):
    """Starts the demo on the test database, which it passes as DATABASE_URL."""
    started = []

    def start(*words):
        environment = {name: value for name, value in os.environ.items() if not name.startswith("DJANGO")}
        process = subprocess.Popen(
            [sys.executable, "manage.py", "dhara_demo", *words],
            cwd=ROOT,
            env=environment | {"DATABASE_URL": database_url(), "PYTHONUNBUFFERED": "1"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        started.append(process)
        return process

    yield start
    for process in started:
        process.kill()
        process.wait()
        process.stdout.close()
    until(lambda: not any(map(lives, demo_pids())))


def database_url():
    given = connection.settings_dict
    account = quote(given["USER"]) + (f":{quote(given['PASSWORD'])}" if given["PASSWORD"] else "")
    where = {"host": given["HOST"], "port": given["PORT"], **given["OPTIONS"]}
    query = urlencode({name: value for name, value in where.items() if isinstance(value, (str, int)) and value})
    return f"postgresql://{account}@/{given['NAME']}?{query}"


def demo_pids():
    return list(Worker.objects.filter(name__startswith=stage.NAME).values_list("pid", flat=True))


def wait_for_workers(process):
    until(lambda: len(demo_pids()) >= 3 or process.poll() is not None, what="the demo's three workers")
    assert process.poll() is None, process.stdout.read()
    assert len(demo_pids()) == 3


def lives(pid):
    line = subprocess.run(["ps", "-p", str(pid), "-o", "stat=,args="], capture_output=True, text=True).stdout
    return "dhara_worker" in line and not line.startswith("Z")


def finished(process):
    said, _ = process.communicate(timeout=TIMEOUT)
    return process.returncode, said


@pytest.mark.slow
@pytest.mark.alone
def test_the_demo_keeps_its_promises_and_leaves_no_process(demo):
    foreign = a_task(function="somebody.elses", queue="theirs")
    code, said = finished(demo("--orders", "60"))
    assert code == 0, said
    assert "kill -9 demo-" in said
    assert re.search(r"nightly report, run now +[1-9]\d* orders", said), said
    assert re.search(r"runs cut off by the kill +([1-9]\d*); \1 repeated", said), said
    for name in FINE.zeros:
        assert re.search(rf"{name} +0\n", said), said
    assert len(demo_pids()) == 3
    assert not any(map(lives, demo_pids()))
    assert Task.objects.filter(pk=foreign.pk, state="PENDING").exists()


@pytest.mark.slow
@pytest.mark.parametrize("word", [signal.SIGINT, signal.SIGTERM])
def test_a_stopped_demo_leaves_no_process(demo, word):
    process = demo("--orders", "600")
    wait_for_workers(process)
    process.send_signal(word)
    code, said = finished(process)
    assert code == 130, said
    assert said.endswith("Stopped; none of its processes is left.\n")
    assert not any(map(lives, demo_pids()))


@pytest.mark.slow
def test_a_killed_demo_leaves_no_process(demo):
    process = demo("--orders", "600")
    wait_for_workers(process)
    process.kill()
    until(lambda: not any(map(lives, demo_pids())))


@pytest.mark.slow
def test_a_demo_whose_worker_dies_says_so(demo):
    process = demo("--orders", "600")
    wait_for_workers(process)
    os.kill(demo_pids()[0], signal.SIGTERM)
    code, said = finished(process)
    assert code == 1
    assert re.search(r"CommandError: demo-\d ended with code 0\. It said: .*stopped", said), said
    assert not any(map(lives, demo_pids()))


@pytest.mark.slow
def test_a_served_shop_has_an_admin_and_closes_cleanly(demo):
    process = demo("--orders", "0", "--serve")
    said = ""
    while "/admin/" not in said:
        line = process.stdout.readline()
        assert line, said
        said += line
    site = re.search(r"http://[\d.:]+/", said)[0]
    assert b"The shop" in urllib.request.urlopen(site, timeout=TIMEOUT).read()
    assert b"Log in" in urllib.request.urlopen(f"{site}admin/", timeout=TIMEOUT).read()
    until(lambda: Receipt.objects.exists())
    until(lambda: sorted(state for _, state in exhibited()) == ["CANCELED", "DEAD", "PENDING", "RUNNING"])
    process.send_signal(signal.SIGINT)
    assert finished(process)[0] == 0
    assert not any(map(lives, demo_pids()))


def test_a_database_out_of_reach_is_one_line():
    environment = os.environ | {
        "DATABASE_URL": "postgresql://nobody@127.0.0.1:1/none",
        "DJANGO_SETTINGS_MODULE": "example_project.settings",
    }
    run = subprocess.run(
        [sys.executable, "manage.py", "dhara_demo"], cwd=ROOT, env=environment, capture_output=True, text=True
    )
    assert run.returncode == 1
    assert re.fullmatch(r"CommandError: the database cannot be reached: .*127\.0\.0\.1.*\n", run.stderr), run.stderr


@pytest.fixture
def home():
    """A folder that the server's account can reach even when root starts the server."""
    with tempfile.TemporaryDirectory(prefix="dhara-home-") as name:
        folder = Path(name)
        folder.chmod(0o711)
        yield folder


@pytest.mark.slow
@pytest.mark.alone
def test_the_demo_starts_a_postgresql_of_its_own(home):
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("DJANGO", "DATABASE", "PG"))}
    command = [sys.executable, "manage.py", "dhara_demo", "--orders", "20"]
    environment = kept | {"LOCALDB_HOME": str(home), "LOCALDB_PROFILE": "test-demo"}
    run = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=TIMEOUT)
    assert run.returncode == 0, run.stdout + run.stderr
    left = subprocess.run(["ps", "-eww", "-o", "args="], capture_output=True, text=True).stdout
    assert str(home) not in left


def test_the_demo_waits_for_workers_that_start_slowly(monkeypatch, capsys):
    clock = Mock(monotonic=Mock(side_effect=range(0, 10_000, 20)))
    monkeypatch.setattr("example_project.shop.demo.crew.time", clock)
    with Crew() as crew:
        crew.wait_until(lambda: clock.sleep.call_count == 6)
        assert "Still waiting" in capsys.readouterr().err
        with pytest.raises(CommandError, match="not ready after 600 s"):
            crew.wait_until(lambda: False)
