"""Running a task by hand, and running it again with other arguments."""

import re
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from html import unescape
from urllib.parse import urlencode
from uuid import UUID, uuid4

import pytest
from django.contrib.admin.models import LogEntry

from django_dhara import command, on
from django_dhara.admin import TaskAdmin
from django_dhara.admin.run_pages import functions
from django_dhara.models import Task
from django_dhara.states import State
from django_dhara.tasks import registry
from django_dhara.testing import run_all
from tests.app.by_hand import of_every_type, refund, reindex, ship, variadic
from tests.app.models import Parcel
from tests.app.typed import Color, Level, Line, untyped
from tests.support.admin import LIST, a_client, button, messages, page_of, shown
from tests.support.rows import a_task

pytestmark = [pytest.mark.thorough, pytest.mark.oldest, pytest.mark.django_db]

RUN = f"{LIST}run/"
KEY = uuid4()


@pytest.fixture
def client():
    return a_client("view_task", "enqueue_task")


def form_of(task):
    return f"{RUN}?{urlencode({'function': task.module_path})}"


def edit_of(result):
    return f"{LIST}{result.id}/edit/"


def submit(client, address, options=None, **arguments):
    """Open a form, change some of its fields, and send all of them, as a browser does."""
    page = client.get(address).context
    data = {field.html_name: field.value() or "" for form in (page["arguments"], page["form"]) for field in form}
    data |= {f"argument-{name}": text for name, text in arguments.items()}
    data = {name: re.sub("\r?\n", "\r\n", str(text)) for name, text in (data | (options or {})).items()}
    return client.post(address, {**data, **page["hidden"]}, follow=True)


def new_task(response):
    assert messages(response) == ["The task was enqueued."], response.context.get("summary")
    return Task.objects.get(pk=response.context["original"].pk)


def result_of(response):
    row = new_task(response)
    return registry.known(row.function).get_result(str(row.pk))


def errors_of(response):
    return {field and field.name: error for field, error in response.context["summary"]}


def test_a_task_is_run_by_hand_and_the_log_says_by_whom(client):
    assert "ship(order_id, carrier, express) tests.app.by_hand Hand an order over" in shown(client.get(RUN))
    assert "refund(" not in shown(client.get(RUN, {"q": "Carrier order"}))
    options = {"queue": "urgent", "priority": 5, "max_attempts": 2, "run_after": "2040-01-31T08:30"}
    row = new_task(submit(client, form_of(ship), options, order_id=" 26 ", express="true"))
    assert row.payload == {"args": [], "kwargs": {"order_id": 26, "express": True}}
    assert (row.queue, row.priority, row.max_attempts, row.run_at.year) == ("urgent", 5, 2, 2040)
    entry = LogEntry.objects.get()
    assert (entry.user, entry.object_id, entry.change_message) == (client.user, str(row.pk), "Started by hand.")
    assert "Started by hand" in shown(client.get(page_of(row)))


def test_docstrings_of_all_common_styles_describe_the_fields(client):
    assert functions.describe(ship) == (
        ["Hand an order over to a carrier.", "The customer gets the tracking number by email."],
        {
            "order_id": "the number of the order, as it is printed on the invoice",
            "carrier": "DHL or UPS.",
            "express": "deliver on the next day",
        },
    )
    assert functions.describe(refund).parameters == {
        "reason": "shown to the customer",
        "order_id": "the order",
        "card": "",
    }
    assert functions.describe(of_every_type).parameters["text"] == "any text"
    assert "printed on the invoice. A whole number." in shown(client.get(form_of(ship)))


def test_each_annotation_accepts_what_a_person_would_type(client, settings):
    settings.TIME_ZONE, parcel = "Europe/Berlin", Parcel.objects.create()
    cases = {
        "text": ("007", "007"),
        "number": ("None", None),
        "price": ("9.90", Decimal("9.90")),
        "key": (KEY.hex, KEY),
        "day": ("2030-01-31", date(2030, 1, 31)),
        "moment": ("2030-01-31 08:30", datetime(2030, 1, 31, 7, 30, tzinfo=UTC)),
        "duration": ("1h30m", timedelta(minutes=90)),
        "color": ("2", Color.BLUE),
        "level": ("2", Level.HIGH),
        "size": ("2", 2),
        "parcel": (parcel.pk, parcel),
        "ids": ("1, 2,3", [1, 2, 3]),
        "words": ("a b, 7", {"a b", "7"}),
        "line": ('{"price": "1.50"}', Line(Decimal("1.50"))),
        "either": ('"26"', "26"),
        "unknown": ("[1]", [1]),
        "anything": ("Jane <j@example.org>", "Jane <j@example.org>"),
        "flag": ("true", True),
    }
    first = result_of(submit(client, form_of(of_every_type), **{name: text for name, (text, _) in cases.items()}))
    assert first.kwargs == {name: value for name, (_, value) in cases.items()}
    assert cases.keys() == client.get(form_of(of_every_type)).context["arguments"].fields.keys()
    again = new_task(submit(client, edit_of(first)))
    assert again.payload == Task.objects.get(pk=first.id).payload


