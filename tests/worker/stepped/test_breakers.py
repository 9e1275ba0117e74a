"""A breaker holds tasks back while their service is down, probes it, and lets them return step by step."""

import json
import logging
from collections import Counter
from datetime import timedelta
from itertools import pairwise
from types import SimpleNamespace

import pytest
from django.db.models import F

from django_dhara import (
    Breaker,
    Discard,
    Limit,
    Rate,
    Retry,
    Snooze,
    Unique,
    chain,
    every,
    limits,
    on,
    pause,
    resume,
    revive,
    schedules,
    signals,
    task,
)
from django_dhara.contrib.celery import Celery
from django_dhara.database import sql
from django_dhara.limits import breakers
from django_dhara.maintenance.pruner import prune_limits
from django_dhara.models import Attempt, BreakerKey, LimitKey, Override, Task
from django_dhara.states import State
from tests.support.stepped.world import DAY, HOUR, MINUTE, World, by_hand, row

CRM = Breaker(on=ConnectionError, name="test-crm")
ERRORS = {"down": ConnectionRefusedError, "bug": NameError, "snooze": lambda: Snooze(5), "discard": Discard}
service = SimpleNamespace()


def call(label="", key=""):
    """Call the service. Its answer depends on the label if that names an error, and otherwise on `service.state`."""
    world = World.current
    service.calls.append(SimpleNamespace(at=world.now, label=label, key=key, running=service.running + 1))
    service.running += 1
    try:
        answer = label if label in ERRORS else service.keys.get(key, service.state)
        if answer == "hangs":
            world.scheduler.wait(lambda: service.is_over)
        world.scheduler.sleep(service.seconds)
        if answer in ERRORS:
            raise ERRORS[answer]()  # noqa: RSE102 - one of them is not a class
    finally:
        service.running -= 1


@task(limits=CRM)
def push(label=""):
    call(label)


@task(limits=CRM, takes_context=True)
def ask_for_retry(context, delay=None):
    try:
        call()
    except ConnectionError as error:
        raise (Retry() if delay is None else Retry(delay)) from error


@task(limits=Breaker(on=ConnectionError, per="key"))
def deliver(key, label=""):
    call(label, key)


@task(limits=[Breaker(on=ConnectionError, per="key"), Limit(1, per="key", fifo=True)])
def in_order(key, label=""):
    call(label, key)


@task(limits=[CRM, Limit(1, per="key", fifo=True)])
def push_in_order(key, label=""):
    call(label, key)


@task(limits=[CRM, Rate(5)])
def push_slowly():
    call()


@task(limits=CRM, unique=Unique("label"))
def push_once(label):
    call(label)


@task(limits=CRM, takes_context=True)
def push_in_steps(context):
    context.step("prepare", lambda: service.steps.append("prepare"))
    context.step("push", call)


@task(limits=Breaker(on=ConnectionError, name="test-brief", give_up_after=timedelta(minutes=2)))
def brief(label=""):
    call(label)


@task(limits=Breaker(on=ConnectionError, per="key", give_up_after=120))
def deliver_briefly(key):
    call(key=key)


@task(limits=[Breaker(on=ConnectionError, name="test-brief", give_up_after=120), Limit(1, per="key")])
def brief_for(key):
    call()


@task(limits=CRM, takes_context=True)
def push_and_sleep(context):
    context.step("push", call)
    context.sleep("rest", DAY)


@task(limits=CRM, takes_context=True)
def by_hand_with_breaker(context):
    return by_hand.func(context)


@task(limits=CRM, takes_context=True)
def prepare_and_push(context):
    context.step("prepare", lambda: None)
    context.sleep("rest", 1)
    context.step("push", call)


@task(limits=Breaker(on=ConnectionError, name="test-brief", give_up_after=120))
def poll(label=""):
    call(label)
    raise Snooze(5)


@task(limits=CRM, takes_context=True)
def poll_in_a_step(context):
    context.step("poll", poll.func)


@task(limits=CRM)
def snooze_if_down():
    try:
        call()
    except ConnectionError:
        raise Snooze(1) from None


@task(limits=CRM, takes_context=True)
def only_sleep(context):
    context.sleep("rest", DAY)


@task(limits=Breaker(on=ConnectionError, per="key"))
def wrap(key, is_explicit):
    try:
        call()
    except ConnectionError as error:
        if is_explicit:
            raise RuntimeError from error
        raise NameError  # noqa: B904 - like a bug in this block


@task(limits=Breaker(on=lambda error: error.args[0] >= 500))
def fetch(*status):
    raise OSError(*status)


@on(brief, "dead")
def mourn(result):
    service.mourned.append((result.id, result.errors[-1].exception_class_path))


