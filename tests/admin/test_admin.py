"""The admin: what an operator sees, what they may do, and that it stays cheap whatever is in the table."""

import re
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from html import unescape
from urllib.parse import parse_qs, urlsplit
from uuid import UUID, uuid4

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import User
from django.db import connection, connections
from django.db.models.functions import Now
from django.test import Client
from django.urls import reverse

from django_dhara.access import tokens
from django_dhara.admin import databases, text
from django_dhara.admin.task_list import operations
from django_dhara.admin.worker_pages.worker_data import MAX_TASKS_ON_PAGE
from django_dhara.humanize import format_duration
from django_dhara.models import BulkChange, Queue, Task, Worker
from django_dhara.states import State
from tests.support.admin import (
    ALL,
    LIST,
    a_client,
    a_worker,
    act,
    button,
    is_not_pressed,
    messages,
    page_of,
    queries,
    second_database,  # noqa: F401
    shown,
)
from tests.support.rows import WORKER, a_task, ago, ahead, an_attempt, everything, fresh

VERBS = {"cancel": "cancel_task", "retry": "revive_task", "run_now": "run_task_now"}


@pytest.fixture
def client(db):
    return a_client(*ALL)


# The page of one task


@pytest.mark.versions
def test_the_page_shows_payload_result_attempts_and_timeline(frozen_clock, client):
    a_worker()
    task = a_task(
        State.COMPLETED,
        payload={"args": [17], "kwargs": {"name": "x"}},
        result={"sum": 19},
        failures=1,
        worker_id=WORKER,
        enqueued_at=ago(100),
        started_at=ago(90),
        attempted_at=ago(5),
    )
    an_attempt(task, started_at=ago(90), ended_at=ago(80), message="no route\nto host", traceback="Traceback: line 7")
    seen = shown(client.get(page_of(task)))
    for part in ('"args": [17]', '"name": "x"', '{"sum": 19}', "no route to host", "Traceback: line 7", "2/5"):
        assert part in seen
    steps = [
        "Enqueued 2026-10-14 14:20:50 UTC 1 min 40 s ago",
        "Attempt 1: failed after 10 s",
        "Attempt 2 started 2026-10-14 14:22:25 UTC 5 s ago w1 box7:4711",
        "Completed 2026-10-14 14:22:30 UTC now",
    ]
    places = [seen.index(step, seen.index("Timeline")) for step in steps]
    assert places == sorted(places)


@pytest.mark.versions
@pytest.mark.parametrize(
    ("state", "columns", "sentence"),
    [
        (State.PENDING, {}, "Ready: waiting for a worker on queue default."),
        (State.PENDING, {"run_at": ahead(350)}, "Scheduled: runs in 5 min"),
        (State.PENDING, {"run_at": ahead(40), "failures": 1}, "Retrying: attempt 2 of 5 is due in 40 s"),
        (State.PENDING, {"failures": 1}, "Ready for attempt 2 of 5: waiting for a worker on queue default"),
        (State.PENDING, {"run_at": ahead(40), "snoozed": 1}, "Scheduled: was snoozed, and runs again in 40 s"),
        (State.RUNNING, {"attempted_at": ago(180)}, "Running on w1 box7:4711 for 3 min, attempt 1 of 5."),
        (State.RUNNING, {"lease_until": ahead(110)}, "lease expires in 1 min"),
        (State.RUNNING, {"lease_until": ago(20)}, "lease expired 20 s ago"),
        (State.RUNNING, {"cancel_requested_at": ago(5)}, "Asked to stop 5 s ago"),
        (State.DEAD, {"failures": 5, "error_class": "a.B"}, "Dead for 0 s: 5 of 5 attempts were used."),
        (State.COMPLETED, {"attempted_at": ago(30)}, "Completed now, after 30 s"),
        (State.CANCELED, {}, "Canceled now"),
    ],
)
def test_the_page_says_in_words_what_the_task_waits_for(frozen_clock, client, state, columns, sentence):
    a_worker()
    assert sentence in shown(client.get(page_of(a_task(state, **columns))))