@pytest.mark.parametrize("text", ["2040-01-31 08.30", "2040-01-31+02:00", "01/02/2040"])
def test_an_unclear_start_time_is_refused(client, text):
    response = submit(client, form_of(ship), {"run_after": text}, order_id="26", carrier="DHL")
    assert errors_of(response).keys() == {"run_after"}


def test_all_errors_are_shown_at_once_and_nothing_that_was_typed_is_lost(client, settings):
    settings.TIME_ZONE = "Europe/Berlin"
    wrong = {"number": "<b>", "day": "31st", "parcel": KEY, "ids": "[1,", "line": '{"cost": 1}', "text": "a\0"}
    wrong["moment"] = "2027-03-28 02:30"  # the clocks skip this hour
    response = submit(client, form_of(of_every_type), {"priority": 1000, "run_after": "soon"}, **wrong)
    errors = errors_of(response)
    assert errors.keys() == {*wrong, "priority", "run_after"}
    assert errors["number"] == 'Expected an integer, not "<b>".'
    assert errors["parcel"] == f"There is no parcel with the id {KEY}."
    assert "with these keys: price, sizes." in shown(response)
    assert 'value="31st"' in response.content.decode()
    assert "<b>" not in response.content.decode()
    assert errors_of(submit(client, form_of(ship))) == {"order_id": "This field is required."}
    assert not Task.objects.exists()


def test_positional_only_and_variadic_parameters(client):
    assert result_of(submit(client, form_of(variadic), first="a", third="5")).args == ["a"]
    result = result_of(submit(client, form_of(variadic), first="a", more="7 8", named='{"on": "2030-01-31"}'))
    assert (result.args, result.kwargs) == (["a", 2, 3, 7, 8], {"on": date(2030, 1, 31)})
    again = result_of(submit(client, edit_of(result), second="9"))
    assert (again.args, again.kwargs) == (["a", 9, 3, 7, 8], result.kwargs)
    assert errors_of(submit(client, form_of(variadic), first="a", more="'7", named="[]")).keys() == {"more", "named"}
    assert "multiple values" in errors_of(submit(client, edit_of(result), named='{"third": "2030-01-31"}'))[None]


def test_a_management_command_takes_its_arguments_as_on_the_command_line(client, settings):
    settings.DHARA = {"ADMIN_FUNCTIONS": ["by_hand.check"]}
    check = command("check", name="by_hand.check")
    assert new_task(submit(client, form_of(check), args="--tag models")).payload["args"] == ["--tag", "models"]
    assert "--nonsense" in errors_of(submit(client, form_of(check), args="--nonsense"))[None]
    assert "Write --deploy with hyphens" in errors_of(submit(client, form_of(check), args="\N{EM DASH}deploy"))[None]
    assert (
        "would turn 'deploy' on"
        in errors_of(submit(client, form_of(check), {"argument-options": '{"deploy": "false"}'}))[None]
    )


def test_sending_a_form_twice_enqueues_one_task(client):
    data = {"argument-order_id": "26", "submission": "abc"}
    first, second = (client.post(form_of(ship), data, follow=True) for _ in range(2))
    assert messages(second) == [
        "You have already sent this form, so it was not repeated. The result was: The task was enqueued."
    ]
    assert second.context["original"].pk == new_task(first).pk
    assert new_task(client.post(form_of(ship), data | {"argument-order_id": "27"}, follow=True))
    assert (Task.objects.count(), LogEntry.objects.count()) == (2, 2)
    reindex.enqueue(7)
    assert "already has an equal task" in messages(submit(client, form_of(reindex), product_id="7"))[0]


# Who may run what


