"""A flood is one report in the log, the mail to `ADMINS` and Sentry, and it never hides another error."""

import logging
import re

import django
import pytest
from django.utils.log import AdminEmailHandler

from django_dhara import Breaker, Retry, enqueue_many, signals, task
from django_dhara.models import Task
from django_dhara.stats import overview_data
from django_dhara.stats.aggregates import RANGES
from django_dhara.telemetry import floods
from tests.support.sentry import listening
from tests.support.stepped.world import HOUR, MINUTE, World, row

pytestmark = pytest.mark.thorough


@task(max_attempts=1)
def look_up(is_other=False):
    if is_other:
        return {}["other"]
    return {}["usual"]


@task(max_attempts=50)
def wrap(after=1):
    try:
        return {}["wrapped"]
    except KeyError as error:
        raise Retry(after) from error


@task(max_attempts=50)
def poll():
    try:
        return {}["not yet"]
    except KeyError:
        raise Retry(1) from None


@task(limits=Breaker(on=ConnectionError, name="floods", give_up_after=120), max_attempts=50)
def push():
    raise ConnectionRefusedError


@pytest.fixture
def mails(world, settings, mailoutbox, monkeypatch):
    """Returns the subjects of the mails to `ADMINS`, which are set up as in Django's default logging."""
    settings.ADMINS = ["ann@example.com" if django.VERSION >= (6, 0) else ("Ann", "ann@example.com")]
    if django.VERSION >= (6, 1):
        settings.MAILERS = {"default": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}}
    monkeypatch.setattr(logging.getLogger("django"), "handlers", [])
    monkeypatch.setattr(logging.getLogger(floods.TASKS_LOGGER), "handlers", [AdminEmailHandler()])
    logging.getLogger(floods.TASKS_LOGGER).handlers[0].setLevel(logging.ERROR)
    return lambda: [mail.subject for mail in mailoutbox]


def logged(caplog, event):
    return [record for record in caplog.records if getattr(record, "dhara_event", "") == event]


def counts(caplog):
    return [record.dhara_count for record in logged(caplog, "task.dead.repeated")]


def enqueue(function, number, *args):
    for _ in range(number):
        function.enqueue(*args)


def test_each_channel_gets_the_first_few_the_other_error_and_a_count(world, events, mails, mailoutbox, caplog):
    deaths = []
    signals.task_dead.connect(receiver := lambda **kwargs: deaths.append(1))
    enqueue(look_up, 120)
    look_up.enqueue(is_other=True)
    worker = world.start()
    world.run(1)
    signals.task_dead.disconnect(receiver)
    assert (len(deaths), len(events), len(mails()), len(logged(caplog, "task.dead"))) == (121, 4, 4, 4)
    assert sum("KeyError" in mail.body and "'other'" in mail.body for mail in mailoutbox) == 1
    worker.signal()
    world.run(1)
    assert (len(events), len(mails()), counts(caplog)) == (5, 5, [117])
    assert "117 more task(s)" in events[-1]["message"]
    assert sum("117 more task(s)" in subject for subject in mails()) == 1
    assert sum(event["fingerprint"] == events[-1]["fingerprint"] for event in events) == 4


def test_counts_come_at_growing_intervals_and_at_the_end(world, caplog):
    world.start()
    for _ in range(10):
        enqueue(look_up, 4)
        world.run(MINUTE, step=10)
    assert len(counts(caplog)) == 2
    world.run(7 * MINUTE, step=20)
    assert (len(counts(caplog)), sum(counts(caplog))) == (3, 37)
    look_up.enqueue()
    world.run(10)
    assert len(logged(caplog, "task.dead")) == 4


def test_a_few_failures_have_no_count(world, caplog):
    enqueue(look_up, 3)
    worker = world.start()
    world.run(1)
    worker.signal()
    assert (len(logged(caplog, "task.dead")), counts(caplog)) == (3, [])


def test_failed_attempts_are_counted_too(world, settings, caplog):
    settings.DHARA = {"SENTRY_ATTEMPTS": True}
    caplog.set_level(logging.INFO, "django_dhara")
    for events in listening(settings):
        enqueue(wrap, 20, HOUR)
        worker = world.start()
        world.run(1)
        worker.signal()
        assert [event["level"] for event in events] == ["warning"] * 4
    assert len(logged(caplog, "run.failed")) == 3
    assert [record.dhara_count for record in logged(caplog, "run.failed.repeated")] == [17]


