"""For each reason why a task waits, the tabs, the overview, the search, `waits_for()` and the API agree."""

import ast
import re
from datetime import timedelta
from html import unescape
from inspect import getsource
from typing import Any, NamedTuple
from uuid import UUID

import pytest
from django.core.management import call_command
from django.db import connection, transaction
from django.utils.html import strip_tags

from django_dhara import batch, enqueue_many, limits, pause, revive, search
from django_dhara.compat import task_backends
from django_dhara.flows import explain
from django_dhara.flows.sweep import sweep_all
from django_dhara.humanize import strip_isolates
from django_dhara.limits import explain as limit_explain
from django_dhara.limits import rules
from django_dhara.models import LimitKey, Task
from django_dhara.search.state_words import SHOWN_STATES, Pending
from django_dhara.states import QUEUED
from django_dhara.stats import current, overview_data
from django_dhara.stats.aggregates import RANGES
from django_dhara.steps.explain import WAIT_KINDS
from django_dhara.tasks.limits import AnyLimit
from tests.app.limited import API, book, call, refund, render
from tests.app.tasks import add
from tests.support.admin import LIST, shown
from tests.support.admin_held import REDACTED
from tests.support.api import Api, a_secret
from tests.support.breakers import HOOKS, a_recovering_key, an_open_key, push_order, send_webhook
from tests.support.doctor import shared_findings
from tests.support.limits import end, here, taken
from tests.support.plans import Plan, run
from tests.support.rows import a_task, ago, ahead, an_attempt
from tests.support.waits import a_waiting_task
from tests.support.worker_rows import worker_row

pytestmark = [pytest.mark.thorough, pytest.mark.django_db, pytest.mark.usefixtures("frozen_clock")]

TABS = [str(state.label) for state in SHOWN_STATES if state in (*Pending, *QUEUED)]
HOUR = timedelta(hours=1)


class Case(NamedTuple):
    """`make` returns the task. `waits_for` may contain `*`. `others` lists the tabs of the other waiting tasks."""

    make: Any
    tab: str
    waits_for: str | None = None
    others: tuple[str, ...] = ()


def page_of(task):
    return f"{LIST}{task.id}/change/"


def changed(result, **columns):
    Task.objects.filter(id=result.id).update(**columns)
    return result


def failed(result):
    end(taken(), "fail")
    return result


def after(first, then):
    """Return a function that calls `first`, and then returns the result of `then`."""
    return lambda: (first(), then())[1]


def throttle():
    call.enqueue("acme")
    taken()
    LimitKey.objects.update(throttled_until=ahead(30))


def fill(task, number, *arguments):
    enqueue_many([task.bind(*arguments)] * number)
    taken()


def kill(*results):
    for result in results:
        changed(result, state="DEAD", finished_at=ago(1), error_class="shop.Declined")
        an_attempt(result, message="no funds")
    sweep_all(here)


def behind_dead(dead, total):
    upstreams = enqueue_many([add.bind(26)] * total)
    result = render.using(after=upstreams).enqueue()
    kill(*upstreams[:dead])
    return result


def asleep(kind, **columns):
    return lambda: a_waiting_task(kind=kind, timeout=600, failures=1, **columns)


def book_second():
    return book.enqueue("acme", 2)


