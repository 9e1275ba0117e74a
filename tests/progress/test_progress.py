"""The progress that a site's users see."""

import json
import re
import subprocess
import sys
from contextlib import suppress
from datetime import timedelta
from functools import partial
from html import unescape
from time import time
from uuid import uuid4

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db import connection, transaction
from django.template import Context, RequestContext, Template
from django.test import Client
from django.utils import translation

from django_dhara import batch, cancel, chain, progress_url, revive, send, task
from django_dhara.database import sql
from django_dhara.encoding.ids import new_id
from django_dhara.errors import TaskFailed
from django_dhara.flows import tally
from django_dhara.models import Task
from django_dhara.progress import links, reports, urls
from django_dhara.progress.tasks import close_batch
from django_dhara.testing import run_all, run_one
from tests.app.jobs import calls_parts, split
from tests.app.models import Note
from tests.app.steps import charge, echo, grow
from tests.support.flows import prune
from tests.support.rows import a_task

HTMX = {"HX-Request": "true"}
BACKENDS = {"real": "django_dhara.backend.DharaBackend", "memory": "django_dhara.testing.ManualBackend"}


@task(takes_context=True, backoff=3600)
def fails_halfway(context, text):
    context.progress({"done": 1, "of": 2, "message": "<b>resizing</b>\nsecret", "card": text})
    raise ValueError(text)


@task(takes_context=True)
def waits_for_payment(context):
    context.receive("paid")


@task(takes_context=True)
def calls_and_reports(context):
    context.progress({"done": 3, "of": 9})
    context.run("first", echo.bind())
    context.receive("paid")


@task(takes_context=True)
def assembles_and_waits(context):
    context.step("assemble", int)
    context.receive("approved")


@task(takes_context=True, max_attempts=1)
def charges(context, has_fallback):
    with suppress(*[TaskFailed] * has_fallback):
        context.run("charge", [charge.bind(), echo.bind()])
    context.step("confirm", int)


@pytest.fixture(params=["real", "memory", "large groups"])
def any_backend(request, db, settings, monkeypatch):
    if request.param == "memory":
        settings.TASKS = {"default": {"BACKEND": BACKENDS["memory"]}}
    if request.param == "large groups":
        monkeypatch.setattr(tally, "LARGE", 5)


def seen(url):
    answer = Client().get(url).json()
    return answer["status"], answer["done"], answer["total"], answer["failed"]


def tag(result, options="", context=None):
    context = context or Context()
    context["result"] = result
    return Template("{% load dhara_progress %}{% task_progress result " + options + " %}").render(context)


def poll_url(html):
    return unescape(re.search(r'(?:hx-get|data-poll-url)="([^"]+)"', html)[1])


def test_a_task_that_waits_for_a_retry_is_running_and_reveals_nothing(any_backend, client):
    result = fails_halfway.enqueue("secret")
    url = progress_url(result)
    assert seen(url) == ("waiting", None, None, 0)
    run_one(raise_errors=False)
    assert client.get(url).json() == {
        "status": "running",
        "finished": False,
        "label": "In progress",
        "percent": 50,
        "done": 1,
        "total": 2,
        "failed": 0,
        "message": "",
    }
    Task.objects.update(state="DEAD", finished_at="2026-01-01T00:00Z")
    for format_ in ("json", "fragment", "page"):
        assert not re.search("secret|resizing|fails_halfway|ValueError", client.get(url, {"format": format_}).text)


@pytest.mark.parametrize(
    ("state", "value", "status", "details"),
    [
        ("RUNNING", {"done": 4, "of": 10, "failed": 2}, "running", "4 of 10, 2 failed"),
        ("RUNNING", {"percent": 40, "failed": 2}, "running", "40%, 2 failed"),
        ("RUNNING", {"failed": 2}, "running", "2 failed"),
        ("COMPLETED", {"done": 9, "of": 10, "failed": 2}, "partial", "10 of 10, 2 failed"),
        *(("COMPLETED", {"done": 9, "of": 9, "failed": each}, "succeeded", "9 of 9") for each in (0, -1, True, [3])),
    ],
)
def test_a_single_task_shows_the_failures_that_it_reports(db, state, value, status, details):
    html = tag(a_task(state, progress=value).id)
    assert f'data-status="{status}"' in html
    assert f"<span>{details}</span>" in html


