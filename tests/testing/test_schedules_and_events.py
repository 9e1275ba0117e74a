"""`django_dhara.testing` for schedules and events: in the test's transaction, and without a database."""

from datetime import UTC, datetime, timedelta

import pytest
from django.test import TestCase, override_settings

from django_dhara import Topic, cron, every, on, publish, schedules, task
from django_dhara.errors import ArgumentsError, ScheduleError
from django_dhara.models import Task as Row
from django_dhara.results import copy_task
from django_dhara.testing import (
    assert_enqueued,
    assert_not_enqueued,
    assert_not_published,
    assert_published,
    assert_scheduled,
    asserts,
    fire,
    fire_all,
    plugin,
    published,
    run_all,
)

# Make the plugin's fixtures available even if the package is not installed.
dhara_inline, dhara_manual = plugin.dhara_inline, plugin.dhara_manual

FRIDAY, MONDAY = datetime(2027, 3, 26, 18, tzinfo=UTC), datetime(2027, 3, 29, 8, tzinfo=UTC)


@task(takes_context=True, schedule=cron("0 3 * * *", tz="Europe/Berlin", jitter=600))
def report(context):
    return [each and each.isoformat() for each in (context.previous_slot, context.slot)]


@task(schedule=[every(hours=12, name="new", args=["new"]), every(days=1, name="all", kwargs={"what": "all"})])
def sync(what):
    return what


@task(max_attempts=1)
def charge(order_id):
    if order_id < 0:
        raise ValueError("declined")
    return order_id


@on(charge, "dead")
def tell_support(result):
    return [result.args, str(result.state), result.errors[0].exception_class_path]


@on(charge, "succeeded")
@task(takes_context=True)
def thank(context, result):
    return result.return_value


@on("paid")
def ship(order_id):
    publish("shipped", parcels=[order_id])


@on("paid")
def book(order_id, gift=False):
    return gift


@pytest.fixture(params=[pytest.param("real", marks=pytest.mark.django_db), "manual", "inline"])
def mode(request):
    """Each backend in turn; only the real one has a database."""
    if request.param != "real":
        request.getfixturevalue(f"dhara_{request.param}")
    return request.param


def ended(result):
    """Run the task if it has not run yet, and return its current result."""
    if not result.is_finished:
        run_all()
        result.refresh()
    return result


# ------------------------------------------------------------------------------------------------------- schedules


def test_a_schedule_fires_without_waiting(mode):
    first, second = ended(fire(report)), ended(fire(report.module_path))
    none, slot = first.return_value
    assert none is None
    assert datetime.fromisoformat(slot) > datetime.now(UTC)
    assert second.return_value[0] == slot
    assert_enqueued(report, times=2)


def test_fire_enqueues_even_if_the_previous_task_has_not_run(mode):
    fire(report)
    fire(report)
    assert_enqueued(report, times=2)


def test_one_of_several_schedules_is_fired_by_its_name(mode):
    with pytest.raises(ScheduleError, match=r"sync' has several schedules.*: '[\w.]+sync all', '[\w.]+sync new'\.$"):
        fire(sync)
    assert ended(fire(f"{sync.module_path} all")).return_value == "all"
    with pytest.raises(ScheduleError, match=r"'nightly' has no schedule; the known schedules are: .*report"):
        fire("nightly")


def test_fire_all_fires_each_slot_across_a_daylight_saving_change(mode):
    fired = fire_all(report, since=FRIDAY, until=MONDAY)
    # The clocks of Berlin go forward on Sunday.
    assert [slot.isoformat()[:16] for slot, _ in fired] == ["2027-03-27T02:00", "2027-03-28T01:00", "2027-03-29T01:00"]
    saturday, sunday, monday = (slot.isoformat() for slot, _ in fired)
    spans = [[None, saturday], [saturday, sunday], [sunday, monday]]
    assert [ended(result).return_value for _, result in fired] == spans


