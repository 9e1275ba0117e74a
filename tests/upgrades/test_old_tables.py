"""On older tables, each entry point either works or says to run `migrate`."""

import re
from contextlib import contextmanager
from inspect import isfunction

import pytest
from django.apps import apps
from django.contrib import admin
from django.contrib.admin.utils import quote
from django.core.management import get_commands
from django.db import ProgrammingError, connections, transaction
from django.db.migrations.loader import MigrationLoader

import django_dhara as dhara
from django_dhara import limits, schedules
from django_dhara.admin.queue_pages.queue_data import make_key
from django_dhara.models import Task
from tests.app.limited import render
from tests.app.tasks import add
from tests.support.api import Api, a_secret
from tests.support.api_calls import CALLS, call, scene  # noqa: F401 - a fixture
from tests.support.polling import until
from tests.upgrades import versions

pytestmark = pytest.mark.thorough

ADVICE = "manage.py migrate"


@pytest.fixture(params=["0004_dead_letters", "0011_limits_and_links", "0029_survey"])
def old(request, scene):
    """Drop the newer tables and columns for this test's transaction. Return the ids of some rows."""
    models = MigrationLoader(None, replace_migrations=False).project_state(("dhara", request.param)).apps.get_models()
    columns = {model._meta.db_table: {field.column for field in model._meta.fields} for model in models}
    result = add.enqueue(1)
    ids = {**scene, "result": result, "progress": dhara.progress_url(result), "schedule": schedules.get("report").pk}
    with connections["default"].cursor() as cursor:
        for model in apps.get_app_config("dhara").get_models():
            if (table := model._meta.db_table) not in columns:
                cursor.execute(f"DROP TABLE IF EXISTS {table} CASCADE")
                continue
            for column in {field.column for field in model._meta.fields} - columns[table]:
                cursor.execute(f"ALTER TABLE {table} DROP {column} CASCADE")
    return ids


@contextmanager
def rolled_back():
    with transaction.atomic():
        yield
        transaction.set_rollback(True)


OPERATIONS = {
    "enqueue": lambda old: add.enqueue(1),
    "enqueue with a key": lambda old: [add.using(idempotency_key="key").enqueue(1) for _ in range(2)],
    "enqueue with a limit": lambda old: render.enqueue("page"),
    "enqueue a unique task": lambda old: [add.using(unique=dhara.Unique(compare="none")).enqueue(1) for _ in range(2)],
    "refresh": lambda old: old["result"].refresh(),
    "batch": lambda old: dhara.batch([add.bind(1)], then=add.bind(2)),
    "chain": lambda old: dhara.chain(add.bind(1), add.bind(2)),
    "enqueue_many": lambda old: dhara.enqueue_many([add.bind(1), add.bind(2)]),
    "cancel": lambda old: dhara.cancel(old["pending"]),
    "cancel by key": lambda old: dhara.cancel(add, key="scene"),
    "pause": lambda old: dhara.pause("mail"),
    "resume": lambda old: dhara.resume("paused"),
    "progress_url": lambda old: dhara.progress_url(old["result"]),
    "publish": lambda old: dhara.publish("test.sold"),
    "revive": lambda old: dhara.revive(old["dead"]),
    "revive from a step": lambda old: dhara.revive(old["dead"], from_step="ship"),
    "revive with arguments": lambda old: dhara.revive(old["dead"], arguments={"a": 2}),
    "run_now": lambda old: dhara.run_now(old["pending"]),
    "send": lambda old: dhara.send(old["pending"], "paid"),
    "skip_sleep": lambda old: dhara.skip_sleep(old["pending"], "nap"),
    "Flow.counts": lambda old: dhara.Flow(old["result"]).counts(),
    "Flow.cancel": lambda old: dhara.Flow(old["result"]).cancel(),
    "Flow.revive": lambda old: dhara.Flow(old["dead"]).revive(),
    "Flow.delete": lambda old: dhara.Flow(old["dead"]).delete(),
    "limits.set": lambda old: limits.set("pdf", 7),
    "limits.reset": lambda old: limits.reset("pdf"),
    "limits.pause": lambda old: limits.pause("pdf"),
    "limits.resume": lambda old: limits.resume("pdf"),
    "limits.try_now": lambda old: limits.try_now("crm-api"),
    "schedules.set": lambda old: schedules.set("new", dhara.every(hours=1), add.bind(1)),
    "schedules.get": lambda old: schedules.get("report"),
    "schedules.remove": lambda old: schedules.remove("report"),
    "schedules.pause": lambda old: schedules.pause("report"),
    "schedules.resume": lambda old: schedules.resume("paused"),
    "schedules.run_now": lambda old: schedules.run_now("report"),
}