@task
def healthy():
    service.healthy.append(World.current.now)


@pytest.fixture(autouse=True)
def _service(world):
    vars(service).update(state="down", seconds=0.1, running=0, is_over=False, keys={})
    vars(service).update(calls=[], healthy=[], mourned=[], steps=[])
    yield
    service.is_over = True


@pytest.fixture
def changes():
    found = []

    def receive(name, key, is_open, error_class, backend, **_):
        found.append((name, key, is_open, error_class, backend))

    signals.breaker_changed.connect(receive)
    yield found
    signals.breaker_changed.disconnect(receive)


@pytest.fixture
def reports(caplog):
    return lambda: [record for record in caplog.records if record.levelno >= logging.ERROR]


def is_open():
    return BreakerKey.objects.filter(opened_at__isnull=False).exists()


def states():
    return Counter(Task.objects.exclude(function=mourn.module_path).values_list("state", flat=True))


def open_breaker(world, function=push, count=20, workers=1):
    results = [function.enqueue() for _ in range(count)]
    for _ in range(workers):
        world.start()
    world.run_until(is_open)
    world.run(0.5)
    service.calls.clear()
    return results


def gaps():
    return [later.at - earlier.at - service.seconds for earlier, later in pairwise(service.calls)]


# ------------------------------------------------------------------------------------------------------------- opening


@pytest.mark.quick
def test_an_open_key_lets_only_probes_start_and_they_use_no_attempts(world):
    open_breaker(world, count=50, workers=3)
    failures = dict(Task.objects.values_list("id", "failures"))
    healthy.enqueue()
    world.run(10)
    assert 7 <= len(service.calls) <= 10
    assert {each.running for each in service.calls} == {1}
    assert min(gaps()) >= 1
    assert dict(Task.objects.filter(id__in=failures).values_list("id", "failures")) == failures
    assert Attempt.objects.count() >= sum(failures.values()) + len(service.calls) - 1, "each probe is in the history"
    assert len(service.healthy) == 1


def test_five_different_tasks_open_a_key_on_any_workers(world):
    queues = ["default", "mail", "email", "default", "mail"]
    for queue in dict.fromkeys(queues):
        world.start("--queues", queue)
    for queue in queues:
        assert not is_open()
        push.using(queue_name=queue).enqueue()
        world.run(2)
    assert is_open()


def test_no_task_is_claimed_between_the_fifth_failure_and_the_opening(world):
    for _ in range(50):
        by_hand_with_breaker.enqueue()
    world.start()
    for run in world.runs[:10]:
        run.fail(ConnectionError())
    assert (is_open(), len(world.runs)) == (True, 14)


def test_four_poisonous_tasks_do_not_open_a_key(world):
    results = [push.enqueue() for _ in range(4)]
    world.start()
    world.run(30, step=0.5)
    assert min(row(result).failures for result in results) >= 3
    assert not is_open()


def test_a_success_ends_the_streak(world):
    service.state = "up"
    for label in [*["down"] * 4, "", *["down"] * 4]:
        push.using(max_attempts=1).enqueue(label)
    world.start("--concurrency", "1")
    world.run(2)
    assert (len(service.calls), is_open()) == (9, False)
    push.enqueue("down")
    world.run_until(is_open)


@pytest.mark.parametrize("label", ["bug", "discard"])
def test_other_outcomes_neither_count_nor_end_the_streak(world, label):
    for each in [*["down"] * 4, *[label] * 6]:
        push.using(max_attempts=1).enqueue(each)
    world.start("--concurrency", "1")
    world.run(2)
    assert (len(service.calls), is_open()) == (10, False)
    push.enqueue()
    world.run_until(is_open, within=3)


@pytest.mark.parametrize(
    ("function", "state", "opens"),
    [(poll, "up", False), (poll_in_a_step, "up", False), (snooze_if_down, "down", True), (only_sleep, "up", True)],
)
def test_a_snooze_ends_the_streak_unless_it_is_a_wait_or_follows_a_listed_error(world, function, state, opens):
    service.state, failing = state, (brief if function is poll else push).using(max_attempts=1)
    for _ in range(4):
        failing.enqueue("down")
    function.enqueue(), failing.enqueue("down")
    Task.objects.filter(function=function.module_path).update(run_at=world.time + timedelta(seconds=2))
    Task.objects.filter(id=Task.objects.latest("id").id).update(run_at=world.time + timedelta(seconds=4))
    world.start()
    world.run(6, step=0.5)
    assert (states()[State.DEAD], is_open()) == (5, opens)


