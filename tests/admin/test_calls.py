"""The admin shows a task as a call, and finds it by its arguments."""

from uuid import UUID, uuid4

import pytest
from django.db.models import Func, TextField

from django_dhara import search
from django_dhara.admin import calls
from django_dhara.encoding import private
from django_dhara.models import Task
from django_dhara.operate import bulk
from django_dhara.states import State
from django_dhara.tasks import discovery, registry
from tests.app.by_hand import refund, ship, variadic
from tests.support.admin import LIST, a_client, a_worker, group_of, page_of, shown
from tests.support.rows import a_task

pytestmark = [pytest.mark.thorough, pytest.mark.oldest, pytest.mark.django_db]


@pytest.fixture
def client():
    return a_client("view_task", "view_worker")


def a_call(function, *args, state=State.PENDING, **kwargs):
    return a_task(state, function=getattr(function, "module_path", function), payload={"args": args, "kwargs": kwargs})


def call_of(task):
    return str(calls.load_calls("default", [task.pk])[task.pk])


def found(text):
    return set(search.page("default", search.parse(text)).ids)


def test_a_call_is_written_with_the_names_of_its_parameters():
    expected = {
        'ship(order_id=26, carrier="UPS", express=True)': a_call(ship, 26, express=True, carrier="UPS"),
        "dispatch(order_id=26)": a_call("old.dispatch", 26),
        'variadic(first=None, second=1.5, third=[], 4, z={"a": [1, 2]})': a_call(
            variadic, None, 1.5, [], 4, z={"a": [1, 2]}
        ),
        'gone(26, a="\\u202e\\n")': a_call("shop.gone", 26, a="\u202e\n"),
        "ship(order_id=<result>)": a_call(ship, {"result of": str(uuid4())}),
        f'ship(order_id="{"x" * 39}…")': a_call(ship, "x" * 100_000),
        f"ship(order_id=[{'0, ' * 13}…])": a_call(ship, [0] * 100),
        f"gone({'1234, ' * 16}…)": a_call("gone", *[1234] * 100),
        "gone()": a_call("gone"),
        "invalid(…)": a_task(function="invalid", payload=[1]),
        "erased(…)": a_task(function="erased", metadata={"dhara.options": {"erased": True}}),
    }
    assert [call_of(task) for task in expected.values()] == [*expected]


def hide_card(function, payload):
    return {"args": [*payload["args"][:2], "…"], "kwargs": {}}


def drop_first(function, payload):
    return {**payload, "args": payload["args"][1:2]}


@pytest.mark.parametrize(
    ("hook", "expected"),
    [
        ("", 'refund(reason="<b>", order_id=26, card="secret")'),
        ("hide_card", 'refund(reason="<b>", order_id=26, card="…")'),
        ("drop_first", "refund(26)"),
        ("missing", "refund(…)"),
    ],
)
def test_every_page_shows_the_call_escaped_and_redacted(client, settings, hook, expected):
    worker = a_worker()
    dead, _running = (a_call(refund, "<b>", 26, "secret", state=state) for state in (State.DEAD, State.RUNNING))
    child = a_task(parent_id=dead.pk)
    settings.DHARA = {"REDACT": hook and f"{__name__}.{hook}"}
    workers = "/admin/dhara/worker/"
    for address in LIST, page_of(dead), page_of(child), group_of(dead), workers, f"{workers}{worker.pk}/change/":
        response = client.get(address)
        assert expected in shown(response), address
        assert "<b>" not in response.content.decode()
        assert ("secret" in response.content.decode()) == (not hook), address


def test_arguments_need_the_permission_to_view_tasks():
    a_worker()
    a_call(ship, 26, state=State.RUNNING)
    assert "ship(…)" in shown(a_client("view_worker").get("/admin/dhara/worker/"))


def test_a_page_reads_only_as_many_large_payloads_as_its_budget_allows(monkeypatch):
    monkeypatch.setattr(calls, "MAX_BYTES", 2000)
    tasks = [a_call(ship, number, uuid4().hex * 25) for number in range(5)] + [a_call(ship, 26)]
    loaded = calls.load_calls("default", [task.pk for task in tasks])
    assert [call.arguments is None for call in loaded.values()].count(True) == 3
    assert str(loaded[tasks[-1].pk]) == "ship(order_id=26)"


def test_the_list_works_if_arguments_cannot_be_read(client, monkeypatch, caplog):
    a_call(ship, 26)
    damaged = Func("payload", template="(%(expressions)s::text::int)::text", output_field=TextField())
    monkeypatch.setattr(calls, "displayed_text", lambda column: damaged)
    assert "ship(…)" in shown(client.get(LIST))
    assert "reading them failed" in caplog.text


def test_the_pages_work_if_a_module_with_tasks_cannot_be_imported(monkeypatch):
    client, dead = a_client(superuser=True), a_call("shop.broken", 26, state=State.DEAD)
    monkeypatch.setattr(discovery, "import_modules", lambda: 1 / 0)
    monkeypatch.setattr(registry, "_import_error", "")
    for address in LIST, f"{LIST}?q=26", page_of(dead):
        monkeypatch.setattr(registry, "_discovered", False)
        assert "broken(26)" in shown(client.get(address))
    assert "could not be imported: ZeroDivisionError" in shown(client.get(f"{LIST}run/"))


