"""The hook for django-tenants, with the real library and a real worker."""

from ast import literal_eval

import pytest

from tests.moving.shop import needs
from tests.support.moving import shop  # noqa: F401

pytestmark = [pytest.mark.thorough, pytest.mark.peers, needs("django_tenants")]

SETTINGS = """
INSTALLED_APPS = SHARED_APPS = ["django_tenants", "django.contrib.contenttypes", *INSTALLED_APPS]
TENANT_APPS, TENANT_MODEL, TENANT_DOMAIN_MODEL = ["django.contrib.contenttypes"], "shop.Tenant", "shop.Domain"
DATABASES["default"] |= dict(ENGINE="django_tenants.postgresql_backend", CONN_MAX_AGE=60)
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
TASKS["default"]["OPTIONS"] = dict(BACKOFF_BASE_SECONDS=0.05)
"""
MODELS = """
from django_tenants.models import DomainMixin, TenantMixin
class Tenant(TenantMixin):
    auto_create_schema = False
class Domain(DomainMixin):
    pass
"""
TASKS = """
import asyncio
from asgiref.sync import sync_to_async
from django.db import connection
from django_dhara import task

def note(caller, kind):
    connection.cursor().execute("INSERT INTO notes VALUES (%s, %s)", [caller, kind])

@task
def plain(caller, kind="plain"):
    note(caller, kind)

@task(atomic=True, takes_context=True)
def atomic(context, caller):
    note(caller, "atomic")
    if context.attempt == 1:
        raise ValueError("rolled back")

@task
async def coroutine(caller):
    await asyncio.sleep(0.1)  # lets the coroutines of other tenants run
    await sync_to_async(note)(caller, "coroutine")
    await plain.aenqueue(caller, "child")

@task(takes_context=True)
def durable(context, caller):
    context.sleep("nap", 0.05)
    context.step("note", lambda: note(caller, "durable"), atomic=True)
"""
SCHEMAS = ("acme", "globex", "public")
ENQUEUE = f"""
from django.core.management import call_command
from django.db import connection
from django_tenants.utils import schema_context
from shop import tasks
from shop.models import Tenant
call_command("migrate", run_syncdb=True, verbosity=0, skip_checks=True)
for schema in {SCHEMAS}:
    connection.cursor().execute(f"CREATE SCHEMA IF NOT EXISTS {{schema}}")
    connection.cursor().execute(f"CREATE TABLE {{schema}}.notes (caller text, kind text)")
Tenant.objects.bulk_create(Tenant(schema_name=schema) for schema in ("acme", "globex"))
for schema in {SCHEMAS} * 5:
    with schema_context(schema):
        for each in tasks.plain, tasks.atomic, tasks.coroutine, tasks.durable:
            each.enqueue(schema)
with schema_context("deleted"):
    tasks.plain.enqueue("deleted"), tasks.coroutine.enqueue("deleted")
"""
REPORT = f"""
from django.db import connection
from django_dhara.models import Attempt, Task
from tests.support.processes import until
until(lambda: not Task.objects.filter(finished_at=None).exists())
for schema in {SCHEMAS}:
    cursor = connection.cursor()
    cursor.execute(f"SELECT caller, kind, count(*) FROM {{schema}}.notes GROUP BY 1, 2 ORDER BY 1, 2")
    print(schema, cursor.fetchall())
dead = Task.objects.filter(state="DEAD").values("id")
print([*Attempt.objects.filter(task_id__in=dead).values_list("message", flat=True)])
"""


@pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["threads", "processes"])
def test_each_task_runs_in_the_schema_of_its_caller(shop, flags):
    shop.release("new", SETTINGS, TASKS, models=MODELS)
    shop.python("new", ENQUEUE).output()
    worker = shop.start("new", "python", "manage.py", "dhara_worker", *flags)
    lines = shop.python("new", REPORT).output().splitlines()
    worker.stop()
    kinds = ("atomic", "child", "coroutine", "durable", "plain")
    assert lines[-4:-1] == [f"{schema} {[(schema, kind, 5) for kind in kinds]}" for schema in SCHEMAS]
    assert lines[-1].count("There is no tenant with the schema 'deleted'") == 2


MEETING = """
arrived, everyone = [], asyncio.Event()

@task(max_attempts=1)
async def meets(caller):
    await sync_to_async(note)(caller, "before")
    arrived.append(caller)
    if len(arrived) == 15:
        everyone.set()
    await everyone.wait()
    await sync_to_async(note)(caller, "after")
"""


