"""Durable tasks in the admin, in searches and in `waits_for()`."""

import json
import re
from datetime import timedelta
from uuid import uuid4

import pytest
from django.contrib.admin.models import LogEntry
from django.utils import timezone
from django.utils.html import escape

from django_dhara import Context, search, task
from django_dhara.admin.task_page import step_list
from django_dhara.compat import task_backends
from django_dhara.models import Step, Task
from django_dhara.operate import tasks
from django_dhara.stats import current
from django_dhara.testing import run_one
from tests.app.steps import echo
from tests.support.admin import LIST, a_client, button, messages, page_of, shown
from tests.support.rows import a_task, ago, ahead
from tests.support.waits import a_step, a_waiting_task

pytestmark = pytest.mark.thorough

DAY = 86_400 + 600


@task(takes_context=True)
def approve(context: Context):
    context.step("quote", lambda: {"total": 12})
    return context.run("ship", echo.bind(context.receive("approval")))


def redact(function, payload):
    return payload


@pytest.fixture
def client(db):
    return a_client(superuser=True)


def found(text):
    return set(search.page("default", search.parse(text)).ids)


def waits_for(row):
    return task_backends["default"].get_result(str(row.id)).waits_for()


def send(client, row, name="paid", value=""):
    return client.post(button("send", row), {"name": name, "value": value}, follow=True)


def test_a_real_task_is_followed_from_its_wait_to_its_called_task(client, django_capture_on_commit_callbacks):
    row = Task.objects.get(id=approve.enqueue().id)
    run_one()
    assert waits_for(row) == "the message “approval”"
    assert "Step quote ✓ Done" in (page := shown(client.get(page_of(row))))
    assert '{"total":12}' in page
    assert client.get(button("send", row)).context["form"].initial == {"name": "approval"}
    with django_capture_on_commit_callbacks(execute=True):
        assert messages(send(client, row, "approval", '"yes"')) == ["The message “approval” was sent."]
    run_one()
    page = client.get(page_of(row))
    assert "Waiting for the tasks of the call “ship”, without a timeout." in shown(page)
    assert page_of(Task.objects.get(function=echo.module_path)) in page.context["steps"][-1].calls[0].link
    boxes = client.get(button("flow", row)).context["boxes"]
    assert [(box["short"], box["after"], box["added_by"]) for box in boxes] == [("approve", [], []), ("echo", [], [1])]


@pytest.mark.parametrize(
    ("kind", "timeout", "status", "short"),
    [
        ("MESSAGE", None, "Waiting for the message “x”, without a timeout.", "the message “x”"),
        ("MESSAGE", DAY, "Waiting for the message “x”. The wait times out in 1 d (", "the message “x”, for up to 1 d"),
        ("SLEEP", DAY, "UTC (in 1 d).", "the end of the sleep “x”, in 1 d"),
    ],
)
@pytest.mark.parametrize("columns", [{}, {"state": "HELD", "line": "pdf\n"}])
def test_a_task_says_what_it_waits_for_and_until_when(client, kind, timeout, status, short, columns):
    row = a_waiting_task("x", kind, timeout, **columns)
    assert status in shown(client.get(page_of(row)))
    assert status in shown(client.get(button("live", row)))
    assert waits_for(row) == short
    assert ("until 20" if kind == "SLEEP" else "waits at x") in shown(client.get(LIST))
    assert found("is:waiting") == found("waits:x") == {row.id}


def test_nothing_shows_the_ten_years_of_a_wait_without_a_timeout(client):
    answered = a_waiting_task()
    Step.objects.update(state="SENT", wakes=True)
    rows = [answered, a_waiting_task(failures=1), a_waiting_task(state="CANCELED")]
    for address in (*map(page_of, rows), LIST, "/admin/dhara/", "/admin/dhara/queue/"):
        assert "in 36" not in shown(client.get(address, follow=True))
    assert "About to continue: the message “paid” has arrived." in shown(client.get(page_of(answered)))
    assert [backlog.retries for backlog in current.waiting("default", "default")] == [0]