# Search


@pytest.mark.parametrize("text", ["payload.order_id:26", "order_id:26", "order_id=26", "order_id=26,", 'order_id="26"'])
def test_an_argument_is_found_by_its_name_however_it_was_passed(text):
    matches = [a_call(ship, 26), a_call("old.dispatch", 26), a_call(refund, "x", 26), a_call("gone", order_id="26")]
    others = [a_call(ship, 260), a_call(refund, 26, 1), a_call("gone", 26)]
    assert found(text) == {task.pk for task in matches}
    assert found(f"-{text}") == {task.pk for task in others}


def test_a_bare_value_is_found_anywhere_among_the_arguments():
    key = str(uuid4())
    for text, value in ("26", 26), ("26", "26"), ("48213", 48213), ("9.5", 9.5), (key, key), ('"a \\"b"', 'a "b'):
        Task.objects.all().delete()
        matches = [a_call(ship, value), a_call("gone", lines=[{"order": value}])]
        others = [a_call(ship, f"{value}0"), a_call("gone", **{str(value): 1}), a_task(payload=[1])]
        assert found(text) == {task.pk for task in matches}
        assert found(f"-{text}") == {task.pk for task in others}
    assert found("1e999") == found("9" * 1500) == found("$text") == set()


def test_a_search_among_waiting_tasks_is_counted_with_its_first_page(client, monkeypatch):
    monkeypatch.setattr("django_dhara.admin.task_list.change_list.TASKS_PER_PAGE", 2)
    monkeypatch.setattr(search, "count", lambda *args: pytest.fail("the payloads were read a second time"))
    ids = sorted((a_call(ship, 26).pk for _ in range(3)), reverse=True)
    a_call(ship, 27)
    first = client.get(LIST, {"q": "26 state:pending"}).context["cl"]
    second = search.page("default", first.asked, cursor=first.page.older, size=2)
    assert (first.total, [*first.page.ids, *second.ids], second.older) == ("3", ids, "")


def test_the_start_of_an_id_finds_its_task_and_a_plain_number_also_finds_arguments():
    numbered, caller = a_task(id=UUID("48213000" + "0" * 24)), a_call(ship, 48213, str(uuid4()))
    a_call(ship, str(caller.pk))
    assert found("48213") == {numbered.pk, caller.pk}
    assert found(str(caller.pk)) == {caller.pk}
    # The search of a bulk change must keep its meaning after the task with this id has been deleted.
    assert bulk.create("default", "delete", search.parse(str(caller.pk))).search == f"id:{caller.pk}"


def test_the_private_part_of_a_payload_is_never_searched_or_shown(client):
    a_task(payload={"args": [], "kwargs": {"subject": "Hello"}, private.KEY: "body"})
    assert found("Hello")
    assert found("body") == found("private=body") == found("payload.private:body") == set()
    assert '"body"' not in shown(client.get(LIST))


def test_values_are_not_searched_if_the_project_redacts(client, settings):
    task = a_call(refund, "x", 26, "secret")
    settings.DHARA = {"REDACT": f"{__name__}.hide_card"}
    assert (found("secret"), found("-secret"), found(str(task.pk)[:13])) == (set(), {task.pk}, {task.pk})
    for text in "card=secret", "card:secret", "payload.card:secret":
        with pytest.raises(search.SearchError, match="redacted"):
            search.parse(text)
    page = shown(client.get(LIST, {"q": "secret"}))
    assert ("Only ids and function names were searched" in page, "All tasks that could" in page) == (True, False)


def test_a_search_may_be_written_as_the_list_shows_a_call(client):
    task, _other = a_call(ship, 26, "UPS"), a_call(ship, 27, "UPS")
    for text in 'ship(order_id=26, carrier="UPS")', "ship(26)", "order_id = 26", "#26":
        assert [row.pk for row in client.get(LIST, {"q": text}).context["cl"].result_list] == [task.pk], text


def test_a_task_links_only_to_pages_that_the_user_may_see(client):
    a_worker()
    task = a_call(ship, 26, state=State.RUNNING)
    for address in page_of(task), f"{LIST}{task.pk}/live/":
        link = f"/admin/dhara/worker/{task.worker_id}/"
        assert link in client.get(address).content.decode()
        assert link not in a_client("view_task").get(address).content.decode()


def test_a_search_in_plain_words_suggests_the_argument(client):
    a_call(ship, 26, "UPS")
    assert "Did you mean payload.carrier:UPS?" in shown(client.get(LIST, {"q": "Carrier UPS"}))
    assert client.get(LIST, {"q": "order #26"}).context["cl"].hint[0] in ("26", "payload.order_id:26")
    assert "Did you mean order_id?" in shown(client.get(LIST, {"q": "orderid:26"}))