@pytest.mark.parametrize("is_explicit", [True, False])
def test_an_error_counts_by_its_cause_but_a_bug_in_the_handler_is_a_dead_letter(world, is_explicit):
    for _ in range(5):
        wrap.using(max_attempts=1).enqueue(7, is_explicit)
    world.start()
    world.run_until(is_open)
    assert Task.objects.dead_letters().count() == (0 if is_explicit else 5)


@pytest.mark.parametrize(("status", "opens"), [((404,), False), ((503,), True), ((), False)])
def test_a_predicate_decides_which_errors_count(world, reports, status, opens):
    for _ in range(5):
        fetch.using(max_attempts=1).enqueue(*status)
    world.start()
    world.run(1)
    assert (is_open(), set(Task.objects.values_list("state", "error_class"))) == (opens, {("DEAD", "builtins.OSError")})
    assert [each.dhara_event for each in reports()].count("breaker.predicate_failed") == (not status)


def test_timeouts_count(world):
    service.state, service.seconds = "up", 3
    open_breaker(world, push.using(timeout=1), count=6)
    assert BreakerKey.objects.get().error_classes == ["django_dhara.errors.TaskTimeout"]
    world.run(8)
    assert (len(service.calls) >= 2, max(Task.objects.values_list("failures", flat=True))) == (True, 1)


@pytest.mark.thorough
def test_prefetched_tasks_are_handed_back_when_the_key_opens(world):
    service.state, service.seconds = "up", 0.002
    for _ in range(600):
        push.enqueue()
    world.start("--concurrency", "2")
    world.run_until(lambda: states()[State.RUNNING] > 40)
    service.state, before = "down", len(service.calls)
    world.run(0.5)
    assert is_open()
    assert len(service.calls) - before <= 10


def test_successes_on_closed_keys_write_nothing(world):
    service.state = "up"
    for key in range(20):
        deliver.enqueue(key)
    world.start()
    world.run(2)
    assert (states(), BreakerKey.objects.count(), LimitKey.objects.count()) == ({State.COMPLETED: 20}, 0, 0)


def test_only_the_dead_key_opens(world, changes):
    service.state, service.keys = "up", {7: "down"}
    for key in [7, 8] * 20:
        deliver.enqueue(key)
    world.start()
    world.run(3)
    assert (states()[State.COMPLETED], states()[State.DEAD]) == (20, 0)
    name = f"{deliver.module_path}@breaker:key"
    assert changes == [(name, "7", True, "builtins.ConnectionRefusedError", "default")]


# -------------------------------------------------------------------------------------------------------------- probes


@pytest.mark.parametrize(("age", "pause"), [(5, 1), (5 * MINUTE, 30), (10 * HOUR, 600)])
def test_the_pause_is_a_tenth_of_the_outage_within_bounds(world, age, pause):
    open_breaker(world)
    BreakerKey.objects.update(opened_at=world.time - timedelta(seconds=age))
    world.run_until(lambda: service.calls)
    world.run(0.2)
    assert pause * 0.9 - 0.2 <= (BreakerKey.objects.get().due_at - world.time).total_seconds() <= pause * 1.01


def test_probes_take_turns_among_the_tasks(world):
    for label in "abcdefgh":
        push.enqueue(label)
    world.start()
    world.run(5)
    service.calls.clear()
    world.run_until(lambda: len(service.calls) == 16)
    assert Counter(each.label for each in service.calls) == dict.fromkeys("abcdefgh", 2)


def test_a_backlog_of_poisonous_tasks_does_not_keep_a_new_one_waiting(world):
    for _ in range(100):
        push.enqueue("down")
    world.start()
    world.run(3)
    service.state, result = "up", push.enqueue()
    world.run_until(lambda: row(result).state == State.COMPLETED, within=5)


def test_poisonous_tasks_of_a_higher_priority_do_not_keep_a_key_open(world):
    for _ in range(10):
        push.using(priority=50).enqueue("down")
    world.start()
    world.run(8)
    service.state, result = "up", push.enqueue()
    world.run_until(lambda: row(result).state == State.COMPLETED, within=20)


@pytest.mark.parametrize("answer", ["bug", "discard"])
def test_a_probe_with_another_outcome_decides_nothing(world, answer):
    open_breaker(world, count=30)
    service.state = answer
    world.run(5)
    assert (is_open(), len(service.calls) >= 3, min(gaps()) >= 1) == (True, True, True)
    assert BreakerKey.objects.get().error_classes == ["builtins.ConnectionRefusedError"]


@pytest.mark.thorough
def test_another_probe_follows_one_that_hangs(world):
    open_breaker(world)
    service.state = "hangs"
    world.run(3 * MINUTE, step=1)
    assert gaps() == pytest.approx([30, 32, 64], rel=0.1)


