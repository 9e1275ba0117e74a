"""The admin's pages of limits: what they show, what their forms change, and who may do so."""

from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest
from django.contrib.admin.models import LogEntry

from django_dhara import enqueue_many, limits
from django_dhara.admin.limit_pages import limit_admin
from django_dhara.database.tuning import TooSlow
from django_dhara.limits import rules
from django_dhara.models import Override
from tests.app.limited import API, LEDGER, PDF, book, call, render
from tests.app.tasks import add
from tests.support.admin import a_client, messages, shown
from tests.support.admin_limits import LIST, page_of
from tests.support.limits import here, taken

pytestmark = [pytest.mark.thorough, pytest.mark.django_db]

NASTY = '<script>alert("x")</script>/%s_3A'
ADD = f"default:{add.module_path}"


@pytest.fixture
def client(db):
    return a_client("view_limit", "change_limit", "pause_limit", "view_task")


def press(client, address, **data):
    return messages(client.post(address, data, follow=True))


def logged():
    return [entry.change_message for entry in LogEntry.objects.order_by("pk")]


def nothing(function, payload):
    return {}


def test_limit_pages_show_the_current_number_and_link_running_and_waiting_tasks(client):
    results = enqueue_many([render.bind()] * 5)
    limits.set(PDF, 3)
    taken()
    assert "pdf ● Full 3 at once changed 3 2" in shown(client.get(LIST))
    page = client.get(page_of("pdf"))
    assert "In the code Limit 2 at once" in shown(page)
    assert all(f"/task/{result.id}/change/" in page.text for result in results)
    bare = a_client("view_limit").get(page_of("pdf")).text
    assert not any(text in bare for text in ("/dhara/task/", "/number/", "/reset/", "/pause/"))


def test_a_rate_shows_its_period_and_the_next_token_of_each_key(client):
    rules.declare(here, "default", {"uneven": rules.DeclaredLimit(rules.Rule(1, 90.0), [])})
    assert "Next start allowed now 1 per 1 min 30 s" in shown(client.get(LIST))
    call.enqueue("acme")
    taken()
    here("UPDATE dhara_limit_key SET tokens = -6500", {})
    API.throttle(650, "rude")
    body = shown(client.get(page_of("api")))
    assert "acme ● Rate limit reached Next start allowed in 10 min 10 per second" in body
    assert "rude ▾ Throttled Throttled for another 10 min." in body


def test_a_number_set_for_a_key_applies_until_it_is_reset(client):
    enqueue_many([book.bind(7, 0), book.bind(8, 0)] * 3)
    assert press(client, page_of("ledger", "number"), key="7", number=2) == ["The limit ledger for 7 is now 2."]
    assert len(taken()) == 3
    assert "already" in press(client, page_of("ledger", "number"), key="7", number=2)[0]
    for told in ("was reset", "had no override to reset"):
        assert told in press(client, page_of("ledger", "reset"), override=Override.objects.get().pk)[0]
    assert Override.objects.get().number is None
    assert logged() == ["Set the limit to 2. Key: 7", "Reset the limit. Key: 7"]


def test_a_limit_is_paused_with_a_reason_and_an_end(client):
    render.enqueue()
    page = client.post(page_of("pdf", "pause"), {"reason": "new fonts", "until": "2h"}, follow=True)
    row = Override.objects.get()
    assert (row.paused_until - row.paused_at, row.reason, taken()) == (timedelta(hours=2), "new fonts", [])
    assert "new fonts" in page.context["limit"]["note"]
    assert (
        "reason and end time were updated" in press(client, page_of("pdf", "pause"), until="2090-01-01 08:00+01:00")[0]
    )
    assert Override.objects.get().paused_until == datetime(2090, 1, 1, 7, tzinfo=UTC)
    client.get(page_of("pdf", "resume"), follow=True)
    assert taken() == []
    assert press(client, page_of("pdf", "resume")) == ["Resumed pdf."]
    assert press(client, page_of("pdf", "resume")) == ["pdf was not paused."]
    assert (len(taken()), len(logged())) == (1, 3)


def test_a_function_can_be_paused_and_can_be_resumed_after_its_code_is_removed(client):
    page = client.post(f"{LIST}pause/", {"function": ADD, "reason": "a bug"}, follow=True)
    assert "tests.app.tasks.add: Paused (a bug)." in shown(page)
    assert [row["id"] for row in page.context["paused"]] == [ADD]
    assert messages(client.get(LogEntry.objects.get().get_admin_url(), follow=True)) == []
    Override.objects.filter(is_function=True).update(name="shop.gone")
    assert press(client, f"{LIST}resume/", function="default:shop.gone") == ["Resumed shop.gone."]