def test_all_schedules_are_fired_in_the_order_of_time(mode):
    fired = [(slot, result.task.name) for slot, result in fire_all(since=FRIDAY, until=timedelta(days=1))]
    mine = [each for each in fired if each[1] in ("report", "sync")]
    day = datetime(2027, 3, 27, tzinfo=UTC)
    assert mine == [
        (day, "sync"),
        (day, "sync"),
        (day + timedelta(hours=2), "report"),
        (day + timedelta(hours=12), "sync"),
    ]


def test_fire_all_continues_from_the_last_slot_and_since_can_rewind_it(mode):
    assert len(fire_all(report, since=FRIDAY, until=MONDAY)) == 3
    assert fire_all(report, until=MONDAY) == []
    [(slot, result)] = fire_all(report, until=MONDAY + timedelta(days=1))
    assert ended(result).return_value[0] == (slot - timedelta(days=1)).isoformat()
    again = fire_all(report, since=FRIDAY, until=MONDAY)
    assert len(again) == 3
    assert ended(again[0][1]).return_value[0] is None


def test_without_time_zones_slots_are_naive(mode):
    with override_settings(USE_TZ=False, TIME_ZONE="Asia/Tokyo"):
        [(slot, result)] = fire_all(report, since=datetime(2027, 1, 1), until=timedelta(days=1))
        assert slot == datetime(2027, 1, 1, 11)
        assert ended(result).return_value == [None, "2027-01-01T11:00:00"]


def test_too_many_slots_are_refused(mode):
    with pytest.raises(ScheduleError, match="more than 10,000 slots"):
        fire_all(sync, since=FRIDAY, until=timedelta(days=5001))


def test_a_schedule_set_at_run_time_fires_unless_it_is_paused(db):
    schedules.set("sync-7", every(minutes=5), sync.using(queue_name="slow").bind("7"))
    assert ended(fire("sync-7")).return_value == "7"
    assert_enqueued(sync, "7", queue="slow")
    assert len(fire_all("sync-7", since=FRIDAY, until=timedelta(hours=1))) == 12
    schedules.pause("sync-7")
    assert fire_all("sync-7", until=MONDAY) == []
    with pytest.raises(ScheduleError, match="'sync-7' has no next slot: it is paused or has ended"):
        fire("sync-7")


def test_assert_scheduled_accepts_every_form_of_a_schedule(mode):
    for when in (timedelta(hours=12), 43_200, [every(hours=12), timedelta(days=1)]):
        assert_scheduled(sync, when)
    for when in ("0 3 * * *", [timedelta(hours=12), "0 3 * * *"]):
        with pytest.raises(AssertionError, match=r"should have cron '0 3 \* \* \*'"):
            assert_scheduled(sync, when)
    with pytest.raises(ScheduleError, match="or be a cron line or an interval"):
        assert_scheduled(sync, MONDAY)


def test_the_error_for_a_date_mentions_datetimes(mode):
    for call in (lambda: run_all(at=MONDAY.date()), lambda: fire_all(until=MONDAY.date())):
        with pytest.raises(ValueError, match="use seconds, a timedelta or a datetime"):
            call()


def test_assert_scheduled_compares_times_and_arguments(mode):
    assert_scheduled(report)
    assert_scheduled(report, cron("0 3 * * *", tz="Europe/Berlin", jitter=600))
    assert_scheduled(sync, every(hours=12), "new")
    assert_scheduled(sync.module_path, what="all")
    for wrong in ((every(hours=12), "all"), (every(hours=13),), (None, "neither"), (every(hours=12, args=["all"]),)):
        with pytest.raises(AssertionError):
            assert_scheduled(sync, *wrong)
    with pytest.raises(AssertionError) as failure:
        assert_scheduled(report, cron("0 4 * * *"))
    assert str(failure.value) == (
        f"{report.module_path} should have cron '0 4 * * *'. It has these:\n"
        f"  {report.module_path}: cron '0 3 * * *', tz=Europe/Berlin, jitter=0:10:00"
    )
    with pytest.raises(AssertionError, match=r"ship should have a schedule\. It has none\."):
        assert_scheduled(ship)