@pytest.mark.parametrize("limits_calls", [False, True])
def test_coroutines_of_different_tenants_take_turns_on_one_connection(shop, limits_calls):
    settings = (
        SETTINGS.replace("BACKOFF", "ASYNC_CONNECTIONS=1, BACKOFF") + f"TENANT_LIMIT_SET_CALLS = {limits_calls}\n"
    )
    shop.release("new", settings, TASKS + MEETING, models=MODELS)
    enqueue = ENQUEUE.replace("tasks.plain, tasks.atomic, tasks.coroutine, tasks.durable", "[tasks.meets]")
    shop.python("new", enqueue).output()
    worker = shop.start("new", "python", "manage.py", "dhara_worker")
    lines = shop.python("new", REPORT).output().splitlines()[-4:-1]
    worker.stop()
    assert lines == [f"{schema} {[(schema, 'after', 5), (schema, 'before', 5)]}" for schema in SCHEMAS]


@pytest.mark.parametrize("max_age", [0, 60])
def test_tasks_of_different_tenants_share_a_connection(shop, max_age):
    tasks = TASKS.replace("[caller, kind]", "[caller, connection.connection.info.backend_pid]")
    shop.release("new", SETTINGS.replace("AGE=60", f"AGE={max_age}"), tasks, models=MODELS)
    shop.python(
        "new", ENQUEUE.replace("tasks.plain, tasks.atomic, tasks.coroutine, tasks.durable", "[tasks.plain] * 4")
    ).output()
    worker = shop.start("new", "python", "manage.py", "dhara_worker", "--concurrency", "1")
    lines = shop.python("new", REPORT).output().splitlines()[-4:-1]
    worker.stop()
    notes = {schema: literal_eval(rows) for schema, rows in (line.split(" ", 1) for line in lines)}
    assert all({caller for caller, _, _ in notes[schema]} == {schema} for schema in SCHEMAS)
    assert {pid for _, pid, _ in notes["acme"]} & {pid for _, pid, _ in notes["globex"]}


FOLLOWER = """
from django_dhara import Unique, on

keyed, unique = plain.using(idempotency_key="may"), plain.using(unique=Unique(compare="none"))

@on(plain, "succeeded")
def follower(result):
    note(result.args[0], "follower")
"""


@pytest.mark.parametrize("hooks", [[], ["django_dhara.contrib.tenants.Tenant", "django_dhara.hooks.Locale"]])
def test_each_tenant_has_its_own_keys_and_followers(shop, hooks):
    shop.release("new", SETTINGS.replace("BACKOFF", f"HOOKS={hooks}, BACKOFF"), TASKS + FOLLOWER, models=MODELS)
    enqueue = ENQUEUE.replace("tasks.plain, tasks.atomic, tasks.coroutine, tasks.durable", "tasks.keyed, tasks.unique")
    shop.python("new", enqueue).output()
    worker = shop.start("new", "python", "manage.py", "dhara_worker")
    lines = shop.python("new", REPORT).output().splitlines()[-4:-1]
    worker.stop()
    assert lines == [f"{schema} {[(schema, 'follower', 2), (schema, 'plain', 2)]}" for schema in SCHEMAS]


SELECTING = """
from django_dhara.hooks import Hook

class Region(Hook):
    key_scope = "region"

def note_and_select():
    note("public", "selects")
    connection.set_schema("acme")

@task
def selects(caller):
    note_and_select()

@task
async def aselects(caller):
    await sync_to_async(note_and_select)()
"""


@pytest.mark.parametrize("hooks", [[], ["shop.tasks.Region"]])
def test_a_tenant_that_a_function_selects_ends_with_its_run(shop, hooks):
    settings = SETTINGS.replace("BACKOFF", f"HOOKS={hooks}, ASYNC_CONCURRENCY=1, BACKOFF")
    shop.release("new", settings, TASKS + SELECTING, models=MODELS)
    calls = "for _ in range(5): tasks.selects.enqueue(''), tasks.aselects.enqueue('')"
    shop.python("new", ENQUEUE.partition(f"for schema in {SCHEMAS} * 5")[0] + calls).output()
    worker = shop.start("new", "python", "manage.py", "dhara_worker", "--concurrency", "1")
    lines = shop.python("new", REPORT).output().splitlines()[-4:-1]
    worker.stop()
    assert lines == ["acme []", "globex []", "public [('public', 'selects', 10)]"]


SCHEDULES = """
from django_dhara import schedules
from django_dhara.models import Schedule, Task
from django_dhara.testing import fire_all
keyed = tasks.plain.using(idempotency_key="may")
first = keyed.enqueue("public", "keyed")
schedules.set("statement", "0 3 * * *", tasks.plain.bind("nobody"))
Task.objects.update(metadata=None), Schedule.objects.update(options={})  # as in table format 6, without a hook
for schema in "acme", "globex":
    with schema_context(schema):
        assert keyed.enqueue("public", "keyed").id == first.id
        schedules.set("statement", "0 3 * * *", tasks.plain.bind(schema))
        schedules.run_now("statement")
assert len(fire_all(until=timedelta(days=1))) == 2
"""


