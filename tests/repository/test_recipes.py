"""The recipes in docs/howto/ do what they promise. Each test runs the code of the page itself."""

import json
import os
import re
import sys
from datetime import UTC, date, datetime, timedelta
from http.client import HTTPConnection
from importlib.util import spec_from_file_location
from operator import itemgetter
from pathlib import Path
from types import ModuleType, SimpleNamespace
from unittest.mock import Mock

import pytest
import requests
from django.apps.registry import Apps
from django.core.files.uploadedfile import SimpleUploadedFile
from django.db import connection, models
from django.http import Http404
from django.template import engines
from django.test import RequestFactory
from django.urls import include, path

from django_dhara import Context, Flow, cron, progress_url, revive
from django_dhara.models import BreakerKey, Task
from django_dhara.tasks import registry
from django_dhara.testing import (
    assert_scheduled,
    enqueued,
    fire_all,
    make_context,
    run_all,
    run_one,
    simulate_shutdown,
)
from example_project.localdb.place import PROJECT
from example_project.shop.models import Product
from tests.support.polling import TIMEOUT, until
from tests.support.processes import free_port
from tests.support.servers import crew, database  # noqa: F401
from tests.support.stepped.world import row, world  # noqa: F401

pytestmark = [pytest.mark.thorough, pytest.mark.versions]

PAGE = (PROJECT / "docs/howto/recipes.md").read_text(encoding="utf-8")
RECIPES = dict(re.findall(r"^## (.*?)\n(.*?)(?=^## |\Z)", PAGE, flags=re.MULTILINE | re.DOTALL))
SPLIT = "Split an upload into parts"
RECIPES[SPLIT] = (PROJECT / "docs/howto/split-a-job.md").read_text(encoding="utf-8")
BULK = (PROJECT / "docs/topics/bulk.md").read_text(encoding="utf-8")
RECIPES |= dict(re.findall(r"^## (A .*?)\n(.*?)(?=^## |\Z)", BULK, flags=re.MULTILINE | re.DOTALL))
PARTIAL_OUTPUT = "Partial output, such as an LLM's answer"
HOUR, DAY = timedelta(hours=1), timedelta(days=1)


class ReadersModel(models.Model):
    """A model that the page leaves to the reader. Its table exists only in a test's transaction."""

    class Meta:
        abstract = True
        app_label = "recipes"
        apps = Apps()


class Customer(ReadersModel):
    email = models.EmailField(default="ada@example.com")


class Order(ReadersModel):
    customer = models.ForeignKey(Customer, models.CASCADE, null=True)
    status = models.CharField(default="new")
    placed_at = models.DateTimeField(null=True)
    quantity = models.IntegerField(default=2)
    price = models.IntegerField(null=True)
    total = models.IntegerField(null=True)


class Statement(ReadersModel):
    customer = models.ForeignKey(Customer, models.CASCADE)
    day = models.DateField()
    orders = models.IntegerField()


class Endpoint(ReadersModel):
    url = models.URLField(default="https://example.com/hook")
    is_active = models.BooleanField(default=True)
    failing_since = models.DateTimeField(null=True)
    succeeded_at = models.DateTimeField(null=True)


class Document(ReadersModel):
    owner_id = models.IntegerField()
    file = models.FileField()
    job_id = models.UUIDField(null=True)
    text = models.TextField(default="")

    def get_absolute_url(self):
        return f"/documents/{self.pk}/"


class Page(ReadersModel):
    document = models.ForeignKey(Document, models.CASCADE)
    number = models.IntegerField()
    text = models.TextField()


def files_of(title):
    """Return the Python examples of a recipe, by the path in their first line."""
    examples = re.findall(r"^```python\n(.*?)^```", RECIPES[title], flags=re.MULTILINE | re.DOTALL)
    return {re.match(r"# (\S+\.py)\n", example)[1]: example for example in examples}


