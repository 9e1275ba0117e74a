"""Importing django-celery-beat rows and `beat_schedule` entries."""

from datetime import UTC, datetime, timedelta
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from django.core.management import CommandError

from django_dhara.contrib.celery import Celery, _arguments, _state
from django_dhara.contrib.celery.schedules import crontab
from django_dhara.database.sql import on
from django_dhara.models import Schedule, Task
from django_dhara.schedules.define import write_declared
from django_dhara.tasks import registry
from tests.moving.tables import BEAT, COLUMNS, add, column, create, dhara_import, mail, sql

pytestmark = pytest.mark.thorough

PAST, LATER = datetime(2020, 1, 1, 0, 7, tzinfo=UTC), datetime(2090, 1, 1, 0, 7, tzinfo=UTC)


def report(*args, **kwargs): ...


@pytest.fixture(autouse=True)
def app(db, own_registry, monkeypatch):
    for field in _state.Declarations.__slots__:
        monkeypatch.setattr(_state.declared, field, getattr(_state.Declarations(), field))
    create(*[table for table in COLUMNS if "beat" in table])
    app = Celery("shop", broker="redis://")
    app.task(name="shop.report")(report)
    return app


def times(kind, **values):
    return {f"{kind}_id": add(f"django_celery_beat_{kind}schedule", **values)}


def hourly():
    return times("interval", every=1, period="hours")


def apply(*words):
    return dhara_import("celery-beat", "--apply", "--beat-stopped", *words)


def test_beat_must_be_stopped():
    with pytest.raises(CommandError, match="Stop beat, then rerun this command with --beat-stopped"):
        dhara_import("celery-beat", "--apply")


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"minute": "0", "hour": "4", "timezone": "Asia/Tokyo"}, "0 4 * * * in Asia/Tokyo, due since 2020-01-02 04:00"),
        ({"hour": "4"}, "every minute during the listed hours"),
        ({"day_of_month": "8-14", "day_of_week": "mon"}, "cron * * * * 1#2"),
        ({"day_of_month": "13", "day_of_week": "fri"}, "requires both day_of_month and day_of_week"),
        ({"minute": "61"}, "1 row stays  crontab(minute='61')"),
    ],
)
def test_a_crontab_keeps_its_meaning_or_stays(fields, said):
    add(BEAT, last_run_at=PAST, **times("crontab", **fields))
    assert said in apply()


@pytest.mark.parametrize(("start", "first"), [(None, PAST + timedelta(hours=1)), (LATER, LATER)])
def test_an_interval_continues_where_beat_has_stopped(start, first):
    add(BEAT, last_run_at=PAST, start_time=start, expires=LATER + timedelta(days=1), **hourly())
    apply()
    ours = Schedule.objects.get()
    assert (ours.next_slot, ours.starts_at, ours.ends_at) == (first, first, LATER + timedelta(days=1))


def test_a_task_of_celery_keeps_its_arguments_and_options():
    args = f'[{{"__type__": "uuid", "__value__": {{"hex": "{7:032}"}}}}, {{"__type__": "bytes", "__value__": "a"}}]'
    options = {"queue": "slow", "priority": 3, "headers": '{"tenant": 1}', "expire_seconds": 9, "exchange": "x"}
    add(BEAT, task="shop.report", args=args, kwargs='{"context": 1}', **options, **hourly())
    assert "Its exchange option is not imported." in apply()
    ours, facts = Schedule.objects.get(), {"headers": {"tenant": 1}, "lasts": 9}
    facts["headers"]["periodic_task_name"] = ours.name
    assert _arguments.decode(**ours.payload) == ([UUID(int=7), b"a"], {"context": 1})
    metadata = {"celery": facts, "celery.flow": {"retries_expire": True}}
    assert ours.options == {"queue_name": "slow", "priority": -3, "metadata": metadata}