LIMITED = {"state": "HELD", "line": "pdf\n"}
WAITS = {"SLEEP": "*paid*, *", "MESSAGE": "the message “paid”, *", "CALL": "*paid*, *"}
OLDER = "behind the older task tests.app.limited.book *"
OPEN = "has been open for 5 min after ConnectionError, and"
CASES = {
    "worker": Case(lambda: add.enqueue(1), "Ready"),
    "retry that is due": Case(lambda: a_task(failures=1), "Ready"),
    "time": Case(lambda: add.using(run_after=HOUR).enqueue(1), "Scheduled"),
    "retry": Case(lambda: a_task(failures=1, run_at=ahead(60)), "Retrying"),
    "retry of a suspect": Case(lambda: a_task(failures=1, lost=1, run_at=ahead(60)), "Retrying"),
    "limited time": Case(lambda: render.using(run_after=HOUR).enqueue(), "Scheduled", "due in 1 h"),
    "limited retry": Case(lambda: failed(render.enqueue()), "Retrying", "due in 1 min"),
    "limited retry that is due": Case(lambda: changed(failed(render.enqueue()), run_at=ago(1)), "Held", "*its turn*"),
    **{kind: Case(asleep(kind), "Waiting", text) for kind, text in WAITS.items()},
    **{f"limited {kind}": Case(asleep(kind, **LIMITED), "Waiting", text) for kind, text in WAITS.items()},
    "turn": Case(render.enqueue, "Held", "waiting for its turn or a free worker"),
    "Limit": Case(after(lambda: fill(render, 2), render.enqueue), "Held", "pdf has 2 of 2 permits in use"),
    "Rate": Case(
        after(lambda: fill(call, 3, "acme"), lambda: call.enqueue("acme")),
        "Held",
        "api for acme allows the next start*",
    ),
    "Breaker": Case(
        after(an_open_key, push_order.enqueue), "Held", f"the breaker crm-api {OPEN} the next probe is due in 30 s"
    ),
    "due probe": Case(
        after(lambda: an_open_key(HOOKS, "acme", due_at=ago(1)), lambda: send_webhook.enqueue("acme")),
        "Held",
        f"the breaker webhooks for acme {OPEN} a probe is due",
    ),
    "running probe": Case(
        after(lambda: (an_open_key(due_at=ago(1)), fill(push_order, 1)), push_order.enqueue),
        "Held",
        f"the breaker crm-api {OPEN} a probe is running",
    ),
    "paused breaker": Case(
        after(lambda: (an_open_key(), limits.pause("crm-api")), push_order.enqueue),
        "Held",
        f"crm-api is paused, the breaker crm-api {OPEN} *",
    ),
    "recovery": Case(
        after(lambda: (a_recovering_key(), fill(push_order, 2)), push_order.enqueue),
        "Held",
        "crm-api is recovering, with 2 of 2 permits in use",
    ),
    "throttle": Case(after(throttle, lambda: call.enqueue("acme")), "Held", "api for acme is throttled for 30 s"),
    "paused queue": Case(after(lambda: pause("default"), render.enqueue), "Held", "the queue default is paused"),
    "paused function": Case(after(lambda: limits.pause(render), render.enqueue), "Held", "*render is paused"),
    "paused key": Case(
        after(lambda: limits.pause(API, key="acme", until=HOUR), lambda: call.enqueue("acme")),
        "Held",
        "api for acme is paused for 1 h",
    ),
    "fifo": Case(after(lambda: refund.enqueue("acme", 1), book_second), "Held", "behind *refund *", ("Held",)),
    "fifo retry": Case(
        after(lambda: failed(book.enqueue("acme", 1)), book_second),
        "Held",
        f"{OLDER}, whose attempt 2 is due in 1 min",
        ("Retrying",),
    ),
    "fifo time": Case(
        after(lambda: book.using(run_after=HOUR).enqueue("acme", 1), book_second),
        "Held",
        f"{OLDER}, whose attempt 1 is due in 1 h",
        ("Scheduled",),
    ),
    "fifo wait without a timeout": Case(
        after(lambda: a_waiting_task(state="HELD", line="ledger\tacme\n", enqueued_at=ago(9)), book_second),
        "Held",
        "behind the older task tests.app.tasks.add *",
        ("Waiting",),
    ),
    "upstream": Case(lambda: behind_dead(0, 1), "Held", "0 of 1 done", ("Ready",)),
    "upstream and time": Case(
        lambda: changed(behind_dead(0, 1), run_at=ahead(60)), "Held", "0 of 1 done", others=("Ready",)
    ),
    "dead upstream": Case(lambda: behind_dead(1, 1), "Held", "0 of 1 done, tests.app.tasks.add is dead"),
    "dead upstreams": Case(lambda: behind_dead(2, 2), "Held", "0 of 2 done, 2 are dead"),
}


