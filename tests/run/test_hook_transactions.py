"""A hook may open a transaction, and the manual's hooks for row-level security keep tenants apart."""

import re
import sys
from contextlib import ExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from pathlib import Path
from types import ModuleType, SimpleNamespace
from uuid import uuid4

import pytest
from asgiref.sync import sync_to_async
from django.db import DataError, connection, connections, transaction

from django_dhara import task
from django_dhara.compat import task_backends
from django_dhara.hooks import Hook
from django_dhara.lifecycle import QueueSelection
from django_dhara.tasks import hooks
from django_dhara.testing import run_all
from django_dhara.worker import Worker
from tests.app.models import Effect

PAGE = (Path(__file__).parents[2] / "docs/howto/hooks.md").read_text(encoding="utf-8")
RECIPE = PAGE.partition("## Row-level security")[2].partition("\n## ")[0]
CALLS = []


class Opens(Hook):
    database = "default"

    def around_run(self, context):
        return transaction.atomic(using=self.database)

    @asynccontextmanager
    async def around_async_run(self, context):
        stack = ExitStack()
        await sync_to_async(stack.enter_context)(self.around_run(context))
        try:
            yield
        finally:
            await sync_to_async(stack.close)()


class OpensOther(Opens):
    database = "other"


class RollsBack(Hook):
    @contextmanager
    def around_run(self, context):
        with transaction.atomic():
            yield
            transaction.set_rollback(True)


def record():
    CALLS.append(1)
    Effect.objects.create(task="called")


@task(max_attempts=1)
def plain(swallows=""):
    record()
    with suppress(DataError):
        if swallows == "ORM":
            Effect.objects.create(task="too long" * 100)
        elif swallows == "SQL":
            connection.cursor().execute("SELECT 1 / 0")


@task(atomic=True, takes_context=True, max_attempts=1)
def atomic(context, fails=False):
    record()
    if fails:
        raise KeyError


@task(atomic=True, also_writes_to=["other"])
def atomic_with_other():
    record()


@task(takes_context=True)
def durable(context):
    record()


@task(takes_context=True)
async def async_durable(context):
    CALLS.append(1)


@task(max_attempts=1)
async def swallows_async():
    await sync_to_async(plain.func)("ORM")


@pytest.fixture
def run(database, settings, django_db_blocker):
    database("other")
    CALLS.clear()

    def run(hook, *calls, where="worker"):
        backend = "testing.ManualBackend" if where == "memory" else "backend.DharaBackend"
        options = {"HOOKS": [hook if "." in hook else f"{__name__}.{hook}"], "CONCURRENCY": 1}
        settings.TASKS = {"default": {"BACKEND": f"django_dhara.{backend}", "QUEUES": [], "OPTIONS": options}}
        results, backend = [call.task.enqueue(*call.args) for call in calls], task_backends["default"]
        with django_db_blocker.unblock():  # a worker's thread opens a connection of its own
            if where == "worker":
                Worker(backend, backend.settings, QueueSelection("default"), burst=True).run()
            else:
                run_all(raise_errors=False)
        return [backend.get_result(result.id) for result in results]

    return run


PLACES = ["worker", *(pytest.param(where, marks=pytest.mark.thorough) for where in ("run_all", "memory"))]


@pytest.mark.parametrize("where", PLACES)
def test_plain_and_atomic_tasks_commit_with_the_hooks_transaction(run, where):
    results = run("Opens", plain.bind(), atomic.bind(), atomic.bind(True), where=where)
    assert [(each.state, len(each.errors)) for each in results] == [("COMPLETED", 0), ("COMPLETED", 0), ("DEAD", 1)]
    assert (len(CALLS), Effect.objects.count()) == (3, 2)


@pytest.mark.parametrize("where", PLACES)
def test_a_function_that_may_have_steps_is_refused_before_its_call(run, where):
    for result in run("Opens", durable.bind(), async_durable.bind(), where=where):
        assert (result.state, len(result.errors), CALLS) == ("DEAD", 1, [])
        assert f"The hook {__name__}.Opens has opened a transaction" in result.errors[0].traceback