def test_the_page_explains_why_a_ready_task_is_not_claimed(client):
    task = a_task()
    assert "No live worker serves this queue" in shown(client.get(page_of(task)))
    assert 'class="dhara-alert dhara-dead"' in client.get(page_of(task)).content.decode()
    worker = a_worker(queues=["email"])
    assert "No live worker" in shown(client.get(page_of(task)))
    Worker.objects.filter(pk=worker.pk).update(queues=[], heartbeat_at=ago(31))
    assert "No live worker" in shown(client.get(page_of(task)))
    Worker.objects.filter(pk=worker.pk).update(heartbeat_at=Now())
    assert "No live worker" not in shown(client.get(page_of(task)))
    Queue.objects.create(backend="default", name="default", paused_at=ago(3600))
    assert "queue has been paused for 1 h." in shown(client.get(page_of(task)))


def test_parent_and_children_are_linked(client):
    parent = a_task(State.COMPLETED, function="shop.parent", started_at=ago(5))
    child = a_task(function="shop.child", parent_id=parent.pk, id=UUID(int=(1 << 127) + 1))
    orphan = a_task(parent_id=UUID(int=5))
    assert page_of(child) in client.get(page_of(parent)).content.decode()
    assert page_of(parent) in client.get(page_of(child)).content.decode()
    assert f"{UUID(int=5)} (deleted)" in shown(client.get(page_of(orphan)))


@pytest.mark.versions
def test_a_payload_of_5_mb_is_cut_and_the_pages_stay_below_1_mb(client):
    for _ in range(3):
        task = a_task(payload={"args": ["<&\"'" * 1_250_000], "kwargs": {}})
    an_attempt(task, traceback="<" * 900_000 + "THE END", message="m" * 900_000)
    response = client.get(page_of(task))
    assert len(response.content) < 1_000_000
    assert "Only the beginning is shown" in shown(response)
    assert "THE END" in shown(response)
    assert len(client.get(LIST).content) < 1_000_000


def test_a_hundred_attempts_are_counted_and_the_last_twenty_shown(client):
    task = a_task(State.DEAD, max_attempts=100, failures=100)
    for number in range(1, 101):
        an_attempt(task, number=number, traceback="t" * 1000)
    seen = shown(client.get(page_of(task)))
    assert "Attempt 100 Failed" in seen
    assert "Attempt 80 Failed" not in seen
    assert "80 earlier attempts are not shown" in seen


@pytest.mark.versions
@pytest.mark.parametrize(
    ("payload", "part"),
    [
        ("'\"just a string\"'", '"just a string"'),
        ("'[1, [2]]'", "[2]"),
        ("'null'", "null"),
        ("""'{"args": 5, "kwargs": []}'""", '"args": 5'),
        ("('[' || repeat('9', 6000) || ']')", "9999"),
        ("(repeat('[', 3000) || repeat(']', 3000))", "[ [ ["),
    ],
)
def test_a_payload_of_another_shape_is_shown_as_it_is(client, payload, part):
    task = a_task()
    with connection.cursor() as cursor:
        cursor.execute(f"UPDATE dhara_task SET payload = ({payload})::jsonb")
    assert part in shown(client.get(page_of(task)))
    assert client.get(LIST).status_code == 200


@pytest.mark.versions
def test_a_function_a_queue_or_a_backend_that_is_unknown_here_is_shown_and_never_imported(client, settings):
    settings.TASKS = {"default": {**settings.TASKS["default"], "QUEUES": ["other"]}}
    task = a_task(State.DEAD, function="tests.app.explosive.run", queue="gone", backend="removed")
    assert "tests.app.explosive.run" in shown(client.get(LIST))
    assert "The backend removed is not in this project's TASKS setting" in shown(client.get(page_of(task)))
    act(client, "retry", [task])
    client.post(button("cancel", task))
    assert fresh(task).state == State.CANCELED
    assert "tests.app.explosive" not in sys.modules


