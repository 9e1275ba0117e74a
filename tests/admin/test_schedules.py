"""The admin's pages of schedules: what they tell, who may change what, and what it costs."""

import json
import re
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest
from django.contrib.admin.models import LogEntry
from django.db import connection, connections
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext

from django_dhara import cron, every, schedules
from django_dhara.admin.schedule_pages import editing, schedule_text
from django_dhara.models import Schedule, Slot, Task
from django_dhara.schedules.define import define
from django_dhara.states import State
from tests.app.tasks import add, count
from tests.app.typed import Line, describe, echo
from tests.support.admin import a_client, is_not_pressed, messages, second_database, shown  # noqa: F401
from tests.support.rows import a_task, ago, ahead

pytestmark = pytest.mark.thorough

LIST, ADD = "/admin/dhara/schedule/", "/admin/dhara/schedule/add/"
VIEW = ("view_schedule", "view_task")
CHANGE = ("enqueue_task", "run_schedule", "pause_schedule", "add_schedule", "change_schedule", "delete_schedule")
NASTY = '<script>alert("x")</script>'


@pytest.fixture
def client(db):
    return a_client(*VIEW, *CHANGE)


def a_schedule(name="report", when=None, call=None, **columns):
    """A schedule of the program, with these columns."""
    schedules.set(name, when or cron("0 3 * * *", tz="Europe/Berlin"), call or add.bind(1))
    Schedule.objects.filter(name=name).update(**columns)
    return schedules.get(name)


def page_of(schedule, verb="change"):
    return f"{LIST}{schedule.pk}/{verb}/"


def row_of(client, schedule):
    """The list's line about a schedule, as text."""
    body = client.get(LIST).content.decode()
    [line] = [line for line in re.findall(r"<tr>.*?</tr>", body, re.DOTALL) if page_of(schedule) in line]
    return " ".join(re.sub(r"<[^>]+>", " ", re.sub(r"<wbr>", "", line)).split())


# The list


def test_a_schedule_row_shows_its_timing_and_its_next_and_last_runs(frozen_clock, client):
    task = a_task(State.COMPLETED, enqueued_at=ago(7200))
    schedule = a_schedule(last_task_id=task.pk, due_at=ahead(650))
    line = row_of(client, schedule)
    assert "report tests.app.tasks.add ✓ Active every day at 03:00 0 3 * * * Europe/Berlin in 10 min 20" in line
    assert "✓ Completed 2 h ago" in line
    assert f'href="/admin/dhara/task/{task.pk}/change/"' in client.get(LIST).content.decode()


@pytest.mark.parametrize(
    ("columns", "state", "expected"),
    [
        ({}, State.COMPLETED, "✓ Active"),
        ({"due_at": ago(50)}, State.COMPLETED, "✓ Active"),
        ({"due_at": ago(70)}, State.COMPLETED, "! Late"),
        ({"function": "tests.app.tasks.gone"}, State.COMPLETED, "! Function unknown"),
        ({}, State.DEAD, "! Last task dead"),
        ({"skipped": 2}, State.COMPLETED, "✓ Active"),
        ({"skipped": 3}, State.COMPLETED, "! 3 runs skipped"),
        ({"paused_at": Now(), "due_at": ago(70)}, State.DEAD, "‖ Paused"),
        ({"next_slot": None, "due_at": None}, State.COMPLETED, "■ Ended"),
    ],
)
def test_problems_appear_in_the_list_the_filter_and_the_schedule_page(client, columns, state, expected):
    schedule = a_schedule(last_task_id=a_task(state).pk, **columns)
    assert expected in row_of(client, schedule)
    assert expected in shown(client.get(page_of(schedule)))
    found = client.get(LIST, {"status": "trouble"}).context["cl"].result_count
    assert found == (expected[0] == "!")


def test_search_and_filters(client):
    for name, call in ("nightly", add.bind(1)), ("hourly", count.bind("x")):
        a_schedule(name, call=call)
    schedules.pause("hourly")

    def names(**query):
        return [row.name for row in client.get(LIST, query).context["cl"].result_list]

    assert names() == ["hourly", "nightly"]
    assert names(q="night") == names(q="tasks.add") == names(status="active") == ["nightly"]
    assert names(status="paused") == ["hourly"]
    assert names(source="CODE") == []
    assert client.get(LIST, {"status": "odd"}).status_code == 302