def test_every_public_function_is_tried():
    modules = {"": dhara, "limits.": limits, "schedules.": schedules}
    names = {
        prefix + name
        for prefix, module in modules.items()
        for name in module.__all__
        if isfunction(getattr(module, name))
    }
    declarations = {"command", "cron", "every", "on", "task", "schedules.cron", "schedules.every"}
    assert names - declarations - OPERATIONS.keys() == {"asend"}  # which calls `send`


def test_operations_work_or_ask_to_migrate(old):
    errors = {}
    for name, operation in OPERATIONS.items():
        try:
            with rolled_back():
                operation(old)
        except ProgrammingError as error:
            errors[name] = str(error)
    assert [name for name, message in errors.items() if message.count(ADVICE) != 1] == []
    assert "enqueue" in errors


def test_endpoints_work_or_ask_to_migrate(old):
    api = Api(a_secret())
    for name in CALLS:
        with rolled_back():
            response = call(api, name, old)
        assert response.status_code < 300 or (response.status_code == 503 and ADVICE in response.text), name


def admin_urls(old):
    """Yield a URL for each route of the admin, with the key of an existing object where there is one."""
    keys = {"bulkchange": old["change"], "schedule": old["schedule"]}
    keys |= {model: quote(make_key("default", "pdf")) for model in ("event", "limit", "queue")}
    for model, model_admin in admin.site._registry.items():
        for pattern in model_admin.urls if model._meta.app_label == "dhara" else ():
            name, route = model._meta.model_name, re.sub(r"<int:\w+>", "1", str(pattern.pattern))
            for key in {keys.get(name, old["pending"]), keys.get(name, old["dead"])}:
                yield f"/admin/dhara/{name}/" + re.sub(r"<.*?>", str(key), route)


@pytest.mark.parametrize("method", ["get", "post"])
def test_pages_work_or_ask_to_migrate(old, admin_client, method):
    statuses = set()
    for url in {"/admin/", "/admin/dhara/", old["progress"], *admin_urls(old)}:
        with rolled_back():
            response = getattr(admin_client, method)(url)
        assert response.status_code < 500 or ADVICE in response.text, url
        assert "ProgrammingError" not in response.text, url
        statuses.add(response.status_code)
    assert statuses >= {200, 503}


def test_an_atomic_request_that_asks_to_migrate_is_rolled_back(old, admin_client, monkeypatch):
    monkeypatch.setitem(connections["default"].settings_dict, "ATOMIC_REQUESTS", value=True)
    assert ADVICE in admin_client.get(f"/admin/dhara/task/{old['dead']}/change/").text
    assert Task.objects.exists()  # the transaction can still be used


#: The arguments that make a command query the database and then exit.
ARGUMENTS = {
    "dhara_adopt": ["--unnamed"],
    "dhara_pause": ["default"],
    "dhara_reaper": ["--once"],
    "dhara_resume": ["default"],
    "dhara_token": ["list"],
    "dhara_worker": ["--burst", "--no-reload"],
}
#: These use no tables, need another queue's tables, apply the migrations, need a terminal, or only start others.
NOT_TRIED = {"dhara_alert", "dhara_dev", "dhara_import", "dhara_migrate", "dhara_top"}


@pytest.mark.slow
@pytest.mark.parametrize("release", [versions.FIRST, versions.SECOND], ids=["format 1", "format 2"])
def test_commands_work_or_ask_to_migrate(crews, database, make_tables):
    make_tables("previous")
    database.add("add", 1)
    for name in {name for name, app in get_commands().items() if app == "django_dhara"} - NOT_TRIED:
        command = crews["present"].run(name, *ARGUMENTS.get(name, ()))
        advice = "manage.py (dhara_)?migrate"
        assert command.ends() == 0 or re.search(advice, command.log), (name, command.log)
        assert "Traceback" not in command.log
    assert database.rows("SELECT state, lease FROM dhara_task") == [("PENDING", 0)]


@pytest.mark.parametrize("release", [versions.FIRST], ids=["format 1"])
def test_a_reaper_that_keeps_running_asks_to_migrate(crews, make_tables):
    make_tables("previous")
    reaper = crews["present"].run("dhara_reaper")
    until(lambda: ADVICE in reaper.log)