def test_the_message_is_shown_on_request_and_as_text(db):
    result = fails_halfway.enqueue("secret")
    run_one(raise_errors=False)
    html = tag(result, "show_message=True")
    assert "&lt;b&gt;resizing" in html
    assert not re.search("<b>|secret", html)


def test_a_durable_task_that_waits_is_running(any_backend):
    url = progress_url(waits_for_payment.enqueue())
    run_one()
    assert seen(url)[0] == "running"


def test_a_batch_counts_its_members(any_backend):
    url = progress_url(batch([echo.bind()] * 12, then=echo.bind()))
    assert seen(url) == ("waiting", 0, 12, 0)
    run_one()
    assert seen(url) == ("running", 1, 12, 0)
    run_all()
    assert seen(url) == ("succeeded", 12, 12, 0)


@pytest.mark.parametrize(("when", "status"), [("succeeded", "failed"), ("ended", "partial")])
def test_a_batch_with_a_dead_member_ends_after_the_other_members(any_backend, when, status):
    url = progress_url(batch([charge.bind(), *[echo.bind()] * 11], then=echo.bind(), when=when))
    run_one(raise_errors=False)
    assert seen(url) == ("running", 1, 12, 1)
    run_all()
    assert seen(url) == (status, 12, 12, 1)


def test_a_batch_whose_handler_is_not_needed_has_succeeded(any_backend):
    url = progress_url(batch([echo.bind()] * 2, then=echo.bind(), when="dead"))
    run_all()
    assert seen(url) == ("succeeded", 2, 2, 0)


def test_a_chain_fails_with_its_first_step(any_backend):
    url = progress_url(chain(charge.bind(), [echo.bind()] * 12, echo.bind()))
    run_all(raise_errors=False)
    assert seen(url) == ("failed", 1, 13, 1)


def test_a_task_is_running_until_its_subtasks_have_ended(any_backend):
    url = progress_url(grow.enqueue(1))
    run_one()
    assert seen(url) == ("running", 0, 1, 0)
    run_all()
    assert seen(url) == ("succeeded", 2, 2, 0)


def test_called_tasks_are_counted(any_backend):
    url = progress_url(calls_parts.enqueue(10))
    run_one(), run_one()
    assert seen(url) == ("running", 1, 10, 0)
    run_all()
    assert seen(url) == ("succeeded", 10, 10, 0)


def test_a_task_shows_its_own_numbers_again_after_its_calls(any_backend):
    url = progress_url(calls_and_reports.enqueue())
    run_one()
    assert seen(url) == ("running", 0, 1, 0)
    run_all()
    assert seen(url) == ("running", 3, 9, 0)


def test_a_completed_task_whose_subtasks_were_canceled_is_canceled(db, django_capture_on_commit_callbacks):
    url = progress_url(job := split.enqueue(4))
    run_one(), run_one()
    with django_capture_on_commit_callbacks(execute=True):
        cancel(job)
    assert seen(url) == ("canceled", 1, 4, 0)
    revive(job)
    assert seen(url) == ("running", 1, 4, 0)


