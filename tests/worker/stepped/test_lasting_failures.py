"""A failure that lasts is reported long before its task is DEAD: in the log, to Sentry, and with an alert."""

import gc
import logging
import random
import weakref
from collections import Counter
from functools import partial
from uuid import uuid4

import pytest

from django_dhara import Retry, Snooze, signals, task
from django_dhara.contrib.celery import Celery
from django_dhara.mail.delivery import MessageDeferred
from django_dhara.models import Attempt, Task
from django_dhara.retry import exponential
from django_dhara.stats import failures, overview_data
from django_dhara.stats.aggregates import RANGES
from tests.support.stepped.world import DAY, HOUR, MINUTE, World, by_hand, row


class Later(Retry):
    pass


ERRORS = {
    "name": NameError,
    "key": KeyError,
    "retry": Retry,
    "later": Later,
    "mail": partial(MessageDeferred, "ada@example.com: 451 greylisted"),
    "no mail": partial(MessageDeferred, "AnymailAPIError: 503"),
}


@task(takes_context=True)
def work(context, error="", times=1000):
    if error and context.failures < times:
        raise ERRORS[error]()  # noqa: RSE102 - some of them are not classes


@task(backoff=HOUR)
def patient():
    raise NameError


@pytest.fixture
def reports(world, caplog):
    """Returns the records of the level ERROR."""
    return lambda: [record for record in caplog.records if record.levelno >= logging.ERROR]


@pytest.fixture
def alerts(world):
    """The incidents that have begun. The list's `ended` has the others."""

    class Alerts(list):
        ended = ()

    found = Alerts()

    def receive(began, ended, **_):
        found.extend(began)
        found.ended += tuple(ended)

    signals.attention_changed.connect(receive)
    yield found
    signals.attention_changed.disconnect(receive)


def problems():
    items = overview_data.overview("default", None, RANGES["1h"]).attention
    return [item for item in items if item.level != "notice"]


def test_the_fifth_failure_is_reported_however_many_other_runs_succeed(world, reports, alerts, events):
    broken = work.using(max_attempts=50).enqueue("name")
    for _ in range(100):
        work.enqueue()
    world.start()
    world.run_until(lambda: row(broken).failures == 4, step=0.5)
    assert (reports(), events, problems()) == ([], [], [])
    world.run_until(lambda: row(broken).failures == 5, step=0.5)
    [record], [event], [problem] = reports(), events, problems()
    assert (record.dhara_event, record.dhara_attempt, record.dhara_task_id) == ("task.failing", 5, broken.id)
    assert record.exc_info[0] is NameError
    assert (event["level"], event["exception"]["values"][0]["stacktrace"]["frames"][-1]["function"]) == (
        "error",
        "work",
    )
    assert (problem.kind, problem.error_classes) == ("keeps_failing", ("builtins.NameError",))
    world.run(MINUTE, step=5)
    [alert] = alerts
    assert alert.message.startswith(f"1 task of {work.module_path} keeps failing. Failed attempts: ")
    assert (alert.message.endswith(" Error: NameError."), alert.error_class) == (True, "builtins.NameError")
    assert (len(reports()), len(events)) == (1, 1)


def test_a_failing_function_is_reported_before_any_task_has_failed_twice(world, reports, events):
    for _ in range(200):
        patient.enqueue()
    world.start()
    world.run(5)
    assert [record.dhara_attempt for record in reports()] == [1]
    assert len(events) == 1


def test_the_failures_on_all_workers_count_and_only_one_worker_reports_them(world, reports):
    for number in range(3):
        world.start("--queues", ["default", "mail", "email"][number])
    for queue in ["default", "mail", "email"] * 2:
        patient.using(queue_name=queue).enqueue()
    world.run(25, step=1)
    [record] = reports()
    assert record.exc_info[2].tb_next, "the traceback is kept until the check"


@pytest.mark.thorough
def test_an_error_that_lasts_is_reported_once_an_hour_and_again_after_a_deploy(world, reports):
    world.configure(MAX_ATTEMPTS=1000, BACKOFF_CAP_SECONDS=MINUTE)
    work.enqueue("name")
    first, second = world.start(), world.start()
    world.run(59 * MINUTE, step=20)
    assert len(reports()) == 1
    world.run(20 * MINUTE, step=20)
    assert len(reports()) == 2
    first.signal(), second.signal(), world.start()
    world.run(20 * MINUTE, step=20)
    assert len(reports()) == 3