@pytest.mark.thorough
def test_an_atomic_task_is_refused_if_its_declared_writes_would_commit_after_it(run):
    refused, allowed = run("OpensOther", atomic_with_other.bind(), atomic.bind())
    assert (refused.state, allowed.state, len(CALLS)) == ("DEAD", "COMPLETED", 1)
    assert "OpensOther has opened a transaction on the database 'other'" in refused.errors[0].traceback


@pytest.mark.thorough
@pytest.mark.parametrize("how", ["ORM", "SQL", "async"])
def test_a_task_does_not_complete_if_it_has_broken_the_hooks_transaction(run, how):
    [result] = run("Opens", swallows_async.bind() if how == "async" else plain.bind(how))
    assert (result.state, Effect.objects.count()) == ("DEAD", 0)
    assert "Opens opened on 'default' cannot commit" in result.errors[0].traceback


@pytest.mark.thorough
def test_an_atomic_task_does_not_complete_if_its_hook_rolls_back(run):
    [result] = run("RollsBack", atomic.bind())
    assert (result.state, Effect.objects.count()) == ("DEAD", 0)
    assert "RollsBack" in result.errors[0].traceback


# --------------------------------------------------------------------------------------------------- row-level security


def visible():
    with connection.cursor() as cursor:
        cursor.execute("SELECT tenant_id FROM shop_invoice")
        return [tenant for (tenant,) in cursor]


@task
def read():
    return visible()


@task(atomic=True)
def read_atomically():
    return visible()


@task
async def read_async():
    return await sync_to_async(visible)()


@task(takes_context=True)
def read_in_steps(context):
    before = context.step("before", visible, atomic=True)
    context.sleep("pause", 0)
    return sorted({*before, *context.step("after", visible)})


@pytest.fixture
def tenants(run, monkeypatch):
    """Load the manual's hooks, and have workers use a role to which its policy applies. Tenants take turns."""
    module, role = ModuleType("shop_hooks"), f"dhara_{uuid4().hex}"
    monkeypatch.setitem(sys.modules, "shop_hooks", module)
    module.tenancy = SimpleNamespace(current_id=iter([1, 2, None] * 4).__next__, override=nullcontext)
    exec("\n".join(re.findall(r"```python\n(.*?)```", RECIPE, re.DOTALL)), vars(module))
    [policy] = re.findall(r"```sql\n(.*?)```", RECIPE, re.DOTALL)
    connection.cursor().execute(
        f"""CREATE TABLE shop_invoice AS SELECT generate_series(1, 3) AS tenant_id;
        ALTER TABLE shop_invoice ENABLE ROW LEVEL SECURITY; {policy}
        CREATE ROLE {role} IN ROLE pg_read_all_data, pg_write_all_data"""
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(connections.settings["default"]["OPTIONS"], "assume_role", role)
        patch.setitem(connections.settings["default"], "CONN_MAX_AGE", 60)
        yield
    connection.close()
    connection.cursor().execute(f"DROP TABLE shop_invoice; DROP ROLE {role}")
    hooks.load.cache_clear()


@pytest.mark.parametrize(
    ("hook", "subjects"),
    [
        ("RowSecurity", [read, read_atomically]),
        pytest.param(
            "SessionRowSecurity", [read, read_atomically, read_async, read_in_steps], marks=pytest.mark.thorough
        ),
    ],
)
def test_each_task_sees_only_the_rows_of_its_tenant(run, tenants, hook, subjects):
    results = run(f"shop_hooks.{hook}", *(subject.bind() for subject in subjects for _ in range(3)))
    assert [result.return_value for result in results] == [[1], [2], []] * len(subjects)


@pytest.mark.thorough
def test_a_hook_that_queries_on_the_event_loop_is_refused_by_name(run, tenants):
    [result] = run("shop_hooks.RowSecurity", read_async.bind())
    assert (result.state, len(result.errors)) == ("DEAD", 1)
    assert "The hook shop_hooks.RowSecurity uses the database on the event loop" in result.errors[0].traceback