@pytest.fixture
def load(monkeypatch, tmp_path):
    """Runs each example of a recipe as the module that it names, and returns their names. They last for one test."""
    monkeypatch.setattr(registry, "_tasks", {})
    for name in ("limited", "breakers", "followers"):
        monkeypatch.setattr(registry, name, {})
    monkeypatch.setattr(registry, "plain_paths", set(registry.plain_paths))

    def module(name, **content):
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
        vars(sys.modules[name]).update(content)
        return vars(sys.modules[name])

    def load(title):
        module("shop", __path__=[], payments=Mock(), llm=Mock(), ocr=Mock(), search=Mock())
        module("shop.models", Customer=Customer, Endpoint=Endpoint, Order=Order, Product=Product, Statement=Statement)
        vars(sys.modules["shop.models"]).update(Document=Document, Page=Page)
        names = {}
        for name, example in files_of(title).items():
            made = module(name.removesuffix(".py").replace("/", "."))
            source = tmp_path / name.replace("/", "_")  # Dhara reads the source of a step's `except` block
            source.write_text(example, encoding="utf-8")
            made["__spec__"] = spec_from_file_location(made["__name__"], source)  # for tracebacks on Python 3.15
            exec(compile(example, source, "exec"), made)
            names |= made
        return SimpleNamespace(**names)

    return load


@pytest.fixture
def tables(db):
    with connection.schema_editor() as editor:
        for model in (Customer, Endpoint, Order, Statement):
            editor.create_model(model)


def post(session=None, **data):
    """Return a POST request of a user who may do anything."""
    request = RequestFactory().post("/", data)
    request.user, request.session = Mock(), session
    return request


def states(task=None):
    return sorted(result.state for result in enqueued(task))


# ------------------------------------------------------------------------------------------------ a rate-limited API


CRM = """```python
# shop/tasks.py
import requests
from django_dhara import Breaker, Rate, Snooze, task

@task(takes_context=True, limits=[Breaker(requests.RequestException, give_up_after=15), Rate(9, seconds=1, name="crm")])
def push_customer(context, customer_id):
    response = requests.put(f"https://crm.example.com/contacts/{customer_id}", timeout=10)
    if response.status_code == 429:
        context.throttle(response.headers["Retry-After"])
        raise Snooze(0)
    response.raise_for_status()
```"""


def response(status, headers=()):
    made = requests.Response()
    made.status_code = status
    made.headers.update(headers)
    return made


def test_a_breaker_recovers_while_the_api_answers_429(world, load, monkeypatch):
    monkeypatch.setitem(RECIPES, "With a breaker", CRM)
    recipe, put = load("With a breaker"), Mock(return_value=response(503))
    vars(sys.modules["shop.tasks"]).update(requests=SimpleNamespace(put=put))
    for number in range(10):
        recipe.push_customer.enqueue(number)
    world.start()
    world.run(6)
    assert BreakerKey.objects.get().opened_at
    put.return_value = response(429, {"Retry-After": "1"})
    world.run(20, step=0.5)
    assert (BreakerKey.objects.get().opened_at, Task.objects.filter(state="DEAD").count()) == (None, 0)
    put.return_value = response(200)
    world.run_until(lambda: states(recipe.push_customer) == ["COMPLETED"] * 10)


# ------------------------------------------------------------------------------------------------- outgoing webhooks


@pytest.fixture
def webhooks(world, load):
    """The endpoint "dead" answers 503 until the test adds it to `answers`."""
    with connection.schema_editor() as editor:
        editor.create_model(Endpoint)
    recipe = load("Outgoing webhooks")
    recipe.answers, recipe.dead, recipe.alive = (
        {"alive": 200},
        *(Endpoint.objects.create(url=url) for url in ("dead", "alive")),
    )
    sys.modules["shop.tasks"].requests = SimpleNamespace(
        post=lambda url, **_: response(recipe.answers.get(url, 503)),
        RequestException=requests.RequestException,
        HTTPError=requests.HTTPError,
    )
    for number in range(10):
        recipe.deliver.enqueue(recipe.dead.pk, {"id": number})
        recipe.deliver.enqueue(endpoint_id=recipe.alive.pk, event={"id": number})
    world.start()
    world.run(5)
    yield recipe
    with connection.schema_editor() as editor:
        editor.delete_model(Endpoint)


def let_hours_pass(world, hours):
    """Age the rows instead of simulating the time, and wait for the next probe."""
    for model, columns in (Task, ("run_at", "enqueued_at")), (BreakerKey, ["opened_at"]), (Endpoint, ["failing_since"]):
        model.objects.update(**{name: models.F(name) - hours * HOUR for name in columns})
    BreakerKey.objects.update(due_at=world.time)
    world.run(4)


