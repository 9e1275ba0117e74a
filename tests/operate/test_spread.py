"""A bulk "Retry" or "Run now" can spread its tasks evenly over a duration, oldest first."""

from datetime import timedelta
from decimal import Decimal

import pytest
from django.contrib.admin.models import LogEntry
from django.db import connection
from django.db.models.functions import Now

from django_dhara import batch
from django_dhara.database import sql
from django_dhara.models import BulkChange, Link, Task
from django_dhara.operate import bulk
from django_dhara.operate.tasks import change
from django_dhara.states import State
from tests.app.limited import render
from tests.app.steps import echo
from tests.support.admin import LIST, a_client, act, button, messages
from tests.support.api import Api, a_secret
from tests.support.flows import claim, end, states
from tests.support.rows import ahead
from tests.support.search import put
from tests.support.spreads import VERBS, begin, finish, step

pytestmark = pytest.mark.oldest
HOUR = 3600


def many(verb, number, **columns):
    """Create tasks to which the operation applies, oldest first."""
    state, times = (State.DEAD, {}) if verb == "revive" else (State.PENDING, {"run_at": ahead(HOUR)})
    return [put(state, 1000 - n, **times | columns).pk for n in range(number)]


def due_in(ids):
    rows = dict(Task.objects.values_list("id", "run_at"))
    [[now]] = sql.on("default")("SELECT statement_timestamp()", {})
    return [round((rows[id_] - now).total_seconds(), 3) for id_ in ids]


@VERBS
def test_a_selection_is_spread_oldest_first(frozen_clock, db, verb):
    ids, other = many(verb, 4), put(State.COMPLETED).pk
    tally = change(verb, [other, *reversed(ids)], database="default", spread=60)
    assert (due_in(ids), tally.refused, tally.wake) == ([0, 15, 30, 45], 1, {("default", "default")})


@VERBS
@pytest.mark.parametrize("size", [1, 7, 500])
def test_batches_are_spread_evenly_without_gaps_for_other_tasks(frozen_clock, db, verb, size):
    ids = many(verb, 20)
    for number in range(10):
        put([State.COMPLETED, State.PENDING][number % 2], 990.5 - number)
    finish(begin(verb, "200s"), size)
    assert due_in(ids) == [*range(0, 200, 10)]


def test_only_the_matching_tasks_are_counted(frozen_clock, db):
    ids = many("revive", 2, queue="mail")
    many("revive", 5)
    finish(begin("revive", 60, "queue:mail"))
    assert due_in(ids) == [0, 30]


@VERBS
def test_the_order_is_kept_although_time_passes_between_batches(frozen_clock, db, verb):
    ids, started = many(verb, 20), begin(verb, 200)
    step(started, 10)
    frozen_clock.advance(30)
    finish(started, 10)
    assert due_in(ids) == [*range(0, 70, 7), *range(70, 170, 10)]


def test_an_interrupted_change_does_not_release_the_rest_at_once(frozen_clock, db):
    ids, started = many("revive", 8), begin("revive", 80)
    step(started, 4)
    frozen_clock.advance(HOUR)
    finish(started, 2)
    assert due_in(ids[:4]) == [0, 5, 10, 15]


def test_tasks_that_were_not_counted_stay_within_the_duration(frozen_clock, db):
    ids = many("run_now", 4, run_at=Now())
    started = begin("run_now", 60)
    Task.objects.update(run_at=ahead(HOUR))  # they have failed again
    assert finish(started, 2).counts == {"hastened": 4}
    assert all(0 <= seconds < 60 for seconds in due_in(ids))


def test_run_now_delays_no_scheduled_task(frozen_clock, db):
    ids = many("run_now", 4)
    Task.objects.filter(pk=ids[3]).update(run_at=ahead(5))
    change("run_now", ids, database="default", spread=60)
    assert due_in(ids) == [0, 15, 30, 5]