def test_each_error_has_its_own_report(world, reports):
    work.enqueue("name"), work.enqueue("key")
    world.start()
    world.run(30, step=0.5)
    assert sorted(record.exc_info[0].__name__ for record in reports()) == ["KeyError", "NameError"]


@task
def two_bugs(is_first):
    if is_first:
        raise KeyError("customer")
    raise KeyError("amount")


def test_two_lines_of_one_function_are_two_errors(world, reports):
    two_bugs.enqueue(True), two_bugs.enqueue(False), two_bugs.enqueue(False)
    world.start()
    world.run(30, step=0.5)
    assert sorted(record.exc_info[1].args[0] for record in reports()) == ["amount", "customer"]


def test_new_tasks_with_the_same_error_are_no_relapse(world, reports):
    world.start()
    for _ in range(3):
        for _ in range(failures.MAX_TASKS):
            patient.enqueue()
        world.run(10, step=5)
        world.run(6 * MINUTE, step=3 * MINUTE)
    assert len(reports()) == 1


def test_a_relapse_is_reported_again(world, reports):
    world.start()
    for count in 1, 2:
        recovering = work.enqueue("name", times=5)
        world.run(20, step=0.5)
        world.run(6 * MINUTE, step=MINUTE)
        assert (row(recovering).state, len(reports())) == ("COMPLETED", count)


@task(takes_context=True, backoff=3)
def flaky(context, fails):
    if fails and not context.failures:
        raise ConnectionError


def test_a_batch_whose_failures_are_cured_at_once_is_not_reported(world, reports):
    patient.enqueue()  # so that a check is due before the retries
    world.start()
    world.run(3)
    for number in range(60):
        flaky.enqueue(number < 10)
    world.run(30, step=0.5)
    assert (Task.objects.filter(failures=1, state="COMPLETED").count(), reports(), problems()) == (10, [], [])


def test_a_few_cured_failures_do_not_count_even_while_another_task_waits(world):
    for number in range(40):
        flaky.enqueue(number < 5)
    world.start()
    world.run(9, step=1)
    flaky.enqueue(True)
    world.run(2, step=1)
    assert (Task.objects.filter(failures=1, state="PENDING").count(), problems()) == (1, [])


def test_a_short_outage_is_no_problem_once_all_its_tasks_have_recovered(world):
    for _ in range(failures.FEW_RUNS):
        flaky.enqueue(True)
    world.start()
    world.run(11, step=1)
    assert [item.kind for item in problems()] == ["failing"]
    world.run(5, step=1)
    assert problems() == []


@task
def slow(fails):
    World.current.scheduler.wait(lambda until=World.current.now + 1: World.current.now >= until)
    if fails:
        raise ConnectionError


@pytest.mark.thorough
@pytest.mark.parametrize(("fails", "kind"), [(True, "failing"), (False, "behind")])
def test_a_backlog_of_failing_tasks_is_one_alert(world, alerts, reports, fails, kind):
    for _ in range(200):
        slow.enqueue(fails)
    world.start("--concurrency", "1")
    world.run(150, step=1)
    assert ([each.kind for each in alerts], len(reports())) == ([kind], fails)
    [behind] = [item for item in problems() if item.kind == "behind"]
    assert ("Most of its runs are failures of" in behind.sentence) == fails


@pytest.mark.thorough
@pytest.mark.parametrize("foreign", [[], ["shop.gone.*"]])
def test_a_task_whose_function_is_gone_causes_an_alert(world, alerts, foreign):
    world.configure(UNCHECKED_FUNCTIONS=foreign)
    work.enqueue()
    Task.objects.update(function="shop.gone.work")
    world.start()
    world.run(9 * MINUTE, step=20)
    assert [each for each in alerts if each.kind == "warned"] == []
    world.run(8 * MINUTE, step=20)
    titles = [each.message.rpartition(": ")[2] for each in alerts if each.kind == "warned"]
    assert titles == ([] if foreign else ["No worker has the function."])


def test_a_fifth_failure_that_is_dead_is_reported_once(world, reports, events):
    dying = work.using(max_attempts=5).enqueue("name")
    world.start()
    world.run(MINUTE, step=0.5)
    assert (row(dying).state, [record.dhara_event for record in reports()], len(events)) == ("DEAD", ["task.dead"], 1)