@pytest.mark.parametrize("page", ["list", "page"])
def test_the_number_of_queries_does_not_depend_on_the_number_of_rows(client, page):
    schedule = a_schedule()

    def more(number):
        for each in range(number):
            at, task = datetime.now(UTC) - timedelta(hours=each + number), a_task(State.COMPLETED)
            Slot.objects.create(schedule_id=schedule.pk, slot=at, outcome="STARTED", task_id=task.pk)
            a_schedule(f"{number} {each}", last_task_id=task.pk)

    def cost():
        with CaptureQueriesContext(connection) as captured:
            assert client.get(LIST if page == "list" else page_of(schedule)).status_code == 200
        return len(captured)

    more(1)
    cost()
    before = cost()
    more(9)
    assert cost() == before <= 20


# One schedule


def test_the_page_shows_the_next_runs_in_the_zone_of_the_schedule(client):
    schedule = a_schedule(when=cron("30 9 * * 1", tz="Asia/Tokyo"))
    response = client.get(page_of(schedule))
    runs = response.context["runs"]
    assert len(runs) == 5
    assert all(re.fullmatch(r"Mon \d{4}-\d\d-\d\d 09:30 JST", run.there) for run in runs)
    assert all(re.fullmatch(r"Mon \d{4}-\d\d-\d\d 00:30 UTC", run.here) for run in runs)
    assert "Monday at 09:30 30 9 * * 1 Asia/Tokyo" in shown(response)


def test_the_history_is_newest_first_and_says_how_late_each_slot_was(client):
    schedule, dead = a_schedule(), a_task(State.DEAD)
    now = datetime.now(UTC)
    for hours, outcome, task in (3, "STARTED", dead.pk), (2, "SKIPPED", None), (1, "BY_HAND", dead.pk):
        at = now - timedelta(hours=hours)
        Slot.objects.create(
            schedule_id=schedule.pk, slot=at, outcome=outcome, task_id=task, at=at + timedelta(seconds=90)
        )
    body = shown(client.get(page_of(schedule)))
    lines = [
        r"1 h ago ▸ Run manually ✕ Dead –",
        r"2 h ago – Skipped: the previous task had not finished – 1 min",
        r"3 h ago ✓ Enqueued ✕ Dead 1 min",
    ]
    places = [re.search(line, body).start() for line in lines]
    assert places == sorted(places)


def test_the_history_has_pages(client):
    schedule = a_schedule(when=every(minutes=1))
    start = datetime(2026, 1, 1, tzinfo=UTC)
    slots = [
        Slot(schedule_id=schedule.pk, slot=start + timedelta(minutes=n), outcome="SKIPPED", at=Now()) for n in range(26)
    ]
    Slot.objects.bulk_create(slots)
    first, second = (shown(client.get(page_of(schedule), {"p": page})) for page in (1, 2))
    assert "2026-01-01 00:25:00 UTC" in first
    assert "2026-01-01 00:00:00 UTC" not in first
    assert "2026-01-01 00:00:00 UTC" in second


def test_user_text_is_escaped(client):
    schedule = a_schedule(NASTY, call=add.bind(NASTY), last_slot=Now())
    for address in LIST, page_of(schedule):
        body = client.get(address).content.decode()
        assert NASTY not in body
        assert "&lt;script&gt;alert" in body


def test_arguments_are_redacted(client, settings):
    schedule = a_schedule(call=add.bind("secret"))
    assert "secret" in shown(client.get(page_of(schedule)))
    settings.DHARA = {"REDACT": "tests.admin.test_schedules.redact"}
    body = shown(client.get(page_of(schedule)))
    assert "secret" not in body
    assert "redacted values are hidden" in body


def redact(function, payload):
    return json.loads(re.sub(r"secret[^\"]*", "…", json.dumps(payload)))