def test_an_endpoint_that_is_dead_for_a_day_is_disabled(world, webhooks):
    let_hours_pass(world, 23)
    assert states(webhooks.deliver) == ["COMPLETED"] * 10 + ["HELD"] * 10
    let_hours_pass(world, 2)
    assert states(webhooks.deliver) == ["COMPLETED"] * 10 + ["DEAD"] * 10
    assert dict(Endpoint.objects.values_list("url", "is_active")) == {"dead": False, "alive": True}
    late = webhooks.deliver.enqueue(webhooks.dead.pk, {})
    let_hours_pass(world, 0)
    assert row(late).state == "CANCELED"


def test_no_endpoint_is_disabled_if_none_has_worked(world, webhooks):
    Endpoint.objects.update(succeeded_at=world.time - DAY)
    let_hours_pass(world, 25)
    assert (states(webhooks.deliver).count("DEAD"), Endpoint.objects.filter(is_active=False).count()) == (10, 0)


def test_a_redirect_is_a_failure(world, webhooks):
    webhooks.answers["alive"] = 301
    result = webhooks.deliver.enqueue(webhooks.alive.pk, {})
    world.run(2)
    assert (row(result).state, row(result).error_class) == ("HELD", "requests.exceptions.HTTPError")


def test_rejected_events_do_not_open_the_breaker(world, webhooks):
    webhooks.answers["alive"] = 400
    results = [webhooks.deliver.enqueue(webhooks.alive.pk, {}) for _ in range(10)]
    world.run(2)
    assert ({row(result).state for result in results}, BreakerKey.objects.count()) == ({"CANCELED"}, 1)


def test_an_endpoint_that_returns_within_a_day_gets_its_events(world, webhooks):
    let_hours_pass(world, 23)
    webhooks.answers["dead"] = 200
    let_hours_pass(world, 0)
    assert states(webhooks.deliver) == ["COMPLETED"] * 20
    assert set(Endpoint.objects.values_list("is_active", "failing_since")) == {(True, None)}


# ---------------------------------------------------------------------------------------- a nightly job per customer


def test_each_customer_gets_one_statement_for_each_local_day(load, tables, settings):
    settings.TIME_ZONE = "Asia/Tokyo"  # 3:00 there is 18:00 of the day before in UTC
    recipe = load("A nightly job per customer")
    assert_scheduled(recipe.start_statements, cron("0 3 * * *", missed="all"))
    ada, bob = Customer.objects.create(), Customer.objects.create()
    Order.objects.create(customer=ada, placed_at=datetime(2027, 3, 1, 16, tzinfo=UTC))
    since = datetime(2027, 3, 1, tzinfo=UTC)
    [(slot, _), _] = fire_all(recipe.start_statements, since=since, until=since + 2 * DAY)
    run_all()
    recipe.start_statements.call(make_context(slot=slot))  # as after the death of a worker
    run_all()
    first, second = date(2027, 3, 1), date(2027, 3, 2)
    assert sorted(Statement.objects.values_list("customer", "day", "orders")) == [
        (ada.pk, first, 0),
        (ada.pk, second, 1),
        (bob.pk, first, 0),
        (bob.pk, second, 0),
    ]


def test_a_failing_statement_is_rolled_back_and_does_not_stop_the_others(load, tables, monkeypatch):
    recipe = load("A nightly job per customer")
    ada, bob = Customer.objects.create(), Customer.objects.create()

    def save_and_fail(statement, **options):
        models.Model.save(statement, **options)
        assert statement.customer_id != ada.pk

    monkeypatch.setattr(Statement, "save", save_and_fail)
    fire_all(recipe.start_statements, until=DAY)
    run_all(include_scheduled=True, raise_errors=False)
    assert states(recipe.write_statement) == ["COMPLETED", "DEAD"]
    assert Statement.objects.get().customer == bob


# --------------------------------------------------------------------------------------------- waiting for a payment


@pytest.fixture
def checkout(load, tables):
    recipe = load("Waiting for a payment")
    recipe.payments.verify.return_value = recipe.place_order(Customer.objects.create()).pk
    return recipe


def pay(checkout):
    assert checkout.payment_webhook(post()).status_code == 200