@pytest.mark.parametrize("permissions", [("view_task", "add_task", "revive_task"), ("enqueue_task",)])
def test_running_by_hand_needs_its_own_permission(permissions):
    client, dead = a_client(*permissions), a_task(State.DEAD, function=ship.module_path)
    for address in RUN, form_of(ship), edit_of(dead):
        assert client.get(address).status_code == client.post(address, {"argument-order_id": 1}).status_code == 403
    assert not re.search("/run/|/edit/", (client.get(LIST).content + client.get(page_of(dead)).content).decode())


@pytest.mark.parametrize(
    "setting",
    [
        {"ADMIN_FUNCTIONS": ["*.by_hand.refund"]},
        {"ADMIN_FUNCTIONS": []},
        {"ADMIN_FUNCTIONS": 7},
        {"ADMIN_FUNCTION": []},
    ],
)
def test_only_the_listed_functions_can_be_run_or_scheduled(client, settings, setting):
    dead = a_task(State.DEAD, function="old.dispatch")
    assert "Edit and run again" in shown(client.get(page_of(dead)))
    settings.DHARA = setting
    assert [*functions.offered_tasks()] == [refund.module_path] * (setting == {"ADMIN_FUNCTIONS": ["*.by_hand.refund"]})
    for address in form_of(ship), f"{RUN}?function=old.dispatch", edit_of(dead):
        assert "cannot be run from the admin" in shown(client.post(address, {"argument-order_id": 1}, follow=True))
    assert "Edit and run again" not in shown(client.get(page_of(dead)))
    assert ship.module_path not in shown(a_client(superuser=True).get("/admin/dhara/schedule/add/"))
    assert Task.objects.count() == 1


def test_a_subclass_can_give_each_user_their_own_functions(client, monkeypatch):
    dead = a_task(State.DEAD, function=ship.module_path)
    monkeypatch.setattr(TaskAdmin, "may_run", lambda self, request, task: task in (None, refund))
    assert [row["call"].name for row in client.get(RUN).context["functions"]] == ["refund"]
    for address in form_of(ship), edit_of(dead):
        assert "cannot be run from the admin" in shown(client.post(address, {"argument-order_id": 1}, follow=True))


def test_internal_tasks_followers_and_other_paths_are_not_offered(client, monkeypatch):
    monkeypatch.setattr(registry, "internal", {reindex.module_path})
    monkeypatch.setattr(registry, "followers", {})
    on(ship, when="dead")(untyped)
    for name in reindex.module_path, untyped.module_path, "tests.app.explosive.run", "os.system", "\0":
        assert "cannot be run from the admin" in shown(client.get(RUN, {"function": name}, follow=True))


# Edit and run again


def test_a_dead_task_is_corrected_and_run_again(client):
    options = {"queue_name": "slow", "priority": 3, "timeout": 9, "keep": 60, "metadata": {"tenant": "a"}}
    original = ship.using(idempotency_key="26", **options).enqueue(26, "DLH")
    run_all(raise_errors=False)
    row = new_task(submit(client, edit_of(original), carrier="DHL"))
    assert (row.payload, str(row.parent_id)) == ({"args": [26, "DHL"], "kwargs": {}}, original.id)
    dead = Task.objects.get(pk=original.id)
    assert (row.queue, row.priority, row.timeout, row.metadata, dead.state) == ("slow", 3, 9, dead.metadata, "DEAD")
    assert f"Run again as task {row.pk}. Changed: carrier." in shown(client.get(page_of(dead)))
    run_all()
    assert ship.get_result(str(row.pk)).return_value == "DHL-26"
    assert "a second time" in shown(client.get(edit_of(row)))
    warning = 'ship(order_id=26, carrier="DHL"): has run'
    assert warning in shown(client.get(edit_of(original)))
    assert "This task has already been run again by hand." in shown(client.get(edit_of(original)))
    assert warning in shown(client.get(page_of(dead)))
    assert warning in shown(a_client("view_task", "revive_task").post(button("retry", dead)))


@pytest.mark.parametrize(
    "value", ["26", "", " a ", "a\r\nb\n", "null", "[", None, 1.0, True, [1, "2"], {"a": KEY}, KEY, "x" * 60_000]
)
def test_an_argument_that_is_not_edited_stays_exactly_as_it_was(client, value):
    for call in (untyped.bind(value, value, named=value), of_every_type.bind(number=value, day=value, either=value)):
        original = call.task.enqueue(*call.args, **call.kwargs)
        assert repr(new_task(submit(client, edit_of(original))).payload) == repr(
            Task.objects.get(pk=original.id).payload
        )