@pytest.mark.parametrize("use_tz", [True, False])
def test_pages_work_with_and_without_time_zones(client, settings, use_tz):
    settings.USE_TZ, settings.TIME_ZONE = use_tz, "Asia/Tokyo"
    schedule = a_schedule(when=cron("0 3 * * *"))
    Slot.objects.create(schedule_id=schedule.pk, slot=ago(3600), outcome="STARTED")
    assert re.search(r"03:00:00( JST)? ", row_of(client, schedule))
    response = client.get(page_of(schedule))
    assert [run.here for run in response.context["runs"]] == [""] * 5
    assert "Enqueued deleted" in shown(response) or "Enqueued –" in shown(response)
    posted = client.post(ADD, a_form(start_0="2030-01-01", start_1="00:00:00"), follow=True)
    assert "was saved" in messages(posted)[0]


# Buttons and actions


def test_buttons_pause_resume_run_and_delete(client):
    schedule = a_schedule()
    assert messages(client.post(page_of(schedule, "pause"), follow=True)) == ["1 schedule paused."]
    assert schedules.get("report").paused_at
    assert "There are no upcoming runs." in shown(client.get(page_of(schedule)))
    told = messages(client.post(page_of(schedule, "resume"), follow=True))
    assert told == ["1 schedule resumed."]
    assert messages(client.post(page_of(schedule, "run"), follow=True)) == ["1 task enqueued."]
    assert Task.objects.get().function == add.module_path
    Schedule.objects.update(source="ADMIN")
    assert "Delete 1 schedule?" in shown(client.post(page_of(schedule, "remove")))
    assert Schedule.objects.exists()
    client.post(page_of(schedule, "remove"), {"confirmed": "yes"})
    assert not Schedule.objects.exists()
    entries = LogEntry.objects.order_by("pk").values_list("change_message", flat=True)
    assert list(entries) == ["Paused.", "Resumed.", "Run by hand.", "Deleted."]


def test_a_schedule_from_code_or_program_can_be_deleted_only_if_its_function_is_gone(client):
    schedule = a_schedule()
    assert "remove/" not in client.get(page_of(schedule)).content.decode()
    client.post(page_of(schedule, "remove"), {"confirmed": "yes"})
    assert Schedule.objects.exists()
    Schedule.objects.update(function="tests.app.tasks.gone")
    client.post(page_of(schedule, "remove"), {"confirmed": "yes"})
    assert not Schedule.objects.exists()


def test_a_schedule_without_its_function_is_not_run(client):
    schedule = a_schedule(function="tests.app.tasks.gone")
    assert messages(client.post(page_of(schedule, "run"), follow=True)) == [
        "0 tasks enqueued, 1 schedule has a function or a backend that this site does not know."
    ]
    assert not Task.objects.exists()


@pytest.mark.parametrize(
    ("verb", "permission"),
    [("run", "run_schedule"), ("pause", "pause_schedule"), ("resume", "pause_schedule"), ("remove", "delete_schedule")],
)
def test_each_button_needs_its_permission_and_a_post(db, verb, permission):
    schedule = a_schedule(source="ADMIN", paused_at=Now() if verb == "resume" else None)
    others = a_client("view_schedule", *({*CHANGE} - {permission}))
    assert others.post(page_of(schedule, verb)).status_code == 403
    assert page_of(schedule, verb) not in others.get(page_of(schedule)).content.decode()
    assert a_client(permission).post(page_of(schedule, verb)).status_code == 403
    allowed = a_client("view_schedule", permission)
    assert page_of(schedule, verb) in allowed.get(page_of(schedule)).content.decode()
    assert is_not_pressed(allowed, page_of(schedule, verb), page_of(schedule))
    assert schedules.get("report").revision == schedule.revision


def test_actions_of_the_list_change_what_is_selected(client):
    rows = [a_schedule(name) for name in ("a", "b", "c")]

    def act(action, **more):
        selected = [row.pk for row in rows[:2]]
        return client.post(LIST, {"action": action, "_selected_action": selected, **more}, follow=True)

    assert messages(act("pause")) == ["2 schedules paused."]
    assert messages(act("pause")) == ["0 schedules paused, 2 were already paused."]
    assert messages(act("resume")) == ["2 schedules resumed."]
    assert "Run 2 schedules now?" in shown(act("run"))
    assert messages(act("run", confirmed="yes")) == ["2 tasks enqueued."]
    assert Slot.objects.filter(outcome="BY_HAND").count() == 2
    assert a_client("view_schedule").post(LIST, {"action": "pause"}).status_code == 403


