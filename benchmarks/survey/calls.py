"""The cases of W33 that use Python, the Celery layer or a management command."""

import io
from contextlib import suppress
from decimal import Decimal
from functools import partial

from django.core.mail import send_mass_mail
from django.core.management import call_command

import django_dhara as dhara
from benchmarks.survey import floors, tasks
from benchmarks.survey.tasks import celery_task, for_each, new_lines, new_tasks, plain
from django_dhara.contrib import celery
from django_dhara.errors import PayloadTooLarge
from django_dhara.testing import assert_enqueued, run_all


def _in_bulk(bind, items):
    return lambda: dhara.enqueue_many([bind(item) for item in items])


def enqueue_keyed(count):
    return _in_bulk(lambda i: plain.using(idempotency_key=f"order-{i}").bind(i), range(count))


def enqueue_hooked(count):
    return _in_bulk(tasks.hooked.bind, range(count))


def enqueue_delayed(count):
    return _in_bulk(lambda i: plain.using(run_after=i + 1).bind(i), range(count))


def enqueue_instances(count):
    return _in_bulk(tasks.greet.bind, tasks.new_users(count))


def enqueue_with_everything(count):
    task = tasks.greet.using(backend="hooked")
    return _in_bulk(lambda user: task.using(idempotency_key=user.pk, run_after=60).bind(user), tasks.new_users(count))


def enqueue_unique(count):
    return _in_bulk(tasks.unique.bind, range(count))


def enqueue_limited(count):
    return _in_bulk(tasks.limited.bind, range(count))


def enqueue_duplicates(count):
    enqueue_keyed(count)()
    return enqueue_keyed(count)


def enqueue_dicts(count):
    return partial(plain.enqueue, new_lines(count))


def enqueue_dataclasses(count):
    lines = [tasks.Line(**line | {"price": Decimal(line["price"])}) for line in new_lines(count)]
    return partial(tasks.book.enqueue, lines)


def refuse_lists(count):
    lists = [[i, 1] for i in range(count)]

    def call():
        with suppress(PayloadTooLarge):
            plain.enqueue(lists)
            raise RuntimeError("The call was not refused.")

    return call


def make_chain(count):
    return lambda: dhara.chain(*[plain.bind(i) for i in range(count)])


def make_batch(count):
    return lambda: dhara.batch([plain.bind(i) for i in range(count)], then=plain.bind(0))


def publish_events(count):
    return for_each(lambda i: dhara.publish("order.placed", order_id=i), range(count))


def collect_values(count):
    return for_each(lambda i: tasks.collector.collect([i]), range(count))


def send_messages(count):
    results = dhara.enqueue_many([tasks.receiver.bind()] * count)
    run_all(leave_waiting=True)
    return for_each(lambda result: dhara.send(result.id, "go", 1), results)


def send_mails(count):
    return partial(send_mass_mail, tasks.new_mails(count))


def set_schedules(count):
    return for_each(lambda i: dhara.schedules.set(f"report {i}", dhara.cron("0 3 * * *"), plain.bind(i)), range(count))


def set_limits(count):
    return for_each(lambda i: dhara.limits.set("customers", 2, key=i), range(count))


def get_results(count):
    return for_each(plain.get_result, new_tasks(count, "COMPLETED"))


def wait_for_results(count):
    results = list(floors.bulk(count)())
    tasks.finish()
    return for_each(lambda result: result.wait(), results)


def cancel_tasks(count):
    return partial(dhara.cancel, new_tasks(count))


def revive_tasks(count):
    ids = new_tasks(count, "DEAD")
    return for_each(dhara.revive, ids) if dhara.__version__ < "2" else partial(dhara.revive, ids)


def cancel_batch(count):
    return partial(dhara.cancel, make_batch(count)())


def revive_batch(count):
    dhara.cancel(result := make_batch(count)())
    return partial(dhara.revive, result)


def run_tasks_now(count):
    return for_each(dhara.run_now, new_tasks(count, function=plain.using(run_after=3600)))


def count_flow(count):
    return dhara.Flow(make_batch(count)()).counts


def cancel_flow(count):
    return dhara.Flow(make_batch(count)()).cancel


def revive_flow(count):
    flow = dhara.Flow(make_batch(count)())
    flow.cancel()
    return flow.revive


def run_tasks(count):
    new_tasks(count)
    return run_all


def run_steps(count):
    tasks.stepped.enqueue(count)
    return partial(run_all, replay=False)


def run_sleeps(count):
    tasks.stepped.enqueue(count, sleeps=True)
    return partial(run_all, replay=False, skip_sleeps=True, max_runs=2 * count)


def assert_task(count):
    new_tasks(count)
    return partial(assert_enqueued, plain, value=count - 1)


def celery_delay(count):
    return for_each(celery_task.delay, range(count))


def celery_group(count):
    return lambda: celery.group(celery_task.s(i) for i in range(count)).delay()


def celery_chord(count):
    return lambda: celery.chord([celery_task.s(i) for i in range(count)])(celery_task.s())


def celery_chain(count):
    return lambda: celery.chain(*[celery_task.s(i) for i in range(count)]).delay()


def celery_get(count):
    result = celery_group(count)()
    run_all()
    return result.get


def prune(count):
    new_tasks(count, "COMPLETED")
    tasks.own_rows().update(finished_at="2020-01-01T00:00Z")
    return partial(call_command, "dhara_prune", stdout=io.StringIO())


def show_stats(count):
    new_tasks(count)
    return partial(call_command, "dhara_stats", stdout=io.StringIO())


def check_site(count):
    return floors.check_site("dhara")