@pytest.mark.versions
def test_control_characters_and_markup_in_names_are_written_out(client):
    nasty = "shop.<script>alert(1)</script>\n\x1b[31mfake\u202etxt"
    task = a_task(State.DEAD, function=nasty, queue="q\x1b\n", error_class="E\x1b\n", worker_id=WORKER)
    an_attempt(task, error_class=nasty, message="m\x1b[2J\u202e", traceback="line 1\n\x1b[31mline 2", ended="ODD\x1b")
    a_worker(name=nasty, host=nasty, version=nasty, queues=[nasty])
    act(client, "retry", [task])
    history = reverse("admin:dhara_task_history", args=[task.pk])
    pages = [LIST, page_of(task), history, "/admin/dhara/worker/", f"/admin/dhara/worker/{WORKER}/change/", "/admin/"]
    for address in pages:
        body = client.get(address).content.decode()
        assert "\x1b" not in body, (address, body[body.index("\x1b") - 100 :][:200])
        assert "\u202e" not in body
        assert "<script>alert" not in body
    assert "shop.<script>alert(1)</script>\\n\\x1b[31mfake\\u202etxt" in unescape(shown(client.get(LIST)))
    assert LogEntry.objects.get().object_repr.startswith("shop.<script>alert(1)</script>\\n\\x1b")


def test_an_unknown_or_malformed_id_redirects_to_the_list(client):
    for address in (f"{LIST}{uuid4()}/change/", f"{LIST}x%00y/change/"):
        response = client.get(address, follow=True)
        assert response.redirect_chain == [(LIST, 302)]
        assert "does not exist" in messages(response)[0]


# Nobody edits


@pytest.mark.versions
@pytest.mark.parametrize("superuser", [False, True])
def test_a_post_to_the_page_changes_nothing(db, superuser):
    client = a_client(*ALL, "change_task", "delete_task", "add_task", superuser=superuser)
    task = a_task(State.RUNNING)
    before = everything()
    posts = [
        page_of(task),
        f"{LIST}add/",
        f"{LIST}{task.pk}/delete/",
        LIST,
        f"/admin/dhara/worker/{a_worker().pk}/change/",
    ]
    for address in posts:
        response = client.post(address, {"state": "PENDING", "lease": "0", "_save": "Save", "post": "yes"})
        assert response.status_code == (403 if address != LIST else 302)
    assert everything() == before


def test_nobody_sees_a_form_an_add_or_a_delete_button(client):
    task = a_task()
    for address in (LIST, page_of(task)):
        body = client.get(address).content.decode()
        assert "addlink" not in body
        assert "deletelink" not in body
        assert 'name="_save"' not in body


# Permissions


@pytest.mark.versions
@pytest.mark.parametrize("verb", VERBS)
def test_each_action_takes_a_permission_of_its_own(db, verb):
    others = set(ALL) - {VERBS[verb]}
    without, with_ = a_client(*others), a_client("view_task", VERBS[verb])
    task = a_task(State.DEAD) if verb == "retry" else a_task(run_at=ahead(60))
    before = everything()
    assert act(without, verb, [task]).status_code == 403
    assert without.post(button(verb, task)).status_code == 403
    assert f'value="{verb}"' not in without.get(LIST).content.decode()
    assert button(verb, task) not in without.get(page_of(task)).content.decode()
    assert everything() == before
    assert f'value="{verb}"' in with_.get(LIST).content.decode()
    assert button(verb, task) in with_.get(page_of(task)).content.decode()
    assert with_.post(button(verb, task)).status_code == 302
    assert everything() != before


def test_actions_require_the_view_permission(db):
    client = a_client("cancel_task", "revive_task", "run_task_now")
    task = a_task()
    assert client.get(LIST).status_code == 403
    assert client.get(page_of(task)).status_code == 403
    assert client.post(button("cancel", task)).status_code == 403
    assert act(client, "cancel", [task]).status_code == 403
    assert fresh(task).state == State.PENDING


def test_anonymous_users_are_redirected_to_the_login(db):
    assert Client().get(LIST).url.startswith("/admin/login/")
    assert Client().post(button("cancel", a_task())).url.startswith("/admin/login/")


def test_logging_in_after_a_button_press_returns_to_the_task_page(client):
    task, user = a_task(), client.user
    client.logout()
    login = client.post(button("cancel", task))
    client.force_login(user)
    page = client.get(parse_qs(urlsplit(login.url).query)["next"][0], follow=True)
    assert messages(page) == ["Nothing was changed. If you were just asked to log in, click the button again."]
    assert button("cancel", task) in page.content.decode()
    task.refresh_from_db()
    assert task.state == State.PENDING


