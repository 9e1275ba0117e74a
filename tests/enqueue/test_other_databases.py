"""Work is not enqueued if it would outlast a rollback of the caller's writes in another database."""

import logging
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from types import SimpleNamespace

import pytest
from django.contrib import admin
from django.contrib.auth.models import User
from django.core import mail
from django.db import DataError, connections, transaction
from django.http import HttpResponse
from django.test import RequestFactory, TestCase
from django.urls import path

import django_dhara as dhara
from django_dhara import schedules, task
from django_dhara.admin import task_action
from django_dhara.errors import OtherTransaction
from django_dhara.events import topics
from django_dhara.models import CollectedCall, Event, Schedule, Step, Task
from django_dhara.testing import run_all
from tests.app.collecting import reindex
from tests.app.models import Note
from tests.app.tasks import add
from tests.support.mail import backend, send
from tests.support.mail_settings import LOCMEM, mail_settings

MANUAL = {"default": {"BACKEND": "django_dhara.testing.ManualBackend"}}


@pytest.fixture(autouse=True)
def orders(database, settings, monkeypatch):
    monkeypatch.setattr(topics, "_subscribers", {})
    monkeypatch.setattr(topics, "_retained_topics", {})
    for name, value in mail_settings(0, LOCMEM).items():
        setattr(settings, name, value)
    return database("orders")


@contextmanager
def written():
    with transaction.atomic(using="orders"):
        Note.objects.using("orders").create(text="order")
        yield


@contextmanager
def as_in_a_test_case():
    blocks = [TestCase._enter_atomics.__func__(Case) for _ in ("class", "test")]
    try:
        yield
    finally:
        for each in reversed(blocks):
            TestCase._rollback_atomics.__func__(Case, each)


Case = SimpleNamespace(_databases_names=lambda: ["default", "orders"])


def action(_):
    def show(request, message, level):
        if "Nothing was enqueued" in message:
            raise OtherTransaction(message)

    model_admin = SimpleNamespace(admin_site=admin.site, opts=User._meta, message_user=show)
    (request := RequestFactory().post("/", {"csrfmiddlewaretoken": "x"})).user = User.objects.get()
    task_action(add)(model_admin, request, User.objects.all())


CALLS = {
    "enqueue": lambda _: add.enqueue(1),
    "key": lambda _: add.using(idempotency_key="k").enqueue(1),
    "unique": lambda _: add.using(unique=dhara.Unique(compare="none")).enqueue(1),
    "collect": lambda _: reindex.collect(1, [1]),
    "bulk": lambda _: dhara.enqueue_many([add.bind(1), add.bind(2)]),
    "chain": lambda _: dhara.chain(add.bind(1), add.bind(2)),
    "batch": lambda _: dhara.batch([add.bind(1)], then=add.bind(2)),
    "publish": lambda _: dhara.publish("ordered"),
    "send": lambda waiting: dhara.send(waiting, "paid"),
    "send_mail": lambda _: send(),
    "send_mass_mail": lambda _: mail.send_mass_mail([("Hi", "", "a@example.com", ["b@example.com"])] * 2),
    "action": action,
}
WITH_TABLES = {
    "schedules.set": lambda _: schedules.set("new", 60, add.bind(1)),
    "schedules.run_now": lambda _: schedules.run_now("old"),
}


def counts():
    return [model.objects.count() for model in (CollectedCall, Task, Event, Schedule, Step)]


@pytest.mark.quick
@pytest.mark.parametrize("name", CALLS | WITH_TABLES)
def test_a_call_is_refused_until_the_other_transaction_has_committed(name):
    User.objects.create(username="ann")
    schedules.set("old", 60, add.bind(1))
    call, before = partial((CALLS | WITH_TABLES)[name], add.enqueue(0)), counts()
    with written():
        with pytest.raises(OtherTransaction, match=r"'orders' has uncommitted.*'default'.*on_commit"):
            call()
        assert counts() == before
        transaction.on_commit(call, using="orders")
    assert counts() != before


@pytest.mark.thorough
@pytest.mark.parametrize("name", CALLS)
def test_a_test_backend_refuses_the_same_calls(name, settings):
    User.objects.create(username="ann")
    settings.TASKS = MANUAL
    waiting = add.enqueue(0)
    with written(), pytest.raises(OtherTransaction):
        CALLS[name](waiting)
    assert len(add.get_backend().calls) == 1


@pytest.mark.thorough
def test_a_replay_is_refused():
    topic = dhara.Topic("ordered", keep=60)
    with written(), pytest.raises(OtherTransaction):
        topics.replay(topic, add, since=60, patience=0)