def test_a_mail_server_that_hangs_holds_up_nothing(world, events, mails, monkeypatch):
    subjects = []

    def send_mail(self, subject, *args, **kwargs):
        World.current.scheduler.sleep(MINUTE)
        subjects.append(subject)

    monkeypatch.setattr(AdminEmailHandler, "send_mail", send_mail)
    enqueue(look_up, 3)
    look_up.enqueue(is_other=True)
    world.start()
    world.run(1)
    assert (len(events), subjects) == (4, [])
    world.run(MINUTE, step=10)
    assert len(subjects) == 4


def test_a_mail_that_fails_is_logged(world, mails, monkeypatch, caplog):
    monkeypatch.setattr(AdminEmailHandler, "send_mail", lambda *args, **kwargs: 1 / 0)
    look_up.enqueue()
    world.start()
    world.run(1)
    assert len(logged(caplog, "receivers.mail_failed")) == 1


def test_a_breaker_reports_its_opening_and_its_giving_up_everywhere(world, events, mails):
    enqueue(push, 20)
    world.start()
    world.run_until(lambda: Task.objects.filter(state="DEAD").count() >= 15, within=HOUR, step=10)
    world.run(1)
    opened, gave_up = mails()
    assert ("has opened" in opened, "are now dead" in gave_up) == (True, True)
    assert ["are now dead" in event.get("message", "") for event in events] == [False, True]
    assert events[0]["fingerprint"] == ["django_dhara", "breaker.opened", events[0]["tags"]["dhara.breaker"]]


def test_the_reports_of_a_breaker_that_gives_up_count_all_its_tasks(world, mails):
    enqueue_many([push.bind()] * 500)
    world.start()
    world.run_until(lambda: Task.objects.filter(state="DEAD").count() >= 495, within=HOUR, step=10)
    world.run(5)
    counts = [int(found[1]) for subject in mails() if (found := re.search(r"(\d+) task", subject))]
    assert (len(counts), sum(counts)) == (2, Task.objects.filter(state="DEAD").count())


@pytest.mark.parametrize("has_own_handler", [False, True])
def test_a_retry_that_lasts_is_reported_with_its_cause(world, events, mails, monkeypatch, has_own_handler):
    if has_own_handler:
        monkeypatch.setattr(logging.getLogger("django_dhara"), "handlers", [AdminEmailHandler()])
        logging.getLogger("django_dhara").handlers[0].setLevel(logging.ERROR)
    result = wrap.enqueue()
    world.start()
    world.run_until(lambda: row(result).failures == 4, step=0.5)
    assert (events, mails()) == ([], [])
    world.run(10, step=0.5)
    [event], [subject] = events, mails()
    assert [error["type"] for error in event["exception"]["values"]] == ["KeyError", "Retry"]
    assert "caused by builtins.KeyError" in subject
    [item] = [
        each for each in overview_data.overview("default", None, RANGES["1h"]).attention if each.level != "notice"
    ]
    assert item.error_classes == ("builtins.KeyError",)


def test_an_outage_of_slow_retries_is_reported_with_its_cause(world, events):
    enqueue(wrap, 6, 11 * MINUTE)
    world.start()
    world.run(30 * MINUTE, step=MINUTE)
    assert events == []
    world.run(3 * MINUTE + 30, step=5)
    assert [event["exception"]["values"][0]["type"] for event in events] == ["KeyError"]


@pytest.mark.parametrize("attempts", [1, 2])
def test_the_alert_about_dead_retries_names_their_cause(world, attempts):
    incidents = []
    signals.attention_changed.connect(receiver := lambda began, **kwargs: incidents.extend(began))
    enqueue(wrap.using(max_attempts=attempts), 6)
    world.start()
    world.run(3 * MINUTE, step=10)
    signals.attention_changed.disconnect(receiver)
    assert {incident.error_class for incident in incidents} == {"builtins.KeyError"}


def test_a_retry_that_hides_its_cause_is_only_polling(world, events):
    result = poll.enqueue()
    world.start()
    world.run(20, step=0.5)
    assert (row(result).failures > 5, events) == (True, [])