def test_only_the_newest_wait_of_a_sleeping_task_counts(client):
    deployed = a_waiting_task("new")
    a_step(deployed, "old", "MESSAGE", "OPEN", age=500)
    others = [
        a_waiting_task(state="CANCELED"),
        a_waiting_task(run_at=ago(1)),
        a_waiting_task(run_at=ahead(300), failures=1),
        a_waiting_task(timeout=-5, run_at=ahead(300)),
        a_task(run_at=ahead(300), snoozed=1),
    ]
    assert [waits_for(row) for row in (deployed, *others)] == ["the message “new”", *[None] * 5]
    assert found("is:waiting") == found("waits:n*") == found("waits:*") == found("waits:new,paid") == {deployed.id}
    assert found("waits:old") == found('waits:"n*"') == set()
    assert found("-is:waiting") == found("-waits:new") == {row.id for row in others}
    assert "Message old – Not finished" in shown(client.get(page_of(deployed)))
    assert "Retrying: attempt" in shown(client.get(page_of(others[2])))


def test_values_are_escaped_cut_and_hidden_by_redaction(client, settings):
    row = a_waiting_task("<i>name")
    a_step(row, "short", value=json.dumps("<b>secret\u202e", ensure_ascii=False))
    a_step(row, "long", value=json.dumps("<b>secret" + "x" * 500_000))
    a_step(row, "rows", "EACH", "OPEN", value='{"done":3,"of":10,"after":["key-7"],"last":["key-9"]}')
    page = client.get(page_of(row))
    assert ("<b>secret\\u202e" in shown(page), "3 of 10" in shown(page)) == (True, True)
    assert "The full value has 500,011 characters." in shown(page)
    assert len(page.content) < 50_000
    assert not [text for text in (b"<b>", b"<i>", b"key-7") if text in page.content]
    settings.DHARA = {"REDACT": f"{__name__}.redact"}
    page = shown(client.get(page_of(row)))
    assert ("secret" in page, "3 of 10" in page, "values of steps and messages are hidden" in page) == (
        False,
        True,
        True,
    )


def test_many_steps_and_called_tasks_are_shown_in_parts(client, monkeypatch):
    monkeypatch.setattr(step_list, "MAX_STEPS", 2)
    row = a_task("COMPLETED")
    for number in range(4):
        a_step(row, f"s{number}", age=100 - number)
    a_step(row, "s4", "CALL", tasks=json.dumps([str(uuid4()) for _ in range(8)], separators=(",", ":")))

    def names(query):
        return [step.name[-8:-6] for step in client.get(page_of(row) + query).context["steps"]]

    assert names("") == names("?steps=x") == names("?steps=99") == ["s3", "s4"]
    assert (names("?steps=3"), names("?steps=0")) == (["s1", "s2"], ["s0"])
    page = client.get(page_of(row))
    assert (page.context["earlier_steps"], page.context["later_steps"]) == ("?steps=3#dhara-steps", "")
    assert (shown(page).count("(deleted)"), "and 3 more tasks" in shown(page)) == (5, True)


def test_the_page_of_a_running_task_reloads_when_a_step_advances(client):
    row, marks = a_task("RUNNING"), set()
    for change in (
        lambda: None,
        lambda: a_step(row, "rows", "EACH", "OPEN", value='{"done":1,"of":9}'),
        lambda: Step.objects.update(value='{"done":2,"of":9}'),
    ):
        change()
        marks |= {client.get(address).context["mark"] for address in (page_of(row), button("live", row))}
    assert len(marks) == 3


def test_sending_needs_its_own_permission(db):
    row = a_waiting_task()
    for permissions in (("view_task", "revive_task", "run_task_now"), ("send_message",)):
        client = a_client(*permissions)
        assert (client.get(button("send", row)).status_code, send(client, row).status_code) == (403, 403)
    assert "Send message" not in shown(a_client("view_task").get(page_of(row)))
    assert "Send message" in shown(a_client("view_task", "send_message").get(page_of(row)))
    assert Step.objects.get().state == "OPEN"


def test_each_result_of_sending_has_its_answer_and_only_changes_are_logged(client):
    row, dead, canceled = a_waiting_task(), a_task("DEAD"), a_task("CANCELED")
    a_step(row, "slow", "MESSAGE", "TIMED_OUT")
    assert "was sent" in messages(send(client, row, value='{"card": 4242}'))[0]
    assert "already has a message" in messages(send(client, row, value="2"))[0]
    assert "has timed out" in messages(send(client, row, "slow"))[0]
    assert "has ended" in messages(send(client, a_task("COMPLETED")))[0]
    for ended in (dead, canceled):
        assert "if you retry it" in messages(send(client, ended))[0]
        assert "Send message" in shown(client.get(page_of(ended)))
    assert "not in this project's TASKS" in messages(send(client, a_task(backend="gone")))[0]
    assert "does not exist" in messages(send(client, Task(id=uuid4())))[0]
    assert Step.objects.get(task_id=row.id, name="paid").value == '{"card":4242}'
    entries = set(LogEntry.objects.values_list("object_id", "change_message"))
    assert entries == {(str(each.id), "Sent the message “paid”.") for each in (row, dead, canceled)}