def test_another_probe_follows_one_that_is_lost(world):
    open_breaker(world)
    service.state = "hangs"
    world.run_until(lambda: service.calls)
    world.workers[0].freeze()
    service.state = "up"
    world.start()
    world.run_until(lambda: not is_open(), within=35, step=1)


def open_keys(world, count):
    for key in range(count):
        deliver.enqueue(key)
    state = breakers.BreakerState(opened_at=world.time, due_at=world.time)
    keys = [f"{deliver.limits[0].name}\t{key}" for key in range(count)]
    breakers.write(sql.on("default"), "default", dict.fromkeys(keys, state), world.time)


@pytest.mark.thorough
@pytest.mark.parametrize(("threads", "most"), [(10, 5), (2, 1), (1, 1)])
def test_probes_get_half_of_a_worker(world, threads, most):
    open_keys(world, 40)
    service.seconds, service.keys = 1, {"healthy": "up"}
    world.start("--concurrency", str(threads))
    world.run(4.5)
    assert max(each.running for each in service.calls) == most
    assert len(service.calls) == len({each.key for each in service.calls}) >= 2 * threads, "they go on, in turns"
    result = deliver.enqueue("healthy")
    world.run_until(lambda: row(result).state != State.HELD, within=2)


@pytest.mark.thorough
def test_the_probes_of_one_function_leave_room_for_those_of_another(world):
    open_breaker(world)
    service.keys = dict.fromkeys(range(40), "hangs")
    open_keys(world, 40)
    world.run(3)
    service.state = "up"
    world.run_until(lambda: states()[State.COMPLETED] == 20, within=15)


def test_a_probe_uses_a_tasks_last_attempt(world):
    open_breaker(world, push.using(max_attempts=1))
    dead = states()[State.DEAD]
    world.run_until(lambda: len(service.calls) == 2)
    world.run(0.5)
    assert Task.objects.filter(state=State.DEAD, failures=1).count() == dead + 2


@pytest.mark.parametrize(("delay", "attempts"), [(None, 0), (HOUR, 1)])
def test_a_retry_counts_by_its_cause_and_keeps_its_own_delay(world, delay, attempts):
    open_breaker(world)
    Task.objects.all().delete()
    result = ask_for_retry.enqueue(delay)
    world.run(4)
    assert (row(result).failures, row(result).run_at > world.time) == (attempts, bool(delay))
    assert BreakerKey.objects.get().error_classes[0] == "django_dhara.errors.Retry"


def test_a_probe_is_not_repeated_after_its_expiry(world):
    open_breaker(world)
    Task.objects.all().delete()
    result = push.using(expires=timedelta(seconds=10)).enqueue()
    world.run_until(lambda: row(result).error_class)
    BreakerKey.objects.update(due_at=world.time + timedelta(seconds=15))
    service.state = "up"
    world.run(20, step=0.5)
    assert (row(result).state, len(service.calls)) == (State.DEAD, 1)


def test_try_now_allows_a_probe_at_once(world):
    open_breaker(world)
    BreakerKey.objects.update(due_at=world.time + timedelta(minutes=10))
    world.run(5)
    assert service.calls == []
    assert breakers.try_now(sql.on("default"), "default", CRM.name) == [CRM.name]
    world.run_until(lambda: service.calls, within=1.5)


def test_a_paused_breaker_sends_no_probes(world):
    open_breaker(world)
    limits.pause(CRM)
    world.run(5)
    assert service.calls == []


# ------------------------------------------------------------------------------------------------------------ recovery


def test_the_permits_double_at_most_once_a_second_after_a_success(world, changes):
    open_breaker(world, count=150, workers=2)
    service.state, service.seconds = "up", 0.25
    world.run_until(lambda: not is_open())
    closed_at = world.now
    world.run_until(lambda: states() == {State.COMPLETED: 150}, within=10)
    seconds = {each.running: round(each.at - closed_at, 3) for each in reversed(service.calls)}
    assert (seconds[3] >= 1, seconds[5] >= 2, seconds[9] >= 3) == (True, True, True), seconds
    assert [change[2] for change in changes] == [True, False]


@pytest.mark.thorough
def test_pollers_recover_from_an_outage_and_none_dies(world, changes):
    open_breaker(world, poll, count=40)
    age(world, DAY)
    service.state = "up"
    world.run_until(lambda: not is_open(), within=8)
    assert len(service.calls) == 5 + 2, "the probes, and the first two runs of the recovery"
    world.run(8, step=0.5)
    assert (states()[State.DEAD], min(Task.objects.values_list("snoozed", flat=True)) > 0) == (0, True)
    assert [change[2] for change in changes] == [True, False]


