"""Flows and `result.wait()` with real workers."""

import asyncio
import re
from datetime import timedelta

import pytest
from asgiref.sync import async_to_sync

from django_dhara import batch, chain
from django_dhara.errors import TaskFailed, WaitTimeout
from django_dhara.flows import wait
from django_dhara.models import Link
from example_project.shop.models import Product
from tests.app.limited import sync
from tests.app.steps import echo, find_nothing, give, grow, total
from tests.app.tasks import hold
from tests.support.admin import a_client
from tests.support.polling import NEVER, TIMEOUT, until

pytestmark = pytest.mark.thorough

#: Polls and sweeps are so rare that they cannot be what advances a flow.
PROMPT = {"DHARA_POLL_SECONDS": NEVER, "DHARA_SWEEP_SECONDS": NEVER}


def test_a_worker_finishes_the_batch_of_an_admin_action(crew):
    Product.objects.bulk_create(Product(name=name, price=1) for name in "abc")
    client = a_client(superuser=True)
    data = {"action": "reorder", "_selected_action": list(Product.objects.values_list("pk", flat=True))}
    page = client.post("/admin/shop/product/", data, follow=True)
    url = re.search(r'href="([^"?]+)[^"]*">Show progress', page.text)[1]
    crew.start("--processes", "1")
    until(lambda: client.get(url).json()["finished"])
    assert client.get(url).json()["status"] == "succeeded"
    assert set(Product.objects.values_list("reordered", flat=True)) == {10}


@pytest.mark.parametrize("flags", [(), ("--processes", "1")])
def test_a_burst_runs_a_flow_to_its_end(crew, flags):
    stage = chain(grow.bind(2), [sync.bind(number) for number in range(12)])
    last, skipped = total.enqueue(stage), echo.enqueue(find_nothing.enqueue())
    assert crew.run("dhara_worker", "--burst", *flags, DHARA_NOTIFY=bool(flags), **PROMPT).ends() == 0
    assert last.wait(0) == 66
    with pytest.raises(TaskFailed, match="CANCELED: It waited for"):
        skipped.wait(0)


@pytest.mark.parametrize("flags", [(), ("--processes", "1")])
def test_a_result_that_could_not_be_stored_is_not_passed_on(crew, flags):
    taker = echo.enqueue(give.enqueue("fraction"))
    assert crew.run("dhara_worker", "--burst", *flags, **PROMPT).ends() == 0
    with pytest.raises(TaskFailed, match=r"DEAD: .*could not be stored: result.*Fraction"):
        taker.wait(0)


def test_a_wait_is_woken_by_the_end_of_the_last_part(crew, callers, monkeypatch):
    monkeypatch.setattr(wait, "FIRST_POLL_SECONDS", NEVER)
    step, [caller] = grow.enqueue(2), callers(1)
    waiting = caller.start(lambda: (step.wait(2 * TIMEOUT), step.flow.counts()["COMPLETED"]))
    until(Link.objects.exists)
    crew.start(**PROMPT)
    assert waiting.result(TIMEOUT) == (None, 4)


def test_a_flow_continues_if_a_worker_is_killed_between_settle_and_release(crew, database, other_session, tmp_path):
    closing = batch([hold.bind("member", str(tmp_path / "go"))], then=echo.bind("closed"))
    worker = crew.start(**PROMPT)
    until(lambda: database.effects("member"))
    other_session.cursor().execute("BEGIN; LOCK dhara_link IN EXCLUSIVE MODE")
    (tmp_path / "go").touch()
    until(lambda: database.states() == {"COMPLETED", "HELD"})
    worker.kill()
    database.terminate("dhara worker%")
    other_session.cursor().execute("ROLLBACK")
    assert Link.objects.get().status == Link.Status.OPEN
    late = echo.using(queue_name="nobody's", expires=timedelta(seconds=0.1)).enqueue()
    crew.start("--queues", "default")
    assert closing.wait(TIMEOUT) == "closed"
    with pytest.raises(TaskFailed, match="expired"):
        late.wait(TIMEOUT)


def test_a_wait_is_still_woken_after_losing_its_connections(crew, database, callers, monkeypatch, tmp_path):
    monkeypatch.setattr(wait, "FIRST_POLL_SECONDS", NEVER)
    crew.start(**PROMPT)
    result = hold.enqueue("it", str(tmp_path / "go"))
    [caller] = callers(1)
    waiting = caller.start(result.wait, 2 * TIMEOUT)
    until(Link.objects.exists)
    Link.objects.all().delete()
    assert database.terminate("dhara wait")
    assert database.value("SELECT pg_terminate_backend(%s, 5000)", caller.pid)
    until(Link.objects.exists)
    (tmp_path / "go").touch()
    assert waiting.result(TIMEOUT) == "it"
    until(lambda: not Link.objects.exists())


def test_waits_end_at_their_timeout_or_when_they_are_canceled(database):
    result = echo.enqueue()
    with pytest.raises(WaitTimeout, match=r"within 0\.1 s: it is PENDING"):
        async_to_sync(result.await_result)(timedelta(seconds=0.1))
    with pytest.raises(TimeoutError):
        async_to_sync(asyncio.wait_for)(result.await_result(), 0.2)
    until(lambda: not database.sessions("dhara wait"))