def test_a_one_off_row_becomes_a_task_that_expires_after_its_time():
    add(BEAT, task="shop.report", one_off=True, expire_seconds=9, **times("clocked", clocked_time=LATER))
    apply()
    ours = Task.objects.get()
    assert (ours.run_at, ours.expires_at) == (LATER, LATER + timedelta(seconds=9))
    assert ours.metadata["celery"].keys() == {"headers"}


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"one_off": True, "total_run_count": 1}, "no runs left"),
        ({"expires": PAST}, "no runs left"),
        ({"expires": LATER, "last_run_at": LATER}, "expires before"),
        ({"solar_id": 1}, "is a solar schedule"),
        ({"args": "['a']"}, "JSONDecodeError"),
        ({"name": "code"}, "1 not needed  Workers run this beat_schedule entry"),
        ({"name": "code", "start_time": LATER}, "start_time, expires and one_off have no effect"),
        ({"name": "code", "enabled": False}, "Its row is disabled"),
    ],
)
def test_rows_that_are_not_moved_get_a_reason(app, values, reason):
    app.conf.beat_schedule = {"code": {"task": "shop.report", "schedule": 60}}
    add(BEAT, **values, **hourly())
    assert reason in apply()
    assert (Schedule.objects.count(), Task.objects.count()) == (0, 0)


def test_rows_move_once_and_undo_restores_them_with_their_last_run():
    add(BEAT, name="on", description="Ask Ann", **hourly())
    add(BEAT, name="off", enabled=False, **hourly())
    apply()
    assert column("dhara_schedule", "paused_at IS NULL") == [True, False]
    assert column(BEAT, "enabled") == [False, False]
    assert "Nothing to move." in apply()
    Schedule.objects.filter(name="on").update(last_slot=PAST)
    apply("--undo")
    rows = sql(f"SELECT enabled, last_run_at, description FROM {BEAT} ORDER BY id")
    assert rows == [(True, PAST, "Ask Ann"), (False, None, "")]


def test_an_entry_is_imported_if_its_task_is_ours(app):
    sql(f"DROP TABLE {BEAT}")
    app.conf.timezone = "Asia/Tokyo"
    app.conf.beat_schedule = {"news": {"task": mail.module_path, "schedule": crontab(hour=4), "args": [1]}}
    assert "every minute during the listed hours" in apply()
    assert "Nothing to move" in apply()
    assert Schedule.objects.values_list("cron", "time_zone", "payload__args").get() == ("* 4 * * *", "Asia/Tokyo", [1])


def test_undo_passes_the_last_slot_of_an_entry_to_beat(app):
    app.conf.beat_schedule = {"news": {"task": "shop.report", "schedule": 60}}
    add(BEAT, task="shop.report", last_run_at=PAST, **hourly())
    registry.discover()
    write_declared(on("default"), "default")
    Schedule.objects.update(last_slot=LATER)
    assert dhara_import("celery-beat", "--undo").count("the undo deletes its schedule") == 1
    apply("--undo")
    assert column(BEAT, "last_run_at") == [LATER]
    assert not Schedule.objects.filter(function="shop.report").exists()


@pytest.mark.parametrize("is_in_settings", [True, False])
def test_undo_deletes_the_schedule_of_an_entry_without_django_celery_beat(app, is_in_settings):
    sql(f"DROP TABLE {BEAT}")
    if is_in_settings:
        app.conf.beat_schedule = {"news": {"task": "shop.report", "schedule": 60}}
    else:
        app.add_periodic_task(60, app.signature("shop.report"), name="news")
    registry.discover()
    write_declared(on("default"), "default")
    output = dhara_import("celery-beat", "--undo")
    assert "the undo deletes its schedule" in output
    assert output.endswith("With --apply this deletes 1 schedule from Dhara, because celery-beat takes over.\n")
    assert Schedule.objects.filter(function="shop.report").exists()
    assert apply("--undo").endswith("Deleted 1 schedule from Dhara, because celery-beat takes over.\n")
    assert not Schedule.objects.filter(function="shop.report").exists()


