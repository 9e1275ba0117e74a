"""The page of one task: what it shows of its arguments, its errors and its run, and to whom."""

import json
import re
from datetime import UTC, datetime
from html import unescape

import pytest
from django.contrib.admin.models import LogEntry
from django.db.models.functions import Now
from django.urls import reverse

from django_dhara.admin.task_page import json_tree, live, task_data, tracebacks
from django_dhara.models import Command, Task
from django_dhara.states import State
from tests.support.admin import TRACE, a_client, is_not_pressed, page_of, queries, shown
from tests.support.rows import WORKER, a_task, ago, an_attempt

pytestmark = pytest.mark.thorough


@pytest.fixture
def client(db):
    return a_client("view_task", "view_stacks", "view_worker")


@pytest.fixture
def viewer(db):
    return a_client("view_task")


def address(name, task, *more):
    return reverse(f"admin:dhara_task_{name}", args=[task.pk, *more])


# Tracebacks


@pytest.mark.quick
@pytest.mark.versions
def test_project_frames_are_shown_and_library_frames_are_folded():
    found = tracebacks.split_traceback(TRACE, "orders.tasks.send_receipt")
    assert [(piece.kind, piece.summary) for piece in found] == [
        ("text", ""),
        ("foreign", "1 frame in django_dhara"),
        ("own", ""),
        ("foreign", "2 frames in smtplib, sentry_sdk"),
        ("text", ""),
    ]
    assert "\n".join(piece.text for piece in found) == TRACE.rstrip("\n")
    assert not any(piece.is_open for piece in found)


@pytest.mark.versions
@pytest.mark.parametrize(
    ("path", "is_own"),
    [
        ("/srv/shop/orders/tasks.py", True),
        ("orders/tasks.py", True),
        ("C:\\shop\\orders\\tasks.py", True),
        ("/srv/venv/lib/python3.13/site-packages/shop/tasks.py", True),  # the project, installed as a package
        ("/srv/venv/lib/python3.13/site-packages/requests/api.py", False),
        ("/usr/lib/python3/dist-packages/requests/api.py", False),
        ("/usr/local/lib/python3.13t/asyncio/runners.py", False),
        ("C:\\Program Files\\Python313\\Lib\\asyncio\\runners.py", False),
        ("/home/me/src/django_dhara/worker/loop.py", False),
        ("<frozen importlib._bootstrap>", False),
        ("<string>", False),
    ],
)
def test_frames_are_classified_as_project_or_library_by_path(path, is_own):
    [piece] = tracebacks.split_traceback(f'  File "{path}", line 1, in f', "shop.tasks.send")
    assert (piece.kind == "own") is is_own


@pytest.mark.versions
def test_the_error_location_is_the_innermost_project_frame():
    assert tracebacks.error_location(TRACE, "orders.tasks.send_receipt") == "shop/orders/tasks.py:41, send_receipt"
    foreign = '  File "/usr/lib/python3.13/json/decoder.py", line 345, in decode\n    raise\nValueError: x'
    assert tracebacks.error_location(foreign, "a.b") == "python3.13/json/decoder.py:345, decode"
    assert tracebacks.error_location("ValueError: x", "a.b") == ""
    assert tracebacks.split_traceback(foreign, "a.b")[0].is_open


@pytest.mark.versions
@pytest.mark.parametrize(
    "text", ["", "\n\n", 'File "', '  File "a", line x', "é\u202e\x00", '  File "x.py", line 3', "x" * 100_000]
)
def test_any_text_is_shown_whole(text):
    found = tracebacks.split_traceback(text, "a.b")
    assert "".join("".join(piece.text for piece in found).split()) == "".join(tracebacks.visible_lines(text).split())