@pytest.mark.thorough
def test_snoozes_after_a_listed_error_neither_close_a_key_nor_confirm_the_outage(world):
    open_breaker(world)
    Task.objects.all().delete()
    snooze_if_down.enqueue()
    world.run(10, step=0.5)
    key = BreakerKey.objects.get()
    assert (len(service.calls) >= 3, is_open(), key.passed_probes, key.failed_probes) == (True, True, 0, 0)


@pytest.mark.thorough
def test_the_permits_grow_only_with_successes(world):
    open_breaker(world)
    service.state, service.seconds = "up", 20
    world.run_until(lambda: not is_open(), step=0.5)
    world.run(19, step=0.5)
    assert service.running == 2
    world.run(3, step=0.5)
    assert service.running == 4


@pytest.mark.thorough
def test_the_recovery_of_a_quiet_key_ends(world):
    open_breaker(world, count=5)
    service.state = "up"
    world.run(6 * MINUTE, step=5)
    service.seconds = 5
    for _ in range(10):
        push.enqueue()
    world.run(2)
    assert service.running == 10


def test_a_run_from_before_the_opening_does_not_close_the_key(world):
    service.state, service.seconds = "up", 3
    slow = push.enqueue()
    world.start()
    service.state, service.seconds = "down", 0.1
    for _ in range(8):
        push.enqueue()
    world.run_until(lambda: row(slow).state == State.COMPLETED)
    assert (is_open(), BreakerKey.objects.get().closed_at) == (True, None)


def test_runs_from_before_the_recovery_do_not_open_the_key_again(world):
    service.seconds = 5
    for _ in range(5):
        push.using(max_attempts=1).enqueue()
    world.start()
    service.seconds = 0.1
    for _ in range(5):
        push.enqueue()
    world.run_until(is_open)
    service.state = "up"
    world.run_until(lambda: states()[State.DEAD] == 5)
    assert not is_open()


# ----------------------------------------------------------------------------------------------------------- giving up


@pytest.mark.quick
def test_a_task_that_was_held_for_too_long_is_dead_with_the_keys_error(world, reports):
    early = open_breaker(world, brief, count=12)
    flow = chain(brief.bind(), healthy.bind())
    world.run(MINUTE, step=1)
    late = brief.enqueue()
    world.run(58, step=1)
    assert states()[State.DEAD] == 0
    world.run_until(lambda: len(service.mourned) == 13, within=25, step=1)
    assert (states()[State.DEAD], row(late).state == State.DEAD) == (13, False)
    assert {(result.id, "builtins.ConnectionRefusedError") for result in early} < set(service.mourned)
    assert flow.waits_for() == f"0 of 1 done, {brief.module_path} is dead"
    early[-1].refresh()
    assert early[-1].errors[-1].traceback.endswith("The breaker 'test-brief' has held this task for 2 min.\n")
    assert Task.objects.dead_letters().count() == 13
    revive(early[0].id)
    world.run(35, step=1)
    assert (row(early[0]).state != State.DEAD, row(late).state != State.DEAD) == (True, True)
    world.run(30, step=1)
    assert row(late).state == State.DEAD
    assert [record.dhara_event for record in reports()] == ["breaker.opened", "breaker.gave_up"]


@pytest.mark.thorough
def test_no_task_dies_without_a_probe(world):
    open_breaker(world, brief)
    limits.pause("test-brief")
    world.run(5 * MINUTE, step=5)
    service.state = "up"
    limits.resume("test-brief")
    world.run_until(lambda: states() == {State.COMPLETED: 20})


@pytest.mark.thorough
def test_the_time_before_the_key_opened_does_not_count(world):
    for _ in range(20):
        brief.enqueue()
    world.run(HOUR)
    world.start()
    world.run(MINUTE, step=1)
    assert (is_open(), states()[State.DEAD]) == (True, 0)


def age(world, seconds):
    """Act as if the key had opened, and the tasks had been enqueued, so much earlier, and its probes had failed."""
    earlier = timedelta(seconds=seconds)
    # If the two times were equal, a `fifo` search would not look for the task before its position.
    Task.objects.update(run_at=F("run_at") - earlier, enqueued_at=F("enqueued_at") - earlier * 1.01)
    BreakerKey.objects.update(opened_at=F("opened_at") - earlier, due_at=world.time, failed_probes=3)


@pytest.mark.parametrize("answer", ["snooze", "bug", "discard"])
def test_after_a_time_without_probes_one_that_decides_nothing_kills_no_other_task(world, answer):
    open_breaker(world, brief)
    age(world, DAY)
    BreakerKey.objects.update(due_at=world.time - timedelta(hours=5))
    LimitKey.objects.all().delete()
    service.state = answer
    world.run_until(lambda: service.calls)
    world.run(0.5)
    assert states()[State.DEAD] == (answer == "discard")


