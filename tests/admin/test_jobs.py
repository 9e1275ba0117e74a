"""The admin and the HTTP API cancel and retry a job as `cancel()` and `revive()` do."""

from collections import Counter

import pytest
from django.contrib.admin.models import LogEntry

from django_dhara import cancel, chain
from django_dhara.models import BulkChange, Task
from django_dhara.states import WITH_JOB
from django_dhara.testing import run_one
from tests.app.jobs import part, split
from tests.support.admin import LIST, a_client, messages, shown
from tests.support.api import Api, a_secret, problem
from tests.support.flows import claim, end

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("commits")]


@pytest.fixture
def operator():
    return a_client("view_task", "cancel_task", "revive_task")


@pytest.fixture
def job():
    result = chain(split.bind(3), part.bind())
    run_one()
    return result


def count():
    return Counter(Task.objects.filter(function=part.module_path).values_list("state", flat=True))


WAYS = {
    "button": lambda id_: (f"{LIST}{id_}/cancel/", {}),
    "selection": lambda id_: (LIST, {"action": "cancel", "_selected_action": [id_]}),
}


@pytest.mark.parametrize("way", WAYS)
def test_the_confirmation_counts_the_tasks_of_the_job(operator, job, way):
    address, data = WAYS[way](job.id)
    page = shown(operator.post(address, data))
    assert ("Cancel 4 tasks?" in page, "This includes 3 tasks that belong to the same job." in page) == (True, True)
    assert count()["CANCELED"] == 0
    assert messages(operator.post(address, {**data, "confirmed": "yes"}, follow=True)) == ["4 tasks canceled."]
    assert [entry.object_id for entry in LogEntry.objects.all()] == [job.id]


def test_the_confirmation_of_a_retry_counts_them_too(operator, job):
    cancel(job)
    page = shown(operator.post(LIST, {"action": "retry", "_selected_action": [job.id]}))
    assert ("Retry 4 tasks?" in page, "This includes 3 tasks that belong to the same job." in page) == (True, True)


def test_a_canceled_part_says_how_to_continue_its_job(operator, job):
    cancel(job)
    assert "retry its flow" in shown(operator.get(f"{LIST}{Task.objects.filter(reason=WITH_JOB)[0].pk}/change/"))


def test_a_task_without_parts_is_canceled_with_one_click(operator):
    assert operator.post(f"{LIST}{part.enqueue().id}/cancel/").status_code == 302


def test_the_confirmation_of_a_bulk_change_counts_them_too(operator, job):
    page = operator.post(f"{LIST}?q=state:held", {"action": "cancel", "select_across": "1"})
    assert "Cancel 4 tasks?" in shown(page)
    assert "This includes 3 tasks that belong to the same job." in shown(page)


def test_a_completed_task_offers_to_cancel_and_retry_its_subtasks(operator):
    def buttons():
        page = operator.get(f"{address}/change/").text
        return [verb for verb in ("cancel", "retry") if f'action="{address}/{verb}/"' in page]

    address = f"{LIST}{split.enqueue(3).id}"
    run_one()
    assert buttons() == ["cancel"]
    operator.post(f"{address}/cancel/", {"confirmed": "yes"})
    assert (count(), buttons()) == ({"CANCELED": 3}, ["retry"])
    assert messages(operator.post(f"{address}/retry/", {"confirmed": "yes"}, follow=True)) == ["3 tasks retried."]
    assert [entry.change_message for entry in LogEntry.objects.order_by("id")] == [
        "Canceled its unfinished subtasks.",
        "Retried its canceled subtasks.",
    ]


def test_a_retry_says_that_the_job_is_still_stopping(operator, job):
    api, running = Api(a_secret()), claim(1)
    assert api.delete(f"/tasks/{job.id}").json()["answer"] == "canceled"
    [message] = messages(operator.post(f"{LIST}{job.id}/retry/", {"confirmed": "yes"}, follow=True))
    assert message == "0 tasks retried, 1 has canceled subtasks that are still running (try again)."
    assert "still running" in problem(api.post(f"/tasks/{job.id}/retry"), 409)["detail"]
    assert "still running" in problem(api.post(f"/tasks/{job.id}/flow/retry"), 409)["detail"]
    [message] = messages(operator.post(f"{LIST}{job.id}/flow/retry/", {"confirmed": "yes"}, follow=True))
    assert "canceled tasks of this flow are still running" in message
    end(running, "fail")
    assert api.post(f"/tasks/{job.id}/retry").status_code == 200
    assert count() == {"PENDING": 3, "HELD": 1}


def test_a_retry_says_that_a_newer_job_has_taken_over(operator):
    old, _ = chain(split.bind(2, key="doc"), part.bind()), run_one()
    cancel(old), split.enqueue(2, key="doc"), run_one()
    [message] = messages(operator.post(f"{LIST}{old.id}/retry/", follow=True))
    assert message == "0 tasks retried, 1 was replaced by a newer job with the same idempotency keys."
    assert "A newer job" in problem(Api(a_secret()).post(f"/tasks/{old.id}/retry"), 409)["detail"]


CANCELS = {
    "one": lambda api, job, **more: api.delete(f"/tasks/{job.id}" + "?subtasks=false" * bool(more)),
    "all matches": lambda api, job, **more: api.post("/tasks/cancel", {"status": "HELD", **more}),
}


@pytest.mark.parametrize("way", CANCELS)
def test_a_token_needs_the_queues_of_all_parts(job, way):
    Task.objects.filter(id=Task.objects.pending().first().id).update(queue="other")
    narrow = Api(a_secret(queues=["default"]))
    assert "queues that this token cannot access" in problem(CANCELS[way](narrow, job), 403)["detail"]
    assert count() == {"PENDING": 3, "HELD": 1}
    assert not BulkChange.objects.filter(stopped_at=None).exists()
    assert CANCELS[way](narrow, job, subtasks=False).status_code == 200
    assert count() == {"PENDING": 3, "CANCELED": 1}


@pytest.mark.parametrize("path", ["/tasks/{}/retry", "/tasks/{}/correct", "/tasks/retry"])
def test_a_token_cannot_retry_the_parts_in_other_queues(job, path):
    Task.objects.filter(id=Task.objects.pending().first().id).update(queue="other")
    Api(a_secret()).delete(f"/tasks/{job.id}")
    body = {"/tasks/{}/correct": {"arguments": {}}, "/tasks/retry": {"status": "CANCELED"}}.get(path)
    response = Api(a_secret(queues=["default"])).post(path.format(job.id), body)
    assert "queues that this token cannot access" in problem(response, 403)["detail"]
    assert count() == {"CANCELED": 4}


def test_a_token_needs_the_queue_of_a_locked_part(job, sessions):
    Task.objects.filter(id=Task.objects.pending().first().id).update(queue="other")
    [other] = sessions(1)
    with other.connection.transaction():
        other.execute("SELECT 1 FROM dhara_task WHERE queue = 'other' FOR UPDATE", {})
        problem(Api(a_secret(queues=["default"])).delete(f"/tasks/{job.id}"), 403)


def test_a_cancellation_still_accepts_a_note_but_no_misspelled_argument(job):
    api = Api(a_secret())
    for query in "subtasks=maybe", "subtask=false":
        problem(api.delete(f"/tasks/{job.id}?{query}"), 400)
    assert api.delete(f"/tasks/{job.id}?reason=duplicate&subtasks=0").status_code == 200
    assert count() == {"PENDING": 3, "CANCELED": 1}
