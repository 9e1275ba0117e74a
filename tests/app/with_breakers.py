"""Tasks that call a service, which is down until a file exists. No worker imports this module before it needs it."""

from errno import ENOENT
from pathlib import Path
from time import sleep

from asgiref.sync import sync_to_async

from django_dhara import Breaker, task
from tests.app.tasks import mark

SERVICE = Breaker(on=lambda error: error.errno == ENOENT, name="service")


@task(limits=SERVICE)
def plain(path):
    Path(path).read_text(encoding="utf-8")
    mark("served")


@task(limits=SERVICE, atomic=True)
def atomic(path):
    mark("served")
    Path(path).read_text(encoding="utf-8")


@task(limits=Breaker(on=TimeoutError, per="key", name="endpoint"))
def hang(key):
    if key != "healthy":
        sleep(1)
        raise TimeoutError


@task(limits=SERVICE)
async def coroutine(path):
    await sync_to_async(plain.func)(path)
