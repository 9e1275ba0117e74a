"""What the shop's web process does while a worker runs."""

import json
import os
import signal
from contextlib import suppress

import structlog
from celery import chain, group
from celery_once import AlreadyQueued
from celery_progress.views import get_progress
from django.db import connection, transaction
from django.test import RequestFactory
from django_guid import set_guid
from django_tenants.utils import schema_context
from health_check.contrib.celery import Ping
from shop import tasks
from shop.models import Tenant

from tests.support.polling import TIMEOUT, until


def tenants():
    Tenant.objects.create(schema_name="acme")
    connection.cursor().execute("CREATE SCHEMA acme")
    with schema_context("acme"):
        calls = [tasks.schema.s(), tasks.schema_of_retry.s(first=True), tasks.schema_of_replacement.s()]
        results = [each.delay() for each in calls]
        steps, mapped = chain(tasks.schema.s(), tasks.schema.s()).delay(), tasks.schema.map([1]).delay()
    assert (found := [each.get(TIMEOUT) for each in results]) == [["acme"]] * 3, found
    assert steps.get(TIMEOUT) == [["acme"], "acme"]
    assert mapped.get(TIMEOUT) == [[1, "acme"]]
    assert tasks.schema.delay().get(TIMEOUT) == ["public"]


def tenants_of_later_tasks():
    first, acme = tasks.schema.s(), {"_schema_name": "acme"}
    flows = [
        (first | first).apply_async(headers=acme),
        (first.clone().set(headers=acme) | first).delay(),
        tasks.dispatch.delay("acme", first | first),
    ]
    assert (found := [each.get(TIMEOUT) for each in flows]) == [[["acme"], "acme"]] * 3, found
    assert tasks.dispatch.delay("acme", group(first, first)).get(TIMEOUT) == [["acme"]] * 2
    callback = tasks.schema.s()
    linked = callback.freeze()
    first.apply_async(headers=acme, link=callback)
    assert linked.get(TIMEOUT) == [["acme"], "acme"]
    own = first.clone().set(headers={"_schema_name": "public"})
    assert (first | own | first).apply_async(headers=acme).get(TIMEOUT) == [[["acme"], "public"], "public"]


def tenants_that_change_in_a_flow():
    last = tasks.schema.si()
    starts = [
        tasks.dispatch.si("acme", last),
        tasks.dispatch.si("acme", group(last, last)),
        tasks.retry_in.si("acme"),
        tasks.switch_to.si("acme"),
        group(tasks.switch_to.si("acme"), tasks.switch_to.si("acme")),
    ]
    flows = [(start | last | last).delay() for start in starts]
    assert (found := [each.get(TIMEOUT) for each in flows]) == [["acme"]] * len(starts), found
    assert (starts[0] | last.clone().set(headers={"_schema_name": "public"})).delay().get(TIMEOUT) == ["public"]


def tenants_on_threads():
    results = [tasks.schema_after_apply.apply_async(headers={"_schema_name": name}) for name in ("acme", "public")]
    assert (found := [each.get(TIMEOUT) for each in results]) == [["acme"], ["public"]], found


def is_accepted(task, number, **options):
    with suppress(AlreadyQueued):
        return task.apply_async([number], **options).enqueued
    return None


def locks_of_tenants():
    for revoking, other in (("public", "acme"), ("acme", "public")):
        with schema_context(other):
            result = tasks.once_per_tenant.apply_async([other], countdown=999)
        with schema_context(revoking):
            assert is_accepted(tasks.once_per_tenant, other, countdown=999)
            result.revoke()
            assert not is_accepted(tasks.once_per_tenant, other, countdown=999)
        with schema_context(other):
            assert is_accepted(tasks.once_per_tenant, other, countdown=999)


def locks():
    for task in (tasks.once, tasks.single):
        with transaction.atomic():
            assert is_accepted(task, 1)
            assert not is_accepted(task, 1)
            transaction.set_rollback(True)
        assert task.delay(1).get(TIMEOUT) == 1

        with transaction.atomic():
            waiting = task.apply_async([2], countdown=999)
        assert not is_accepted(task, 2)
        waiting.revoke()
        assert task.delay(2).get(TIMEOUT) == 2

        task.apply_async([3], expires=-1)
        until(lambda task=task: is_accepted(task, 3))


def seconds_left(number):
    return tasks.single.singleton_backend.redis.ttl(tasks.single.generate_lock(tasks.single.name, [number]))


def die_before_the_commit():
    with transaction.atomic():
        tasks.single.apply_async([4], countdown=999)
    with transaction.atomic():
        tasks.single.delay(5)
        os.kill(os.getpid(), signal.SIGKILL)


def lock_of_a_dead_process():
    assert seconds_left(4) == -1
    assert 0 < seconds_left(5) <= 600


def progress():
    def shown():
        return json.loads(get_progress(RequestFactory().get("/"), result.id).content)

    connection.cursor().execute("SELECT pg_advisory_lock(1)")
    result = tasks.halfway.delay()
    until(lambda: shown()["progress"]["percent"] == 50)
    connection.cursor().execute("SELECT pg_advisory_unlock(1)")
    result.get(TIMEOUT)
    assert (shown()["success"], shown()["result"]) == (True, "done")


def logging_context():
    set_guid("g1")
    with structlog.contextvars.bound_contextvars(request_id="r1"):
        assert tasks.request_id.delay().get(TIMEOUT) == ["r1", "g1"]


def health():
    Ping().run()