def test_assert_scheduled_finds_a_schedule_set_at_run_time(db):
    schedules.set("sync-7", cron("@daily"), sync.bind("7"))
    assert_scheduled(sync, cron("0 0 * * *", tz="UTC"), "7")


# ------------------------------------------------------------------------------------------------------- events


def test_an_event_is_published_and_its_subscribers_run(mode):
    publish("paid", order_id=7)
    run_all()
    assert_enqueued(ship, order_id=7, times=1)
    assert_enqueued(book, order_id=7, times=1)
    assert published("paid") == [{"order_id": 7}]
    assert_published("paid", order_id=7, times=1)
    assert_published("shipped", parcels=[7])  # nobody subscribes to it
    assert_not_published("paid", order_id=8)
    assert_not_published("returned")


def test_a_negative_assertion_compares_only_the_given_arguments_of_an_event(mode):
    publish("returned", order_id=7, reason="late")
    with pytest.raises(AssertionError, match="should not have been published"):
        assert_not_published("returned", order_id=7)
    with pytest.raises(AssertionError, match="should have been published"):
        assert_published("returned", order_id=7)
    assert_not_published("returned", order_id=8)


def test_a_negative_assertion_cannot_compare_erased_arguments(mode):
    ship.using(erase=True).enqueue(7)
    run_all()
    with pytest.raises(AssertionError, match="were erased"):
        assert_not_enqueued(ship, 7)


def test_a_dotted_path_stands_for_the_backend_of_its_task(monkeypatch):
    monkeypatch.setattr(asserts.registry, "find", {"shop.ship": copy_task(ship, backend="other")}.get)
    assert [asserts.backend_alias(path, None) for path in ("shop.ship", "shop.gone")] == ["other", "default"]


def test_a_failing_assertion_lists_the_published_events(mode):
    with pytest.raises(
        AssertionError, match=r"publish\('paid'\) should .* once, but was published 0 times\. Nothing was publ"
    ):
        assert_published("paid")
    publish(Topic("paid", keep=timedelta(days=1)), order_id=8)
    with pytest.raises(AssertionError) as failure:
        assert_published("paid", order_id=7)
    assert str(failure.value).startswith(
        "publish('paid', order_id=7) should have been published at least once, but was published 0 times. Published:\n"
        "  publish('paid', order_id=8)"
    )
    with pytest.raises(AssertionError, match="should not have been published, but was published once"):
        assert_not_published("paid")


def test_an_event_that_one_subscriber_refuses_reaches_none(mode):
    with pytest.raises(ArgumentsError):
        publish("paid", order_id=7, price=3)
    assert_not_published("paid")
    assert_not_enqueued(book)
    assert_not_enqueued(ship)


def test_a_task_triggered_by_another_task_gets_its_result(mode):
    dead, paid = charge.enqueue(-1), charge.enqueue(7)
    run_all(raise_errors=False)
    [told], [thanked] = assert_enqueued(tell_support), assert_enqueued(thank)
    assert told.return_value == [[-1], "DEAD", "builtins.ValueError"]
    assert thanked.return_value == 7
    assert [ended(result).is_finished for result in (dead, paid)] == [True, True]


def test_clearing_or_replacing_the_backend_also_clears_events(dhara_manual):
    publish("paid", order_id=7)
    dhara_manual.clear()
    assert published("paid") == []
    publish("paid", order_id=7)
    with override_settings(TASKS={"default": {"BACKEND": "django_dhara.testing.ManualBackend"}}):
        assert published("paid") == []


class TestInATestCase(TestCase):
    def test_schedules_events_and_triggers_run_in_the_test_transaction(self):
        fire(report)
        publish("paid", order_id=7)
        charge.enqueue(-1)
        states = {result.task.name: str(result.state) for result in run_all(raise_errors=False)}
        expected = dict.fromkeys(("report", "ship", "book", "tell_support"), "COMPLETED")
        self.assertEqual(states, {**expected, "charge": "DEAD"})
        self.assertEqual(Row.objects.count(), 5)