@pytest.mark.parametrize("large", [5, 1000])
@pytest.mark.parametrize("shape", ["batch", "chain", "subtask", "admin action"])
def test_a_part_that_completes_after_the_closing_task_is_still_missing(db, monkeypatch, large, shape):
    monkeypatch.setattr(tally, "LARGE", large)
    calls = [grow.bind(1, "charge") if shape == "subtask" else charge.bind(), *[echo.bind()] * 11]
    job = batch(calls, then=(close_batch if shape == "admin action" else echo).bind(), when="ended")
    url = progress_url(echo.using(after=job).enqueue() if shape == "chain" else job)
    run_all(raise_errors=False)
    before = seen(url)
    Note.objects.create(), revive(Task.objects.get(state="DEAD")), run_all()
    assert (before[0], before[3], Task.objects.exclude(state="COMPLETED").count()) == ("partial", 1, 0)
    assert seen(url) == (("succeeded", 12, 12, 0) if shape == "admin action" else before)


def test_a_part_is_missing_from_a_step_that_has_run_before_it(db):
    job = batch([charge.bind()], then=assembles_and_waits.bind(), when="ended")
    run_all(raise_errors=False)
    Note.objects.create(), revive(Task.objects.get(state="DEAD")), run_all()
    send(job, "approved"), run_all()
    assert seen(progress_url(job)) == ("partial", 1, 1, 1)


@pytest.mark.parametrize("is_member", [False, True])
def test_a_called_task_that_completes_after_its_caller_has_gone_on_is_still_missing(db, is_member):
    job = charges.enqueue(has_fallback=True)
    url = progress_url(echo.using(after=job).enqueue() if is_member else job)
    run_all(raise_errors=False)
    before = seen(url)
    Note.objects.create(), revive(Task.objects.get(state="DEAD")), run_all()
    assert (before[0], before[3], seen(url)) == ("partial", 1, before)


def test_a_called_task_that_is_retried_with_its_dead_caller_is_not_missing(db):
    job = charges.enqueue(has_fallback=False)
    run_all(raise_errors=False)
    Note.objects.create(), job.flow.revive(), run_all()
    assert seen(progress_url(job)) == ("succeeded", 2, 2, 0)


def test_a_part_that_is_retried_before_the_closing_task_starts_is_not_missing(db):
    url = progress_url(batch([charge.using(priority=1).bind()], then=echo.bind(), when="ended"))
    run_one(raise_errors=False)
    Note.objects.create(), revive(Task.objects.get(state="DEAD")), run_all()
    assert seen(url) == ("succeeded", 1, 1, 0)


def test_the_status_follows_an_operator(db):
    charged = charge.enqueue()
    closing_task = echo.using(after=charged).enqueue()
    run_all(raise_errors=False)
    assert (seen(progress_url(charged))[0], seen(progress_url(closing_task))[0]) == ("failed", "failed")
    Note.objects.create()
    revive(charged)
    assert seen(progress_url(closing_task))[0] == "running"
    cancel(closing_task)
    assert seen(progress_url(closing_task))[0] == "canceled"


def test_pruned_members_count_as_done(db):
    url = progress_url(batch([echo.bind()] * 12, then=echo.bind()))
    run_one()
    assert prune() == 1
    assert seen(url)[1:] == (1, 12, 0)


def test_a_task_waits_exactly_as_long_as_its_transaction_is_open(transactional_db, other_session):
    with transaction.atomic():
        result = echo.enqueue()
        url = progress_url(result)
        token = links.read_grant(url.split("/")[-2])
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sql, "on", lambda alias: partial(sql.run, other_session))
            assert token.read_report().status == "waiting"
        transaction.set_rollback(True)
    assert seen(url)[0] == "unknown"


def test_a_missing_task_waits_only_while_its_id_is_new(frozen_clock, transactional_db):
    url = progress_url(new_id())
    assert [seen(each)[0] for each in (url, progress_url(uuid4()), progress_url("no id"))] == [
        "waiting",
        "unknown",
        "unknown",
    ]
    frozen_clock.advance(links.COMMIT_SECONDS + 1)
    assert seen(url)[0] == "unknown"


def test_a_flow_that_is_too_large_to_read_shows_no_numbers(db, monkeypatch):
    monkeypatch.setattr(tally, "MAX_READ", 4)
    url = progress_url(batch([echo.bind()] * 12, then=echo.bind()))
    run_one()
    assert seen(url)[1:] == (None, None, 0)
    run_all()
    assert seen(url)[0] == "succeeded"


