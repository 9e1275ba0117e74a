"""Tasks that write to the log of their run."""

import asyncio
import contextvars
import logging
import os
import threading
from time import sleep

from asgiref.sync import sync_to_async

from django_dhara import task
from tests.app.models import Effect

logger = logging.getLogger("shop")


@task(max_attempts=1)
def say(*messages, fails=True):
    for message in messages:
        logger.warning(message)
    if fails:
        raise ValueError("planned")


@task(backoff=600)
def say_and_retry_later(*messages):
    say.call(*messages)


@task(max_attempts=1, atomic=True)
def say_and_roll_back():
    Effect.objects.create(task="rolled back")
    logger.warning("before the rollback")
    raise ValueError("planned")


@task(max_attempts=1)
async def take_turns(name):
    for number in range(3):
        logger.warning("%s %d", name, number)
        await sync_to_async(logger.warning)("%s %d on a thread", name, number)
        await asyncio.sleep(0)
    raise ValueError("planned")


@task(max_attempts=1)
def delegate():
    """Log from a plain thread, from a thread with the run's context, and from a forked process."""
    with_context = [contextvars.copy_context().run, logger.warning, "with the context"]
    for target, *args in ([logger.warning, "without the context"], with_context):
        thread = threading.Thread(target=target, args=args)
        thread.start()
        thread.join()
    if (pid := os.fork()) == 0:
        logger.warning("forked")
        os._exit(0)
    logger.warning("exit code %d", os.waitpid(pid, 0)[1])
    raise ValueError("planned")


@task(max_attempts=1)
def hang():
    logger.warning("calling the carrier")
    sleep(600)


@task(max_attempts=1, soft_timeout=0.05)
def flood():
    silent = logging.Logger("silent")  # noqa: LOG001 - has no parent, so nothing is printed
    while True:
        silent.info("row " * 5000)


@task(takes_context=True)
def wait_until_stopping(context):
    logger.warning("waiting")
    while not context.stopping:
        sleep(0.01)
    logger.warning("stopping")