# Make and edit


def a_form(**fields):
    values = {"name": "mine", "function": add.module_path, "cron": "0 3 * * *"}
    values |= {"arguments_of": add.module_path, "argument-a": "1", "argument-b": "3"}
    values |= {"overlap": "skip", "missed": "1", "jitter": "0", "interval_1": "minutes"}
    return {**values, **fields}


def test_a_schedule_is_made_and_edited(client):
    assert messages(client.post(ADD, a_form(queue="mail", priority="5"), follow=True)) == ["Schedule mine was saved."]
    made = schedules.get("mine")
    assert (made.source, made.payload) == ("ADMIN", {"args": [], "kwargs": {"a": 1, "b": 3}})
    assert made.options == {"queue_name": "mail", "priority": 5}
    form = client.get(page_of(made, "edit")).context["form"]
    assert form.initial["queue"] == "mail"
    changes = a_form(name="yours", revision=made.revision, cron="", interval_0="1.5", interval_1="hours")
    assert messages(client.post(page_of(made, "edit"), changes, follow=True)) == ["Schedule yours was saved."]
    edited = Schedule.objects.get()
    assert (edited.pk, edited.name, edited.every_seconds, edited.options) == (made.pk, "yours", 5400, {})
    assert not Task.objects.exists()


def test_an_edit_keeps_a_slot_that_is_due(client):
    client.post(ADD, a_form())
    Schedule.objects.update(next_slot=(slot := ago(30)), due_at=slot)
    made = schedules.get("mine")
    client.post(page_of(made, "edit"), a_form(revision=made.revision, cron="7 7 7 7 *"))
    assert Schedule.objects.values_list("cron", "next_slot").get() == ("7 7 7 7 *", made.next_slot)


def test_an_edit_keeps_the_options_that_the_form_does_not_show(client):
    client.post(ADD, a_form())
    Schedule.objects.update(options={"timeout": 9, "metadata": {"a": 1}, "priority": 5})
    made = schedules.get("mine")
    client.post(page_of(made, "edit"), a_form(revision=made.revision))
    assert schedules.get("mine").options == {"timeout": 9, "metadata": {"a": 1}}


def test_a_new_name_or_new_arguments_keep_the_next_slot(client):
    client.post(ADD, a_form())
    made = schedules.get("mine")
    Schedule.objects.update(next_slot=ago(100), due_at=ago(100))
    client.post(page_of(made, "edit"), a_form(name="yours", revision=made.revision) | {"argument-a": "2"})
    assert schedules.get("yours").next_slot < datetime.now(UTC)


@pytest.mark.parametrize(
    ("fields", "field", "expected"),
    [
        ({"name": ""}, "name", "required"),
        ({"function": "os.system"}, "function", "not one of the available"),
        ({"cron": "0 25 * * *"}, "cron", "is not a cron line"),
        ({"cron": "0 0 30 2 *"}, "cron", "matches no date"),
        ({"cron": ""}, "cron", "either a cron expression or an interval"),
        ({"interval_0": "5"}, "cron", "either a cron expression or an interval"),
        ({"cron": "", "interval_0": "0.1", "interval_1": "seconds"}, "interval", "between one second and"),
        ({"time_zone": "Mars/Base"}, "time_zone", "time zone 'Mars/Base'"),
        ({"cron": "", "interval_0": "5", "time_zone": "Asia/Tokyo"}, "time_zone", "An interval has no time zone"),
        ({"missed": "3"}, "overlap", "several runs at once"),
        ({"missed": "1001"}, "missed", "1000"),
        ({"jitter": "-1"}, "jitter", "between 0 and 86400"),
        ({"priority": "1000"}, "priority", "priority"),
        ({"queue": "a" * 500}, "queue", "queue"),
    ],
)
def test_errors_are_attached_to_their_fields(client, fields, field, expected):
    response = client.post(ADD, a_form(**fields))
    errors = response.context["form"].errors
    assert [*errors] == [field]
    assert expected in errors[field][0]
    assert not Schedule.objects.exists()