def test_a_button_takes_a_post_with_a_csrf_token(client):
    task = a_task()
    assert is_not_pressed(client, button("cancel", task), reverse("admin:dhara_task_change", args=[task.pk]))
    strict = Client(enforce_csrf_checks=True)
    strict.force_login(client.user)
    assert strict.post(button("cancel", task)).status_code == 403
    assert fresh(task).state == State.PENDING


# Actions


@pytest.mark.versions
def test_each_changed_task_gets_a_log_entry_with_who_and_what(frozen_clock, client):
    dead, done = a_task(State.DEAD), a_task(State.COMPLETED)
    act(client, "retry", [dead, done])
    entry = LogEntry.objects.get()
    assert (entry.user, entry.object_id, entry.change_message) == (client.user, str(dead.pk), "Retried.")
    assert f"Retried. 2026-10-14 14:22:30 UTC now by {client.user.username}" in shown(client.get(page_of(dead)))
    assert "Retried." in shown(client.get(reverse("admin:dhara_task_history", args=[dead.pk])))


@pytest.mark.versions
def test_the_key_of_a_user_may_be_of_any_type(db, monkeypatch):
    client, logged = a_client(superuser=True), []
    dead, running = a_task(State.DEAD, error_class="x.E", error_fingerprint="f00"), a_task(State.RUNNING)
    token, _ = tokens.create("ci", ["read"])
    monkeypatch.setattr(User, "pk", property(lambda user: f"user-{user.id}"))
    monkeypatch.setattr(LogEntry, "save", lambda entry: logged.append(entry.user_id))
    delete = {"action": "delete_finished", "select_across": "1", "confirmed": "yes"}
    assert client.post(f"{LIST}?function={dead.function}", delete).status_code == 302
    assert client.post(f"{LIST}{running.id}/stack/").status_code == 302
    revoke = {"action": "revoke", "_selected_action": token.id, "confirmed": "yes"}
    assert client.post("/admin/dhara/token/", revoke).status_code == 302
    assert logged == [f"user-{client.user.id}"] * 3
    assert BulkChange.objects.get().user_id == f"user-{client.user.id}"


def test_a_button_for_a_deleted_object_redirects_to_the_list_with_a_message(db):
    client, gone = a_client(superuser=True), uuid4()
    for verb in ("retry", "stack", "snooze"):
        response = client.post(f"{LIST}{gone}/{verb}/", follow=True)
        assert (response.redirect_chain, messages(response)) == (
            [(LIST, 302)],
            [f"Task {gone} does not exist. It may have been deleted."],
        )
    for verb in ("drain", "stacks"):
        response = client.post(f"/admin/dhara/worker/{gone}/{verb}/", follow=True)
        assert response.redirect_chain == [("/admin/dhara/worker/", 302)]
        assert messages(response)[0].startswith(f"Worker {gone} does not exist")


def test_a_bulk_action_asks_first_and_changes_nothing_before_the_answer(client):
    tasks = [a_task(), a_task(State.DEAD)]
    data = {"action": "cancel", "index": "0", "_selected_action": [str(task.pk) for task in tasks]}
    response = client.post(LIST + "?queue=default", data)
    seen = shown(response)
    assert "Cancel 2 tasks?" in seen
    assert "○ Ready 1 ✕ Dead 1" in seen
    assert '<form method="post" class="dhara-confirmation' in response.text  # it keeps the list's query string
    assert fresh(tasks[0]).state == State.PENDING


@pytest.mark.versions
def test_the_summary_tells_what_happened_to_each(transactional_db, other_session):
    client = a_client(*ALL)
    pending = [a_task() for _ in range(3)]
    running, busy = a_task(State.RUNNING), a_task()
    finished = [a_task(State.COMPLETED), a_task(State.DEAD)]
    gone = [Task(pk=uuid4()), Task(pk=uuid4())]
    with other_session.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute("SELECT 1 FROM dhara_task WHERE id = %s FOR UPDATE", [busy.pk])
        response = act(client, "cancel", [*pending, running, busy, *finished, *gone])
        cursor.execute("ROLLBACK")
    [summary] = messages(response)
    assert summary == (
        "3 tasks canceled, 1 running task asked to stop, 2 had already finished, "
        "1 is locked by another operation (try again), "
        "2 no longer exist."
    )
    assert fresh(busy).state == State.PENDING
    assert LogEntry.objects.count() == 4