def test_attempts_that_follow_a_retry_say_so(client):
    task = a_task("DEAD", failures=2, finished_at=ago(1))
    for number, age in ((1, 90), (2, 80), (3, 70), (1, 60), (2, 50)):
        an_attempt(task, number=number, started_at=ago(age + 5), ended_at=ago(age))
    seen = shown(client.get(page_of(task)))
    assert seen.count("Attempt 1, numbered from 1 again after a manual retry") == 2, "in the timeline, and over the run"
    assert seen.count("Attempt 2, counted") == 0


def test_the_class_of_an_error_is_broken_at_its_dots(client):
    task = a_task("DEAD", error_class="smtplib.SMTPRecipientsRefused", finished_at=ago(1))
    an_attempt(task, error_class="smtplib.SMTPRecipientsRefused", ended_at=ago(1))
    body = client.get(page_of(task)).content.decode()
    assert body.count('<code><bdi class="dhara-name">smtplib.<wbr>SMTPRecipientsRefused</bdi></code>') == 3


def test_the_page_shows_a_traceback_in_pieces(client):
    task = a_task(State.DEAD, function="orders.tasks.send_receipt")
    an_attempt(task, traceback=TRACE, message="<script>alert(1)</script>")
    body = client.get(page_of(task)).content.decode()
    assert re.search(r'<pre class="dhara-own">  File &quot;/srv/shop/orders/tasks.py', body)
    assert "<summary>2 frames in smtplib, sentry_sdk</summary>" in body
    assert "<script>alert" not in body


# JSON


@pytest.mark.versions
@pytest.mark.parametrize(
    ("text", "seen"),
    [
        ('{"args": [17, 1.50], "kwargs": {}}', "args list of 2 items 0 17 1 1.50 kwargs {}"),
        ("42", "42"),
        ('"a\\tb"', '"a\\tb"'),
        ('"a\\nb"', "a b"),
        ("[true, null, []]", "0 true 1 null 2 []"),
        (f'["{"x" * 5000}"]', f'0 "{"x" * json_tree.MAX_STRING_LENGTH}…" text of 5,000 characters'),
        ("1" * 10_000, "1" * json_tree.MAX_STRING_LENGTH + "…"),
    ],
    ids=lambda value: value[:20],
)
def test_json_is_a_tree(text, seen):
    html = str(json_tree.render_tree(json_tree.parse(text)))
    assert " ".join(unescape(re.sub(r"<[^>]+>", " ", html)).split()).replace('" ', '"').replace(' "', '"') == (
        seen.replace('" ', '"').replace(' "', '"')
    )


@pytest.mark.versions
def test_the_size_of_a_json_tree_is_bounded():
    broad = json_tree.render_tree(json_tree.parse(json.dumps({f"key {n}": ["x" * 9] * 120 for n in range(1000)})))
    assert len(broad) < 400_000
    assert "900 more" in broad
    assert broad.count("<li") <= 2 * json_tree.MAX_VALUES
    both = json_tree.render_tree(
        json_tree.parse(json.dumps({"args": [[[*range(90)] for _ in range(90)]], "kwargs": {"last": "seen"}}))
    )
    assert "seen" in both  # what comes behind something large is seen all the same
    deep = json_tree.render_tree(json_tree.parse("[" * 500 + "]" * 500))
    assert deep.count("<details") == json_tree.MAX_DEPTH
    with pytest.raises(ValueError, match=r"deep|Expecting"):
        json_tree.parse("[" * 100_000)


def test_markup_and_bidi_characters_in_json_are_escaped(client):
    task = a_task(payload={"args": ["<script>alert(1)</script>"], "kwargs": {"\u202eabc": "</details>"}})
    body = client.get(page_of(task)).content.decode()
    assert "<script>alert" not in body
    assert "\u202e" not in body
    assert "\\u202eabc" in body


