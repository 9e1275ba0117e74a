"""Every way to retry a task warns if another task has already handled its failure."""

from contextlib import suppress
from uuid import UUID

import pytest

from django_dhara import Discard, batch, on, task
from django_dhara.errors import TaskFailed
from django_dhara.models import Task
from django_dhara.operate import handlers
from django_dhara.operate.tasks import change
from django_dhara.progress.tasks import close_batch
from django_dhara.tasks import registry
from django_dhara.testing import run_all, run_one
from tests.app.steps import charge, echo, grow
from tests.support.admin import LIST, a_client, shown
from tests.support.api import Api, a_secret

pytestmark = pytest.mark.thorough

WARNING = "This failure has already been handled."


@task(queue_name="refunds")
def refund(result=None):
    return "refunded"


@task(takes_context=True)
def charge_or_refund(context, then):
    with suppress(TaskFailed):
        context.run("charge", charge.bind())
    if then == "die":
        raise Discard("to be retried after the charge")
    if then == "step":
        context.step("refund", lambda: 1)
        context.receive("confirmed")


@pytest.fixture
def support(db):
    return a_client("view_task", "revive_task")


@pytest.fixture
def refunded(db):
    """A dead task, and its handler, which has run."""
    charged = charge.enqueue()
    handler = refund.using(after=charged, when="dead").enqueue()
    run_all(raise_errors=False)
    return charged, handler


def found(*results):
    return [str(each.id) for each in handlers.failure_handlers("default", [UUID(each.id) for each in results]).tasks]


def state(result):
    return Task.objects.get(id=result.id).state


WAYS = {
    "button": lambda id_: (f"{LIST}{id_}/retry/", {}),
    "selection": lambda id_: (LIST, {"action": "retry", "_selected_action": [id_]}),
    "all matches": lambda id_: (f"{LIST}?q=state:dead", {"action": "retry", "select_across": "1"}),
    "flow": lambda id_: (f"{LIST}{id_}/flow/retry/", {}),
    "copy": lambda id_: (f"{LIST}{id_}/copy/", {}),
    "copy of a selection": lambda id_: (LIST, {"action": "copy", "_selected_action": [id_]}),
    "copy of all matches": lambda id_: (LIST, {"action": "copy", "select_across": "1"}),
}


@pytest.mark.parametrize("way", WAYS)
def test_a_retry_names_the_handler_and_waits_for_confirmation(support, refunded, way):
    charged, handler = refunded
    address, data = WAYS[way](charged.id)
    page = support.post(address, data)
    assert WARNING in shown(page)
    assert "refund(): has run" in shown(page)
    assert f'href="{LIST}{handler.id}/change/"' in page.text
    assert (state(charged), Task.objects.count()) == ("DEAD", 2)
    assert support.post(address, {**data, "confirmed": "yes"}).status_code == 302


def test_a_confirmed_retry_returns_to_the_flow(support, refunded):
    address, back = f"{LIST}{refunded[0].id}/retry/", f"{LIST}{refunded[0].id}/flow/"
    assert support.post(address, {"back": back}).context["back"] == back
    assert support.post(address, {"back": back, "confirmed": "yes"})["Location"] == back
    assert state(refunded[0]) == "PENDING"


def test_a_retry_without_a_handler_takes_one_click(support):
    charged = charge.enqueue()
    echo.using(after=charged).enqueue()
    echo.using(after=[charged, echo.using(run_after=600).enqueue()], when="ended").enqueue()
    close_batch.using(after=charged, when="ended").enqueue()
    run_all(raise_errors=False)
    assert support.post(f"{LIST}{charged.id}/retry/").status_code == 302
    assert state(charged) == "PENDING"


@pytest.mark.parametrize("way", WAYS)
def test_a_retry_warns_if_the_closing_task_has_run_without_the_part(support, way):
    batch([grow.bind(1, "charge"), *[echo.bind()] * 11], then=refund.bind(), when="ended")
    run_all(raise_errors=False)
    page = shown(support.post(*WAYS[way](dead := Task.objects.get(state="DEAD").id)))
    assert "The flow has already gone on without this work." in page
    assert "refund(): has run" in page
    [warning] = Api(a_secret()).post(f"/tasks/{dead}/retry").json()["warnings"]
    assert warning.endswith("has already started. A retry does not run it again, so its result will lack this work.")