def outcome(checkout):
    """Return the order's status and the number of refunds, once all tasks have ended."""
    run_all(replay=True)
    assert set(states()) == {"COMPLETED"}
    return Order.objects.get().status, checkout.payments.refund.call_count


@pytest.mark.parametrize("is_early", [True, False])
def test_a_payment_in_time_confirms_the_order_however_often_it_is_reported(checkout, is_early):
    if not is_early:
        run_all(at=HOUR - timedelta(minutes=1))
    pay(checkout)
    pay(checkout)
    assert outcome(checkout) == ("paid", 0)
    pay(checkout)
    assert outcome(checkout) == ("paid", 0)


def test_an_unpaid_order_is_canceled_and_a_later_payment_is_refunded_once(checkout):
    run_all(at=HOUR + timedelta(minutes=1))
    assert outcome(checkout) == ("canceled", 0)
    for _ in range(2):
        pay(checkout)
        assert outcome(checkout) == ("canceled", 1)


def test_a_payment_between_the_timeout_and_the_cancellation_is_refunded(checkout, monkeypatch):
    run_all()
    with monkeypatch.context() as patch:
        patch.setattr(Order.objects, "filter", Mock(return_value=Mock(update=Mock(side_effect=OSError))))
        run_one(include_scheduled=True, raise_errors=False)
    assert (Order.objects.get().status, len(enqueued()[0].errors)) == ("new", 1)
    pay(checkout)
    run_all(include_scheduled=True)
    assert outcome(checkout) == ("canceled", 1)


# --------------------------------------------------------------------------------------- a backfill of a large table


