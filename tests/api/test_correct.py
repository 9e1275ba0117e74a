"""Correcting the arguments of a task through the API."""

from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from django.utils import timezone

from django_dhara import cancel, command, task
from django_dhara.access.kept_fields import keep_details
from django_dhara.admin import TaskAdmin
from django_dhara.errors import TaskFailed
from django_dhara.lifecycle.resolve import BY_HAND
from django_dhara.models import Task
from django_dhara.operate.tasks import change
from django_dhara.states import State
from django_dhara.testing import run_all
from tests.app.corrected import Bill, Booking, Offer, Patch, Price, book, export, make_offers, pay, rent, send_bills
from tests.app.models import Parcel
from tests.app.typed import Color, Invoice, Line
from tests.support.api import Api, a_secret, a_session, problem
from tests.support.api_calls import csrf
from tests.support.rows import a_task

pytestmark = pytest.mark.thorough

REDACT = {"REDACT": "tests.app.corrected.hide_card"}


@pytest.fixture
def dead(db):
    result = pay.using(idempotency_key="1").enqueue(Decimal(1), currency="EUD", card={"number": "4111", "zip": "1"})
    run_all(raise_errors=False)
    return result


def correct(api, task, finished_at=None, **arguments):
    return api.post(f"/tasks/{task.id}/correct", {"arguments": arguments, "finished_at": finished_at})


def test_values_are_converted_and_the_task_shows_the_correction(api, dead):
    before = api.get(f"/tasks/{dead.id}").json()
    problem(correct(api, dead, amount="much"), 400, "arguments.amount")
    problem(correct(api, dead, price=1), 400, "arguments")
    assert correct(api, dead, before["finished_at"], amount="2.50").json()["answer"] == "retried"
    problem(correct(api, dead, currency="EUR"), 409)
    run_all(raise_errors=False)
    problem(correct(api, dead, before["finished_at"], currency="EUR"), 409)
    assert correct(api, dead, currency="EUR").status_code == 200
    run_all()
    after = api.get(f"/tasks/{dead.id}").json()
    assert (after["result"][:15], after["metadata"], [*after["payload"]]) == (
        "Decimal('2.50')",
        None,
        ["args", "kwargs"],
    )
    first = after["corrections"][0]
    assert (first["by"][:11], first["changes"]) == ("token test ", {"amount": ['"1"', '"2.50"']})


def test_a_redacted_value_is_neither_revealed_nor_overwritten(api, dead, settings):
    settings.DHARA = REDACT
    card = api.get(f"/tasks/{dead.id}").json()["payload"]["kwargs"]["card"]
    assert "placeholder" in problem(correct(api, dead, card={**card, "zip": "2"}), 400, "arguments.card")["detail"]
    assert "reveal" in problem(correct(api, dead, currency="TEST"), 400, "arguments.card")["detail"]
    assert correct(api, dead, currency="EUT", card=card).status_code == 200
    assert Task.objects.get().payload["kwargs"]["card"]["number"] == "4111"
    cancel(dead)
    correct(api, dead, card={"zip": "1", "number": "4111"})  # a right guess looks like a wrong one
    response = api.get(f"/tasks/{dead.id}")
    assert response.json()["corrections"][1]["changes"] == {"card": None}
    assert b'4111"' not in response.content


def test_an_error_quotes_no_argument_to_a_caller_who_may_not_read(api, settings):
    settings.DHARA = {"ADMIN_FUNCTIONS": ["correct.hidden"]}
    check = command("check", name="correct.hidden")
    dead = a_task(State.DEAD, function=check.module_path, payload={"args": ["--secret"], "kwargs": {}})
    assert "secret" in problem(correct(api, dead), 400)["detail"]
    assert "secret" not in problem(correct(Api(a_secret("enqueue", "operate")), dead), 400)["detail"]


def test_a_redelivery_does_not_show_the_corrected_arguments_to_its_sender(api):
    sender, call = Api(a_secret("enqueue")), {"type": pay.module_path, "payload": {"amount": 1}, "idempotency_key": "2"}
    sender.post("/tasks", call)
    cancel(row := Task.objects.get())
    correct(api, row, card="4222")
    again = sender.post("/tasks", call).json()
    assert (again["duplicate"], again["payload"], again["corrections"]) == (True, None, [])