@pytest.mark.parametrize(
    ("verb", "counts", "expected"),
    [
        ("cancel", {"canceled": 12, "refused": 3}, "12 tasks canceled, 3 had already finished."),
        ("cancel", {"requested": 1}, "1 running task asked to stop."),
        ("cancel", {"missing": 1}, "0 tasks canceled, 1 no longer exists."),
        ("retry", {"revived": 2, "refused": 1}, "2 tasks retried, 1 was neither dead nor canceled."),
        ("retry", {"refused": 2}, "0 tasks retried, 2 were neither dead nor canceled."),
        ("retry", {"busy": 2}, "0 tasks retried, 2 are locked by another operation (try again)."),
        ("retry", {"revived": 50_012}, "50,012 tasks retried."),
        ("run_now", {"hastened": 1, "refused": 2}, "1 task due now, 2 were not scheduled for later."),
        ("snooze", {"snoozed": 3}, "3 tasks snoozed."),
        ("change_queue", {"moved": 1}, "1 task moved."),
        ("delete_finished", {"deleted": 2, "refused": 1},
         "2 tasks deleted, 1 had not finished or is still needed by other tasks."),
    ],
)  # fmt: skip
def test_the_summary_reports_each_outcome(verb, counts, expected):
    assert operations.format_summary(operations.VERBS[verb], counts) == expected


@pytest.mark.versions
def test_a_retry_that_is_posted_twice_changes_the_task_once(client):
    task = a_task(State.DEAD, failures=5)
    assert messages(act(client, "retry", [task])) == ["1 task retried."]
    assert messages(act(client, "retry", [task])) == ["0 tasks retried, 1 was neither dead nor canceled."]
    second = client.post(button("retry", task), follow=True)
    assert messages(second) == ["0 tasks retried, 1 was neither dead nor canceled."]
    assert LogEntry.objects.count() == 1


def test_concurrent_retries_of_a_task_retry_it_once(transactional_db):
    clients = [a_client(*ALL) for _ in range(4)]
    task = a_task(State.DEAD)

    def press(client):
        try:
            return client.post(button("retry", task)).status_code
        finally:
            connections.close_all()

    with ThreadPoolExecutor(4) as pool:
        assert [*pool.map(press, clients)] == [302] * 4
    assert fresh(task).state == State.PENDING
    assert LogEntry.objects.count() == 1


def test_a_retry_keeps_the_history_and_resets_the_attempts(client):
    task = a_task(State.DEAD, failures=5, error_class="tests.Boom")
    an_attempt(task, number=5, message="the old error", ended_at=ago(60), started_at=ago(61))
    client.post(button("retry", task))
    seen = shown(client.get(page_of(task)))
    assert "the old error" in seen
    assert "0/5" in seen
    assert f"by {client.user.username}" in seen


@pytest.mark.parametrize("state", [State.RUNNING, State.COMPLETED, State.PENDING])
def test_a_task_that_is_neither_dead_nor_canceled_is_not_retried(client, state):
    task = a_task(state)
    before = everything()
    assert messages(act(client, "retry", [task])) == ["0 tasks retried, 1 was neither dead nor canceled."]
    assert everything() == before


def test_run_now_makes_a_scheduled_task_due(client):
    task = a_task(run_at=ahead(3600))
    assert messages(act(client, "run_now", [task])) == ["1 task due now."]
    assert "Ready: waiting" in shown(client.get(page_of(task)))


def test_500_rows_of_mixed_states_are_changed_and_counted_by_reason(client):
    states = [State.DEAD, State.PENDING, State.RUNNING, State.COMPLETED, State.CANCELED]
    tasks = [a_task(states[number % 5]) for number in range(500)]
    assert messages(act(client, "retry", tasks)) == ["200 tasks retried, 300 were neither dead nor canceled."]
    assert Task.objects.filter(state=State.PENDING).count() == 300
    assert LogEntry.objects.count() == 200