def test_a_payload_of_1_mb_is_a_small_page_and_a_download(client):
    payload = {"args": ["x" * 900_000, [*range(10_000)]], "kwargs": {"last": "seen"}}
    task = a_task(payload=payload)
    response = client.get(page_of(task))
    assert len(response.content) < 200_000
    assert "text of 900,000 characters" in shown(response)
    assert "last" in shown(response)
    whole = client.get(address("document", task, "payload"))
    assert json.loads(whole.content) == payload
    assert whole["Content-Type"] == "text/plain; charset=utf-8"
    assert whole["Content-Disposition"].startswith("attachment;")
    assert whole["X-Content-Type-Options"] == "nosniff"


@pytest.mark.parametrize("name", ["payload_hash", "id", "nothing"])
def test_nothing_but_documents_can_be_downloaded(client, name):
    assert client.get(address("document", a_task(), name)).status_code == 404


def test_an_empty_document_or_a_missing_task_is_404(client):
    task = a_task()
    assert client.get(address("document", task, "result")).status_code == 404
    Task.objects.all().delete()
    assert client.get(address("document", task, "payload")).status_code == 404


# Redaction


def without_cards(function, payload):
    payload["kwargs"]["card"] = "hidden"
    return payload


def broken(function, payload):
    raise LookupError


SECRET = {"args": [7], "kwargs": {"card": "4111 1111 1111 1111"}}


@pytest.mark.quick
def test_arguments_are_redacted_on_the_page_and_in_the_download(client, settings):
    settings.DHARA = {"REDACT": "tests.admin.test_task_page.without_cards"}
    task = a_task(payload=SECRET)
    seen, whole = client.get(page_of(task)), client.get(address("document", task, "payload"))
    for response in (seen, whole):
        assert b"4111" not in response.content
        assert b"hidden" in response.content
    assert "redacted values are hidden." in shown(seen)


@pytest.mark.parametrize("hook", ["broken", "not_there"])
def test_a_hook_that_does_not_work_hides_the_arguments(client, settings, hook):
    settings.DHARA = {"REDACT": f"tests.admin.test_task_page.{hook}"}
    task = a_task(payload=SECRET, result={"sum": 19})
    response = client.get(page_of(task))
    assert b"4111" not in response.content
    assert "The arguments are hidden" in shown(response)
    assert '{"sum": 19}' in shown(response)
    assert client.get(address("document", task, "payload")).status_code == 404


def test_the_redact_hook_never_receives_truncated_arguments(client, settings, monkeypatch):
    settings.DHARA = {"REDACT": "tests.admin.test_task_page.without_cards"}
    monkeypatch.setattr(task_data, "MAX_TREE_LENGTH", 20)
    task = a_task(payload=SECRET)
    response = client.get(page_of(task))
    assert b"4111" not in response.content
    assert "The arguments are hidden" in shown(response)
    assert b"hidden" in client.get(address("document", task, "payload")).content


# Layout


@pytest.mark.quick
@pytest.mark.versions
def test_the_page_shows_the_status_then_the_arguments_then_the_error(client):
    task = a_task(State.DEAD, payload={"args": [26], "kwargs": {}}, error_class="builtins.KeyError")
    an_attempt(task, error_class="builtins.KeyError", traceback="KeyError: 26")
    body = client.get(page_of(task)).content.decode()
    marks = ['aria-label="Status"', 'id="dhara-arguments"', "Failed attempts", "Timeline"]
    assert sorted(marks, key=body.index) == marks
    assert "builtins." not in body.replace("<wbr>", "")


@pytest.mark.versions
def test_times_are_shown_in_the_current_time_zone(client, settings):
    settings.TIME_ZONE = "Asia/Tokyo"
    when = datetime(2025, 3, 1, 12, tzinfo=UTC)
    text = shown(client.get(page_of(a_task(enqueued_at=when, run_at=when))))
    assert re.search(r"Enqueued\s+2025-03-01 21:00:00 JST\s+[^:]+ ago", text)
    assert "Run at" not in text


# Progress