def test_bad_input_is_explained_and_changes_nothing(client):
    limits.set(API, 5, key="other")
    limits.set(LEDGER, 5)
    before = list(Override.objects.values())
    for address, data, told in (
        (page_of("pdf", "number"), {"number": 0}, "pause the limit"),
        (page_of("pdf", "number"), {"number": 10**10}, "less than or equal"),
        (page_of("pdf", "number"), {"number": 3, "key": "7"}, "has no keys"),
        (page_of("api", "pause"), {"key": "\0"}, "Null characters"),
        (page_of("api", "pause"), {"reason": "a\x1bb"}, "control character"),
        *(
            (page_of("api", "pause"), {"until": end}, f"{end} is not valid")
            for end in ("0s", "2001-01-01", "999999999w")
        ),
        (page_of("ledger", "reset"), {"override": Override.objects.get(name="api").pk}, "no longer overridden"),
        (page_of("pfd", "pause"), {}, "Limit default:pfd does not exist"),
        (f"{LIST}pause/", {"function": "default:os.system"}, "Select a valid choice"),
    ):
        response = client.post(address, data, follow=True)
        assert told in response.text
    assert (list(Override.objects.values()), logged()) == (before, [])


def test_each_change_needs_its_permission():
    pauser, changer, blind = a_client("view_limit", "pause_limit"), a_client("change_limit"), a_client("pause_limit")
    pauses = [page_of("pdf", "pause"), page_of("pdf", "resume"), f"{LIST}pause/", f"{LIST}resume/"]
    answers = [pauser.post(page_of("pdf", verb), {"number": 1}) for verb in ("number", "reset")]
    answers += [client.post(address, {"function": ADD}) for client in (changer, blind) for address in pauses]
    answers += [blind.get(LIST), blind.get(page_of("pdf")), changer.post(page_of("pdf")), changer.get(f"{LIST}add/")]
    assert ({answer.status_code for answer in answers}, Override.objects.count()) == ({403}, 0)


def test_redaction_hides_keys_which_can_still_be_resumed(client, settings):
    enqueue_many([book.bind("secret", 0)] * 2)
    taken()
    press(client, page_of("ledger", "pause"), key="secret")
    settings.DHARA = {"REDACT": f"{__name__}.nothing"}
    guessed = client.get(page_of("ledger"), {"key": "wrong"})
    resumed = client.post(page_of("ledger", "resume"), {"override": Override.objects.get().pk}, follow=True)
    assert len(guessed.context["held_tasks"]) == 1
    assert messages(resumed) == ["Resumed ledger for a hidden key."]
    assert "secret" not in guessed.text + resumed.text + logged()[-1]


def test_names_keys_and_reasons_are_escaped(client):
    rules.declare(here, "default", {NASTY: rules.DeclaredLimit(rules.Rule(1, per=NASTY), [NASTY])})
    pages = [client.post(page_of(NASTY, "pause"), {"key": key, "reason": NASTY}, follow=True) for key in (NASTY, "")]
    pages += [client.get(address, {"key": NASTY}) for address in (LIST, page_of(NASTY), page_of(NASTY, "number"))]
    assert Override.objects.filter(name=NASTY, value=NASTY).exists()
    assert all("&lt;script&gt;" in page.text and "<script>alert" not in page.text for page in pages)


def test_keys_have_pages_and_a_search(client, monkeypatch):
    monkeypatch.setattr(limit_admin, "KEYS_PER_PAGE", 2)
    for key in "abc":
        limits.set(API, 5, key=key)
    for query, expected in {"p=x": "ab", "p=2": "c", "p=99": "c", "key=z&p=2": "z"}.items():
        page = client.get(f"{page_of('api')}?{query}", follow=True)
        assert [key["value"] for key in page.context["keys"]] == list(expected)


def test_pages_say_what_took_too_long(client, monkeypatch):
    monkeypatch.setattr("django_dhara.stats.limit_backlog.backlogs", Mock(side_effect=TooSlow))
    page = client.get(page_of("pdf"), follow=True)
    assert (messages(page), page.context["is_slow"]) == (["The limit pdf took too long to load."], True)