@pytest.mark.parametrize("ids", [["x"], ["1", "' OR 1=1"]])
def test_selecting_an_invalid_id_is_a_bad_request(client, ids):
    assert client.post(LIST, {"action": "cancel", "_selected_action": ids, "confirmed": "1"}).status_code == 400


@pytest.mark.parametrize(("model", "verb"), [("worker", "drain"), ("token", "revoke")])
@pytest.mark.parametrize("id_", ["", "x", "a\x00b", "-", "1" * 5000, "\u202e"])
def test_selecting_an_invalid_worker_or_token_id_is_a_bad_request(db, model, verb, id_):
    posted = {"action": verb, "_selected_action": [id_], "confirmed": "1"}
    assert a_client(superuser=True).post(f"/admin/dhara/{model}/", posted).status_code == 400


def test_a_button_is_shown_only_where_it_would_change_something(db):
    client = a_client(superuser=True)
    moves = ["snooze", "change_priority", "change_queue"]
    useful = {
        a_task(): ["cancel", *moves],
        a_task(run_at=ahead(60)): ["run_now", "cancel", *moves],
        a_task(State.RUNNING): ["cancel"],
        a_task(State.RUNNING, cancel_requested_at=Now()): [],
        a_task(State.COMPLETED): ["delete_finished"],
        a_task(State.DEAD): ["retry", "copy", "delete_finished"],
        a_task(State.CANCELED): ["retry", "copy", "delete_finished"],
    }
    for task, verbs in useful.items():
        assert (
            re.findall(rf'method="post" action="{LIST}{task.id}/(?!stack)(\w+)/"', client.get(page_of(task)).text)
            == verbs
        )


# Workers


@pytest.mark.versions
def test_the_worker_list_shows_status_and_running_tasks(frozen_clock, client):
    worker = a_worker(queues=["email", "default"], started_at=ago(7200), heartbeat_at=ago(4))
    task = a_task(State.RUNNING, attempted_at=ago(9), function="shop.tasks.send")
    response = client.get("/admin/dhara/worker/")
    line = "w1 box7:4711 2.1.0, up 2 h ✓ Alive last seen 4 s ago email, default 1/10 send(1) 9 s ago 0 runs –"
    assert line in shown(response)
    assert page_of(task) in response.content.decode()
    assert "send(1)" in shown(client.get(f"/admin/dhara/worker/{worker.pk}/change/"))


@pytest.mark.parametrize(
    ("columns", "expected"),
    [
        ({}, "Alive"),
        ({"heartbeat_at": ago(31)}, "Late"),
        ({"draining_at": ago(1)}, "Draining"),
        ({"version": "1.2.0"}, "Draining"),
        ({"stopped_at": ago(60)}, "Stopped"),
    ],
)
def test_a_worker_is_alive_late_draining_or_stopped(frozen_clock, client, columns, expected):
    a_worker(**columns)
    body = shown(client.get("/admin/dhara/worker/?status=all"))
    assert re.search(rf"w1 box7:4711 [\d.]+, [\w ]+ \W {expected}", body)


def test_a_busy_worker_lists_five_tasks_and_links_to_the_rest(client):
    a_worker()
    for _ in range(8):
        a_task(State.RUNNING)
    with queries() as made:
        body = client.get("/admin/dhara/worker/").content.decode()
    content = body[body.index('id="content"') :]
    assert content.partition("<tbody>")[2].count("/admin/dhara/task/") == 6
    address = f"/admin/dhara/task/?state=RUNNING&worker={WORKER}"
    assert address in unescape(body)
    assert len(client.get(address).context["cl"].result_list) == 8
    assert len(made) <= 22


# Databases


def far_task(alias, state, **columns):
    values = {"backend": "far", "function": "far.away", "queue": "q", "state": state, "payload": {}}
    values |= {"finished_at": Now()} if state in (State.DEAD, State.COMPLETED) else {}
    return Task.objects.using(alias).create(**values, **columns)