def test_the_preview_and_the_page_explain_a_misleading_cron_line(client):
    form = a_form(cron="*/90 * * * *", time_zone="europe/berlin")
    assert "every(minutes=90)" in client.post(ADD, {**form, "preview": "1"}).content.decode()
    assert "every(minutes=90)" in client.post(ADD, form, follow=True).content.decode()
    assert schedules.get("mine").time_zone == "Europe/Berlin"


def test_a_preview_saves_nothing(client):
    response = client.post(ADD, a_form(cron="", interval_0="5", name="", preview="1"))
    assert len(response.context["runs"]) == 5
    assert not Schedule.objects.exists()
    assert client.post(ADD, a_form(cron="x", preview="1")).context["runs"] is None


def test_two_people_who_edit_at_once_do_not_overwrite_each_other(client):
    client.post(ADD, a_form())
    made = schedules.get("mine")
    for cron_line, status in ("0 4 * * *", 302), ("0 5 * * *", 200):
        response = client.post(page_of(made, "edit"), a_form(cron=cron_line, revision=made.revision))
        assert response.status_code == status
    assert "Someone else changed this schedule" in shown(response)
    assert schedules.get("mine").cron == "0 4 * * *"


def test_a_name_belongs_to_one_schedule(client):
    a_schedule("taken")
    client.post(ADD, a_form())
    made = schedules.get("mine")
    for address, fields in (ADD, {}), (ADD, {"name": "taken"}), (page_of(made, "edit"), {"name": "taken"}):
        response = client.post(address, a_form(**fields, cron="1 1 1 1 *", revision=made.revision))
        assert response.context["form"].errors["name"] == ["A schedule with this name already exists."]
    assert Schedule.objects.filter(cron="1 1 1 1 *").count() == 0


def test_a_name_taken_concurrently_is_refused(client, monkeypatch):
    def after_another(execute, backend, definitions):
        define(execute, backend, [definitions[0]._replace(cron="0 1 * * *")])
        define(execute, backend, definitions)

    monkeypatch.setattr(editing, "define", after_another)
    response = client.post(ADD, a_form())
    assert response.context["form"].errors["name"] == ["A schedule with this name already exists."]


def test_only_schedules_of_the_admin_are_edited(client):
    schedule = a_schedule()
    assert client.get(page_of(schedule, "edit")).status_code == 403
    assert client.post(page_of(schedule, "edit"), a_form(revision=schedule.revision)).status_code == 403
    assert a_client("view_schedule").get(ADD).status_code == 403
    assert "/edit/" not in client.get(page_of(schedule)).content.decode()


def test_the_form_does_not_show_hidden_arguments_and_keeps_them(client, settings):
    client.post(ADD, with_fields(add, a='"secret-4711"'))
    made = schedules.get("mine")
    settings.DHARA = {"REDACT": "tests.admin.test_schedules.redact"}
    assert "secret-4711" not in client.get(page_of(made, "edit")).content.decode()
    shown_value = client.get(page_of(made, "edit")).context["form"].arguments["a"].value()
    client.post(
        page_of(made, "edit"), with_fields(add, a=shown_value) | {"revision": made.revision, "cron": "0 4 * * *"}
    )
    changed = schedules.get("mine")
    assert (changed.cron, changed.payload) == ("0 4 * * *", made.payload)
    assert "secret-4711" in str(changed.payload)
    other = with_fields(count) | {"revision": changed.revision}
    assert "This field is required" in shown(client.post(page_of(made, "edit"), other))


def with_fields(task, **arguments):
    """The form as a browser sends it, with one field for each parameter."""
    fields = {f"argument-{name}": text for name, text in arguments.items()}
    blank = {"argument-a": "", "argument-b": ""}
    return a_form(function=task.module_path, arguments_of=task.module_path, **blank | fields)