@pytest.fixture
def naive_beat(settings, app):
    """Beat without time zones, in a project without USE_TZ. It stores the time in UTC as if it were the local time."""

    def configure(zone):
        settings.DJANGO_CELERY_BEAT_TZ_AWARE, settings.USE_TZ, settings.TIME_ZONE = False, False, zone
        app.conf.timezone = zone
        return ZoneInfo(zone)

    return configure


@pytest.mark.parametrize("zone", ["Asia/Shanghai", "America/New_York"])
def test_naive_beat_uses_utc_for_the_last_run_and_the_app_time_zone_for_crontabs(naive_beat, zone):
    local = naive_beat(zone)
    last_run = datetime(2020, 1, 10, 4, 0, 1, tzinfo=local).astimezone(UTC).replace(tzinfo=None)
    add(BEAT, name="daily", last_run_at=last_run, **times("crontab", minute="0", hour="4"))
    add(BEAT, name="hourly", last_run_at=last_run, **hourly())
    apply()
    daily, every_hour = Schedule.objects.order_by("name")
    assert (daily.time_zone, daily.next_slot) == (zone, datetime(2020, 1, 11, 4))
    assert every_hour.next_slot == datetime(2020, 1, 10, 5, 0, 1)
    Schedule.objects.update(last_slot=datetime(2020, 1, 11, 4, 0, 1))
    apply("--undo")
    assert column(BEAT, "last_run_at") == [last_run + timedelta(days=1)] * 2


def test_naive_beat_uses_utc_for_a_clocked_time(naive_beat):
    naive_beat("Asia/Shanghai")
    add(BEAT, one_off=True, **times("clocked", clocked_time=datetime(2090, 1, 1)))
    apply()
    assert Task.objects.get().run_at == datetime(2090, 1, 1, 8)


def test_undo_passes_the_last_slot_to_naive_beat_in_utc(naive_beat, app):
    naive_beat("Asia/Shanghai")
    app.conf.beat_schedule = {"news": {"task": "shop.report", "schedule": 60}}
    add(BEAT, task="shop.report", last_run_at=datetime(2020, 1, 1), **hourly())
    registry.discover()
    write_declared(on("default"), "default")
    Schedule.objects.update(last_slot=datetime(2021, 1, 1, 8))
    apply("--undo")
    assert column(BEAT, "last_run_at") == [datetime(2021, 1, 1)]


@pytest.mark.parametrize("is_one_off", [False, True])
@pytest.mark.parametrize("change", [f"DELETE FROM {BEAT}", f"UPDATE {BEAT} SET date_changed = clock_timestamp()"])
def test_a_second_import_names_what_has_changed_since_the_first(is_one_off, change):
    timing = times("clocked", clocked_time=LATER) if is_one_off else hourly()
    add(BEAT, task="shop.report", one_off=is_one_off, **timing)
    apply()
    assert "after the import" not in apply()
    sql(change)
    output = apply()
    assert "changed or deleted after the import" in output
    assert f"id {Task.objects.get().id if is_one_off else Schedule.objects.get().name}" in output
    assert "changed or deleted after the import" in apply("--undo")


def test_a_row_whose_task_has_a_lock_does_not_overlap(app):
    app.task(name="shop.locked", _lock_class=object)(lambda: None)
    add(BEAT, task="shop.locked", **hourly())
    apply()
    ours = Schedule.objects.get()
    assert (ours.may_overlap, ours.options["metadata"]["celery.flow"]) == (False, {"needs_lock": True})


def test_a_row_keeps_the_expiry_of_its_task(app):
    app.task(name="shop.stale", expires=3)(lambda: None)
    add(BEAT, name="often", task="shop.stale", **hourly())
    add(BEAT, name="once", task="shop.stale", one_off=True, **times("clocked", clocked_time=LATER))
    apply()
    assert Schedule.objects.get().options["metadata"]["celery"]["lasts"] == 3
    assert Task.objects.get().expires_at == LATER + timedelta(seconds=3)


def test_the_import_says_that_the_end_of_a_schedule_cancels_no_task():
    add(BEAT, expires=LATER, **hourly())
    assert "already queued then still run" in apply()