@pytest.mark.versions
def test_a_transaction_on_the_queues_database_takes_the_task_with_it():
    with suppress(KeyError), transaction.atomic(), written():
        add.enqueue(1)
        raise KeyError
    assert (Task.objects.count(), Note.objects.count()) == (0, 0)


def test_a_transaction_that_has_only_read_and_locked_does_not_count():
    Note.objects.create(text="old")
    with transaction.atomic(using="orders"):
        add.enqueue(1)
        Note.objects.using("orders").select_for_update().get()
        transaction.on_commit(list, using="orders")
        add.enqueue(2)
    assert Task.objects.count() == 2


@pytest.mark.thorough
@pytest.mark.parametrize("how", ["autocommit off", "BEGIN", "failed"])
def test_other_kinds_of_transactions_count(orders, how):
    with ExitStack() as stack:
        if how == "failed":
            stack.enter_context(transaction.atomic(using="orders"))
            with suppress(DataError):
                Note.objects.using("orders").create(text="too long" * 100)
        else:
            stack.callback(orders.connection.rollback)
            orders.cursor().execute("BEGIN") if how == "BEGIN" else orders.set_autocommit(False)
            Note.objects.using("orders").create(text="order")
        with pytest.raises(OtherTransaction):
            add.enqueue(1)


@pytest.mark.thorough
def test_a_transaction_on_sqlite_always_counts(monkeypatch):
    lite = connections.settings["default"] | {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:", "OPTIONS": {}}
    monkeypatch.setitem(connections.settings, "lite", lite)
    connections["lite"].connect()
    try:
        add.enqueue(1)
        with transaction.atomic(using="lite"), pytest.raises(OtherTransaction, match="'lite'"):
            add.enqueue(1)
    finally:
        connections["lite"].connection.close()
        del connections["lite"]


@task(max_attempts=1)
def enqueue_in_transaction(writes):
    Note.objects.using("orders").create(text="as if committed")
    with written() if writes else transaction.atomic(using="orders"):
        Note.objects.using("orders").count()
        add.enqueue(1)


@pytest.mark.versions
def test_the_transactions_of_a_test_case_do_not_count():
    with as_in_a_test_case():
        Note.objects.using("orders").create(text="fixture")
        add.enqueue(1)
        enqueue_in_transaction.call(False)
        with pytest.raises(OtherTransaction):
            enqueue_in_transaction.call(True)
        results = [enqueue_in_transaction.enqueue(writes) for writes in (False, True)]
        run_all(raise_errors=False)
        assert [enqueue_in_transaction.get_result(each.id).state for each in results] == ["COMPLETED", "DEAD"]


def order(request):
    Note.objects.using("orders").create(text="order")
    send()
    raise KeyError("after the mail")


def look(request):
    send()
    return HttpResponse(str(Note.objects.using("orders").count()))


urlpatterns = [path("order", order), path("look", look)]


@pytest.mark.urls(__name__)
@pytest.mark.parametrize(("aliases", "error"), [(["orders"], OtherTransaction), (["orders", "default"], KeyError)])
def test_atomic_requests_never_confirm_an_order_that_is_rolled_back(client, monkeypatch, aliases, error):
    for alias in aliases:
        monkeypatch.setitem(connections.settings[alias], "ATOMIC_REQUESTS", True)
    with pytest.raises(error):
        client.get("/order")
    assert (Task.objects.count(), Note.objects.count()) == (0, 0)
    assert (client.get("/look").status_code, Task.objects.count()) == (200, 1)


@pytest.mark.thorough
def test_fail_silently_does_not_hide_the_refusal():
    with written(), pytest.raises(OtherTransaction):
        backend(fail_silently=True).send_messages([mail.EmailMessage("Hi", to=["ann@example.com"])])


def test_error_reports_are_exempt(settings, monkeypatch):
    class Handler(logging.Handler):
        def emit(self, record):
            add.enqueue(1)

    def fail(*args):
        raise ConnectionError

    settings.ADMINS = ["ann@example.com"] if hasattr(mail, "mailers") else [("Ann", "ann@example.com")]
    monkeypatch.setattr("django_dhara.mail.delivery.send_now", fail)
    with suppress(KeyError), written():
        mail.mail_admins("Broken", "")
        Handler().handle(logging.makeLogRecord({}))
        raise KeyError
    assert sorted(name.rpartition(".")[2] for name in Task.objects.values_list("function", flat=True)) == [
        "add",
        "send_error_report",
    ]