def test_run_now_spreads_the_due_tasks_of_a_paused_function(frozen_clock, db):
    held = [put(State.HELD, 1000 - n, line="", run_at=ahead(-60)).pk for n in range(4)]
    ready = put(State.PENDING, 2000, run_at=ahead(-60)).pk
    assert change("run_now", held, database="default").refused == 4, "without a spread, there is nothing to do"
    assert finish(begin("run_now", 60), size=3).counts == {"hastened": 4, "refused": 1}
    assert due_in([ready, *held]) == [-60, 0, 15, 30, 45]


def test_a_retry_is_not_spread_beyond_its_expiry(frozen_clock, db):
    columns = {"line": "", "run_at": ahead(-60), "started_at": ahead(-99), "expires_at": ahead(40)}
    held = [put(State.HELD, 1000 - n, **columns).pk for n in range(2)]
    change("run_now", held, database="default", spread=HOUR)
    assert due_in(held) == [0, 10]


def test_tasks_that_expire_are_spread_over_half_of_their_time(frozen_clock, db):
    ids = many("run_now", 4, expires_at=ahead(40))
    Task.objects.filter(pk=ids[3]).update(started_at=Now())  # a retry can expire too
    change("run_now", ids, database="default", spread=60)
    assert due_in(ids) == [0, 5, 10, 15]


@pytest.mark.parametrize("size", [1, 500])
def test_a_closing_task_waits_for_the_members_that_are_spread_with_it(commits, db, size):
    closing = batch([echo.bind()] * 3, then=echo.bind(), when="ended")
    for _ in range(2):
        end(claim(), "discard")
    finish(begin("revive", "1h"), size)
    assert states(closing) == ["HELD"]


def test_a_task_of_an_earlier_batch_waits_for_an_upstream_of_a_later_one(db):
    upstream, waiter = many("revive", 2)
    started = begin("revive", "1h")
    step(started, 1)
    Link.objects.create(owner_id=waiter, upstream_id=upstream, kind="AFTER", status=Link.Status.DEAD)
    finish(started, 1)
    assert Task.objects.get(pk=waiter).state == "HELD"


@VERBS
def test_counting_uses_the_indexes(db, verb):
    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL enable_seqscan = off")
    plan = Task.objects.filter(bulk._CHANGED_BY[verb]).order_by().values("id").explain()
    assert "Seq Scan" not in plan
    assert "dhara_task_pkey" not in plan


@pytest.mark.parametrize(
    "spread", [600, 600.0, Decimal(600), timedelta(minutes=10), "600", " 10 min", "PT10M", "0:10:00"]
)
def test_the_usual_spellings_are_accepted(db, spread):
    assert begin("revive", spread).spread == 600


@pytest.mark.parametrize("spread", [-1, "-5m", "31d", 1e300, float("nan"), True, "soon", "", "10:00", "9" * 99, [1]])
def test_an_invalid_duration_is_refused(db, spread):
    with pytest.raises(ValueError, match="the spread must be a duration of up to 30 days, such as 10m or 2h, not "):
        begin("revive", spread)
    assert not BulkChange.objects.exists()


def test_zero_is_no_spread_and_other_operations_take_none(db):
    assert begin("revive", "0s").arguments == {}
    with pytest.raises(ValueError, match="cancel takes no argument, not spread"):
        begin("cancel", 60)


# The admin and the API


@pytest.fixture
def client(db):
    return a_client(superuser=True)


@pytest.mark.thorough
@pytest.mark.parametrize(("action", "entry"), [("retry", "Retried."), ("run_now", "Set to run now.")])
def test_the_admin_spreads_a_selection(frozen_clock, client, action, entry):
    ids = many(action.replace("retry", "revive"), 2)
    response = act(client, action, Task.objects.all(), argument="10m", reason="Fixed.")
    assert (messages(response), due_in(ids)) == (["2 tasks spread over 10 min."], [0, 300])
    assert {each.change_message for each in LogEntry.objects.all()} == {f"{entry} Spread over 10 min. Fixed."}


