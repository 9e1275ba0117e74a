"""The page "Correct and retry", the warnings of the copying actions, and dead tasks whose copy has completed."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest
from django.contrib.admin.models import LogEntry
from django.db import connections, transaction

from django_dhara import cancel, revive, send, task
from django_dhara.admin import TaskAdmin
from django_dhara.admin.run_pages import correcting
from django_dhara.admin.task_list.consequences import refuse_repeats
from django_dhara.database import sql
from django_dhara.mail.tasks import send_email
from django_dhara.models import Link, Task
from django_dhara.operate.tasks import change
from django_dhara.states import State
from django_dhara.stats import current
from django_dhara.testing import run_all
from tests.app import corrected
from tests.app.corrected import check_out, fetch_rate, fulfill, pay, pay_atomically, price, rent, weigh, weigh_by_id
from tests.app.models import Effect, Parcel
from tests.app.typed import untyped
from tests.support.admin import LIST, a_client, button, messages, page_of, shown
from tests.support.polling import until
from tests.support.rows import a_task, ago, fresh

pytestmark = [pytest.mark.thorough, pytest.mark.django_db]

DONE = ["The task was corrected and retried."]


@pytest.fixture
def client():
    return a_client("view_task", "enqueue_task", "revive_task")


def dead_task(call):
    result = call.task.enqueue(*call.args, **call.kwargs)
    run_all(raise_errors=False)
    return Task.objects.get(pk=result.id, state=State.DEAD)


def fill(client, address, **arguments):
    page = client.get(address).context
    data = {field.html_name: field.value() or "" for field in page["arguments"]}
    return data | page["hidden"] | {f"argument-{name}": text for name, text in arguments.items()}


def submit(client, action, row, **arguments):
    return client.post(button(action, row), fill(client, button(action, row), **arguments), follow=True)


@pytest.fixture
def order():
    result = fulfill.using(idempotency_key="26").enqueue(26, "DLH")
    send(result, "paid", "yes")
    run_all(raise_errors=False)
    return Task.objects.get(state=State.DEAD)


def test_correcting_is_beside_the_retry_and_continues_the_task(client, order):
    buttons = re.findall(r'class="button ?(\w*)"[^>]*>([^<]+)<', client.get(page_of(order)).content.decode())
    assert buttons[:2] == [("default", "Retry"), ("", "Correct and retry")]
    assert "Stored steps do not run again" in shown(client.get(button("correct", order)))
    page = submit(client, "correct", order, carrier="DHL")
    assert messages(page) == DONE
    assert f'by {client.user.username} carrier: "DLH" → "DHL"' in shown(page)
    assert shown(page).count("Corrected and retried") == 1
    assert LogEntry.objects.get().change_message == "Corrected and retried. Changed: carrier."
    send(fulfill, "packed", "box", key="26")
    run_all()
    assert (fresh(order).result, Effect.objects.count()) == ([True, "yes", "box"], 1)
    assert "Correct and retry" not in shown(client.get(page_of(order)))
    assert "Nothing was changed" in shown(client.get(button("correct", order), follow=True))


def test_the_unchanged_form_lets_a_task_go_past_a_stored_step(client):
    dead = dead_task(check_out.bind("card", "DLH"))
    for changes, state in ({"method": "wallet", "carrier": "DHL"}, State.DEAD), ({}, State.COMPLETED):
        submit(client, "correct", dead, **changes)
        run_all(raise_errors=False)
        assert fresh(dead).state == state


def test_the_form_does_not_guess_which_positional_argument_was_removed(client):
    stale = a_task(State.DEAD, function=fulfill.module_path, payload={"args": [26, "a fee", "DHL"], "kwargs": {}})
    assert "The positional arguments no longer match" in shown(client.get(button("correct", stale)))
    assert "This field is required" in shown(submit(client, "correct", stale))
    assert messages(submit(client, "correct", stale, order_id="26", carrier="DHL")) == DONE
    assert fresh(stale).payload["args"] == [26, "DHL"]


def test_the_form_warns_of_a_stored_failure(client, order):
    assert "retried from that step" not in shown(client.get(button("correct", order)))
    assert "retried from that step" in shown(client.get(button("correct", dead_task(rent.bind(0)))))


def test_a_stale_form_does_not_undo_another_correction(client, order):
    stale = fill(client, button("correct", order), order_id="27")
    submit(client, "correct", order, carrier="UPS")
    run_all(raise_errors=False)
    assert "retried in the meantime" in messages(client.post(button("correct", order), stale, follow=True))[0]
    assert fresh(order).payload["args"] == [26, "UPS"]


def test_a_task_that_changes_during_the_request_is_not_corrected(client, order, monkeypatch):
    def lock_later(*arguments, lock=correcting.lock_task):
        Task.objects.update(finished_at=ago(5))
        return lock(*arguments)

    monkeypatch.setattr(correcting, "lock_task", lock_later)
    assert "retried in the meantime" in messages(submit(client, "correct", order, carrier="DHL"))[0]


def test_the_guards_of_running_by_hand_apply(client, order, settings, monkeypatch):
    address, data = button("correct", order), fill(client, button("correct", order), carrier="DHL")
    other = a_client("view_task", "revive_task")
    assert other.get(address).status_code == other.post(address, data).status_code == 403
    assert "Correct and retry" not in shown(other.get(page_of(order)))
    settings.DHARA = {"ADMIN_FUNCTIONS": ["reports.*"]}
    assert "cannot be run from the admin" in shown(client.post(address, data, follow=True))
    settings.DHARA = {}
    monkeypatch.setattr(TaskAdmin, "may_run", lambda self, request, task=None: task is None)
    assert "cannot be run from the admin" in shown(client.post(address, data, follow=True))
    assert fresh(order).state == State.DEAD


def test_a_redacted_value_is_neither_revealed_nor_overwritten(client, settings):
    settings.DHARA = {"REDACT": "tests.app.corrected.hide_card"}
    dead = dead_task(pay.bind(Decimal(1), currency="EUD", card="secret"))
    assert "would reveal the hidden value" in shown(submit(client, "correct", dead, currency="TEST"))
    assert "placeholder of a hidden value" in shown(submit(client, "correct", dead, card="…"))
    pages = client.get(button("correct", dead)), submit(client, "correct", dead, currency="EUR")
    assert not any(b"secret" in page.content for page in pages)
    assert fresh(dead).payload["kwargs"] == {"currency": "EUR", "card": "secret"}


def test_a_parameter_that_has_changed_between_a_model_and_an_id_is_repaired(client):
    parcel = Parcel.objects.create()
    for old, new, expected in (
        (weigh.bind(parcel), weigh_by_id, str(parcel.pk)),
        (weigh_by_id.bind(str(parcel.pk)), weigh, True),
    ):
        cancel(result := old.task.enqueue(*old.args))
        Task.objects.filter(pk=result.id).update(function=new.module_path)
        row = Task.objects.get(pk=result.id)
        page = submit(client, "correct", row)
        assert messages(page) == DONE, page.context["summary"]
        run_all()
        assert fresh(row).result == expected


@pytest.mark.django_db(transaction=True)
def test_the_result_of_another_task_is_kept(client):
    dead = dead_task(pay.bind(price.enqueue().as_argument(), "EUD"))
    assert "amount is the result of another task" in shown(client.get(button("correct", dead)))
    submit(client, "correct", dead, currency="EUR")
    run_all()
    assert fresh(dead).result == "Decimal('9.90') "


# Copies


def test_each_copying_action_says_what_it_repeats_and_leaves_behind(client, order):
    selection = {"action": "copy", "_selected_action": [order.pk]}
    for page in client.get(button("edit", order)), client.post(button("copy", order)), client.post(LIST, selection):
        text = shown(page)
        assert "steps will run again, with new tokens: charge." in text
        assert "messages will not follow, and must be sent again: paid." in text
        assert "The idempotency key will not follow" in text
    assert "all of its steps run again" in shown(client.post(LIST, {"action": "copy", "select_across": "1"}))
    mail = a_task(State.DEAD, function=send_email.module_path, checkpoint=["f00"])
    assert "already received the email will receive it again" in shown(client.post(button("copy", mail)))
    assert Task.objects.count() == 2


def is_a_problem(client, dead):
    overview = client.get("/admin/dhara/")
    answers = [
        dead.function in shown(client.get(f"{LIST}dead/")),
        bool(client.get(f"{LIST}dead/", {"function": dead.function}).context["groups"]),
        "still dead" in shown(overview),
        any(card.kind == "critical" for card in overview.context["cards"] if card.label == "Dead tasks"),
        bool(current.count_by_status("default", None).dead),
    ]
    assert len(set(answers)) == 1, answers
    return answers.pop()


@pytest.mark.parametrize("call", [pay.bind(Decimal(1), "EUD"), pay_atomically.bind("EUD"), fetch_rate.bind("EUD")])
@pytest.mark.django_db(transaction=True)  # an atomic task must commit
def test_a_dead_task_is_no_problem_once_its_edited_copy_has_completed(client, call):
    dead = dead_task(call)
    copy = submit(client, "edit", dead, currency="EUR").context["original"]
    assert is_a_problem(client, dead)
    run_all()
    assert not is_a_problem(client, dead)
    change("delete", [copy.pk], database="default")
    assert not is_a_problem(client, dead)
    assert "has completed. It is no longer a dead letter" in shown(client.get(page_of(dead)))
    assert "a second time" in shown(client.post(button("retry", dead)))
    client.post(button("retry", dead), {"confirmed": "yes"})
    run_all(raise_errors=False)
    assert is_a_problem(client, dead)


def copy_of(row):
    return Task.objects.get(pk=change("copy", [row.pk], database="default").copies[row.pk])


@pytest.fixture
def resolved():
    dead = dead_task(pay.bind(Decimal(1), "EUD"))
    Task.objects.filter(pk=copy_of(dead).pk).update(payload={"args": [1], "kwargs": {}})
    run_all()
    return dead


@pytest.mark.parametrize("action", ["retry", "copy", "edit", "correct"])
def test_each_way_to_run_a_resolved_task_again_warns_first(client, resolved, action):
    if action in ("edit", "correct"):
        pages = [client.get(button(action, resolved))]
    else:
        selection = {"action": action, "_selected_action": [resolved.pk]}
        pages = [client.post(button(action, resolved)), client.post(LIST, selection)]
    assert all("a second time" in shown(page) for page in pages)


@pytest.mark.parametrize("is_original", [False, True])
@pytest.mark.parametrize("state", State)
def test_each_way_to_run_a_task_again_warns_if_its_copy_or_original_does_the_work(client, state, is_original):
    copy = copy_of(original := dead_task(pay.bind(Decimal(1), "EUD")))
    run_all(raise_errors=False)
    task, other = (original, copy) if is_original else (copy, original)
    like = a_task(state)
    columns = {name: getattr(like, name) for name in ("state", "worker_id", "lease_until", "line", "awaits")}
    Task.objects.filter(pk=other.pk).update(finished_at=like.finished_at and ago(-1), **columns)
    selection = {"action": "retry", "_selected_action": [task.pk]}
    pages = [client.get(button(action, task)) for action in ("edit", "correct")]
    pages += [client.post(LIST, selection), client.post(f"{LIST}?q=id:{task.pk}", selection | {"select_across": "1"})]
    pages.append(client.post(button("retry", task), follow=True))
    assert {"a second time" in shown(page) for page in pages} == {state not in (State.DEAD, State.CANCELED)}


@task(takes_context=True, max_attempts=1)
def orders(context):
    context.run("pay", pay.bind(Decimal(1), "EUD"))


def test_a_retry_of_a_called_task_warns_once_its_caller_was_copied(client):
    caller = dead_task(orders.bind())
    called = Task.objects.get(function=pay.module_path)
    assert "a second time" not in shown(client.get(button("correct", called)))
    assert "will not get the new result" in shown(client.post(button("copy", called)))
    copy_of(caller)
    assert "a second time" in shown(client.post(button("retry", called)))
    assert fresh(called).state == State.DEAD


@pytest.mark.parametrize("with_caller", [False, True])
def test_a_retry_warns_if_it_includes_the_called_tasks_of_an_original_and_of_its_copy(client, with_caller):
    copy_of(caller := dead_task(orders.bind()))
    run_all(raise_errors=False)
    first, second = Task.objects.filter(function=pay.module_path).order_by("id")
    selection = {"action": "retry", "_selected_action": [(caller if with_caller else first).pk, second.pk]}
    assert "a second time" in shown(client.post(LIST, selection))


def test_a_copy_says_that_called_tasks_which_will_run_are_enqueued_again(client):
    caller, sentence = dead_task(orders.bind()), "called tasks will be enqueued again"
    called = Task.objects.get(function=pay.module_path)
    assert sentence not in shown(client.post(button("copy", caller)))
    assert sentence in shown(client.post(LIST, {"action": "copy", "_selected_action": [caller.pk, called.pk]}))
    revive(called.pk)
    assert sentence in shown(client.post(button("copy", caller)))


def open_form(client, way, row):
    """Open the page of one way to run a task again. Return the address and the data that its form would send."""
    if way in ("edit", "correct"):
        address = button(way, row)
        page, data = client.get(address), fill(client, address, currency="EUR")
    else:
        address, data = LIST, {"action": way, "_selected_action": [row.pk]}
        page = client.post(address, data)
    return address, data | dict(re.findall(r'name="(confirmed|unwarned)" value="(\w+)"', page.content.decode()))


@pytest.mark.parametrize("way", ["retry", "copy", "edit", "correct"])
def test_a_form_that_gave_no_warning_is_refused_if_the_work_has_been_started_since(client, way):
    copy = copy_of(original := dead_task(pay.bind(Decimal(1), "EUD")))
    run_all(raise_errors=False)
    request = open_form(client, way, copy)
    revive(original.pk)
    assert "Someone else has retried or copied" in shown(client.post(*request))
    assert (Task.objects.count(), fresh(copy).state) == (2, State.DEAD)
    client.post(*open_form(client, way, copy))
    assert Task.objects.filter(state=State.PENDING).count() == 2


def test_an_edit_is_refused_if_its_original_has_been_retried_since(client):
    request = open_form(client, "edit", dead := dead_task(pay.bind(Decimal(1), "EUD")))
    revive(dead.pk)
    assert "Someone else has retried or copied" in shown(client.post(*request))
    assert Task.objects.count() == 1


@pytest.mark.django_db(transaction=True)
def test_of_two_retries_of_the_same_work_at_the_same_moment_the_second_is_refused(client):
    copy = copy_of(original := dead_task(pay.bind(Decimal(1), "EUD")))
    run_all(raise_errors=False)

    def press_retry():
        with closing(connections["default"]):
            return messages(client.post(button("retry", copy), follow=True))

    with ThreadPoolExecutor(1) as pool:
        with transaction.atomic():
            revive(original.pk)
            refuse_repeats("default", [original.pk])
            second = pool.submit(press_retry)
            waiting = "SELECT FROM pg_locks WHERE locktype = 'advisory' AND NOT granted AND database = (%s)"
            here = "SELECT oid FROM pg_database WHERE datname = current_database()"
            until(lambda: second.done() or sql.on("default")(waiting % here, {}))
        assert "Someone else has retried or copied" in second.result()[0]
    assert fresh(copy).state == State.DEAD


def test_a_retry_of_a_task_together_with_its_copy_warns(client):
    copy = copy_of(original := dead_task(pay.bind(Decimal(1), "EUD")))
    run_all(raise_errors=False)
    assert "a second time" in shown(client.post(LIST, {"action": "retry", "_selected_action": [original.pk, copy.pk]}))


def test_a_retry_does_not_warn_of_an_original_that_had_completed_before_it_was_run_again(client):
    original = pay.enqueue(Decimal(1))
    run_all()
    copy = submit(client, "edit", Task.objects.get(pk=original.id), currency="EUD").context["original"]
    run_all(raise_errors=False)
    assert fresh(copy).state == State.DEAD
    assert "a second time" not in shown(client.get(button("correct", copy)))


def test_the_form_says_what_it_would_accept(client):
    dead = dead_task(check_out.bind("card", "DLH"))
    assert "you accept this" not in shown(client.get(button("correct", dead)))
    submit(client, "correct", dead, method="wallet")
    run_all(raise_errors=False)
    assert "has undone them: 'card'. If you submit this form without" in shown(client.get(button("correct", dead)))


@task(takes_context=True, max_attempts=1)
def pays_with(context, method="card", note=""):
    context.step(method, lambda: None)
    return 1 / (method != "card")


def test_an_unchanged_form_accepts_even_if_a_parameter_has_its_default(client):
    dead = dead_task(pays_with.bind("card"))
    for arguments, state in (({"method": "wallet"}, State.DEAD), ({}, State.COMPLETED)):
        submit(client, "correct", dead, **arguments)
        run_all(raise_errors=False)
        assert fresh(dead).state == state


def test_a_resolved_task_is_still_found_by_the_fingerprint_of_its_error(client, resolved):
    def found(value):
        return [row.pk for row in client.get(LIST, {"q": f"fingerprint:{value}"}).context["cl"].result_list]

    assert found(resolved.error_fingerprint[:6]) == found("resolved") == [resolved.pk]
    assert found(f'"{resolved.error_fingerprint}"') == []  # this is how a group of dead letters is retried
    change("revive", [resolved.pk], database="default")
    assert (found("resolved"), fresh(resolved).error_fingerprint) == ([], resolved.error_fingerprint)


def test_a_copy_of_a_copy_resolves_both_but_a_subtask_resolves_nothing():
    first, parent = a_task(State.DEAD), a_task(State.DEAD)
    second = copy_of(first)
    Task.objects.filter(pk=second.pk).update(state=State.DEAD, finished_at=ago(0))
    copy_of(second)
    a_task(parent_id=parent.pk, idempotency_key="26")
    run_all()
    assert [fresh(each).is_resolved for each in (first, second, parent)] == [True, True, False]


@pytest.mark.parametrize("state", [State.COMPLETED, State.CANCELED])
def test_a_completed_copy_that_has_left_no_mark_resolves_its_original_when_it_is_deleted(state):
    copy = copy_of(dead := a_task(State.DEAD))
    Task.objects.filter(pk=copy.pk).update(state=state, finished_at=ago(0))
    change("delete", [copy.pk], database="default")
    assert fresh(dead).is_resolved == (state == State.COMPLETED)


@pytest.mark.parametrize("is_handled", [False, True])
def test_a_task_remains_a_problem_while_its_caller_needs_it(is_handled):
    copy_of(called := a_task(State.DEAD))
    step = None if is_handled else called.pk
    Link.objects.create(owner_id=a_task(State.DEAD).pk, upstream_id=called.pk, kind="CALL", argument=step)
    run_all()
    assert fresh(called).is_resolved is is_handled


def test_a_task_remains_a_problem_if_it_has_died_again_or_blocks_a_flow(client):
    copy_of(again := a_task(State.DEAD))
    Task.objects.filter(pk=again.pk).update(finished_at=ago(0))
    blocking = dead_task(pay.bind(Decimal(1), "EUD"))
    untyped.using(after=blocking.pk).enqueue()
    submit(client, "edit", blocking, currency="EUR")
    run_all()
    assert (fresh(again).is_resolved, fresh(blocking).is_resolved) == (False, False)


@pytest.mark.parametrize("action", ["correct", "edit"])
@pytest.mark.parametrize("name", ["bill", "prices", "more"])
def test_a_class_does_not_convert_an_unchanged_field_a_second_time(client, action, name):
    bill, old_price = corrected.Bill("a", 100), corrected.Price(email="a", cents=5)
    cancel(corrected.send_bills.enqueue(bill, [corrected.Price(email="c", cents=1), old_price], x=bill))
    row, fields = Task.objects.get(), '{"email": "b", "cents": %d, "count": 2, "total": 7}'
    text, shown_cents, original = {
        "bill": (fields, 130, 100),
        "prices": ('[{"email": "b", "cents": %d}]', 500, 5),
        "more": (f'{{"x": {fields}}}', 130, 100),
    }[name]
    assert "these fields a second time: cents;" in shown(submit(client, action, row, **{name: text % shown_cents}))
    assert Task.objects.get().state == State.CANCELED
    submit(client, action, row, **{name: text % original})
    run_all()
    expected = "email='b', cents=500" if name == "prices" else "email='b', cents=130, count=2, total=14"
    assert expected in Task.objects.get(state=State.COMPLETED).result


def test_an_unchanged_text_is_read_again_if_the_stored_value_has_the_wrong_type(client):
    cancel(corrected.label.enqueue(10115, 9.9, 404, 2, 5))
    submit(client, "correct", Task.objects.get())
    run_all()
    assert Task.objects.get().result == "['10115', Decimal('9.9'), <HTTPStatus.NOT_FOUND: 404>, 2, 5]"


@pytest.mark.parametrize("value", [["a", "b"], {"a": 1}, False])
def test_an_unchanged_list_or_boolean_never_becomes_text(client, value):
    cancel(corrected.label.enqueue(value, None, 404, 2))
    submit(client, "correct", Task.objects.get(), weight="3")
    run_all()
    assert Task.objects.get().result.startswith(f"[{value!r}, None")


@pytest.mark.parametrize("action", ["correct", "edit"])
def test_an_edit_keeps_time_zones_and_which_fields_were_set(client, action):
    york, paris = (datetime(2030, 1, 1, 8, tzinfo=ZoneInfo(name)) for name in ("America/New_York", "Europe/Paris"))
    patches = [corrected.Patch(stock=0), corrected.Patch(name="a", due=york), corrected.Patch(name="c")]
    cancel(corrected.book.enqueue(patches, corrected.Booking("a", (york, paris, paris)), york))
    same, eight = {"name": None, "stock": 0, "due": None}, "2030-01-01T08:00:00"
    edits = {
        "patches": json.dumps([same | {"name": "b", "due": f"{eight}-05:00"}, same, same | {"name": "c", "stock": 1}]),
        "booking": json.dumps(
            {"email": "b", "starts": [f"{eight}{offset}" for offset in ("+01:00", "-05:00", "+09:00")]}
        ),
        "until": "2030-01-02T09:00:00-05:00",
    }
    submit(client, action, Task.objects.get(), **edits)
    run_all()
    assert Task.objects.get(state=State.COMPLETED).result == [
        [["due", "name"], ["stock"], ["name", "stock"]],
        ["America/New_York", "Europe/Paris", "America/New_York", "UTC+09:00", "America/New_York"],
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("null", [None, "null", None]),
        ("None", [None, "None", None]),
        ('"None"', ["None", '"None"', "None"]),
        ('""', [""] * 3),
        ("", ["accounts", "Invoice", None]),
    ],
)
def test_a_string_parameter_can_be_emptied_whatever_its_default(client, text, expected):
    cancel(corrected.notify.enqueue("a", "b", "c"))
    submit(client, "correct", Task.objects.get(), copy_to=text, subject=text, note=text)
    run_all()
    assert Task.objects.get().result == expected


@pytest.mark.parametrize("text", ["None", "null", '""', '"None"', ""])
def test_a_string_that_looks_like_an_empty_value_is_kept(client, text):
    cancel(corrected.notify.enqueue(text, text, text))
    submit(client, "correct", Task.objects.get())
    run_all()
    assert Task.objects.get().result == [text] * 3


@pytest.mark.parametrize(("may_retry", "step"), [(True, "divide"), (True, "multiply"), (False, "divide")])
def test_a_correction_can_run_a_failed_step_again(may_retry, step):
    client, row = a_client("view_task", "enqueue_task", *["revive_task"] * may_retry), dead_task(rent.bind(0))
    address = button("correct", row)
    assert ('name="from_step"' in client.get(address).text) == may_retry
    response = client.post(address, fill(client, address, days="3") | {"from_step": step}, follow=True)
    run_all()
    if may_retry and step == "divide":
        assert fresh(row).state == State.COMPLETED
        assert LogEntry.objects.get().change_message.endswith("Changed: days. Retried from the step “divide”.")
    else:
        assert ("Select a valid choice" in response.text, fresh(row).lease) == (True, row.lease)


@task(takes_context=True, backoff=0)
def waver(context):
    context.step("card" if context.lease == 1 else "wallet", bool)
    return 1 / (context.lease - 1)


def test_another_path_is_accepted_even_for_a_function_without_parameters(client):
    row = dead_task(waver.bind())
    assert button("correct", row) in client.get(page_of(row)).text
    assert "you accept this" in client.get(button("correct", row)).text
    submit(client, "correct", row), run_all()
    assert fresh(row).state == State.COMPLETED


@task(takes_context=True, max_attempts=1)
def report(context, number: int):
    return [context.previous_slot.day, context.slot.day, 1 / number]


def test_an_edited_copy_covers_the_same_period_as_its_scheduled_original(client):
    row = dead_task(report.bind(0))
    slot = {"schedule": "nightly", "slot": "2026-05-02T12:00:00+00:00", "previous": "2026-05-01T12:00:00+00:00"}
    Task.objects.update(metadata={"dhara.slot": slot, "tenant": 7})
    submit(client, "edit", row, number="1"), run_all()
    copy = Task.objects.get(parent_id=row.pk)
    assert (copy.result, copy.metadata["tenant"]) == ([1, 2, 1], 7)
