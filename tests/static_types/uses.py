"""Right and wrong uses of the public API. It is only type-checked, never run.

mypy and pyright must both report each line that ends with "# wrong", and no other line. They can only report
those with "# wrong, with stubs" if they know the base classes from django-stubs.
"""

from collections.abc import Awaitable, Callable, Sequence
from datetime import timedelta
from typing import Any, NoReturn, assert_type

from django.contrib.auth.models import User  # pyright: ignore[reportMissingImports]
from django.db.models import QuerySet  # pyright: ignore[reportMissingImports]

import django_dhara
from django_dhara import (
    Call,
    Collect,
    Context,
    Limit,
    Rate,
    Task,
    TaskResult,
    asend,
    batch,
    chain,
    command,
    cron,
    enqueue_many,
    on,
    send,
    task,
)
from django_dhara.contrib.celery import shared_task


@task
def label(order_id: int, *, express: bool = False) -> str:
    return f"{order_id} {express}"


@task(queue_name="shop", timeout=timedelta(seconds=30), backoff=60, limits=Limit(5), schedule=cron("0 3 * * *"))
def count() -> int:
    return 1


@task()
def ship(order_id: int, tracking_number: str) -> None: ...


@task
def merge(labels: list[str]) -> None: ...


@task
def report(outcome: TaskResult[str]) -> None: ...


@task
def load(path: str) -> Any: ...


@task(max_attempts=1)
def fail(reason: str) -> NoReturn:
    raise ValueError(reason)


@task
async def fetch(url: str) -> bytes:
    return url.encode()


@task(priority=5)
async def ping(host: str) -> float:
    return len(host)


@task(takes_context=True)
def crawl(context: Context, page: int) -> int:
    assert_type(context.attempt, int)
    context.task_result.flow.counts()
    context.add(crawl.bind(page + 1))
    context.add([crawl.bind(page + 1), label.bind(page)])
    context.throttle(None)  # wrong
    return page


@task(takes_context=True, max_attempts=3)
async def poll(context: Context, url: str) -> bool:
    return context.canceled


@on("order.placed")
def thank(order_id: int) -> str:
    return str(order_id)


@on("order.placed")
async def notify(order_id: int) -> bool:
    return order_id > 0


@on("order.placed")
@task(takes_context=True)
def reserve(context: Context, order_id: int) -> int:
    return order_id


@on(label, "succeeded")
def archive(result: TaskResult[str]) -> str:
    return result.return_value


def arguments() -> None:
    label.enqueue(7, express=True)
    label.enqueue(order_id=7)
    label.enqueue("seven")  # wrong
    label.enqueue()  # wrong
    label.enqueue(7, True)  # wrong
    label.enqueue(7, urgent=True)  # wrong
    label.using(priority=1).using(run_after=60).enqueue("seven")  # wrong
    label.bind("seven")  # wrong
    label.call("seven")  # wrong
    label(7)  # wrong, with stubs
    count.enqueue(1)  # wrong
    load.enqueue(7)  # wrong
    fail.enqueue(7)  # wrong
    fetch.enqueue(7)  # wrong
    thank.enqueue("seven")  # wrong
    reserve.enqueue("seven")  # wrong


def wait_longer(error: BaseException, result: TaskResult) -> float:
    return 60 * result.attempts


@shared_task(bind=True)
def from_celery(self: Any) -> None: ...


def options(flag: bool) -> None:
    task(backoff=wait_longer, keep=3600)
    django_dhara.Topic("order.placed", keep=3600)
    task(takes_context=flag)
    task(priority="high")  # wrong
    task(max_retries=3)  # wrong
    task(takes_context=True)(label_text)  # wrong, with stubs
    label.using(priority="high")  # wrong
    label.using(countdown=3)  # wrong
    django_dhara.shared_task()  # wrong


def label_text(order_id: int) -> str:
    return str(order_id)


def results() -> None:
    result = label.using(queue_name="shop").enqueue(7)
    assert_type(result, TaskResult[str])
    assert_type(result.wait(timeout=5), str)
    assert_type(result.return_value, str)
    assert_type(result.is_finished, bool)
    assert_type(label.get_result(result.id), TaskResult[str])
    assert_type(label.call(7), str)
    assert_type(count.enqueue().wait(), int)
    assert_type(fetch.enqueue("/").wait(), bytes)
    assert_type(ping.call("db"), float)
    assert_type(thank.call(7), str)
    assert_type(notify.call(7), bool)
    result.get()  # wrong, with stubs
    label_text(result.wait())  # wrong


async def asynchronous(context: Context) -> None:
    result = await fetch.aenqueue("/")
    assert_type(await result.await_result(), bytes)
    assert_type(await fetch.aget_result(result.id), TaskResult[bytes])
    assert_type(await fetch.acall("/"), bytes)
    assert_type(await label.acall(7), str)
    assert_type(await poll.acall(context, "/"), bool)
    await fetch.aenqueue(7)  # wrong
    await fetch.acall(7)  # wrong