def test_a_bad_message_stays_in_the_form(client):
    row = a_waiting_task()
    values = ("yes", "NaN", "[" * 100_000, '"\\u0000"', json.dumps("x" * 2_000_000))
    for name, value in (("", "1"), ("a\tb", "1"), ("x" * 201, "1"), *(("paid", value) for value in values)):
        assert list(send(client, row, name, value).context["form"].errors) == ["value" if name == "paid" else "name"]
    assert (Step.objects.get().state, LogEntry.objects.count()) == ("OPEN", 0)


def test_run_now_says_that_a_waiting_task_goes_on_waiting(client):
    sleeping, later = a_waiting_task("pause", "SLEEP", DAY), a_task(run_at=ahead(300))
    data = {"action": "run_now", "confirmed": "yes", "_selected_action": [sleeping.id, later.id]}
    [message] = client.post(LIST, data, follow=True).context["messages"]
    assert message.message.startswith("1 task due now, 1 task was woken but will go on waiting (")
    assert (message.level_tag, "“Skip sleep”" in message.message) == ("warning", True)
    assert LogEntry.objects.get(object_id=sleeping.id).change_message == "Woken, without ending its wait."


def test_programs_get_one_outcome_from_run_now_whether_or_not_the_task_waits(db):
    sleeping = a_waiting_task("pause", "SLEEP", DAY)
    assert tasks.change("run_now", [sleeping.id], database="default").changed == {"hastened": [sleeping.id]}


def a_refunded_task(name="ship"):
    row = a_task("DEAD")
    a_step(row, "charge", age=70)
    a_step(row, name, state="FAILED", value='"OSError: <b>down\\n\\"now\\""', types='["failure",{"message":"private"}]')
    a_step(row, "refund", age=50)
    return row


def confirm(client, verb, row, name):
    """Press a step's button, and submit the confirmation page. Return that page's text, and the messages."""
    assert f'name="argument" value="{escape(name)}"' in client.get(page_of(row)).content.decode()
    page = client.post(button(verb, row), {"argument": name})
    assert f'name="argument" value="{escape(name)}"' in page.content.decode()
    return shown(page), messages(client.post(button(verb, row), {"argument": name, "confirmed": "yes"}, follow=True))


def test_a_sleep_is_skipped_after_a_confirmation(db):
    row, client = a_waiting_task(" <pause> ", "SLEEP", DAY), a_client("view_task", "run_task_now")
    page, answers = confirm(client, "skip_sleep", row, " <pause> ")
    assert ("Skip the sleep “ <pause> ”?" in page, answers) == (True, ["1 sleep skipped."])
    assert LogEntry.objects.get().change_message == "Skipped the sleep “ <pause> ”."
    again = client.post(button("skip_sleep", row), {"argument": " <pause> ", "confirmed": "yes"}, follow=True)
    assert (messages(again), "Skip sleep" in shown(again)) == (
        ["0 sleeps skipped, 1 task was not in this sleep."],
        False,
    )


def test_a_retry_from_a_failure_first_lists_the_steps_that_are_kept(db):
    name = "before\N{NO-BREAK SPACE}refund"
    row, client = a_refunded_task(name), a_client("view_task", "revive_task")
    page = shown(client.get(page_of(row)))
    assert ("Code before refund ✕ Failed" in page, "failure is stored" in page) == (True, True)
    page, answers = confirm(client, "retry_from", row, name)
    assert ("charge: Done before refund: will run again refund: Done" in page, answers) == (True, ["1 task retried."])
    assert LogEntry.objects.get().change_message == "Retried from the step “before refund”."
    assert (Task.objects.get().state, Step.objects.count()) == ("PENDING", 2)