@pytest.mark.thorough
def test_a_task_that_recovers_causes_no_alert(world, reports, alerts):
    recovering = work.enqueue("name", times=5)
    world.start()
    world.run_until(lambda: row(recovering).state == "COMPLETED", step=0.5)
    world.run(3 * MINUTE, step=15)
    assert (len(reports()), alerts, problems()) == (1, [], [])


def test_a_task_that_polls_again_after_its_failures_is_no_longer_a_problem(world):
    world.configure(REPORT_AFTER_FAILURES=2)
    by_hand.enqueue()
    world.start()
    for count in 1, 2:
        world.runs[-1].fail()
        world.run_until(lambda count=count: len(world.runs) > count)
    assert [item.kind for item in problems()] == ["keeps_failing"]
    world.runs[-1].fail(Snooze(5))
    assert problems() == []
    world.run_until(lambda: len(world.runs) == 4)
    assert problems() == []
    world.runs[-1].fail()
    assert [item.kind for item in problems()] == ["keeps_failing"]


def test_a_durable_task_that_makes_progress_is_not_reported(world, reports):
    world.configure(REPORT_AFTER_FAILURES=2)
    durable = by_hand.enqueue()
    world.start()
    world.runs[0].fail()
    world.run_until(lambda: len(world.runs) == 2)
    world.runs[1].call(lambda: world.runs[1].context.step("first", int))
    world.runs[1].fail()
    assert (row(durable).failures, reports()) == (1, [])


@pytest.mark.parametrize("room", [0, 1000])
def test_a_timeout_is_reported_with_the_place_where_it_happened(world, reports, monkeypatch, room):
    monkeypatch.setattr("django_dhara.run.announcements.MAX_WITH_LOCALS", room)  # other failures may have used it up
    for queue in ["default"] * 3 + ["mail"] * 2:  # no worker has enough failures to keep the local variables
        by_hand.using(timeout=5, queue_name=queue).enqueue()
    world.start("--queues", "default"), world.start("--queues", "mail")
    world.run(20, step=1)
    [record] = [each for each in reports() if each.dhara_event == "task.failing"]
    assert (record.dhara_outcome, record.exc_info[0].__name__) == ("time out", "TaskTimeout")
    assert "world.py" in logging.Formatter().formatException(record.exc_info)


def enqueue_for_celery():
    @Celery("shop").task(name="lookup", autoretry_for=(KeyError,), max_retries=50, default_retry_delay=1)
    def lookup():
        raise KeyError

    lookup.delay()


DELIBERATE = {
    "Retry": lambda: work.enqueue("retry"),
    "a subclass of Retry": lambda: work.enqueue("later"),
    "unavailable mail provider": lambda: work.enqueue("no mail"),
    "deferred mail": lambda: work.enqueue("mail"),
    "Celery": enqueue_for_celery,
}


@pytest.mark.parametrize("kind", DELIBERATE)
@pytest.mark.usefixtures("_celery_tasks_are_forgotten")
def test_deliberate_retries_are_not_reported(world, reports, events, kind):
    DELIBERATE[kind]()
    world.start()
    world.run(40, step=1)
    assert Task.objects.get().failures >= 6
    assert (reports(), events, problems()) == ([], [], [])


@pytest.mark.parametrize("kind", ["a subclass of Retry", "Celery", "unavailable mail provider"])
@pytest.mark.usefixtures("_celery_tasks_are_forgotten")
def test_deliberate_retries_do_not_hide_an_outage_from_the_overview(world, reports, kind):
    for _ in range(5):
        DELIBERATE[kind]()
    world.start()
    world.run(15, step=1)
    assert ([(item.kind, item.level) for item in problems()], reports()) == ([("failing", "harm")], [])


def test_earlier_successes_do_not_hide_that_outage(world):
    for _ in range(20):
        work.enqueue()
    world.start()
    world.run(2 * MINUTE, step=30)
    for _ in range(5):
        work.enqueue("later")
    world.run(15, step=1)
    assert [item.kind for item in problems()] == ["failing"]


@pytest.mark.thorough
def test_an_occasional_success_does_not_hide_that_outage(world):
    world.start()
    for _ in range(4):
        work.enqueue(), work.using(max_attempts=100).enqueue("later"), work.using(max_attempts=100).enqueue("later")
        world.run(30, step=5)
    assert [(item.kind, item.level) for item in problems()] == [("failing", "harm")]