def test_the_guards_of_running_by_hand_apply(api, dead, settings, monkeypatch):
    for scope in "enqueue", "operate":
        problem(correct(Api(a_secret(scope)), dead), 403)
    unique = a_task(State.DEAD, function=export.module_path, queue="mail")
    problem(correct(Api(a_secret(queues=["mail"])), unique, tenant="a"), 403)
    monkeypatch.setattr(TaskAdmin, "may_run", lambda self, request, task=None: task is not pay)
    client = a_session("view_task", "enqueue_task")
    problem(correct(Api(client=client, **csrf(client)), dead), 403)
    settings.DHARA = {"ADMIN_FUNCTIONS": ["reports.*"]}
    problem(correct(api, dead), 403)
    assert set(Task.objects.values_list("state", flat=True)) == {"DEAD"}


def test_removed_arguments_and_unknown_functions_are_reported(api):
    stale = a_task(State.DEAD, function=pay.module_path, payload={"args": [1], "kwargs": {"gift": True}})
    assert "were removed: 1" in correct(api, stale).json()["warnings"][0]
    assert "gone.away" in problem(correct(api, a_task(State.DEAD, function="gone.away")), 400)["detail"]


@pytest.mark.parametrize("is_bulk", [False, True])
def test_a_retry_warns_if_a_copy_has_completed(api, db, is_bulk):
    task = a_task(State.DEAD, error_fingerprint="resolved:abc")
    response = api.post("/tasks/retry", {"status": "DEAD"}) if is_bulk else api.post(f"/tasks/{task.id}/retry")
    assert response.json()["warnings"] == ["Copies of 1 of these tasks have completed, so that work is done again."]


@pytest.mark.parametrize("way", ["retry", "correct", "bulk"])
def test_a_retry_warns_if_a_copy_is_unfinished(api, dead, way):
    change("copy", [UUID(dead.id)], database="default")
    requests = {"retry": (f"/tasks/{dead.id}/retry",), "bulk": ("/tasks/retry", {"status": "DEAD"})}
    response = api.post(*requests[way]) if way in requests else correct(api, dead, currency="EUR")
    assert ["done twice" in warning for warning in response.json()["warnings"]] == [True]


class Parcels(pydantic.BaseModel):
    lines: pydantic.RootModel[list[Line]] = pydantic.Field(alias="theLines")


@task
def send_goods(baskets: dict[str, list[Line]], invoice: Invoice, parcels: Parcels):
    pass


@pytest.mark.parametrize(
    ("arguments", "missing"),
    [
        ({"baskets": {"a": [{"price": "2"}]}}, "sizes"),
        ({"invoice": {"due": "2027-01-01T00:00:00Z", "paymentId": "7"}}, "color, lines"),
        ({"parcels": {"theLines": [{"price": "2"}]}}, "sizes"),
    ],
)
def test_fields_that_are_left_out_are_not_reset_to_their_defaults(api, db, arguments, missing):
    invoice = Invoice(due=timezone.now(), lines=[Line(Decimal(1))], color=Color.BLUE)
    parcels = Parcels(theLines=[Line(Decimal(1))])
    cancel(result := send_goods.enqueue(baskets={"a": [Line(Decimal(1))]}, invoice=invoice, parcels=parcels))
    assert problem(correct(api, result, **arguments), 400)["detail"].endswith(f"these fields too: {missing}.")
    shown = api.get(f"/tasks/{result.id}").json()["payload"]["kwargs"]
    assert correct(api, result, **shown).json().get("answer") == "retried"


def test_a_retry_from_a_step_warns_of_the_steps_that_have_followed_it(api, db):
    result = rent.enqueue(0)
    run_all(raise_errors=False)
    [warning] = api("POST", f"/tasks/{result.id}/retry-from", {"name": "divide"}).json()["warnings"]
    assert "followed by 1 of the task's steps" in warning
    run_all(raise_errors=False)  # it fails again, so the step that has followed is now older than the failure
    [warning] = api("POST", f"/tasks/{result.id}/retry-from", {"name": "divide"}).json()["warnings"]
    assert "may have taken effect" in warning