def test_schedules_keep_their_tenant_and_older_keys_and_names_still_count(shop):
    shop.release("new", SETTINGS, TASKS, models=MODELS)
    shop.python("new", ENQUEUE.partition(f"for schema in {SCHEMAS} * 5")[0] + SCHEDULES).output()
    worker = shop.start("new", "python", "manage.py", "dhara_worker")
    lines = shop.python("new", REPORT).output().splitlines()[-4:-1]
    worker.stop()
    assert lines == [
        "acme [('acme', 'plain', 2)]",
        "globex [('globex', 'plain', 2)]",
        "public [('public', 'keyed', 1)]",
    ]


READ_RESULT = """
from django.core.management import call_command
from django.db import connection
from django_dhara.errors import InstanceMissing
from django_dhara.testing import run_all
from django_tenants.utils import schema_context
from shop import tasks
from shop.models import Domain, Tenant
call_command("migrate", run_syncdb=True, verbosity=0, skip_checks=True)
[acme] = Tenant.objects.bulk_create([Tenant(schema_name="acme")])
Domain.objects.bulk_create([Domain(domain="public", tenant=acme)])
connection.cursor().execute("CREATE SCHEMA acme; CREATE TABLE acme.shop_domain AS TABLE shop_domain")
connection.cursor().execute("UPDATE acme.shop_domain SET domain = 'acme'")
with schema_context("acme"):
    result = tasks.first.enqueue()
caller = tasks.call_first.enqueue()
run_all()
print(result.wait().domain, caller.wait())
connection.cursor().execute("DROP SCHEMA acme CASCADE")
try:
    result.return_value
except InstanceMissing as error:
    print(error)
"""
RETURNING = """
from django_tenants.utils import schema_context
from shop.models import Domain

@task
def first() -> Domain:
    return Domain.objects.get()

@task(takes_context=True)
def call_first(context):
    with schema_context("acme"):
        call = first.bind()
    return context.run("first", call).domain
"""


def test_the_instances_in_a_result_come_from_the_schema_of_its_task(shop):
    shop.release("new", SETTINGS, TASKS + RETURNING, models=MODELS)
    assert shop.python("new", READ_RESULT).output().splitlines()[-2:] == [
        "acme acme",
        "The schema 'acme', which had the instances in this value, no longer exists.",
    ]


ADMIN_SETTINGS = """
INSTALLED_APPS += [f"django.contrib.{name}" for name in ("admin", "auth", "sessions", "messages")]
INSTALLED_APPS, TENANT_APPS = [*SHARED_APPS, "shop.ledger"], [*TENANT_APPS, "shop.ledger"]
ROOT_URLCONF, STATIC_URL, ALLOWED_HOSTS = "shop.urls", "/static/", ["testserver"]
from tests.settings import MIDDLEWARE, TEMPLATES
"""
LEDGER = {
    "__init__": "",
    "models": "from django.db import models\nclass Account(models.Model):\n    name = models.TextField()",
    "admin": "from django.contrib import admin\nfrom .models import Account\nadmin.site.register(Account)",
}
URLS = "from django.contrib import admin\nfrom django.urls import path\nurlpatterns = [path('admin/', admin.site.urls)]"
CLOSING = """
from django_dhara import task
from shop.ledger.models import Account

@task
def close(account: Account):
    pass
"""
BROWSE = """
import re
from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import connection
from django.test import Client
from django.utils import timezone
from django_tenants.utils import schema_context
from django_dhara.models import Task
from shop.models import Tenant
call_command("migrate", run_syncdb=True, verbosity=0, skip_checks=True)
connection.cursor().execute("CREATE SCHEMA acme; CREATE TABLE acme.ledger_account (id serial, name text)")
Tenant.objects.bulk_create([Tenant(schema_name="acme")])
with schema_context("acme"):
    task = f"{close.enqueue(Account.objects.create(name='Savings')).id}/"
Task.objects.update(state="DEAD", finished_at=timezone.now())
client = Client()
client.force_login(User.objects.create_superuser("operator"))
pages = "run/?function=shop.tasks.close", f"{task}edit/", f"{task}correct/", f"{task}correct/"
for page, key in zip(pages, [1, 2, 2, 1]):
    form = client.get(f"/admin/dhara/task/{page}").text
    data = dict(re.findall('name="([^"]+)" value="([^"]*)"', form)) | {"argument-account": key}
    response = client.post(f"/admin/dhara/task/{page}", data)
    print(response.status_code, "Each tenant has its own accounts" in response.text, "/admin/ledger/account/?" in form)
"""


def test_the_public_admin_can_keep_a_tenants_row_but_not_choose_one(shop):
    shop.release("new", SETTINGS + ADMIN_SETTINGS, CLOSING, models=MODELS, urls=URLS)
    (ledger := shop.folder / "new/shop/ledger").mkdir()
    for name, text in LEDGER.items():
        (ledger / f"{name}.py").write_text(text)
    lines = shop.python("new", BROWSE).output().splitlines()
    assert lines[-4:] == ["200 True False"] * 3 + ["302 False False"]
