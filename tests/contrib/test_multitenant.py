"""The hook for django-multitenant, with the real library and a real worker."""

from ast import literal_eval
from textwrap import dedent

import pytest

from tests.moving.shop import needs
from tests.support.moving import shop  # noqa: F401
from tests.support.polling import TIMEOUT

pytestmark = [pytest.mark.thorough, pytest.mark.peers, needs("django_multitenant")]

SETTINGS = "DEFAULT_AUTO_FIELD = 'django.db.models.AutoField'\nTENANT_USE_ASGIREF = {}\n"
MODELS = """
from django.db import models
from django_multitenant.models import TenantModel

class Store(TenantModel):
    class TenantMeta:
        tenant_field_name = "id"

class Product(TenantModel):
    store = models.ForeignKey(Store, models.CASCADE)
    class TenantMeta:
        tenant_field_name = "store_id"
"""
TASKS = """
from django_dhara import on, task
from django_dhara.hooks import Hook
from django_multitenant.utils import set_current_tenant
from shop.models import Product, Store

class Region(Hook):
    key_scope = "region"

@task
def look():
    seen = sorted(Product.objects.values_list("store_id", flat=True))
    set_current_tenant(Store(id=2))
    return seen

@task
def followed(): pass

@on(followed, "succeeded")
def follower(result):
    return look.func()
"""
ASYNC = """
import asyncio

@task(max_attempts=1)
async def alook():
    await asyncio.sleep(0.1)  # lets the coroutines of other tenants run
    return sorted([each.store_id async for each in Product.objects.all()])
"""
SET_UP = """
from django.core.management import call_command
from django_dhara import schedules
from django_dhara.models import Task
call_command("migrate", run_syncdb=True, verbosity=0, skip_checks=True)
one, two, gone = Store.objects.bulk_create(Store(id=number) for number in (1, 2, 3))
Product.objects.bulk_create([Product(store=one), Product(store=two)])
"""
REPORT = """
from django_dhara.models import Attempt, Task
from tests.support.processes import until
until(lambda: not Task.objects.filter(finished_at=None).exists())
errors = dict(Attempt.objects.values_list("task_id", "message"))
print([errors.get(each.id) or each.result for each in Task.objects.order_by("id")])
"""


def results_of(shop, code, *flags):
    shop.python("new", SET_UP + dedent(code)).output()
    worker = shop.start("new", "python", "manage.py", "dhara_worker", *flags)
    results = literal_eval(shop.python("new", REPORT).output().splitlines()[-1])
    worker.stop()
    return results


@pytest.mark.parametrize("flags", [(), ("--processes", "1")], ids=["threads", "processes"])
def test_each_task_runs_as_the_tenant_of_its_caller(shop, flags):
    shop.release("new", SETTINGS.format(True), TASKS + ASYNC, models=MODELS)
    code = """
        for tenant in [one, None, two, [one], Store.objects.filter(id__lt=3), gone]:
            set_current_tenant(tenant)
            look.enqueue(), alook.enqueue()
        gone.delete()
    """
    deleted = "There is no tenant shop.store with the key '3'. It may have been deleted."
    expected = [[1], [1, 2], [2], [1], [1, 2], deleted]
    assert results_of(shop, code, *flags) == [each for each in expected for _ in range(2)]


def test_each_tenant_has_its_own_keys_schedules_and_followers(shop):
    shop.release("new", SETTINGS.format(False), TASKS, models=MODELS)
    code = """
        for tenant in one, two:
            set_current_tenant(tenant)
            for _ in range(2):
                followed.using(idempotency_key="may").enqueue()
                name = schedules.set("yearly", "0 3 1 1 *", look.bind()).name
            assert name == f"yearly (multitenant={tenant.pk})"
            schedules.run_now("yearly")
    """
    results = results_of(shop, code)
    assert (results[:4], sorted(results[4:])) == ([None, [1], None, [2]], [[1], [2]])


@pytest.mark.parametrize("hooks", [[], ["shop.tasks.Region"]])
def test_a_tenant_that_a_function_selects_ends_with_its_run(shop, hooks):
    settings = SETTINGS.format(False) + f"TASKS['default']['OPTIONS']['HOOKS'] = {hooks}"
    shop.release("new", settings, TASKS, models=MODELS)
    assert results_of(shop, "for _ in range(5): look.enqueue()", "--concurrency", "1") == [[1, 2]] * 5


def test_shared_tenants_of_coroutines_and_tenants_that_are_not_rows_are_refused(shop):
    shop.release("new", SETTINGS.format(False), TASKS + ASYNC, models=MODELS)
    check = shop.start("new", "python", "manage.py", "check")
    assert check.child.wait(TIMEOUT) == 1
    assert "(dhara.E004) Async tasks such as shop.tasks.alook" in check.log.read_text()
    code = """
        import pytest
        from types import SimpleNamespace
        from django.core.exceptions import ImproperlyConfigured
        from django_dhara.errors import PayloadError
        from django_dhara.testing import run_all
        alook.enqueue()
        pytest.raises(ImproperlyConfigured, run_all).match("Set TENANT_USE_ASGIREF = True")
        set_current_tenant(SimpleNamespace(tenant_value=1))
        pytest.raises(PayloadError, look.enqueue).match("a model instance")
    """
    shop.python("new", SET_UP + dedent(code)).output()


def test_a_call_keeps_the_tenant_as_which_it_was_bound(shop):
    shop.release("new", SETTINGS.format(False), TASKS, models=MODELS)
    code = """
        from django_dhara import enqueue_many
        from django_dhara.errors import ArgumentsError
        calls = [set_current_tenant(tenant) or look.bind() for tenant in (one, two, None)]
        enqueue_many(calls)
        set_current_tenant(two)
        enqueue_many(calls[1:])
        try:
            enqueue_many(calls[:1])
        except ArgumentsError as error:
            assert "bound as the tenant '1', but is enqueued as '2'" in str(error)
    """
    assert results_of(shop, code) == [[1], [2], [1, 2], [2], [2]]