def test_many_changes_reach_the_search_server_in_a_few_requests(load, db):
    recipe = load("A search index")
    for number in range(1200):
        recipe.article_changed(SimpleNamespace(site_id=number % 2, pk=number // 4))
    run_all()
    assert [call.args for call in recipe.search.update.call_args_list] == [(site, [*range(300)]) for site in (0, 1)]


def test_a_backfill_continues_after_a_deploy_and_leaves_out_newer_rows(load, tables):
    recipe, filled = load("A backfill"), []
    orders = Order.objects.bulk_create(Order(price=3) for _ in range(1500))

    def fill_totals(batch):
        recipe.fill_totals(batch)
        if not filled:
            simulate_shutdown()
        filled.extend(batch)

    sys.modules["shop.tasks"].fill_totals = fill_totals
    recipe.backfill_totals.enqueue()
    assert [(result.state, result.progress) for result in run_all()] == [("PENDING", {"done": len(filled), "of": 1500})]
    Order.objects.create(price=3)
    assert [result.return_value for result in run_all()] == [1500]
    assert filled == orders
    assert [order.total for order in Order.objects.order_by("pk")] == [6] * 1500 + [None]


def test_a_backfill_that_died_of_a_bad_row_can_be_retried(load, tables):
    Order.objects.bulk_create([Order(price=3), Order(price=None), Order(price=3)])
    result = load("A backfill").backfill_totals.enqueue()
    run_all(include_scheduled=True, raise_errors=False)
    assert (states(), Order.objects.filter(total=None).count()) == (["DEAD"], 3)
    Order.objects.filter(price=None).update(price=3)
    revive(result)
    run_all()
    assert (states(), Order.objects.filter(total=6).count()) == (["COMPLETED"], 3)


# ------------------------------------------------------------------------------------------- split an upload into parts


@pytest.fixture
def reader(transactional_db, load, settings, tmp_path, client):
    """Each letter of an upload is a page. `reads` lists the pages that were sent to the API."""
    with connection.schema_editor() as editor:
        editor.create_model(Document), editor.create_model(Page)
    recipe, settings.MEDIA_ROOT = load(SPLIT), tmp_path
    settings.ROOT_URLCONF = urls = ModuleType("urls")
    urls.urlpatterns = [path("<int:pk>/", recipe.stop, name="stop"), path("", include("django_dhara.progress.urls"))]
    recipe.reads, recipe.is_down = [], False

    def read(file, number):
        recipe.reads.append(letter := Path(file.path).read_text()[number])
        if recipe.is_down:
            raise ConnectionError
        return letter.upper()

    recipe.ocr.count_pages, recipe.ocr.read = lambda file: file.size, read
    recipe.send = lambda text, owner=1: recipe.upload(post_as(owner, file=SimpleUploadedFile("scan", text.encode())))
    recipe.press = lambda owner=1, **button: recipe.stop(post_as(owner, **button), Document.objects.get().pk)
    recipe.bar = lambda: itemgetter("status", "done")(client.get(progress_url(Document.objects.get().job_id)).json())
    yield recipe
    with connection.schema_editor() as editor:
        editor.delete_model(Page), editor.delete_model(Document)


def post_as(owner, **data):
    request = post(**data)
    request.user.pk = owner
    return request


def texts():
    return [document.text.split() for document in Document.objects.order_by("pk")]


@pytest.mark.parametrize("how", ["revive", "start anew", "start anew after pruning"])
def test_a_canceled_document_is_finished_without_reading_a_page_twice(reader, how):
    reader.send("abc")
    run_one(), run_one()
    assert reader.bar() == ("running", 2)
    reader.press()
    assert (run_all(), reader.bar()[0], reader.reads, texts()) == ([], "canceled", ["a"], [[]])
    if how == "start anew after pruning":
        Flow(Document.objects.get().job_id).delete()
    revive(Document.objects.get().job_id) if how == "revive" else reader.press(restart="")
    run_all()
    assert (reader.bar()[0], sorted(reader.reads), texts()) == ("succeeded", [*"abc"], [[*"ABC"]])


@pytest.mark.parametrize("runs", [0, 2, 4, 5])
def test_a_document_can_start_anew_at_any_point(reader, runs):
    reader.send("abc")
    for _ in range(runs):
        run_one()
    reader.press(restart="")
    run_all()
    assert (reader.bar()[0], sorted(reader.reads), texts()) == ("succeeded", [*"abc"], [[*"ABC"]])


def test_a_page_that_is_saved_after_a_new_start_is_not_read_again(reader):
    reader.send("ab"), run_one()
    reader.read_page.call(1, Document.objects.get().pk, 0)  # as a running page of a canceled job does
    run_all()
    assert (reader.reads, texts()) == ([*"ab"], [[*"AB"]])


def test_repeated_runs_add_no_pages(reader, monkeypatch):
    add, errors = Context.add, [OSError()]

    def add_and_fail_once(context, calls):
        add(context, calls)
        if errors:
            raise errors.pop()

    monkeypatch.setattr(Context, "add", add_and_fail_once)
    reader.send("ab")
    run_all(include_scheduled=True, raise_errors=False)
    assert (errors, states(reader.read_page), texts()) == ([], ["COMPLETED"] * 2, [[*"AB"]])
    reader.read_page.call(1, Document.objects.get().pk, 0)  # as after the death of a worker
    assert Page.objects.count() == 2


def test_only_the_owner_can_use_the_buttons_below_the_bar(reader):
    url, document = reader.send("ab").url, Document.objects.get()
    assert url == document.get_absolute_url()
    [template] = re.findall(r"^```django\n(.*?)^```", RECIPES[SPLIT], flags=re.MULTILINE | re.DOTALL)
    page = engines["django"].from_string(template).render({"document": document, "csrf_token": "token"})
    assert "<progress" in page
    assert f'action="/{document.pk}/"' in page
    with pytest.raises(Http404):
        reader.press(owner=2)


def test_a_small_document_does_not_wait_for_a_large_one_of_another_owner(world, reader):
    reader.send("a" * 40), reader.send("b", owner=2)
    run_one(), run_one()
    world.start("--concurrency", "1")
    world.run_until(lambda: all(texts()))
    assert reader.reads.index("b") < 20


def test_pages_wait_for_the_end_of_an_outage(world, reader):
    reader.is_down = True
    reader.send("a" * 40)
    world.start()
    world.run(3)
    assert (len(reader.reads) < 40, states(reader.read_page)) == (True, ["HELD"] * 40)
    reader.is_down = False
    world.run_until(lambda: texts() == [["A"] * 40])


# ---------------------------------------------------------------------------------------------------- partial output


@pytest.fixture
def chat(load, db):
    recipe, session = load(PARTIAL_OUTPUT), {}
    recipe.id = json.loads(recipe.ask(post(session, question="Why?")).content)["id"]
    recipe.read = lambda: json.loads(recipe.read_answer(SimpleNamespace(session=session), recipe.id).content)
    return recipe


def broken_stream(question):
    yield "Well, "
    raise ConnectionError


@pytest.mark.parametrize("pieces", [["Why ", "not?"], []])
def test_a_retry_replaces_a_partial_answer(chat, pieces):
    assert chat.read() == {"text": "", "state": "PENDING", "finished": False}
    chat.llm.stream.side_effect = [broken_stream("Why?"), pieces]
    run_one(raise_errors=False)
    assert chat.read() == {"text": "Well, ", "state": "PENDING", "finished": False}
    run_all(include_scheduled=True)
    assert chat.read() == {"text": "".join(pieces), "state": "COMPLETED", "finished": True}


def test_polling_ends_if_an_answer_fails(chat):
    chat.llm.stream = broken_stream
    run_all(include_scheduled=True, raise_errors=False)
    assert chat.read() == {"text": "Well, ", "state": "DEAD", "finished": True}


def test_only_the_user_who_asked_can_read_an_answer(chat):
    with pytest.raises(Http404):
        chat.read_answer(SimpleNamespace(session={}), chat.id)


# ----------------------------------------------------------------------------------------------- with real processes

SETTINGS = """
from tests.settings import *
INSTALLED_APPS = ["django_dhara", "shop", *(app for app in INSTALLED_APPS if app == "django_tasks")]
MIDDLEWARE, ROOT_URLCONF = [], "shop.urls"
"""
URLS = """
from django.http import HttpResponse
from django.urls import path
from shop import tasks
urlpatterns = [path("", lambda request: HttpResponse(tasks.hello.enqueue().id))]
"""
HELLO = """
from django_dhara import task
@task
def hello():
    print("Hello from the worker!")
"""
SLOW_LLM = """
from pathlib import Path
from tests.support.polling import until
def stream(question):
    yield "Why "
    until(Path(__file__).with_name("go-on").exists)
    yield "not?"
"""


def write_project(folder, files, **modules):
    """Write a project with these files and these modules of `shop`, and return the environment to run it in."""
    (folder / "shop").mkdir()
    modules |= {"__init__": "", "settings": SETTINGS, "urls": URLS}
    for name, text in (files | {f"shop/{name}.py": text for name, text in modules.items()}).items():
        (folder / name).write_text(text, encoding="utf-8")
    return {"DJANGO_SETTINGS_MODULE": "shop.settings", "PYTHONPATH": f"{folder}{os.pathsep}{PROJECT}"}


def test_an_answer_can_be_read_while_a_worker_writes_it(crew, chat, tmp_path):
    crew.start(**write_project(tmp_path, files_of(PARTIAL_OUTPUT), llm=SLOW_LLM))
    until(lambda: chat.read() == {"text": "Why ", "state": "RUNNING", "finished": False})
    (tmp_path / "shop/go-on").touch()
    until(lambda: chat.read()["finished"])
    assert chat.read() == {"text": "Why not?", "state": "COMPLETED", "finished": True}


def visit(port):
    """Return whether the server on this port has answered a request with 200."""
    browser = HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)
    try:
        browser.request("GET", "/")
        return browser.getresponse().status == 200
    except ConnectionRefusedError:
        return False
    finally:
        browser.close()


def test_a_worker_beside_runserver_runs_tasks_and_reloads_changed_code(crew, database, tmp_path):
    env, port = write_project(tmp_path, {}, tasks=HELLO) | {"DHARA_TEST_DEBUG": 1}, free_port()
    server = crew.run("runserver", str(port), **env)
    until(lambda: visit(port))
    assert database.states() == {"PENDING"}
    worker = crew.run("dhara_worker", **env)
    worker.says("Hello from the worker!")

    tasks = tmp_path / "shop/tasks.py"
    tasks.write_text(tasks.read_text().replace("Hello from", "Good morning from"))
    # The watcher may not have seen the file's first version yet.
    until(lambda: "tasks.py changed" in worker.log or tasks.touch())
    until(lambda: worker.log.count(" serves ") > 1)
    assert crew.run("shell", "-c", "from shop.tasks import hello; hello.enqueue()", **env).ends() == 0
    worker.says("Good morning from the worker!")
    assert "from the worker!" not in server.log