def test_a_confirmation_does_not_count_once_the_task_has_run_again(client):
    """The task may have stored a step, such as a refund, that the confirmation page did not list."""
    row = a_refunded_task()
    page = client.post(button("retry_from", row), {"argument": "ship"})
    assert f'name="lease" value="{row.lease}"' in page.content.decode()
    form = {"argument": "ship", "confirmed": "yes", "lease": row.lease}
    Task.objects.update(lease=row.lease + 1)
    [answer] = messages(client.post(button("retry_from", row), form, follow=True))
    assert ("retried in the meantime" in answer, Task.objects.get().state, Step.objects.count()) == (True, "DEAD", 3)
    client.post(button("retry_from", row), form | {"lease": row.lease + 1})
    assert Task.objects.get().state == "PENDING"


@pytest.mark.parametrize("confirmation", [{}, {"confirmed": "yes"}])
def test_a_retry_from_a_step_that_has_not_failed_is_explained(client, confirmation):
    row = a_refunded_task()
    for name, message in (("refund", "Its stored failures: 'ship'."), ("a\0", "Expected the name of a step")):
        [answer] = messages(client.post(button("retry_from", row), {"argument": name, **confirmation}, follow=True))
        assert message in answer
    assert (Task.objects.get().state, LogEntry.objects.count()) == ("DEAD", 0)


def test_the_buttons_of_steps_need_their_permissions(db):
    client = a_client("view_task", "send_message", "cancel_task")
    for verb, row in (("retry_from", a_refunded_task("x")), ("skip_sleep", a_waiting_task("x", "SLEEP", DAY))):
        assert button(verb, row) not in client.get(page_of(row)).content.decode()
        assert client.post(button(verb, row), {"argument": "x", "confirmed": "yes"}).status_code == 403


def test_a_failure_is_shown_as_text_without_its_private_details(client, settings):
    row = a_refunded_task()
    a_step(row, "long", state="FAILED", value=json.dumps("OSError: " + "é" * 3000))
    page = client.get(page_of(row))
    assert 'OSError: <b>down "now"' in shown(page)
    assert not [text for text in (b"<b>", b"private") if text in page.content]
    settings.DHARA = {"REDACT": f"{__name__}.redact"}
    assert "OSError" not in shown(client.get(page_of(row)))


def test_rows_that_have_failed_are_not_shown_as_in_progress(client):
    row = a_task("RUNNING")
    a_step(row, "mail", "EACH", "OPEN", value='{"done":3,"of":10}')
    a_step(row, "mail", state="FAILED", age=50, value='"OSError"')
    page = shown(client.get(page_of(row)))
    assert ("Rows mail – Not finished" in page, "Rows mail ✕ Failed" in page, "Retry from" in page) == (
        True,
        True,
        False,
    )


def test_a_sleeping_task_says_until_when_and_counts_no_attempts(db):
    task, client = a_waiting_task("cooling-off", "SLEEP", DAY), a_client("view_task")
    until = f"{timezone.localtime(Step.objects.get().deadline):%Y-%m-%d %H:%M}"
    page, listed = shown(client.get(page_of(task))), shown(client.get(LIST))
    assert f"Waiting until {until}" in page
    assert re.search(f"Waiting .* until {until}", listed)
    assert "0/5" not in page + listed


def test_a_snooze_extends_a_sleep(frozen_clock):
    task, client = a_waiting_task("cooling-off", "SLEEP", DAY), a_client("view_task")
    run_at = timezone.now() + timedelta(days=3)
    type(task).objects.update(run_at=run_at)
    until = f"until {timezone.localtime(run_at):%Y-%m-%d %H:%M}"
    assert (until in shown(client.get(page_of(task))), until in shown(client.get(LIST))) == (True, True)
    assert "ends in 3 d" in shown(client.get(page_of(task)))


def test_steps_waits_and_called_tasks_are_bars_on_one_axis(db):
    task = a_task("COMPLETED")
    called = a_task("COMPLETED", started_at=ago(400), finished_at=ago(100))
    a_step(task, "charge", age=1000, ended_at=ago(750))
    a_step(task, "instant", age=750, ended_at=ago(750))
    a_step(task, "check", "CALL", age=500, ended_at=ago(0), tasks=f'["{called.id}"]')
    bars = re.findall(
        r'<rect class="(.*?)" x="(.*?)%" y="4" width="(.*?)%"', a_client("view_task").get(page_of(task)).text
    )
    rounded = [(look, round(float(left)), round(float(width))) for look, left, width in bars]
    assert rounded == [("", 0, 25), ("", 25, 1), ("dhara-idle", 50, 50), ("", 60, 30)]
