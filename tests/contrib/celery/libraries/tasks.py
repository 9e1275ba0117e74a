import threading

import structlog
from celery import shared_task, signature
from celery_once import QueueOnce
from celery_progress.backend import ProgressRecorder
from celery_singleton import Singleton
from django.db import connection
from django_guid import get_guid
from django_tenants.utils import schema_context
from tenant_schemas_celery.task import TenantTask

from tests.support.polling import TIMEOUT


class Once(QueueOnce, TenantTask):
    pass


class Single(Singleton, TenantTask):
    pass


@shared_task(base=Once)
def once(number):
    return number


@shared_task(base=Single)
def single(number):
    return number


@shared_task
def schema(*before):
    return [*before, connection.cursor().execute("SELECT current_schema()").fetchone()[0]]


@shared_task(bind=True)
def schema_of_retry(self, first):
    if first:
        raise self.retry([False], countdown=0)
    return schema()


@shared_task(bind=True)
def schema_of_replacement(self):
    return self.replace(schema.s())


@shared_task(bind=True)
def dispatch(self, name, replacement):
    with schema_context(name):
        return self.replace(signature(replacement))


@shared_task(bind=True)
def retry_in(self, name):
    if not self.request.retries:
        with schema_context(name):
            raise self.retry(headers={"moved": True}, countdown=0)
    return schema()


@shared_task
def switch_to(name):
    connection.set_schema(name)


class OncePerTenant(Once):
    def get_key(self, args=None, kwargs=None):
        return f"{connection.schema_name}:{super().get_key(args, kwargs)}"


@shared_task(base=OncePerTenant)
def once_per_tenant(number):
    return number


_both_inside = threading.Barrier(2)


@shared_task
def meet():
    _both_inside.wait(TIMEOUT)


@shared_task
def schema_after_apply():
    meet.apply().get()
    return schema()


@shared_task
def request_id():
    return [structlog.contextvars.get_contextvars().get("request_id"), get_guid()]


@shared_task(bind=True)
def halfway(self):
    ProgressRecorder(self).set_progress(1, 2)
    connection.cursor().execute("SELECT pg_advisory_xact_lock(1)")
    return "done"


@shared_task
def fail(*before):
    raise ValueError("no stock")