def test_a_class_does_not_convert_an_unchanged_field_a_second_time(api, db):
    cancel(result := send_bills.enqueue(Bill("a", 100)))
    bill = api.get(f"/tasks/{result.id}").json()["payload"]["args"][0] | {"email": "b"}
    assert "a second time: cents;" in problem(correct(api, result, bill=bill), 400)["detail"]
    assert correct(api, result, bill=bill | {"cents": 100}).json()["answer"] == "retried"
    address, schedule = "/schedules/bills", {"type": send_bills.module_path, "every": 3600, "typed": True}
    assert api("PUT", address, schedule | {"payload": {"bill": bill | {"cents": 100}}}).status_code == 200
    assert (
        "a second time: cents;"
        in problem(api("PUT", address, schedule | {"payload": {"bill": bill | {"email": "c"}}}), 400)["detail"]
    )


def test_a_stored_failure_is_forgotten_in_the_same_request(api, db):
    result = rent.enqueue(0)
    run_all(raise_errors=False)
    address, body = f"/tasks/{result.id}/correct", {"arguments": {"days": 10}}
    assert "'divide'" in problem(api("POST", address, body | {"from_step": "release"}), 400, "from_step")["detail"]
    [warning] = api("POST", address, body | {"from_step": "divide"}).json()["warnings"]
    assert "followed by 1 of the task's steps" in warning
    run_all()
    result.refresh()
    assert result.return_value == 3


@pytest.mark.parametrize("prices", [[{"cents": 500}, {"cents": 5}], [{"cents": 5}, {"cents": 500}], [{"Cents": 500}]])
def test_a_field_that_is_converted_twice_is_found_at_any_position_and_under_its_alias(api, db, prices):
    cancel(result := send_bills.enqueue(prices=[Price(email="a", cents=5)]))
    answer = correct(api, result, prices=[each | {"email": "b"} for each in prices])
    assert "a second time: cents;" in problem(answer, 400)["detail"]


def test_the_original_values_are_accepted_although_one_of_them_is_also_a_stored_value(api, db):
    cancel(result := send_bills.enqueue(prices=[Price(email="a", cents=euros) for euros in (1, 100)]))
    assert correct(api, result, prices=[{"email": "b", "cents": euros} for euros in (1, 100)]).status_code == 200


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ([{"name": "a"}, {"name": "b", "stock": 0}], ["B"], [["due", "name", "stock"]]),
        (
            [{"name": "a", "stock": 0}, {"name": "a"}],
            ["a", "a", "c"],
            [["name", "stock"], ["name"], ["due", "name", "stock"]],
        ),
    ],
)
def test_an_item_does_not_get_the_details_of_another_item(old, new, expected):
    edited = keep_details([Patch(name=name, stock=0, due=None) for name in new], [Patch(**fields) for fields in old])
    assert [sorted(patch.model_fields_set) for patch in edited] == expected


def test_the_last_possible_time_keeps_its_offset():
    last = datetime.max.replace(tzinfo=UTC)
    assert keep_details(last, datetime.now(ZoneInfo("Europe/Paris"))) is last


class Login(pydantic.BaseModel):
    name: str
    token: str = pydantic.Field("secret", alias="Token")


@task
def log_in(login: Login):
    pass


def test_a_field_that_is_given_under_its_alias_counts_as_given_whatever_its_value(api, db):
    cancel(result := log_in.enqueue(Login(name="a")))
    assert correct(api, result, login={"name": "b", "Token": "secret"}).status_code == 200


def test_a_model_with_a_converting_validator_and_an_unset_field_can_be_corrected(api, db):
    cancel(result := make_offers.enqueue([Offer(email="a", cents=5), Offer(email="b", cents=6, note="n")]))
    offers = [{"email": "a", "cents": 7, "note": ""}, {"email": "b", "cents": 6, "note": "n"}]
    assert correct(api, result, offers=offers).status_code == 200
    run_all()
    result.refresh()
    assert result.return_value == [{"email": "a", "cents": 700}, {"email": "b", "cents": 600, "note": "n"}]


def hide_cents(function, payload):
    payload["kwargs"]["bill"]["cents"] = "***"
    return payload


@pytest.mark.parametrize("guess", [129, 130])
def test_the_refusal_to_convert_twice_does_not_confirm_a_guess_of_a_hidden_field(api, db, settings, guess):
    settings.DHARA = {"REDACT": f"{__name__}.hide_cents"}
    schedule, bill = {"type": send_bills.module_path, "every": 3600, "typed": True}, {"count": 1, "total": 7}
    for email, cents in ("a", 100), ("b", guess):
        payload = {"bill": bill | {"email": email, "cents": cents}}
        assert api("PUT", "/schedules/bills", schedule | {"payload": payload}).status_code == 200
    cancel(result := send_bills.enqueue(bill=Bill("a", 100)))
    assert correct(api, result, **payload).json()["answer"] == "retried"


