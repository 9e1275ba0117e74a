"""Functions with soft timeouts, a hook, and receivers of a worker's signals."""

import asyncio
import os
import threading
import time
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from uuid import uuid4

from django.core.cache import caches
from django.db import connection
from django.utils import timezone, translation

from django_dhara import signals, task
from django_dhara.errors import SoftTimeout
from django_dhara.hooks import Hook
from tests.app.tasks import mark

tenant = ContextVar("tenant", default=None)


class Tenant(Hook):
    def metadata(self, task):
        return {"tenant": tenant.get()}

    @contextmanager
    def around_run(self, context):
        if context.metadata.get("tenant") == "gone":
            raise LookupError("no such tenant")
        token = tenant.set(context.metadata.get("tenant"))
        try:
            yield
        finally:
            tenant.reset(token)


@task
def whose():
    return [tenant.get(), translation.get_language(), timezone.get_current_timezone_name()]


@task
async def awhose():
    return whose.func()


@task(atomic=True)
def whose_atomic():
    return whose.func()


@task(soft_timeout=0.1, takes_context=True, max_attempts=1)
def endless(context, doing):
    step = {
        "computing": lambda: None,
        "sleeping": lambda: time.sleep(600),
        "querying": lambda: connection.cursor().execute("SELECT pg_sleep(0.3)"),
        "reporting": lambda: context.save_checkpoint(1),
    }[doing]
    try:
        while True:
            step()
    except SoftTimeout:
        time.sleep(0.1)  # it is raised only once
        mark("saved")


@task(soft_timeout=0.05)
async def aendless():
    try:
        await asyncio.sleep(600)
    except SoftTimeout:
        await asyncio.sleep(0.1)
        return asyncio.current_task().cancelling()


_both = threading.Barrier(2, timeout=600)


@task
def which_cache():
    _both.wait()
    return vars(caches["default"]).setdefault("mark", uuid4().hex)


@task
def wait_for(path):
    while not Path(path).exists():
        time.sleep(0.1)


LIFE = ("worker_started", "child_started", "worker_stopping", "child_stopping", "worker_stopped")
if "TEST_LIFE" in os.environ:
    for name in LIFE:
        getattr(signals, name).connect(lambda name=name, **_: print(f"heard {name}"), weak=False)
    # The sleep stands for a slow flush. Its duration is what the test is about.
    signals.child_stopping.connect(
        lambda **_: time.sleep(float(os.environ["TEST_LIFE"])) or print("flushed"), weak=False
    )
