"""A shop moves from Celery to Dhara and back with the guide's commands, while it takes 100 orders per second."""

import os
from contextlib import suppress
from subprocess import TimeoutExpired

import pytest

from tests.moving.shop import needs
from tests.support.polling import TIMEOUT, until

pytestmark = [pytest.mark.slow, pytest.mark.peers, needs("django_celery_beat")]

#: Order ids for schedules that are due before the switch, during it, while Dhara runs, and after switching back.
BEFORE, DURING, IN_CODE, AFTER = SCHEDULED = range(-4, 0)

SETTINGS = f"""
CELERY_WORKER_CONCURRENCY = 2
CELERY_BEAT_SCHEDULER = "django_celery_beat.schedulers:DatabaseScheduler"
CELERY_BEAT_MAX_LOOP_INTERVAL = 0.2
CELERY_BEAT_SYNC_EVERY = 1  # with unsaved runs, beat deadlocks if SIGTERM arrives during one of its queries
CELERY_BEAT_SCHEDULE = dict(code=dict(task="shop.tasks.send_receipt", schedule=10**8, args=[{IN_CODE}]))
CELERY_BEAT_SCHEDULE["often"] = dict(task="shop.tasks.idle", schedule=1)  # so that workers notice changes soon
"""
APP = """
from {} import Celery
app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
"""
TASKS = "from shop.celery import app\n@app.task\ndef send_receipt(order_id): ...\n@app.task\ndef idle(): pass"
ROWS = f"""
from django_celery_beat.models import *
def add(order, **times):
    PeriodicTask.objects.create(name=order, task=send_receipt.name, args=[order], **times)
daily = IntervalSchedule.objects.create(every=1, period="days")
add({BEFORE}, interval=daily, last_run_at=later - timedelta(days=3))
add({DURING}, crontab=CrontabSchedule.objects.create(minute=0, hour="1-1", day_of_month=1, month_of_year=1))
add({AFTER}, clocked=ClockedSchedule.objects.create(clocked_time=later), one_off=True)
"""
#: A web process. All web processes share the orders that are due. Every tenth receipt has a countdown.
WEB = """
import signal, time
from django.db import connection
stopped = []
signal.signal(signal.SIGTERM, lambda *_: stopped.append(True))
print("serving", flush=True)
while not stopped:
    due = connection.cursor().execute('''
        UPDATE orders SET count = count + 1, first = coalesce(first, now()), last = now(),
                          pause = greatest(pause, now() - last)
        WHERE first IS NULL OR count < 100 * extract(epoch FROM now() - first) RETURNING count - 1''').fetchone()
    if due:
        send_receipt.apply_async(due, countdown=None if due[0] % 10 else 1)
    else:
        time.sleep(0.01)
"""
OVERDUE = "UPDATE django_celery_beat_periodictask SET last_run_at = '2001-01-01' WHERE name = %s"


def orders(shop):
    return shop.sql("SELECT count FROM orders").fetchone()[0]


def serve(shop, release, count, previous=None):
    """Replace the web process, as a rolling deploy does, and wait for `count` further orders."""
    web = shop.python(release, WEB)
    until(lambda: "serving" in web.log.read_text())
    if previous:
        previous.stop()
    goal = orders(shop) + count
    until(lambda: orders(shop) >= goal)
    return web


def switch(shop, beat):
    shop.step("migrate").output()
    assert "moves 2 schedules and 1 task to Dhara." in shop.step("dhara_import").output()
    shop.wait_for([BEFORE])
    beat.stop()
    shop.sql(OVERDUE, [str(DURING)])
    shop.step("--apply").output()
    ours = shop.step("dhara_worker")
    shop.wait_for([DURING])
    shop.sql(OVERDUE, ["code"])
    shop.sql("UPDATE dhara_schedule SET next_slot = now(), due_at = now() WHERE source = 'CODE'")
    return ours


def drain(shop, theirs):
    count, scheduled = shop.command("unacked"), shop.step("inspect scheduled")
    until(lambda: count().output() == "0 0\n")
    assert scheduled.child.wait(TIMEOUT) in (0, os.EX_UNAVAILABLE)  # it gives a worker only a second to answer
    stop_celery(theirs)


def stop_celery(worker):
    """On a busy machine, Celery's worker can hang in its warm shutdown. It runs none of our code, and its queue is
    empty. If killing it did lose a task, a receipt would be missing at the end."""
    with suppress(TimeoutExpired):
        worker.stop(timeout=10)
    worker.kill()


def go_back(shop, ours):
    shop.wait_for([IN_CODE])
    ours.stop()
    assert "2 schedules and 1 task back" in shop.step("--undo").output()
    shop.sql("UPDATE django_celery_beat_clockedschedule SET clocked_time = now()")
    burst, beat = shop.command("--burst"), shop.step("beat")
    until(lambda: burst().output() and not shop.unfinished_in_dhara())
    shop.wait_for([AFTER])
    beat.stop()


@pytest.fixture
def start_celery(redis_url, shop):
    """Writes both releases, and returns the guide's command that starts a worker of Celery."""
    shop.follow("celery-switch")
    settings = f"{SETTINGS}CELERY_BROKER_URL = {redis_url!r}\n"
    shop.release("old", settings + "INSTALLED_APPS += ['django_celery_beat']", TASKS, celery=APP.format("celery"))
    shop.release("new", settings, TASKS, celery=APP.format("django_dhara.contrib.celery"))
    shop.sql("CREATE TABLE orders (count int, first timestamptz, last timestamptz, pause interval)")
    shop.sql("INSERT INTO orders VALUES (0)")
    return shop.command("worker")


def move_in(shop, theirs, count):
    """Returns Dhara's worker and the web process."""
    shop.python("old", ROWS, migrate=True).output()
    beat, web = shop.start("old", "celery", "-A", "shop", "beat"), serve(shop, "old", count)
    ours = switch(shop, beat)
    web = serve(shop, "new", count, web)
    drain(shop, theirs)
    return ours, web


def check_receipts(shop, web, scheduled):
    web.stop()
    expected = [*scheduled, *range(orders(shop))]
    shop.wait_for(expected)
    assert shop.receipts() == expected
    by_dhara = shop.receipts("new")
    assert by_dhara[:2] == [DURING, IN_CODE]
    assert by_dhara[2] > 0
    took, pause = shop.sql("SELECT last - first, pause FROM orders").fetchone()
    print(f"{orders(shop)} orders in {took}, longest pause {pause}; {len(by_dhara) - 2} through Dhara")


def test_every_order_gets_one_receipt(start_celery, shop):
    _, web = move_in(shop, start_celery(), 30)
    check_receipts(shop, web, [BEFORE, DURING, IN_CODE])


def test_every_order_gets_one_receipt_when_switching_back_too(start_celery, shop):
    ours, web = move_in(shop, start_celery(), 1500)
    start_celery()
    web = serve(shop, "old", 1500, web)
    go_back(shop, ours)
    check_receipts(shop, web, SCHEDULED)
    assert shop.commands == []