def test_a_correction_keeps_time_zones_and_which_fields_were_set(api, db):
    time = timezone.now().astimezone(ZoneInfo("Asia/Tokyo"))
    cancel(result := book.enqueue(patches=[Patch(name="a", due=time)], booking=Booking("a", (time,)), until=time))
    shown = api.get(f"/tasks/{result.id}").json()["payload"]["kwargs"]
    shown["patches"][0]["name"] = shown["booking"]["email"] = "b"
    correct(api, result, **shown)
    run_all()
    result.refresh()
    assert result.return_value == [[["due", "name"]], ["Asia/Tokyo"] * 3]


def test_an_edited_copy_is_not_called_a_failure_handler(api, db):
    result = rent.enqueue(0)
    run_all(raise_errors=False)
    Task.objects.filter(pk=rent.enqueue(1).id).update(parent_id=result.id, idempotency_key=f"{BY_HAND}1")
    assert api("POST", f"/tasks/{result.id}/retry").json()["warnings"][0].startswith("The copy tests.")


@task(takes_context=True)
def rent_or_refund(context):
    with suppress(TaskFailed):
        context.run("rent", rent.bind(0))
    context.step("refund", bool)


def test_a_caller_that_was_started_by_hand_is_not_called_a_copy(api, db):
    rent_or_refund.using(idempotency_key=f"{BY_HAND}1").enqueue(), run_all(raise_errors=False)
    [warning] = api("POST", f"/tasks/{Task.objects.get(state=State.DEAD).id}/retry").json()["warnings"]
    assert warning.startswith("The failure handler")


def blank_the_number(function, payload):
    payload["kwargs"]["card"]["number"] = None
    return payload


def test_a_part_that_redaction_shows_as_null_is_not_overwritten(api, dead, settings):
    settings.DHARA = {"REDACT": f"{__name__}.blank_the_number"}
    assert "not shown" in problem(correct(api, dead, card={"number": None, "zip": "2"}), 400)["detail"]


def remove_parts(function, payload):
    card = payload["kwargs"]["card"]
    del card["owners"][0]["name"], card["owners"][1:]
    return payload


@pytest.mark.parametrize(
    ("owners", "status"), [([{}, {}], 400), ([{"name": "b"}], 400), ([{"name": "b"}, {}], 200), (None, 200)]
)
def test_a_part_that_redaction_removes_is_not_lost_unnoticed(api, db, settings, owners, status):
    settings.DHARA = {"REDACT": f"{__name__}.remove_parts"}
    cancel(result := pay.enqueue(Decimal(1), card={"zip": "1", "owners": [{"name": "a"}, {}]}))
    response = correct(api, result, card={"zip": "2", "owners": owners})
    assert (response.status_code, "not shown" in response.text) == (status, status == 400)


@task(max_attempts=1)
def refuse(value: tuple[int, str] | dict):
    raise ValueError


def corrected_to(api, value, new):
    result = refuse.enqueue(value)
    run_all(raise_errors=False)
    response = api.post(f"/tasks/{result.id}/correct", {"arguments": {"value": new}})
    result.refresh()
    return result.args[0] if response.status_code == 200 else response.json()["detail"]


def test_a_correction_keeps_tuples_and_the_order_of_keys(api):
    assert corrected_to(api, (1, "a"), [5, "a"]) == (5, "a")
    new = corrected_to(api, {"name": "Lee", "at": (1, 2)}, {"at": [1, 3], "name": "Lee"})
    assert [*new.items()] == [("name", "Lee"), ("at", (1, 3))]


def test_a_correction_of_an_argument_with_a_secret_loses_no_types(api):
    answer = corrected_to(api, {"price": Decimal(1), "token": "hunter2"}, {"price": "2", "token": "…"})
    assert answer == "The value does not fit."


def test_another_key_means_a_row_of_the_same_database():
    old, new = Parcel(), Parcel()
    old._state.db = "archive"
    assert keep_details([new], [old])[0]._state.db == "archive"


def test_a_correction_does_not_confirm_the_guess_of_a_secret(api):
    value = {"price": Decimal(1), "token": "hunter2"}
    right, wrong = (corrected_to(api, value, {"price": "1", "token": guess}) for guess in ("hunter2", "hunter3"))
    assert (right, "would lose them" in right) == (wrong, True)