def matches(pattern, text):
    return bool(re.fullmatch("[^,]*".join(map(re.escape, pattern.split("*"))), text))


def messages_of(module):
    """Yield the texts that a module translates. Of a singular and a plural, only the latter is included."""
    for node in ast.walk(ast.parse(getsource(module))):
        if isinstance(node, ast.Call) and (name := getattr(node.func, "id", "")) in ("_", "ngettext"):
            yield node.args[name == "ngettext"].value


def waits_for(task):
    text = task_backends["default"].waits_for(UUID(str(task.id)))
    return text and strip_isolates(text)


def tabs(client):
    """Return the URL and the count of each tab of waiting tasks."""
    found = re.findall(r'<a href="([^"]+)">(\w+) <small>(.*?)</small>', client.get(LIST).text)
    return {name: (LIST + unescape(url), count) for url, name, count in found if name in TABS}


def cards(client):
    """Return the URL and the count of each of the overview's cards of waiting tasks."""
    context = client.get("/admin/dhara/").context
    found = [card for name in context.keys() if name.endswith("cards") for card in context[name]]  # noqa: SIM118
    return {card.label: (card.address, card.value) for card in found if card.label in TABS}


def attention():
    items = overview_data.overview("default", None, RANGES["5m"]).attention
    return {each.kind: strip_isolates(each.sentence) for each in items}


def test_each_reason_in_the_code_has_a_case(monkeypatch):
    assert {case.tab for case in CASES.values()} == {*TABS}
    assert {*WAIT_KINDS, *(kind.__name__ for kind in AnyLimit.__subclasses__())} <= CASES.keys()
    unused = {message for module in (explain, limit_explain) for message in messages_of(module)}
    unused.remove("%(total)s tasks")  # the same reason as "upstream", with a capped count
    for module in (explain, limit_explain):
        monkeypatch.setattr(module, "_", lambda text: unused.discard(text) or text)
        monkeypatch.setattr(module, "ngettext", lambda _one, text, _n: unused.discard(text) or text, raising=False)
    for case in CASES.values():
        with transaction.atomic():
            waits_for(case.make())
            transaction.set_rollback(True)
    assert unused == set()


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_all_views_agree(admin_client, capsys, name):
    case, api = CASES[name], Api(a_secret("read"))
    task = Task.objects.get(id=case.make().id)
    counts = {tab: [case.tab, *case.others].count(tab) for tab in TABS}

    for links in (tabs(admin_client), cards(admin_client)):
        assert {tab: int(links.get(tab, ("", 0))[1]) for tab in TABS} == counts
        for tab, (url, count) in links.items():
            listed = admin_client.get(url).context["cl"]
            assert (task.id in listed.page.ids) == (tab == case.tab)
            assert [strip_tags(row.state)[1:] for row in listed.rows] == [tab] * int(count)
    assert ("retries" in attention()) == bool(counts["Retrying"])
    call_command("dhara_stats")
    printed = capsys.readouterr().out
    assert all(f"{tab} {count}" in printed for tab, count in counts.items() if count and tab != "Held")
    assert ("Held:" in printed) == bool(counts["Held"])

    for tab in TABS:
        term = "is:held" if tab == "Held" else f"state:{tab}"
        found = [task.id in search.page("default", search.parse(sign + term)).ids for sign in ("", "-")]
        assert found == [tab == case.tab, tab != case.tab]

    text = waits_for(task)
    assert matches(case.waits_for, text) if case.waits_for else text is None, text
    page = admin_client.get(page_of(task))
    assert page.context["status_sentences"][0].startswith(case.tab)
    assert case.tab != "Held" or text in shown(page)

    # The API reports the stored state.
    answer = api.get(f"/tasks/{task.id}").json()
    assert (answer["status"], answer["waits_for"], answer["retrying"]) == (task.state, text, task.failures > 0)
    assert str(task.id) in api.get(f"/tasks?status={task.state}&retrying={task.failures > 0}").text
    [queue] = [each for each in api.get("/queues").json()["queues"] if each["name"] == "default"]
    assert sum(queue[key] for key in ("ready", "scheduled", "suspects", "awaiting", "in_line")) == sum(counts.values())
    assert queue["awaiting"] + queue["in_line"] == Task.objects.held().count()


