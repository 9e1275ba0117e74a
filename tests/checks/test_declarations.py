"""System checks of schedules and subscribers, all without a database."""

from dataclasses import replace
from datetime import UTC, date, datetime, time, timedelta

import django
import pytest
from django.utils import timezone

from django_dhara import Limit, Rate, checks, every
from django_dhara.events import topics
from django_dhara.events.topics import on
from django_dhara.tasks import registry, task

pytestmark = pytest.mark.versions

IMMEDIATE = f"{'django.tasks' if django.VERSION >= (6, 0) else 'django_tasks'}.backends.immediate.ImmediateBackend"


@pytest.fixture(autouse=True)
def _only_mine(monkeypatch):
    """Isolates the schedules and subscribers that a test declares."""
    registry.discover()
    monkeypatch.setattr(registry, "_tasks", dict(registry._tasks))
    monkeypatch.setattr(registry, "followers", {})
    monkeypatch.setattr(registry, "limited", {})
    monkeypatch.setattr(topics, "_subscribers", {})


@pytest.fixture(autouse=True)
def backends(settings):
    settings.TASKS = {
        "default": {"BACKEND": "django_dhara.backend.DharaBackend"},
        "far": {"BACKEND": "django_dhara.backend.DharaBackend", "OPTIONS": {"DATABASE": "other"}},
        "now": {"BACKEND": IMMEDIATE},
    }


def found():
    return [(each.id, each.msg) for each in checks.check_declared()]


def first(order_id=0):
    """A function."""


def second(order_id=0):
    """Another one."""


@pytest.mark.parametrize(
    ("other", "backend", "is_refused"),
    [
        (Limit(2, per=str, name="erp"), "default", False),
        (Limit(3, per="order_id", name="erp"), "default", True),
        (Limit(2, name="erp"), "default", True),
        (Rate(2, per="order_id", name="erp"), "default", True),
        (Limit(3, name="erp"), "same", False),
    ],
)
def test_a_limit_name_has_one_rule_per_backend(settings, other, backend, is_refused):
    settings.TASKS = {**settings.TASKS, "same": settings.TASKS["default"]}
    task(limits=Limit(2, per="order_id", name="erp"))(first)
    task(limits=other, backend=backend)(second)
    assert [(id_, f"second has {other!r}" in told) for id_, told in found()] == [("dhara.E015", True)] * is_refused


def test_a_schedule_without_a_dhara_backend_never_runs():
    task(schedule=every(hours=1), backend="now")(first)
    assert found() == [
        ("dhara.E032", f"The schedule of {__name__}.first never runs: TASKS['now'] is not a Dhara backend.")
    ]


def test_a_schedule_may_use_a_test_backend(settings):
    settings.TASKS = {"default": {"BACKEND": "django_dhara.testing.ManualBackend"}}
    task(schedule=every(hours=1))(first)
    assert found() == []


@pytest.mark.parametrize(("backend", "ids"), [("default", []), ("far", ["dhara.E013"]), ("now", ["dhara.E013"])])
def test_a_follower_must_use_the_same_database(backend, ids):
    on(task()(first), "dead")(task(backend=backend)(second))
    assert [id_ for id_, _ in found()] == ids


def test_warns_about_a_cycle_of_followers():
    one, two = task()(first), task()(second)
    on(one, "dead")(two)
    assert found() == []
    on(two)(one)
    way = f"{__name__}.first -> {__name__}.second -> {__name__}.first"
    assert found() == [("dhara.W014", f"Tasks trigger each other in an endless loop: {way}.")]


def test_reports_subscribers_with_incompatible_signatures():
    def ship(order_id, priority=1):
        """Takes what it needs by name."""

    def count(**arguments):
        """Takes anything."""

    def mail(order):
        """Uses a different name for the same argument."""

    for function in (ship, count):
        function.__qualname__ = function.__name__
        on("order.placed")(function)
    assert found() == []
    mail.__qualname__ = "mail"
    on("order.placed")(mail)
    told = found()
    assert [id_ for id_, _ in told] == ["dhara.E014"] * 2
    assert told[0][1].startswith("Cannot publish to topic 'order.placed'")


def test_reports_a_module_that_cannot_be_imported(monkeypatch):
    monkeypatch.setattr(registry, "_import_error", "ImportError: no\nsuch thing")
    [(id_, text)] = found()
    assert id_ == "dhara.W015"
    assert text.endswith("some tasks are missing: ImportError: no such thing")


@pytest.mark.parametrize(
    ("name", "told"),
    [("x" * 250, "1 to 255 characters"), ("a\0b", "a control character"), ("a\ud800", "a lone surrogate")],
    ids=["long", "NUL", "surrogate"],
)
def test_reports_a_schedule_name_that_cannot_be_stored(name, told):
    task(schedule=[every(hours=1, name=name), every(hours=2, name="fine")])(first)
    [(id_, text)] = found()
    assert id_ == "dhara.E016"
    assert told in text


@pytest.mark.parametrize(
    ("using", "told"),
    [({"metadata": {"a": "\0"}}, "metadata"), ({"priority": 101}, "priority"), ({"idempotency_key": "a"}, "key")],
)
def test_reports_options_of_a_schedule_that_cannot_be_stored(using, told):
    task(schedule=replace(every(hours=1), using=using))(first)
    [(id_, text)] = found()
    assert id_ == "dhara.E016"
    assert told in text


def test_accepts_the_longest_name_of_a_schedule():
    task(name="a", schedule=every(hours=1, name="x" * 253, args=[1]))(first)
    assert found() == []


def test_reports_schedules_that_would_share_a_row():
    task(name="report daily", schedule=every(days=1))(first)
    task(name="report", schedule=every(days=1, name="daily"))(second)
    assert found() == [("dhara.E016", "2 schedules have the name 'report daily', so only one of them runs.")]


def test_warns_about_a_misleading_cron_line():
    task(schedule="*/90 * * * *")(first)
    [warning] = checks.check_declared()
    assert warning.id == "dhara.W016"
    assert "every(minutes=90)" in warning.hint


@pytest.mark.parametrize("option", ["start", "end"])
@pytest.mark.parametrize(
    ("make", "ids"),
    [
        (lambda: timezone.now().replace(microsecond=5), ["dhara.E033"]),
        (lambda: timezone.localtime().replace(tzinfo=None, microsecond=0), ["dhara.W017"]),
        (lambda: timezone.now().replace(microsecond=5) + timedelta(days=1), ["dhara.E033"]),
        (lambda: datetime(2020, 1, 1, 3, tzinfo=UTC), []),
        (lambda: datetime.combine(date(2020, 1, 1), time.max, UTC), []),
    ],
)
def test_reports_a_time_that_is_read_from_the_clock(option, make, ids):
    task(schedule=every(hours=1, **{option: make()}))(first)
    assert [(id_, f"The {option} of" in text) for id_, text in found()] == [(id_, True) for id_ in ids]