def test_each_database_that_holds_a_queue_has_a_list_and_its_tasks_their_pages(second_database):
    client = a_client(*ALL)
    near, far = a_task(function="near.by"), far_task(second_database, State.DEAD)
    assert databases.database_aliases() == ["default", "queue"]
    assert [row.pk for row in client.get(LIST).context["cl"].result_list] == [near.pk]
    response = client.get(LIST, {"database": "queue", "state": "DEAD"})
    assert [row.pk for row in response.context["cl"].result_list] == [far.pk]
    assert "default queue All" in shown(response)
    assert "far.away" in shown(client.get(page_of(far)))
    assert messages(act(client, "retry", [far], address=LIST + "?database=queue")) == ["1 task retried."]
    assert messages(client.post(button("cancel", far), follow=True)) == ["1 task canceled."]
    assert Task.objects.using(second_database).get().state == State.CANCELED
    assert LogEntry.objects.using("default").count() == 2


def test_links_to_tasks_stay_in_their_database(second_database):
    client = a_client(superuser=True)
    waiting, dead = far_task(second_database, State.PENDING), far_task(second_database, State.DEAD)
    Worker.objects.using(second_database).create(
        id=WORKER, backend="far", name="w", host="h", pid=1, version="1", concurrency=1, lease_seconds=30.0
    )
    for _ in range(MAX_TASKS_ON_PAGE + 1):
        running = {
            "lease": 1,
            "lease_until": ahead(60),
            "worker_id": WORKER,
            "attempted_at": Now(),
            "started_at": Now(),
        }
        far_task(second_database, State.RUNNING, **running)
    pages = [
        page_of(waiting),
        page_of(dead),
        "/admin/dhara/queue/far_3Aq/change/",
        f"/admin/dhara/worker/{WORKER}/change/",
    ]
    for page in (*pages, "/admin/dhara/queue/?database=queue", "/admin/dhara/worker/?database=queue"):
        found = re.findall(r'href="(/admin/dhara/task/\?[^"]*)"', client.get(page).content.decode())
        assert found, page
        assert all("database=queue" in link for link in found), (page, found)


def test_an_action_never_reaches_into_the_other_database(second_database):
    client = a_client(*ALL)
    far = far_task(second_database, State.DEAD)
    assert messages(act(client, "retry", [far])) == ["0 tasks retried, 1 no longer exists."]
    assert Task.objects.using(second_database).get().state == State.DEAD


def test_the_admin_ignores_a_replica_router(client, settings):
    settings.DATABASE_ROUTERS = ["tests.admin.test_admin.Replica"]
    task = a_task(State.DEAD)
    assert client.get(LIST).status_code == 200
    assert client.get(page_of(task)).status_code == 200
    assert messages(act(client, "retry", [task])) == ["1 task retried."]


class Replica:
    """A router that sends every read of our models to an alias that does not exist."""

    def db_for_read(self, model, **hints):
        return "replica" if model._meta.app_label == "dhara" else None


def test_a_backend_with_mistakes_does_not_hide_the_others(settings):
    ours = settings.TASKS["default"]
    settings.TASKS = {
        "gone": {"BACKEND": "no.such.Backend"},
        "django": {"BACKEND": "django_dhara.compat.BaseTaskBackend"},
        "odd": {**ours, "OPTIONS": {"DATABASE": "nowhere"}},
        "wrong": {**ours, "OPTIONS": {"LEASE_SECONDS": "x"}},
        "default": ours,
    }
    assert databases.database_aliases() == ["default"]
    settings.TASKS = {}
    assert databases.database_aliases() == ["default"]


# Text


@pytest.mark.versions
@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        (0, "0 s"),
        (0.0004, "0.001 s"),
        (0.25, "0.25 s"),
        (40.2, "40 s"),
        (59.6, "1 min"),
        (90, "1 min 30 s"),
        (121, "2 min"),
        (299.99, "5 min"),
        (3600, "1 h"),
        (12_000, "3 h 20 min"),
        (90_000, "1 d 1 h"),
        (86_400 * 90, "90 d"),
    ],
)
def test_a_duration_is_short(seconds, expected):
    assert format_duration(seconds) == expected