def test_a_handler_counts_from_the_death_of_the_task_until_it_is_canceled(support):
    charged = charge.enqueue()
    handler = refund.using(after=charged, when="dead").enqueue()
    assert found(charged) == []
    run_one(queues=["default"], raise_errors=False)
    assert "refund(): is about to run" in shown(support.post(f"{LIST}{charged.id}/retry/"))
    Task.objects.filter(id=handler.id).update(state="HELD", awaits="dead", metadata=None)
    assert found(charged) == [handler.id]
    change("cancel", [UUID(handler.id)], database="default")
    assert found(charged) == []


def test_a_handler_that_was_released_in_table_format_2_is_found(refunded):
    Task.objects.update(metadata=None)
    assert found(refunded[0]) == [refunded[1].id]


def test_the_handler_of_a_batch_or_a_step_counts_for_its_members(db):
    handler = batch([grow.bind(1, "charge"), *[echo.bind()] * 11], then=refund.bind(), when="dead")
    run_all(raise_errors=False)
    dead = Task.objects.get(state="DEAD")
    assert [str(each.id) for each in handlers.failure_handlers("default", [dead.id]).tasks] == [handler.id]


def test_the_handler_of_the_original_counts_for_its_copy(refunded):
    [copy] = change("copy", [UUID(refunded[0].id)], database="default").copies.values()
    run_all(raise_errors=False)
    assert [str(each.id) for each in handlers.failure_handlers("default", [copy]).tasks] == [refunded[1].id]


@pytest.mark.parametrize(("when", "count"), [("dead", 1), ("ended", 0)])
def test_a_follower_counts_unless_it_also_follows_success(db, monkeypatch, when, count):
    monkeypatch.setattr(registry, "followers", {})
    on(charge, when)(refund)
    charged = charge.enqueue()
    assert len(run_all(raise_errors=False)) == 2
    assert len(found(charged)) == count


@pytest.mark.parametrize("then", ["return", "step", "die"])
def test_a_durable_task_counts_once_it_has_gone_on_after_a_failed_call(db, then):
    caller = charge_or_refund.enqueue(then)
    run_one()
    charged = run_one(raise_errors=False)
    assert (charged.state, found(charged)) == ("DEAD", [])
    run_one(raise_errors=False)
    assert found(charged) == ([] if then == "die" else [caller.id])


def test_an_incomplete_check_is_reported(support, refunded, monkeypatch):
    monkeypatch.setattr(handlers, "MAX_CHECKED", 1)
    charge.enqueue()
    run_all(raise_errors=False)
    page = support.post(f"{LIST}?q=state:dead", {"action": "retry", "select_across": "1"})
    assert "too many tasks to check all of them" in shown(page)


@pytest.mark.parametrize("path", ["/tasks/{}/retry", "/tasks/{}/flow/retry", "/tasks/retry"])
def test_the_api_retries_and_warns(refunded, path):
    charged, handler = refunded
    answer = Api(a_secret()).post(path.format(charged.id), {"status": "DEAD"} if "{}" not in path else None).json()
    assert answer["warnings"] == [
        f"The failure handler {refund.module_path} {handler.id} has already started. A retry does not undo it."
    ]
    assert state(charged) == "PENDING"


def test_the_api_does_not_name_a_handler_in_another_queue(refunded):
    answer = Api(a_secret(queues=["default"])).post(f"/tasks/{refunded[0].id}/retry").json()
    assert answer["warnings"] == ["A failure handler has already started. A retry does not undo it."]


def test_the_diagram_has_a_title_and_labels_the_arrow_to_a_handler_that_has_run(support, refunded):
    page = support.get(f"{LIST}{refunded[1].id}/flow/")
    assert "charge" in page.context["title"]
    assert [box["condition_label"] for box in page.context["boxes"]] == ["", "on failure"]
    assert [kind for _, kind in page.context["layout"].arrows] == ["on-failure"]