def test_a_task_is_held_only_once_it_is_enqueued_and_due(world):
    open_breaker(world, brief)
    delayed = brief.using(run_after=DAY - 5).enqueue()
    age(world, DAY)
    backdated = brief.enqueue()
    Task.objects.filter(id=backdated.id).update(run_at=world.time - timedelta(days=1))
    world.run(3)
    assert (states()[State.DEAD], row(delayed).finished_at, row(backdated).finished_at) == (20, None, None)


@pytest.mark.parametrize("answer", ["bug", "snooze"])
def test_only_a_failed_probe_gives_up_on_tasks(world, answer):
    open_breaker(world, brief)
    age(world, DAY)
    service.state = answer
    world.run(3)
    assert (len(service.calls) > 0, states()[State.DEAD]) == (True, 0)


def probe(world, *, late=0):
    BreakerKey.objects.update(due_at=world.time - timedelta(seconds=late))
    LimitKey.objects.all().delete()
    world.run(2, step=0.5)


@pytest.mark.thorough
@pytest.mark.parametrize("late", [0, HOUR])
def test_after_a_time_without_workers_three_more_probes_must_fail(world, late):
    open_breaker(world, brief)
    age(world, DAY)
    probe(world, late=DAY)
    probe(world, late=late)
    assert (len(service.calls), states()[State.DEAD]) == (2, 0)
    probe(world, late=late)
    assert states() == {State.DEAD: 20}


@pytest.mark.thorough
@pytest.mark.parametrize("what", ["queue", "function", "limit", "key", "timed"])
def test_paused_time_does_not_count(world, what):
    open_breaker(world, brief, count=5)
    spared = brief_for.using(queue_name="mail").enqueue(7)
    other = brief.enqueue()
    name = f"{brief_for.module_path}:key"
    subject, options = {"limit": (name, {}), "key": (name, {"key": 7})}.get(what, (brief_for, {}))
    if what == "queue":
        pause("mail")
    else:
        limits.pause(subject, **options, until=3 if what == "timed" else None)
    age(world, DAY)
    world.run(4)
    assert (row(other).state, row(spared).state) == (State.DEAD, State.HELD)
    resume("mail") if what == "queue" else limits.resume(subject, **options)
    world.run(100, step=5)
    prune_limits(sql.on("default"))
    for _ in range(3):
        probe(world)
    assert row(spared).state == State.HELD
    world.run(20, step=5)
    probe(world)
    assert row(spared).state == State.DEAD
    BreakerKey.objects.all().delete()
    prune_limits(sql.on("default"))
    assert not Override.objects.exists()


@pytest.mark.thorough
def test_one_failure_after_a_long_pause_kills_no_task(world):
    open_breaker(world, brief)
    world.run(5)
    limits.pause(brief)
    world.run(5 * MINUTE, step=5)
    service.calls.clear()
    limits.resume(brief)
    world.run_until(lambda: service.calls)
    world.run(1)
    service.state = "up"
    world.run_until(lambda: states() == {State.COMPLETED: 20}, within=60, step=1)


def test_tasks_that_end_without_an_answer_do_not_slow_the_probes(world):
    open_breaker(world)
    age(world, HOUR)
    service.state = "discard"
    world.run(6)
    assert len(service.calls) >= 4


@pytest.mark.parametrize("what", ["queue", "function", "key"])
def test_paused_tasks_are_not_given_up(world, what):
    open_breaker(world, brief)
    spared = brief_for.using(queue_name="mail").enqueue(7)
    {
        "queue": lambda: pause("mail"),
        "function": lambda: limits.pause(brief_for),
        "key": lambda: limits.pause(f"{brief_for.module_path}:key", key=7),
    }[what]()
    age(world, DAY)
    world.run(3)
    assert (row(spared).state, states()[State.DEAD]) == (State.HELD, 20)


@pytest.mark.thorough
@pytest.mark.parametrize(("label", "state"), [("down", State.COMPLETED), ("", State.DEAD)])
def test_the_oldest_task_of_a_fifo_key_is_given_up_before_the_others_are_judged(world, label, state):
    service.state = "up" if label else "down"
    first, *others = [in_order.enqueue(7, label), *(in_order.enqueue(7) for _ in range(3))]
    world.start()
    world.run_until(lambda: row(first).lease > 6, step=0.5)
    world.run(0.3)
    age(world, 2 * DAY)
    world.run(3)
    assert [row(each).state for each in [first, *others]] == [State.DEAD, *[State.HELD] * 3]
    for _ in range(3):
        assert row(others[-1]).state != State.DEAD
        probe(world)
    assert {row(each).state for each in others} == {state}