def with_context(context: Context, optional: Callable[[Context | None, int], int]) -> None:
    assert_type(task(takes_context=True)(optional).enqueue(1), TaskResult[int])
    crawl.call("context", 1)  # wrong, with stubs
    assert_type(crawl.enqueue(page=1), TaskResult[int])
    assert_type(poll.enqueue("/"), TaskResult[bool])
    assert_type(crawl.using(priority=1).call(context, 1), int)
    assert_type(reserve.call(context, order_id=7), int)
    crawl.enqueue(context, 1)  # wrong
    crawl.call(1)  # wrong


def results_as_arguments() -> None:
    printed = label.enqueue(7)
    ship.enqueue(7, printed.as_argument())
    ship.enqueue(7, printed)  # wrong, with stubs
    ship.enqueue(printed.as_argument(), "PARCEL-7")  # wrong
    labels = enqueue_many(label.bind(number) for number in range(3))
    merge.enqueue([each.as_argument() for each in labels])
    merge.enqueue([count.enqueue().as_argument()])  # wrong
    report.using(when="ended").enqueue(printed)
    report.using(when="dead").enqueue(count.enqueue())  # wrong, with stubs


def flows(steps: list[Call]) -> None:
    labels = [label.bind(7), label.bind(8)]
    assert_type(enqueue_many(labels), Sequence[TaskResult[str]])
    assert_type(batch(labels, then=count.bind()), TaskResult[int])
    assert_type(chain(count.bind(), labels, label.bind(7)), TaskResult[str])
    assert_type(chain(labels, count.bind()), TaskResult[int])
    chain(count.bind(), labels)[0].wait()
    enqueue_many([label.bind(7), count.bind()])
    batch([label.bind(7), count.bind()], then=count.bind())
    chain(*steps)
    chain(label, count.bind())  # wrong, with stubs
    enqueue_many([label])  # wrong, with stubs


def annotations() -> tuple[list[Task], list[TaskResult], list[Call]]:
    takes_text(load)
    takes_text(fetch)
    takes_text(crawl)  # wrong, with stubs
    return [label, crawl, fetch], [label.enqueue(7), count.enqueue()], [label.bind(7), Call(count)]


def takes_text(job: Task[[str], object]) -> TaskResult[object]:
    return job.enqueue("text")


assert_type(command("clearsessions", schedule="0 3 * * *", takes_arguments=False).enqueue().wait(), str)
command("clearsessions", shedule="0 3 * * *")  # wrong
command("clearsessions", takes_context=True)  # wrong


def greet_all(users: list[User]) -> None: ...


def steps(context: Context, users: QuerySet[User], greet: Callable[[User], None]) -> None:
    assert_type(context.step("label", lambda: label_text(7), atomic=True), str)
    assert_type(context.token("label"), str)
    assert_type(context.each("greet", users, greet, batch_size=10), int)
    context.each("greet", User.objects, lambda user: user.save())
    assert_type(context.each("greet", users, greet_all, batches=True, rate=Rate(9, name="rows")), int)
    context.each("greet", users, greet, batches=True)  # wrong, with stubs
    context.each("greet", users, greet, rate=100)  # wrong
    context.sleep("pause", timedelta(days=1))
    assert_type(context.receive("paid", timeout=60), Any)
    assert_type(context.receive("paid", returns=int), int)
    assert_type(context.run("label", label.bind(7), timeout=60), str)
    assert_type(context.run("labels", [label.bind(7), label.bind(8)]), list[str])
    context.step("label", label_text(7))  # wrong
    context.step("label", label_text)  # wrong
    context.each("greet", users, label_text)  # wrong, with stubs
    context.sleep("pause", "1 day")  # wrong
    context.receive("paid", 60)  # wrong
    context.run("label", label_text(7))  # wrong
    send(crawl.enqueue(1), "paid", {"fee": 1})
    send(crawl, "paid", key="order-7")
    send(crawl, "paid", key=7)
    send(crawl.enqueue(1))  # wrong


async def async_steps(context: Context, users: QuerySet[User], read: Callable[[], Awaitable[bytes]]) -> None:
    assert_type(await context.astep("read", read), bytes)
    assert_type(await context.aeach("save", users, lambda user: user.asave()), int)
    assert_type(await context.aeach("greet", users, greet_all, atomic=True, batches=True), int)
    assert_type(await context.areceive("paid", returns=int), int)
    assert_type(await context.arun("fetch", fetch.bind("/")), bytes)
    assert_type(await context.arun("fetch", [fetch.bind("/")]), list[bytes])
    await context.asleep("pause", 60)
    await asend(crawl, "paid", key="order-7")
    assert_type(await context.astep("count", lambda: len("abc"), atomic=True), int)
    await context.astep("count", users.count)  # wrong, with stubs
    await context.astep("read", read())  # wrong


@task(collect=Collect("ids", wait=timedelta(seconds=5)))
def reindex(tenant_id: int, ids: list[int]) -> None: ...


async def collected() -> None:
    reindex.collect(1, [2])
    await reindex.acollect(1, ids=[2])
    reindex.collect(1, 2)  # wrong
    await reindex.acollect([2])  # wrong