def test_a_large_batch_is_not_counted_for_each_poll(transactional_db, monkeypatch, django_assert_num_queries):
    monkeypatch.setattr(reports, "LARGE", 5)
    monkeypatch.setattr(reports, "REUSE_FACTOR", 10**6)
    url = progress_url(batch([echo.bind()] * 6, then=echo.bind()))
    with django_assert_num_queries(0):
        assert seen(url) == ("waiting", 0, 6, 0)


def test_a_count_that_times_out_shows_no_numbers(db, monkeypatch):
    monkeypatch.setattr(tally, "TIMEOUT_SECONDS", 0.05)
    monkeypatch.setattr(tally, "_MEMBERS", "SELECT pg_sleep(60)")
    assert seen(progress_url(batch([echo.bind()], then=echo.bind()))) == ("running", None, None, 0)


def test_a_project_can_override_the_bar(db, client, settings, tmp_path):
    (tmp_path / "dhara").mkdir()
    (tmp_path / "dhara/progress_bar.html").write_text("ours: {{ progress.status }}")
    settings.TEMPLATES = [{**settings.TEMPLATES[0], "DIRS": [tmp_path]}]
    result = echo.enqueue()
    assert "ours: waiting" in tag(result)
    assert client.get(progress_url(result), headers=HTMX).text == "ours: waiting"