# ------------------------------------------------------------------------------------------------------------- reports


@pytest.mark.thorough
def test_with_per_a_task_that_times_out_until_it_is_dead_is_a_dead_letter(world, reports):
    service.state, service.seconds = "up", 3
    result = deliver.using(timeout=1, max_attempts=2).enqueue(7)
    world.start()
    world.run_until(lambda: row(result).state == State.DEAD)
    assert (Task.objects.dead_letters().count(), [each.dhara_event for each in reports()]) == (1, ["task.dead"])


@pytest.mark.thorough
def test_an_outage_makes_one_report_and_one_all_clear(world, reports, events, caplog, changes):
    open_breaker(world, count=100, workers=2)
    world.run(40, step=0.5)
    service.state = "up"
    world.run(30, step=0.5)
    [record], [event] = reports(), events
    assert (record.dhara_event, record.exc_info[0]) == ("breaker.opened", ConnectionRefusedError)
    assert event["exception"]["values"][0]["type"] == "ConnectionRefusedError"
    assert [getattr(each, "dhara_event", "") for each in caplog.records].count("breaker.closed") == 1
    assert [change[:3] for change in changes] == [(CRM.name, None, True), (CRM.name, None, False)]


def test_a_key_that_opens_again_at_once_is_not_reported_again(world, reports, changes):
    open_breaker(world, count=100)
    service.state = "up"
    world.run_until(lambda: not is_open())
    service.state = "down"
    world.run_until(is_open)
    assert (len(reports()), len(changes)) == (1, 3)


def test_other_errors_are_reported_as_usual(world, reports):
    for _ in range(10):
        deliver.enqueue(7, "bug")
    world.start()
    world.run(10, step=0.5)
    assert [record.dhara_event for record in reports()] == ["task.failing"]


@pytest.mark.thorough
def test_with_per_neither_failures_nor_deaths_are_reported(world, reports, events):
    for key in [*[7] * 10, 8]:
        deliver_briefly.using(max_attempts=6).enqueue(key)
    world.start()
    world.run_until(lambda: states() == {State.DEAD: 11}, step=1)
    assert (reports(), events, Task.objects.dead_letters().count()) == ([], [], 0)


def test_without_privileges_on_its_table_a_breaker_stays_closed_and_says_so(world, reports, changes, monkeypatch):
    results = [push.enqueue() for _ in range(10)]
    for statement in "_READ", "_WRITE":  # the workers of the tests connect as a superuser
        monkeypatch.setattr(
            f"django_dhara.limits.breakers.{statement}", "DO $$BEGIN RAISE insufficient_privilege; END$$"
        )
    world.start()
    world.run(0.15)
    service.state = "up"
    world.run(3)
    assert ({row(result).state for result in results}, changes) == ({State.COMPLETED}, [])
    assert {record.dhara_event for record in reports()} == {"breaker.unusable"}


# ------------------------------------------------------------------------------------------------------ other features


@pytest.mark.thorough
def test_five_failures_of_its_oldest_task_open_a_fifo_key_and_the_order_is_kept(world, reports):
    first, *_ = [in_order.enqueue(7, label) for label in "abc"]
    world.start()
    world.run_until(is_open, step=0.5)
    world.run(2 * MINUTE, step=1)
    assert (row(first).failures, {each.label for each in service.calls}, len(service.calls) > 15) == (5, {"a"}, True)
    service.state = "up"
    world.run_until(lambda: states() == {State.COMPLETED: 3}, step=1)
    assert ([each.label for each in service.calls[-3:]], reports()) == (["a", "b", "c"], [])


def test_one_fifo_key_does_not_open_a_breaker_that_others_share(world):
    result = push_in_order.enqueue(7)
    world.start()
    world.run_until(lambda: row(result).failures == 6, step=1)
    assert not is_open()


@pytest.mark.thorough
def test_a_rate_still_applies_after_the_outage(world):
    open_breaker(world, push_slowly, count=30)
    service.state = "up"
    world.run_until(lambda: states() == {State.COMPLETED: 30})
    assert all(later.at - earlier.at >= 0.9 for earlier, later in zip(service.calls, service.calls[5:], strict=False))


def test_a_unique_task_behind_an_open_key_is_not_overdue(world):
    open_breaker(world)
    BreakerKey.objects.update(due_at=world.time + timedelta(minutes=10))
    first = push_once.enqueue("a")
    world.run(MINUTE, step=5)
    assert push_once.enqueue("a").id == first.id