@pytest.mark.thorough
def test_the_admin_spreads_all_matches_and_logs_in_english(frozen_clock, client, settings):
    ids = many("revive", 2)
    settings.LANGUAGE_CODE = "de"
    act(client, "retry", [], select_across="1", argument="2d")
    started = BulkChange.objects.get()
    client.post(f"/admin/dhara/bulkchange/{started.pk}/step/")
    assert due_in(ids) == [0, 24 * HOUR]
    assert {each.change_message for each in LogEntry.objects.all()} == {
        "Began: Retry, all that match.",
        f"Retried. Spread over 2 d. (bulk change {started.pk})",
        "Ended: 2 tasks spread over 2 d.",
    }


@pytest.mark.thorough
def test_the_field_is_offered_for_several_tasks(client):
    def is_offered(address=LIST, **data):
        return "Spread over" in client.post(address, data).content.decode()

    ids = many("revive", 2)
    assert is_offered(action="retry", _selected_action=ids)
    assert is_offered(action="run_now", select_across="1")
    assert not is_offered(action="retry", _selected_action=ids[:1])
    assert not is_offered(action="cancel", select_across="1")
    assert not is_offered(button("delete_finished", Task.objects.first()))


@pytest.mark.thorough
@pytest.mark.parametrize(("text", "error"), [("10", "Write 10s or 10m."), ("-1h", "up to 30 days, such as 10m or 2h")])
def test_the_admin_shows_an_error_and_keeps_the_input(client, text, error):
    many("revive", 2)
    page = act(client, "retry", Task.objects.all(), argument=text).content.decode()
    assert error in page
    assert f'name="argument" value="{text}"' in page
    assert not Task.objects.exclude(state="DEAD").exists()


@pytest.mark.thorough
def test_the_admin_says_if_counting_takes_too_long(client, monkeypatch):
    many("revive", 2)
    monkeypatch.setattr(bulk, "COUNT_SECONDS", 0.05)
    monkeypatch.setitem(bulk._CHANGED_BY, "revive", bulk.Q(id__in=Task.objects.extra(where=["pg_sleep(60) IS NULL"])))
    page = act(client, "retry", [], select_across="1", argument="1h").content.decode()
    assert "counting the tasks took too long" in page
    assert not BulkChange.objects.exists()


@pytest.mark.parametrize(
    ("address", "body", "counts"),
    [("/tasks/retry", {"status": "DEAD"}, {"retried": 2}), ("/tasks/run-now", {}, {"hastened": 2})],
)
@pytest.mark.parametrize(
    ("spread", "seconds"), [({}, 0), ({"spread": None}, 0), ({"spread": 60}, 60), ({"spread": "1m"}, 60)]
)
def test_the_api_spreads_on_request(frozen_clock, db, address, body, counts, spread, seconds):
    ids = many("revive" if body else "run_now", 2)
    answer = Api(a_secret()).post(address, body | spread).json()
    assert (answer["counts"], answer["spread"], answer["more"]) == (counts, seconds, False)
    assert due_in(ids) == [0, seconds / 2]


def test_run_now_in_the_api_includes_held_tasks_unless_a_status_is_given(db):
    echo.enqueue()
    render.enqueue()
    Task.objects.update(run_at=ahead(HOUR))
    assert Api(a_secret()).post("/tasks/run-now", {"status": "PENDING"}).json()["counts"] == {"hastened": 1}
    assert Api(a_secret()).post("/tasks/run-now", {}).json()["counts"] == {"hastened": 1, "refused": 1}


@pytest.mark.parametrize("spread", [-1, "soon", True, {"seconds": 5}, 10**40])
def test_the_api_names_an_invalid_spread(db, spread):
    response = Api(a_secret()).post("/tasks/run-now", {"spread": spread})
    assert response.status_code == 400
    assert "up to 30 days" in response.json()["detail"]
