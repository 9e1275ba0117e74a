"""A task that is DEAD because a deploy has changed its steps can continue with the new code."""

import pytest
from django.contrib.admin.models import LogEntry

from django_dhara import revive, send
from django_dhara.models import Attempt, BulkChange, Task
from django_dhara.testing import run_all
from tests.support.admin import a_client, button, group_of, page_of, shown
from tests.support.api import Api, a_secret
from tests.support.durable_runs import deploy, enqueue, fail, note, notes, outcome

pytestmark = [pytest.mark.thorough, pytest.mark.django_db]

LABEL = "Continue with the new code"


def with_steps(*names):
    return lambda context: [*(context.step(each, note(each)) for each in names), context.receive("approval")][-1]


def stopped():
    result = enqueue(with_steps("charge"))
    (
        run_all(),
        deploy(result, with_steps("charge", "audit")),
        send(result, "approval", "yes"),
        run_all(raise_errors=False),
    )
    assert "has not reached them: 'approval'. Either a deploy" in outcome(result)
    return result


def row_of(result):
    return Task.objects.get(pk=result.id)


YES = {"confirmed": "yes"}
WAYS = {
    "python": lambda result: revive(result, accept_changes=True),
    "no arguments": lambda result: revive(result, arguments={}),
    "api": lambda result: Api(a_secret()).post(f"/tasks/{result.id}/retry?accept_changes=true"),
    "bulk": lambda result: Api(a_secret()).post("/tasks/retry", {"status": "DEAD", "accept_changes": True}),
    "admin": lambda result: a_client("view_task", "revive_task").post(button("continue", row_of(result)), YES),
}


@pytest.mark.parametrize("way", WAYS)
def test_only_the_new_steps_run(way):
    revive(result := stopped()), run_all(raise_errors=False)
    assert LABEL in outcome(result)
    WAYS[way](result), run_all()
    assert (outcome(result), notes()) == ("yes", ["charge", "audit"])


def test_an_error_of_table_format_5_can_be_accepted():
    result = stopped()
    Attempt.objects.update(
        message="This replay starts 'audit' on another path. It has not reached these steps of earlier runs, and "
        "nothing has undone them: 'approval'. To accept this, retry the task with `arguments={}`."
    )
    revive(result, accept_changes=True), run_all()
    assert outcome(result) == "yes"


def test_the_difference_after_a_correction_is_not_accepted():
    result = stopped()
    message = Attempt.objects.get().message.partition(" Either")[0]
    Attempt.objects.update(message=f"{message} To accept this, correct the task again with `arguments={{}}`.")
    revive(result, accept_changes=True), run_all(raise_errors=False)
    assert LABEL in outcome(result)


@pytest.mark.parametrize("other", [{"arguments": {}}, {"from_step": "charge"}])
def test_other_repairs_cannot_be_combined_with_it(other):
    with pytest.raises(TypeError, match="cannot be combined"):
        revive(stopped(), accept_changes=True, **other)


def test_it_is_the_main_button_only_of_such_a_task():
    client, task, other = a_client("view_task", "revive_task"), row_of(stopped()), enqueue(fail, max_attempts=1)
    run_all(raise_errors=False)
    for address in page_of, group_of:
        html = client.get(address(task)).content.decode()
        assert (html.count("button default"), f'button default">{LABEL}' in html) == (1, True)
        assert LABEL not in shown(client.get(address(row_of(other))))
    assert a_client("view_task").post(button("continue", task)).status_code == 403
    question = client.post(button("continue", task))
    assert "including one that was only renamed" in shown(question)
    assert f'name="lease" value="{task.lease}"' in question.text
    client.post(button("continue", task), {"lease": task.lease - 1, **YES})
    assert Task.objects.get(pk=task.pk).state == "DEAD"


def test_a_group_of_dead_letters_continues():
    client, results = a_client("view_task", "revive_task"), [stopped(), stopped()]
    address = client.get(group_of(row_of(results[0]))).context["in_list"]
    data = {"action": "continue", "select_across": "1"}
    assert "Continue 2 tasks with the new code?" in shown(client.post(address, data))
    assert LABEL in shown(client.post(address, data | {"confirmed": "yes", "argument": "0.01s"}, follow=True))
    while not (change := BulkChange.objects.get()).finished_at:
        client.post(f"/admin/dhara/bulkchange/{change.pk}/step/")
    Task.objects.update(run_at=change.created_at), run_all()
    assert [outcome(result) for result in results] == ["yes", "yes"]
    assert LogEntry.objects.filter(change_message__startswith="Continued with the new code.").count() == 2
