"""The logs of runs on a task's page and in the API."""

import pytest
from django.core.checks import run_checks

from django_dhara.models import RunLog
from tests.support.admin import a_client, act, button, page_of, shown
from tests.support.api import Api, a_secret, problem
from tests.support.logs import a_log
from tests.support.rows import a_task, ago, an_attempt

pytestmark = pytest.mark.django_db

REDACT = {"REDACT": f"{__name__}.redact"}


def redact(function, payload):
    return payload


def mask(function, message):
    return message.replace("4242", f"[{function}]")


def fail(function, message):
    raise ValueError(message)


def forget_to_return(function, message):
    pass


@pytest.fixture
def client():
    return a_client("view_task", "view_log")


@pytest.fixture
def api():
    return Api(a_secret("logs"))


def test_the_page_shows_the_newest_log_and_links_to_the_others(client):
    task = a_task("RUNNING", lease=3)
    an_attempt(task, ended="LOST")
    a_log(task, "first run", is_complete=False)
    a_log(task, "second run", lease=2)
    a_log(task, "third run", lease=3, is_complete=False)
    page = shown(client.get(page_of(task)))
    assert all(text in page for text in ("3 ▸ Running", "2 ○ Snoozed", "1 ✕ Lost", "INFO shop.tasks third run"))
    assert "first run" not in page
    assert "may be missing" not in page
    assert "third run" in shown(client.get(page_of(task), {"log": "9" * 5000}))
    fragment = client.get(button("log", task), {"log": 1})
    assert "first run Copy log The last lines may be missing" in shown(fragment)
    assert f'data-dhara-refresh="{button("log", task)}?log=1"' in fragment.text


def test_the_section_refreshes_until_shortly_after_the_task_has_ended(client):
    tasks = a_task(), a_task("DEAD"), a_task("DEAD", finished_at=ago(60))
    assert ["data-dhara-refresh" in client.get(button("log", task)).text for task in tasks] == [True, True, False]


def test_lines_are_escaped_and_a_gap_is_counted(client, api):
    task = a_task("DEAD")
    a_log(task, lines=[[1, 0, "<i>", "a\nb", "<script>\x1b[31m\u202e"], [9, 0, "", "", "<hr>"]], total=9)
    page = client.get(page_of(task)).text
    assert "<b>&lt;i&gt; </b><small>a\\nb </small><samp>&lt;script&gt;\\x1b[31m\\u202e\n" in page
    assert all(text in page for text in ("7 lines were left out.", "&lt;hr&gt;"))
    [log] = api.get(f"/tasks/{task.id}/logs").json()["logs"]
    assert (log["left_out"], log["lines"][0]["message"]) == (7, "<script>\\x1b[31m\\u202e")


def test_logs_need_their_own_permission():
    task = a_task("DEAD")
    a_log(task, "card 4242")
    client = a_client("view_task", "change_task", "view_stacks")
    assert "card 4242" not in client.get(page_of(task)).text
    statuses = [each.get(button("log", task)).status_code for each in (client, a_client("view_log"))]
    assert statuses == [403, 403]


@pytest.mark.parametrize(
    ("setting", "hidden", "text"),
    [
        (REDACT, "no_redactor", "a developer must set"),
        ({"REDACT_LOG": f"{__name__}.mask"}, "no_redactor", "a developer must set"),
        ({**REDACT, "REDACT_LOGS": f"{__name__}.mask"}, None, "card [tests.app.tasks.add]"),
        ({"REDACT_LOGS": f"{__name__}.mask"}, None, "card [tests.app.tasks.add]"),
        ({"REDACT_LOGS": f"{__name__}.fail"}, "redactor_failed", "invalid or has failed"),
        ({"REDACT_LOGS": f"{__name__}.forget_to_return"}, "redactor_failed", "invalid or has failed"),
        ({"REDACT_LOGS": f"{__name__}.missing"}, "redactor_failed", "invalid or has failed"),
        ({"REDACT_LOGS": mask}, "redactor_failed", "invalid or has failed"),
    ],
)
def test_a_log_is_redacted_or_hidden(client, api, settings, caplog, setting, hidden, text):
    task = a_task("DEAD")
    a_log(task, "card 4242")
    settings.DHARA = setting
    page, response = client.get(page_of(task)), api.get(f"/tasks/{task.id}/logs")
    assert (text in shown(page), response.json()["logs"][0]["hidden"]) == (True, hidden)
    assert "card 4242" not in page.text + response.text + caplog.text


def test_a_redactor_that_cannot_be_imported_fails_the_system_check(settings):
    settings.DHARA = {"REDACT_LOGS": "shop.missing"}
    assert any(message.id == "dhara.E012" and "REDACT_LOGS" in message.msg for message in run_checks())


def test_the_api_returns_the_lines_after_a_number(api):
    task = a_task("RUNNING", lease=2)
    a_log(task, "earlier")
    a_log(task, "one", "two", lease=2, is_complete=False)
    assert [log["run"] for log in api.get(f"/tasks/{task.id}/logs").json()["logs"]] == [1, 2]
    [log] = api.get(f"/tasks/{task.id}/logs?run=2&after=1").json()["logs"]
    assert (log["is_complete"], log["total"], log["left_out"]) == (False, 2, 0)
    assert [(line["number"], line["level"], line["message"]) for line in log["lines"]] == [(2, "INFO", "two")]
    problem(api.get(f"/tasks/{task.id}/logs?after=1"), 400, "after")


def test_deleting_a_task_in_the_admin_deletes_its_logs():
    task = a_task("DEAD")
    a_log(task, "gone")
    act(a_client(superuser=True), "delete_finished", [task])
    assert not RunLog.objects.exists()