@pytest.mark.parametrize("is_hidden", [False, True])
def test_the_form_converts_arguments_and_keeps_their_types(client, settings, is_hidden):
    client.post(ADD, with_fields(describe, value='{"price": 9.9}'))
    made = schedules.get("mine")
    settings.DHARA = {"REDACT": "cannot.be_imported"} if is_hidden else {}
    page = client.get(page_of(made, "edit"))
    assert ("price&quot;: &quot;9.9" in page.content.decode()) == (not is_hidden)
    form = with_fields(describe, value=page.context["form"].arguments["value"].value())
    client.post(page_of(made, "edit"), form | {"revision": made.revision, "cron": "0 4 * * *"})
    assert schedules.get("mine").cron == "0 4 * * *"
    assert describe.get_result(schedules.run_now("mine")).kwargs == {"value": Line(Decimal("9.9"))}
    other = with_fields(echo) | {"revision": schedules.get("mine").revision}
    assert "value: This field is required" in shown(client.post(page_of(made, "edit"), other))


def test_the_form_shows_all_errors_at_once(client):
    a_schedule("taken")
    wrong = {"name": "taken", "cron": "0 25 * * *", "time_zone": "Mars", "jitter": "-1", "priority": "1000"}
    response = client.post(ADD, with_fields(describe, value='{"price": "x"}') | wrong)
    assert {field.name for field, _ in response.context["summary"]} == {*wrong, "value"}
    assert "value.price: expected a decimal number" in shown(response)
    assert (response.context["form"].shows_options, client.get(ADD).context["form"].shows_options) == (True, False)


def test_without_javascript_the_form_asks_for_the_arguments_after_the_function_is_chosen(client):
    response = client.post(ADD, with_fields(describe) | {"arguments_of": ""})
    assert "Enter the arguments of this function" in shown(response)
    assert 'name="argument-value"' in response.content.decode()
    assert not Schedule.objects.exists()


# The page of a task


def test_a_task_names_its_schedule_and_slot(client):
    schedule = a_schedule("nightly")
    id_ = schedules.run_now("nightly")
    address = f"/admin/dhara/task/{id_}/change/"
    assert re.search(r"Schedule nightly, 20\d\d-\d\d-\d\d \d\d:\d\d:\d\d UTC", shown(client.get(address)))
    assert f'href="{page_of(schedule)}"' in client.get(address).content.decode()
    schedules.remove("nightly")
    assert "Schedule nightly, " in shown(client.get(address))
    assert page_of(schedule) not in client.get(address).content.decode()


# Several databases


def test_schedules_of_another_database_are_found_and_changed_there(second_database):
    client = a_client(superuser=True)
    near = a_schedule("near")
    schedules.set("away", every(days=1), add.using(backend="far").bind(1))
    Schedule.objects.using("queue").update(id=near.pk)
    body = client.get(LIST, {"database": "queue"}).content.decode()
    assert "near" not in body
    page = f"{LIST}{near.pk}_40queue/"
    assert f'href="{page}change/"' in body
    assert "away" in shown(client.get(f"{page}change/"))
    assert messages(client.post(f"{page}pause/", follow=True)) == ["1 schedule paused."]
    assert not schedules.get("near").paused_at
    chosen = {"action": "resume", "_selected_action": [near.pk]}
    assert messages(client.post(f"{LIST}?database=queue", chosen, follow=True))[0].startswith("1 schedule resumed.")
    with connections["queue"].cursor() as cursor:
        cursor.execute("DROP TABLE second.dhara_slot")
    assert "manage.py migrate" in client.get(f"{page}change/").text


# Before `migrate`


# Words


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("* * * * *", "every minute"),
        ("*/5 * * * *", "every 5 min"),
        ("*/7 * * * *", ""),
        ("15 * * * *", "every hour at minute 15"),
        ("5 3 * * *", "every day at 03:05"),
        ("0 9 * * 1-5", "Monday–Friday at 09:00"),
        ("0 9 * * 0,3", "Sunday, Wednesday at 09:00"),
        ("0 9 1 * *", "on day 1 of each month at 09:00"),
        ("0 9 1 * 1", ""),
        ("0 9 * * 1#2", ""),
        ("0 9 * * MON", ""),
    ],
)
def test_common_cron_lines_are_described_in_words(line, words):
    assert schedule_text.describe_cron(line) == words


@pytest.mark.parametrize(
    ("seconds", "words"),
    [(60, "every minute"), (90, "every 1 min 30 s"), (5400, "every 1 h 30 min"), (1.5, "every 1.5 s")],
)
def test_intervals_are_described_exactly(seconds, words):
    assert schedule_text.describe_interval(seconds) == words
