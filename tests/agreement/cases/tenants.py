import os

from django.test import override_settings

from django_dhara import Unique, on, task
from django_dhara.models import Task
from django_dhara.tasks import registry
from tests.app.tenancy import HOOK, current, tasks_with_hook, tenant


@task
def export():
    return current.get()


@task(unique=Unique(compare="none"))
def reindex():
    return current.get()


@task
def notify(result):
    return current.get()


if HOOK in os.environ.get("DHARA_HOOKS", ""):  # only in the worker: a follower changes the SQL of all other tests
    on(export)(notify)


def check(site):
    with override_settings(TASKS=tasks_with_hook()):
        check_with_hook(site)


def check_with_hook(site):
    site.fixture("monkeypatch").setattr(registry, "followers", {})
    on(export)(notify)
    results = []
    for name in "acme", "globex", "globex":
        with tenant(name):
            results += [export.using(idempotency_key="may").enqueue(), reindex.enqueue()]
    site.run(*results, DHARA_HOOKS=HOOK)
    assert [each.return_value for each in results] == ["acme"] * 2 + ["globex"] * 4
    assert [each.id for each in results[2:4]] == [each.id for each in results[4:]]
    if site.runner == "memory":
        notified = [each.return_value for each in notify.get_backend().calls if each.task.func is notify.func]
    else:
        notified = Task.objects.filter(function=notify.module_path).values_list("result", flat=True)
    assert sorted(notified) == ["acme", "globex"]