@pytest.mark.parametrize("request_", ["retry", "mail"])
def test_one_error_after_many_deliberate_retries_is_not_reported(world, reports, request_):
    world.configure(BACKOFF_CAP_SECONDS=1)
    by_hand.enqueue()
    world.start()
    for count, error in enumerate([request_] * 6 + ["key"], start=1):
        world.runs[-1].fail(ERRORS[error]())
        world.run_until(lambda count=count: len(world.runs) > count)
    world.run(15, step=5)
    assert (reports(), problems()) == ([], [])


def test_deliberate_retries_of_table_format_5_are_no_problem(world):
    work.enqueue("mail")
    world.start()
    world.run(40, step=1)
    assert Task.objects.filter(failures__gte=5).update(error_fingerprint="without the mark") == 1
    assert problems() == []


def test_a_flood_of_failures_does_not_change_the_verdict_on_other_functions(world):
    work.enqueue("mail")
    for _ in range(5):
        patient.enqueue()
    world.start()
    world.run(40, step=1)
    flood = {"task_id": uuid4(), "worker_id": uuid4(), "lease": 1, "number": 1, "started_at": world.time}
    Attempt.objects.bulk_create(Attempt(**flood) for _ in range(failures.MAX_RUNS))
    assert [(item.function, item.error_classes) for item in problems()] == [
        (patient.module_path, ("builtins.NameError",))
    ]


@pytest.mark.thorough
@pytest.mark.parametrize("error", ["mail", "retry"])
def test_greylisting_and_polls_are_a_problem_once_nothing_has_completed_for_half_an_hour(world, error):
    world.configure(MAX_ATTEMPTS=1000, BACKOFF_CAP_SECONDS=4 * MINUTE)
    for _ in range(5):
        work.enqueue(error)
    world.start()
    world.run(29 * MINUTE, step=MINUTE)
    assert problems() == []
    world.run(7 * MINUTE, step=MINUTE)
    assert [item.kind for item in problems()] == ["failing"]


def test_the_fingerprint_of_a_dead_task_does_not_depend_on_how_it_was_retried(world, caplog):
    dead = work.using(max_attempts=2).enqueue("retry")
    world.start()
    world.run(5)
    assert {row(dead).error_fingerprint} == {getattr(each, "dhara_fingerprint", None) for each in caplog.records} - {
        None
    }


@pytest.mark.parametrize(
    ("options", "attempts"), [({"REPORT_AFTER_FAILURES": 2}, [2]), ({"REPORT_AFTER_FAILURES": 0}, [])]
)
def test_an_option_changes_the_number_or_turns_reports_off(world, reports, options, attempts):
    world.configure(**options)
    work.enqueue("name")
    world.start()
    world.run(30, step=0.5)
    assert [record.dhara_attempt for record in reports()] == attempts


def test_the_reports_can_be_turned_off(world, reports):
    world.configure(REPORT_AFTER_FAILURES=0)
    broken = work.using(max_attempts=20).enqueue("name")
    world.start()
    world.run(30, step=0.5)
    assert (row(broken).failures >= 5, reports()) == (True, [])


def test_task_dead_and_failure_handlers_still_wait_for_dead(world, reports):
    deaths = []
    signals.task_dead.connect(receiver := lambda **kwargs: deaths.append(kwargs))
    try:
        handler = work.using(after=[work.enqueue("name")], when="dead").enqueue()
        world.start()
        world.run(30, step=0.5)
    finally:
        signals.task_dead.disconnect(receiver)
    assert (len(reports()), deaths, row(handler).state) == (1, [], "HELD")


def test_a_worker_that_exits_checks_its_last_failures(world, reports):
    for queue in ["default"] * 3 + ["mail"] * 2:
        patient.using(queue_name=queue).enqueue()
    for queue in "default", "mail":
        world.start("--queues", queue).signal()
    assert len(reports()) == 1


class Heavy:
    pass


heavy_objects = weakref.WeakSet()


@task(backoff=HOUR)
def leaky():
    heavy_objects.add(local := Heavy())
    heavy_objects.add(argument := Heavy())
    raise ValueError(argument, local is None)