@pytest.mark.thorough
def test_progress_needs_neither_the_admin_nor_auth_nor_a_default_queue():
    code = f"""
import django, sys
from django.conf import settings
settings.configure(
    SECRET_KEY="x", ROOT_URLCONF="__main__", STATIC_URL="/static/", INSTALLED_APPS=["django_dhara"],
    ALLOWED_HOSTS=["testserver"],
    TEMPLATES=[{{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}}],
    TASKS={{"jobs": {{"BACKEND": "django_dhara.testing.InlineBackend", "QUEUES": ["mail"]}}}},
)
django.setup()
from django.test import Client
from django.urls import include, path
from django_dhara import progress_url
from django_dhara.progress.tasks import close_batch
urlpatterns = [path("p/", include("{urls.__name__}"))]
assert "Done" in Client().get(progress_url(close_batch.enqueue()), {{"format": "page"}}).text
assert "django_dhara.admin" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def test_a_bad_signature_is_refused_without_a_query(db, client, settings, monkeypatch, django_assert_num_queries):
    url = progress_url(echo.enqueue(), expires=timedelta(minutes=1))
    settings.SECRET_KEY, old_key = "new", settings.SECRET_KEY
    with django_assert_num_queries(0):
        assert client.get(url).status_code == 404
    settings.SECRET_KEY_FALLBACKS = [old_key]
    assert client.get(url).status_code == 200
    assert {client.get(bad).status_code for bad in (url.replace("/W", "/X"), "/progress/ä:%00/", "/progress/x/")} == {
        404
    }
    monkeypatch.setattr(links, "time", lambda: time() + 62)
    assert (client.get(url).status_code, seen(url)[0]) == (410, "expired")
    assert client.get(url, headers=HTMX).status_code == 286


def test_an_anonymous_poll_needs_no_login_or_transaction_and_is_not_cached(transactional_db, settings, monkeypatch):
    settings.MIDDLEWARE = [*settings.MIDDLEWARE, "django.contrib.auth.middleware.LoginRequiredMiddleware"]
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    url, read = progress_url(echo.enqueue()), reports._read
    in_transaction = []
    monkeypatch.setattr(
        reports, "_read", lambda *args: in_transaction.append(connection.in_atomic_block) or read(*args)
    )
    response = Client().get(url)
    assert (response.status_code, in_transaction, dict(response.cookies)) == (200, [False], {})
    assert "no-store" in response["Cache-Control"]
    assert Client().post(url).status_code == 405


def test_htmx_polls_until_the_end_and_updates_the_status_only_when_it_changes(db, client):
    html = tag(echo.enqueue(), "htmx=True success_url='/done/'")
    assert "<script" not in html
    assert "hx-swap-oob" not in client.get(poll_url(html), headers=HTMX).text
    run_all()
    response = client.get(poll_url(html), headers=HTMX)
    assert (response.status_code, response["HX-Redirect"]) == (286, "/done/")
    assert json.loads(response["HX-Trigger"])["dhara:finished"]["status"] == "succeeded"
    assert "hx-get" not in response.text
    assert re.search(r'id="([^"]+)" hx-swap-oob', response.text)[1] == re.search(r'id="([^"]+)" role', html)[1]


def test_without_javascript_a_page_reloads_until_it_redirects(db, client):
    html = tag(echo.enqueue(), "success_url='/done/'")
    url = re.search(r'<noscript>.*href="([^"]+)"', html)[1]
    assert 'http-equiv="refresh"' in client.get(url, headers={"Accept": "text/html,*/*;q=0.8"}).text
    run_all()
    assert client.get(url, {"format": "page"})["Location"] == "/done/"


def test_a_page_that_is_its_own_success_url_does_not_reload_forever(db, rf):
    result = a_task("COMPLETED").id
    assert 'data-success-url="/here/"' in tag(result, "success_url='/here/'", RequestContext(rf.get("/")))
    assert 'data-success-url=""' in tag(result, "success_url='/here/'", RequestContext(rf.get("/here/")))


def test_polls_use_the_language_of_the_page(db, client):
    with translation.override("de"):
        html = tag(a_task("RUNNING", progress={"done": 1000, "of": 2000}).id)
    assert "1.000 von 2.000" in client.get(poll_url(html)).text
    assert "1,000 of 2,000" in client.get(poll_url(html).replace("=de", "=../x")).text


@pytest.mark.parametrize(
    ("backend", "status"),
    [
        ("django_dhara.testing.InlineBackend", "succeeded"),
        (f"{links.task_backends.__module__}.backends.immediate.ImmediateBackend", "succeeded"),
        (f"{links.task_backends.__module__}.backends.dummy.DummyBackend", "waiting"),
    ],
)
def test_other_backends_need_no_database(settings, backend, status):
    settings.TASKS = {**settings.TASKS, "other": {"BACKEND": backend}}
    assert seen(progress_url(echo.using(backend="other").enqueue()))[0] == status


@pytest.mark.parametrize(
    ("result", "options", "words"),
    [
        ([], {}, "pass the result of batch"),
        ("", {}, "not an empty string"),
        (uuid4(), {"expires": 0}, "expires must be"),
        (uuid4(), {"expires": "soon"}, "expires must be"),
        (uuid4(), {"success_url": " JavaScript:alert(1)"}, "success_url must be"),
    ],
)
def test_bad_arguments_are_explained(result, options, words):
    with pytest.raises((TypeError, ValueError), match=words):
        progress_url(result, **options)


def test_a_task_is_read_from_the_database_of_its_backend(
    transactional_db, database, settings, django_assert_num_queries
):
    database("queue")
    settings.TASKS = {**settings.TASKS, "other": {"BACKEND": BACKENDS["real"], "OPTIONS": {"DATABASE": "queue"}}}
    result = echo.using(backend="other").enqueue()
    with django_assert_num_queries(0):
        url = progress_url(result.id, backend="other")
        assert seen(url)[0] == "waiting"
    settings.TASKS = {"default": settings.TASKS["default"]}
    assert seen(url)[0] == "unknown"


def test_a_missing_url_pattern_is_explained(db, settings):
    settings.ROOT_URLCONF = urls.__name__
    with pytest.raises(ImproperlyConfigured, match=r"django_dhara\.progress\.urls"):
        progress_url(uuid4())