@pytest.mark.versions
@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (0.4, (40.0, "")),
        (1, (100.0, "")),
        (40, (40.0, "")),
        ({"done": 4, "of": 10}, (40.0, "4 of 10")),
        ({"current": 1, "total": 4, "message": "pages"}, (25.0, "1 of 4, pages")),
        ({"percent": 1}, (1.0, "")),
        ({"percent": 7, "step": "one"}, (7.0, "one")),
        ({"message": "so far"}, (None, "so far")),
        ("reading", (None, "reading")),
        ({"done": 4, "of": 10, "failed": 2}, (40.0, "4 of 10, 2 failed")),
        ({"done": 4, "of": 0}, None),
        ({"done": 40, "of": 10}, (100.0, "40 of 10")),
        ({"done": True, "of": True}, None),
        (-3, None),
        (True, None),
        (None, None),
        ([1], None),
        ({"message": "x" * 5000}, None),
    ],
    ids=repr,
)
def test_progress_values_become_a_percentage_and_a_label(value, expected):
    found = live.parse_progress(json.dumps(value))
    assert (found and (round(found.percent, 9) if found.percent is not None else None, found.said)) == expected


def test_a_running_task_shows_a_progress_bar_that_refreshes(client):
    task = a_task(State.RUNNING, progress={"done": 4, "of": 10})
    for response in (client.get(page_of(task)), client.get(address("live", task))):
        body = response.content.decode()
        assert '<progress max="100" value="40.0"' in body
        assert f'data-dhara-refresh="{address("live", task)}"' in body
        assert "4 of 10" in body
    Task.objects.update(state=State.COMPLETED, finished_at=Now())
    body = client.get(address("live", task)).content.decode()
    assert "data-dhara-refresh" not in body
    assert "Completed" in body


def test_polling_a_running_task_takes_few_queries(client):
    task = a_task(State.RUNNING, payload={"args": ["x" * 1000], "kwargs": {}})
    with queries() as made:
        client.get(address("live", task))
    assert len([query for query in made if "dhara_" in query]) <= 6
    assert not [query for query in made if '"payload"' in query]


# The stack


def test_the_worker_of_a_running_task_is_asked_for_its_stack(frozen_clock, client):
    task = a_task(State.RUNNING, lease=7)
    assert "Show stack" in shown(client.get(page_of(task)))
    response = client.post(address("stack", task), follow=True)
    command = Command.objects.get()
    assert (command.verb, command.worker_id) == ("STACKS", WORKER)
    assert command.argument == {"task": str(task.pk), "lease": 7}
    assert "Waiting for the worker to respond" in shown(response)
    answer = {"where": "thread", "stack": TRACE}
    Command.objects.update(answer=answer, answered_at=Now())
    for answered in (client.get(page_of(task), {"stack": command.pk}), fragment(client, task)):
        assert "In thread, outermost call first." in shown(answered)
        assert 'class="dhara-own"' in answered.content.decode()
        assert f"stack/{command.pk}" not in answered.content.decode()
    assert LogEntry.objects.get().change_message == "Asked for its stack."


def fragment(client, task):
    return client.get(address("answer", task, Command.objects.get().pk))


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        ({"problem": "silent"}, "C code that holds the GIL"),
        ({"problem": "not started"}, "has not started the function yet"),
        ({"problem": "ended"}, "has just ended"),
        ({"problem": "not running here"}, "no longer running this task"),
        ({"problem": "<b>else"}, "<b>else"),
        ("this worker does not know", "this worker does not know"),
        (None, "None"),
        ([], "[]"),
    ],
    ids=str,
)
def test_any_answer_from_the_worker_is_shown(client, answer, said):
    task = a_task(State.RUNNING)
    client.post(address("stack", task))
    Command.objects.update(answer=answer, answered_at=Now())
    assert said in shown(fragment(client, task))