def test_the_form_shows_a_stored_value_that_has_the_wrong_type(client):
    original = ship.enqueue("702", None)
    form = client.get(edit_of(original)).context["arguments"]
    assert (form["order_id"].value(), form["carrier"].value()) == ('"702"', "None")
    assert new_task(submit(client, edit_of(original), order_id="702", carrier="")).payload["args"] == [702]


def test_an_edited_argument_without_an_annotation_keeps_its_type(client):
    result = result_of(submit(client, edit_of(refund.enqueue("late", UUID(int=1))), reason="26", order_id=KEY))
    assert result.args == ["26", KEY]


def test_the_form_says_which_arguments_it_cannot_take_over(client):
    stale = a_task(State.DEAD, function="old.dispatch", payload={"args": [26], "kwargs": {"gift": True}})
    assert "1 argument is left out" in shown(client.get(edit_of(stale)))
    assert new_task(submit(client, edit_of(stale))).payload == {"args": [26], "kwargs": {}}
    waiting = ship.enqueue(reindex.enqueue(1).as_argument())
    text = shown(client.get(edit_of(waiting)))
    assert all(part in text for part in ("order_id was the result of another", "has not finished", "part of a flow"))
    assert errors_of(submit(client, edit_of(waiting))) == {"order_id": "This field is required."}
    for columns in {"payload": [1]}, {"metadata": {"dhara.options": {"erased": True}}}:
        assert "erased or cannot be read" in shown(client.get(edit_of(a_task(function=ship.module_path, **columns))))


def hide_card(function, payload):
    """Hide a card that is passed by position, unless the refund is a test."""
    if payload["args"][2:] and payload["args"][0] != "test":
        payload["args"][2] = "…"
    return payload


def drop_first(function, payload):
    return {**payload, "args": payload["args"][1:2]}


@pytest.mark.parametrize("hook", ["hide_card", "drop_first", "missing"])
def test_hidden_arguments_stay_on_the_server(client, settings, hook):
    original = refund.enqueue("late", 26, "4111-secret")
    settings.DHARA = {"REDACT": f"{__name__}.{hook}"}
    page = client.get(edit_of(original))
    assert "secret" not in page.content.decode()
    assert ('value="late"' in page.content.decode()) == (hook == "hide_card")
    assert new_task(submit(client, edit_of(original), order_id="27")).payload["args"] == ["late", 27, "4111-secret"]
    assert new_task(submit(client, edit_of(original), card="4222")).payload["args"] == ["late", 26, "4222"]
    assert not LogEntry.objects.filter(change_message__regex="secret|4222 ").exists()


def hide_card_by_name(function, payload):
    payload["kwargs"]["card"] = "…"
    return payload


@pytest.mark.parametrize("hook", ["hide_card", "hide_card_by_name"])
def test_an_argument_is_hidden_whether_the_project_redacts_it_by_name_or_by_position(client, settings, hook):
    settings.DHARA = {"REDACT": f"{__name__}.{hook}"}
    typed = new_task(submit(client, form_of(refund), reason="late", order_id="26", card="secret"))
    for id_ in typed.pk, refund.enqueue("late", 26, "secret").id:
        page, form = client.get(f"{LIST}{id_}/change/"), client.get(f"{LIST}{id_}/edit/")
        assert 'refund(reason="late", order_id=26, card="…")' in shown(page)
        assert b"secret" not in page.content + form.content


def test_an_edit_cannot_make_a_hidden_argument_visible(client, settings):
    original = refund.enqueue("late", 26, "4111-secret")
    settings.DHARA = {"REDACT": f"{__name__}.hide_card"}
    assert "would reveal the hidden value" in errors_of(submit(client, edit_of(original), reason="test"))["card"]
    assert Task.objects.count() == 1


def test_an_error_does_not_quote_a_hidden_argument(client, settings):
    check = command("check", name="by_hand.hidden")
    dead = a_task(State.DEAD, function=check.module_path, payload={"args": ["--secret"], "kwargs": {}})
    settings.DHARA = {"REDACT": f"{__name__}.drop_first", "ADMIN_FUNCTIONS": ["by_hand.hidden"]}
    response = submit(client, edit_of(dead))
    assert errors_of(response) == {None: "The function does not accept these arguments (ArgumentsError)."}
    assert "secret" not in unescape(response.content.decode())