def test_run_now_on_the_tab_reaches_plain_and_limited_retries(admin_client):
    retries = [a_task(failures=1, run_at=ahead(60), **columns) for columns in ({}, LIMITED)]
    scheduled = a_task(run_at=ahead(60), **LIMITED)
    assert attention()["retries"].startswith("2 failed tasks")
    ids = search.walk("default", search.parse("state:retrying"), below=UUID(int=2**128 - 1), size=9).ids
    assert {*ids} == {task.id for task in retries}
    admin_client.post(LIST, {"action": "run_now", "_selected_action": ids, "confirmed": "yes"})
    assert [*Task.objects.filter(run_at__gt=ahead(1))] == [scheduled]


def test_a_backlog_under_a_limit_hides_no_retry(admin_client, monkeypatch):
    monkeypatch.setattr("django_dhara.search.sources.MAX_SMALL_SOURCE_ROWS", 5)
    monkeypatch.setattr("django_dhara.search.results.WINDOWS", (5,))
    retry = failed(render.enqueue())
    enqueue_many([render.bind()] * (current.DEPTH_LIMIT + 1))
    for links in (tabs(admin_client), cards(admin_client)):
        assert (links["Retrying"][1], links["Held"][1]) == ("1", "2,001")
    assert search.page("default", search.parse("state:retrying")).ids == [UUID(retry.id)]


@pytest.mark.parametrize(("task", "cap"), [(add, current.DEPTH_LIMIT), (render, current.COUNT_LIMIT)])
def test_a_capped_number_of_retries_ends_in_a_plus(admin_client, capsys, task, cap):
    enqueue_many([task.bind(1)] * (cap + 1))
    Task.objects.update(failures=1, run_at=ahead(60))
    call_command("dhara_stats")
    assert f"Retrying {cap:,}+" in capsys.readouterr().out
    assert cards(admin_client)["Retrying"][1] == f"{cap:,}+"
    assert attention()["retries"].startswith(f"{cap:,}+ failed tasks")
    assert "Held" not in cards(admin_client)
    assert tabs(admin_client)["Retrying"][1] == ("2,001" if task is add else "10,000+")


def test_a_capped_number_of_ready_tasks_ends_in_a_plus():
    enqueue_many([add.bind(1)] * (current.DEPTH_LIMIT + 1))
    Task.objects.update(run_at=ago(100))
    assert attention()["no_workers"] == "No worker is alive, and 2,000+ tasks are ready."


def test_a_limited_retry_also_names_a_pause(admin_client):
    retry = failed(render.enqueue())
    assert "Held by" not in shown(admin_client.get(page_of(retry)))
    limits.pause(render)
    assert "Held by a limit or pause: tests.app.limited.render is paused." in shown(admin_client.get(page_of(retry)))


def test_the_older_task_is_named_within_scopes_and_redaction(admin_client, settings):
    older, task = failed(book.enqueue("acme", 1)), book_second()
    assert waits_for(book.enqueue("other", 1)) == "waiting for its turn or a free worker"
    assert Api(a_secret("read", queues=["default"])).get(f"/tasks/{task.id}").json()["waits_for"] == "its turn"
    settings.DHARA = REDACTED
    page = admin_client.get(page_of(task))
    assert f"{older.id}, whose attempt 2" in shown(page)
    assert "acme" not in page.text


def test_the_overview_advises_more_workers_only_if_they_would_help():
    older, task = failed(book.enqueue("acme", 1)), changed(book_second(), run_at=ago(4000))
    rules.declare(here, "default", rules.limits_in_code("default"), [worker_row().pk])
    assert attention()["line_behind"] == (
        f"Tasks of tests.app.limited.book have waited for more than an hour {waits_for(task)}. Fix or cancel that "
        "task. 2 tasks are held."
    )
    [finding] = shared_findings()
    assert (finding.id, finding.do) == ("dhara.D102", "Fix or cancel that task.")
    assert older.id in finding.what

    changed(older, run_at=ago(1))
    assert len(taken()) == 1
    assert f"{older.id}. Fix or cancel" in attention()["line_behind"]

    changed(book.enqueue("other", 1), run_at=ago(3900))
    assert "add workers" in attention()["line_behind"]