def test_a_stack_request_times_out_without_an_answer(frozen_clock, client):
    task = a_task(State.RUNNING)
    client.post(address("stack", task))
    assert "data-dhara-refresh" in fragment(client, task).content.decode()
    Command.objects.update(created_at=ago(4))
    assert "The worker has not responded" in shown(fragment(client, task))
    assert "data-dhara-refresh" not in fragment(client, task).content.decode()


@pytest.mark.parametrize("state", [State.PENDING, State.COMPLETED])
def test_a_task_that_does_not_run_has_no_stack(client, state):
    task = a_task(state)
    assert "Show stack" not in shown(client.get(page_of(task)))
    assert "The task is no longer running." in shown(client.post(address("stack", task), follow=True))
    assert not Command.objects.exists()


def test_the_command_of_another_task_is_not_shown(client):
    one, other = a_task(State.RUNNING), a_task(State.RUNNING)
    client.post(address("stack", one))
    command = Command.objects.get().pk
    assert client.get(address("answer", other, command)).status_code == 404
    assert client.get(page_of(other) + f"?stack={command}").context["stack"] is None
    Command.objects.update(verb="CANCEL")
    assert client.get(address("answer", one, command)).status_code == 404


@pytest.mark.parametrize("nonsense", ["x", "-1", "9" * 30, "\u0661"])
def test_an_invalid_command_id_is_ignored(client, nonsense):
    assert client.get(page_of(a_task(State.RUNNING)), {"stack": nonsense}).status_code == 200


def test_a_log_that_cannot_be_read_in_time_is_left_out(transactional_db, other_session):
    client, task = a_client("view_task"), a_task()
    other_session.set_autocommit(False)
    with other_session.cursor() as cursor:
        cursor.execute("LOCK TABLE django_admin_log")
    seen = shown(client.get(page_of(task)))
    other_session.rollback()
    assert "User actions took too long to load" in seen
    assert "took too long to load" not in shown(client.get(page_of(task)))


def test_stacks_are_hidden_and_refused_without_permission(viewer):
    task = a_task(State.RUNNING)
    command = Command.objects.create(worker_id=WORKER, verb="STACKS", argument={"task": str(task.pk)}, answer="secret")
    response = viewer.get(page_of(task), {"stack": command.pk})
    assert "Show stack" not in shown(response)
    assert "secret" not in shown(response)
    assert viewer.post(address("stack", task)).status_code == 403
    assert viewer.get(address("answer", task, command.pk)).status_code == 403
    assert viewer.get(address("live", task)).status_code == 200
    assert Command.objects.count() == 1


def test_task_endpoints_require_the_view_task_permission(db):
    stranger, task = a_client("view_stacks"), a_task(State.RUNNING)
    for name, more in (("live", []), ("document", ["payload"]), ("answer", [1])):
        assert stranger.get(address(name, task, *more)).status_code == 403
    assert stranger.post(address("stack", task)).status_code == 403


def test_a_get_request_does_not_ask_for_a_stack(client):
    task = a_task(State.RUNNING)
    assert is_not_pressed(client, address("stack", task), address("change", task))


@pytest.mark.parametrize(
    ("ages", "columns", "is_shown"),
    [
        ([20, 15, 10], {}, True),
        ([9000, 8000, 7000, 20, 15, 10], {}, True),
        ([90, 15, 10], {}, False),
        ([20, 15, 10], {"max_attempts": 5}, False),
        ([10], {"max_attempts": 1, "failures": 1}, False),
    ],
    ids=["quick", "after a manual retry", "slow", "discarded", "at most once"],
)
def test_a_task_that_used_up_its_attempts_within_a_minute_shows_how_to_retry_for_longer(
    viewer, ages, columns, is_shown
):
    task = a_task(State.DEAD, **{"max_attempts": 3, "failures": 3, **columns})
    for age in ages:
        an_attempt(task, started_at=ago(age), ended_at=ago(age - 1))
    page = shown(viewer.get(page_of(task)))
    assert ("All 3 attempts failed within 11 s" in page, "backoff=exponential(" in page) == (is_shown, is_shown)