@pytest.mark.versions
@pytest.mark.parametrize(
    ("json", "expected"),
    [
        ("{}", "{}"),
        ('{"a": [1, 2], "b": {}}', '{\n  "a": [\n    1,\n    2\n  ],\n  "b": {}\n}'),
        ('{"args": [5]}', '{\n  "args": [5]\n}'),
        ('"[{,:}] \\" \\\\"', '"[{,:}] \\" \\\\"'),
        ('{"cut": "in the mid', '{\n  "cut": "in the mid'),
        ('"a\u202eb\x85"', '"a\\u202eb\\x85"'),
        ("", ""),
    ],
)
def test_json_is_indented_by_its_brackets_and_never_parsed(json, expected):
    assert text.indent_json(json, 1000) == expected


def test_json_of_many_levels_or_items_stays_small():
    assert len(text.indent_json("[" * 20_000, 20_000)) < 22_000
    assert len(text.indent_json("[" + "1, " * 10_000, 20_000)) < 22_000


def test_only_control_characters_in_names_are_escaped():
    assert text.visible("ünïcode שלום 👍 a\tb\r\n") == "ünïcode שלום 👍 a\\tb\\r\\n"
    assert text.visible_lines("a\n\tb\r\x00") == "a\n\tb\\r\\x00"


def test_long_intervals_are_shown_in_days():
    from django.utils import timezone

    now = timezone.now()
    assert text.relative_time(now + timedelta(days=3), now) == "in 3 d"
    assert text.relative_time(now - timedelta(seconds=0.4), now) == "now"


# Where one is


def trail(response):
    """The element of the breadcrumbs, and their words."""
    [(element, inside)] = re.findall(
        r'<(\w+) class="breadcrumbs[^"]*">(.*?)</\1>', response.content.decode(), flags=re.DOTALL
    )
    return element, [unescape(word).strip() for word in re.split(r"<[^>]*>|&rsaquo;", inside) if word.strip()]


@pytest.mark.versions
def test_every_page_has_breadcrumbs_like_djangos_own(db):
    client, task, worker = a_client(superuser=True), a_task(State.DEAD, function="shop.pay"), a_worker()
    change = BulkChange.objects.create(verb="revive", search="state:dead")
    token, _secret = tokens.create("ci", ["read"])
    Queue.objects.create(backend="default", name="default", paused_at=ago(5))
    selected = {"_selected_action": str(task.pk), "action": "retry"}
    pages = {
        ("Tasks",): client.get(LIST),
        ("Tasks", "pay(1)"): client.get(page_of(task)),
        ("Tasks", "Retry 1 task?"): client.post(LIST, selected),
        ("Tasks", "Dead letters"): client.get(LIST + "dead/"),
        ("Tasks", "Dead letters", "shop.pay"): client.get(LIST + "dead/group/?backend=default&function=shop.pay"),
        ("Queues",): client.get("/admin/dhara/queue/"),
        ("Queues", "default"): client.get("/admin/dhara/queue/default_3Adefault/change/"),
        ("Workers",): client.get("/admin/dhara/worker/"),
        ("Workers", worker.name): client.get(f"/admin/dhara/worker/{worker.pk}/change/"),
        ("Workers", "Drain 1 worker?"): client.post(
            "/admin/dhara/worker/", {"_selected_action": str(worker.pk), "action": "drain"}
        ),
        ("Workers", worker.name, "Drain 1 worker?"): client.post(f"/admin/dhara/worker/{worker.pk}/drain/"),
        ("Tasks", "pay(1)", "Delete 1 task, if it has finished?"): client.post(
            f"/admin/dhara/task/{task.pk}/delete_finished/"
        ),
        ("Bulk changes",): client.get("/admin/dhara/bulkchange/"),
        ("Bulk changes", "Retry"): client.get(f"/admin/dhara/bulkchange/{change.pk}/change/"),
        ("Tokens",): client.get("/admin/dhara/token/"),
        ("Tokens", "Revoke 1 token?"): client.post(
            "/admin/dhara/token/", {"_selected_action": str(token.pk), "action": "revoke"}
        ),
        ("Tokens", "Add a token"): client.get("/admin/dhara/token/add/"),
        ("Tokens", "New token"): client.post("/admin/dhara/token/add/", {"name": "shop", "scopes": ["read"]}),
    }
    django, _words = trail(client.get("/admin/auth/user/"))
    for words, response in pages.items():
        assert trail(response) == (django, ["Home", "Dhara task queue", *words])