@pytest.mark.thorough
def test_probes_do_not_repeat_stored_steps(world):
    open_breaker(world, push_in_steps, count=5)
    world.run(10)
    service.state = "up"
    world.run_until(lambda: states() == {State.COMPLETED: 5})
    assert service.steps == ["prepare"] * 5


@pytest.mark.parametrize("have_failed", [True, False])
def test_durable_tasks_that_call_the_service_and_then_sleep_close_the_key(world, have_failed):
    open_breaker(world, push_and_sleep, count=5)
    if not have_failed:
        Task.objects.all().delete()
        for _ in range(10):
            push_and_sleep.enqueue()
    service.state = "up"
    world.run_until(lambda: not is_open(), within=10)
    assert len(service.calls) == (1 if have_failed else 5) + 2, "the probes, and the first two runs of the recovery"


@pytest.mark.thorough
def test_steps_that_do_not_call_the_service_do_not_close_the_key(world, changes):
    world.start()
    for _ in range(60):
        prepare_and_push.enqueue()
        world.run(0.7)
    assert [change[2] for change in changes] == [True]


def test_tasks_get_their_new_keys_at_once_when_a_deploy_adds_per(world):
    service.state = "up"
    for key in range(20):
        deliver.enqueue(key)
    name = deliver.limits[0].name
    Task.objects.update(line=f"{name}\n")
    state = breakers.BreakerState(opened_at=world.time, due_at=world.time + timedelta(minutes=10))
    breakers.write(sql.on("default"), "default", {name: state}, world.time)
    world.start()
    world.run_until(lambda: states() == {State.COMPLETED: 20}, within=3)


@pytest.mark.thorough
def test_rows_are_pruned_a_week_after_their_last_failure(world):
    open_breaker(world)
    assert round((BreakerKey.objects.get().kept_until - world.time).total_seconds() / DAY) == 7
    Task.objects.all().delete()
    BreakerKey.objects.update(kept_until=world.time)
    world.run_until(lambda: not BreakerKey.objects.exists(), step=5)


@pytest.mark.thorough
def test_a_schedule_continues_after_the_outage_without_a_pile_of_tasks(world):
    open_breaker(world)
    Task.objects.all().delete()
    schedules.set("push", every(seconds=5), push.bind())
    world.start(schedule=True)
    world.run(29, step=0.5)
    tasks = Task.objects.filter(function=push.module_path)
    assert (tasks.get().finished_at, len(service.calls) > 5) == (None, True), "a probe outlasts its next slot"
    service.state = "up"
    world.run(15, step=1)
    assert tasks.filter(state=State.COMPLETED).count() >= 2


@pytest.mark.thorough
@pytest.mark.usefixtures("_celery_tasks_are_forgotten")
def test_celerys_automatic_retries_count_and_probes_use_none(world):
    @Celery("shop").task(name="lookup", autoretry_for=[OSError], default_retry_delay=0, dhara={"limits": CRM})
    def lookup():
        call()

    for _ in range(5):
        lookup.delay()
    world.start("--concurrency", "1")
    world.run(30, step=0.5)
    assert (is_open(), len(service.calls) > 15, sum(Task.objects.values_list("failures", flat=True))) == (True, True, 5)
    service.state = "up"
    world.run_until(lambda: states() == {State.COMPLETED: 5})


@task(limits=Breaker(on=ConnectionError, per="key"), max_attempts=1)
def records_its_failure(key):
    try:
        raise ConnectionRefusedError
    except ConnectionError:
        json.loads("<html>")  # which raises its own error with `from None`


def test_a_bug_in_an_except_block_is_a_dead_letter_although_a_library_hides_its_context(world):
    records_its_failure.enqueue(1)
    world.start()
    world.run(2)
    assert Task.objects.dead_letters().count() == 1


@pytest.mark.thorough
def test_hanging_probes_of_a_higher_priority_do_not_keep_a_key_open(world):
    for key in range(40):
        deliver.using(priority=5).enqueue(key)
    recovered = deliver.enqueue("back")
    state = breakers.BreakerState(opened_at=world.time, due_at=world.time)
    keys = [f"{deliver.limits[0].name}\t{key}" for key in [*range(40), "back"]]
    breakers.write(sql.on("default"), "default", dict.fromkeys(keys, state), world.time)
    service.seconds, service.keys = 10, {"back": "up"}
    world.start("--concurrency", "10")
    world.run(70, step=0.25)
    assert row(recovered).state == "COMPLETED"


def test_a_row_that_an_older_worker_has_written_has_no_failed_probes(world):
    breakers.write(sql.on("default"), "default", {"key": breakers.BreakerState(failed_probes=None)}, world.time)
    assert breakers.read(sql.on("default"), "default", ["key"])[1]["key"].failed_probes == 0