def test_a_failure_that_waits_for_a_check_holds_no_local_variables_and_is_freed_in_the_end(world):
    leaky.enqueue()
    world.start()
    gc.collect()
    assert len(heavy_objects) == 1
    world.run(40, step=5)
    gc.collect()
    assert not heavy_objects


@pytest.mark.thorough
def test_a_new_error_of_a_failing_function_causes_a_second_alert(world, alerts):
    work.enqueue("key")
    for _ in range(200):
        work.enqueue()
    world.start()
    world.run(90, step=3)
    assert [(each.kind, each.error_class, each.is_worse) for each in alerts] == [
        ("keeps_failing", "builtins.KeyError", False)
    ]
    for _ in range(50):
        work.enqueue("name")
    world.run(45, step=3)
    first, second = alerts
    assert (second.key, second.kind, second.error_class, second.is_worse) == (
        first.key, "failing", "builtins.NameError", True,
    )  # fmt: skip
    assert second.message.endswith("Errors: NameError, KeyError.")


@pytest.mark.thorough
def test_the_all_clear_says_if_the_task_has_died(world, alerts):
    world.configure(REPORT_AFTER_FAILURES=1)
    patient.using(max_attempts=2).enqueue()
    world.start()
    world.run(MINUTE, step=15)
    world.run(HOUR, step=30 * MINUTE)
    world.run(10 * MINUTE, step=2 * MINUTE)
    assert [each.kind for each in alerts] == ["keeps_failing", "dead"]
    assert [each.resolution for each in alerts.ended] == [
        f"No task of {patient.module_path} keeps failing now. Some of its tasks have died in the meantime."
    ]


@pytest.mark.parametrize("debug", [True, False])
def test_in_development_the_first_failures_with_each_error_have_tracebacks(world, caplog, settings, debug):
    settings.DEBUG = debug
    world.configure(REPORT_AFTER_FAILURES=0)
    work.enqueue("key"), work.enqueue("key"), work.enqueue("name")
    world.start()
    world.run(3 * MINUTE, step=5)
    records = [each for each in caplog.records if getattr(each, "dhara_event", "") == "run.failed"]
    assert len(records) > 2
    shown = [(each.exc_info[0].__name__, each.dhara_attempt) for each in records if each.exc_info]
    assert Counter(name for name, _ in shown) == ({"KeyError": 3, "NameError": 3} if debug else {})


# ------------------------------------------------------------------------------------------------------ a healthy site


@task(takes_context=True, backoff=exponential(base=30, cap=3600))
def letter(context, accepted_at, is_unlucky):
    if World.current.now < accepted_at:
        raise MessageDeferred("451 greylisted")
    if is_unlucky and not context.failures:
        raise ConnectionError


@pytest.mark.parametrize(
    "seconds",
    [
        pytest.param(HOUR, marks=pytest.mark.thorough),
        pytest.param(DAY, marks=[pytest.mark.slow, pytest.mark.timeout(1800)]),
    ],
)
def test_a_healthy_site_gets_no_alert(world, reports, alerts, settings, seconds):
    """2 % of the runs fail once, a fifth of the mail is greylisted, and a deploy interrupts tasks every 20 minutes."""
    settings.DHARA |= {"ALERT_CHECK_SECONDS": 30}
    world.configure(DRAIN_SECONDS=5)
    chance, worker = random.Random(1), world.start()
    for minute in range(seconds // MINUTE):
        for _ in range(10):  # at this rate, chance is most likely to make 5 failures a tenth of the runs
            work.enqueue("name" * (chance.random() < 0.02), times=1)
        for _ in range(30 if minute % 60 == 10 else minute % 2):
            letter.enqueue(world.now + 5 * MINUTE * (chance.random() < 0.2), chance.random() < 0.02)
        if minute % 20 == 5:
            interrupted = [by_hand.enqueue() for _ in range(6)]
            world.run(2, step=1)
            worker.signal()
            world.run(8, step=2)
            worker = world.start()
            world.run(2, step=1)
            for run in worker.runs:
                run.finish()
            assert any(row(each).interrupted for each in interrupted)
        world.run(MINUTE, step=10)
    errors = Counter(Task.objects.values_list("error_class", flat=True))
    assert min(errors["builtins.NameError"], errors[f"{MessageDeferred.__module__}.MessageDeferred"]) >= 5
    assert (alerts, reports()) == ([], [])