def test_the_overview_names_an_older_task_in_a_paused_queue():
    pause("shut")
    older = book.using(queue_name="shut").enqueue("acme", 1)
    changed(book_second(), run_at=ago(4000))
    rules.declare(here, "default", rules.limits_in_code("default"), [worker_row().pk])
    assert older.id in attention()["line_behind"]


def blockers(client):
    rows = client.get(LIST).context["cl"].rows
    return {str(row.id): re.search("task/(.*?)/", row.dead_upstream[0])[1] for row in rows if row.dead_upstream}


def test_the_list_names_the_dead_task_behind_a_whole_chain(admin_client, settings):
    first = add.enqueue("acme")
    second = add.using(after=first).enqueue(2)
    last = add.using(after=second, when="ended").enqueue(3)
    add.using(after=[first, add.enqueue(4)], when="ended").enqueue(5)
    kill(first)
    assert blockers(admin_client) == {second.id: first.id, last.id: first.id}
    url = f"{LIST}?q=id:{last.id}"
    assert re.search(r'Blocked by the dead task add ?\(.*"acme".*no funds', shown(admin_client.get(url)))
    settings.DHARA = REDACTED
    assert "acme" not in admin_client.get(url).text
    revive(first.id)
    assert blockers(admin_client) == {}


def test_the_list_finds_the_dead_member_of_a_large_batch(admin_client):
    last = batch([add.bind(1)] * 300, then=add.bind(2))
    kill(dead := Task.objects.pending().order_by("id")[250])
    assert blockers(admin_client)[last.id] == str(dead.id)


_FILL = """
INSERT INTO dhara_task (id, backend, function, queue, payload, state, line, lease, lost, failures, run_at, enqueued_at)
SELECT gen_random_uuid(), 'default', 'f', 'queue ' || n % 3, '{{}}', '{state}', {line}, {runs}, n % 2 * {runs}, {runs},
       now() + {runs} * interval '1 hour', now()
FROM generate_series(1, 60000) AS n"""
#: The most rows that each statement may read.
BOUNDS = {"stats_waiting": 13_000, "stats_in_line": 7_000, "stats_later": 21_000}
BOUNDS |= {"admin_states": 45_000, "oldest_of_keys": 10, "dead_upstreams": 21_000}


@pytest.mark.slow
def test_counts_and_explanations_read_only_a_part_of_a_large_table(admin_client):
    for state, line, runs in (("HELD", "E'ledger\\tacme\\n'", 0), ("HELD", "E'pdf\\n'", 1), ("PENDING", "NULL", 1)):
        run(_FILL.format(state=state, line=line, runs=runs))
    last, plans = batch([add.bind(1)] * 20_000, then=add.bind(2)), []
    for _ in range(100):
        last = add.using(after=last).enqueue(1)

    def explain_first(execute, statement, parameters, *more):
        if (found := re.match(r"/\* dhara:(\w+)", statement)) and found[1] in BOUNDS:
            execute(f"EXPLAIN (ANALYZE, BUFFERS, TIMING OFF, FORMAT JSON) {statement}", parameters, *more)
            plans.append((found[1], Plan(more[1]["cursor"].fetchone()[0][0]["Plan"])))
        return execute(statement, parameters, *more)

    for _ in ("without statistics", "with statistics"):
        with connection.execute_wrapper(explain_first):
            current.waiting("default", "default")
            waits_for(book_second())
            admin_client.get(LIST)
            admin_client.get(f"{LIST}?q=is:awaiting")
        run("ANALYZE dhara_task, dhara_link")
    assert {name for name, _ in plans} == BOUNDS.keys()
    assert [(name, plan.rows) for name, plan in plans if plan.scans_whole or plan.rows > BOUNDS[name]] == []
