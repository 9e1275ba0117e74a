"""An outage behind a breaker is one incident, and the outage of one of its keys is none."""

import logging
from collections import Counter
from datetime import timedelta
from types import SimpleNamespace

import pytest
from django.db import connection
from django.db.models import F, Max
from django.test.utils import CaptureQueriesContext

from django_dhara import Breaker, Limit, Retry, Snooze, cancel, chain, limits, schedules, signals, task
from django_dhara.database import sql
from django_dhara.models import Attempt, BreakerKey, Schedule, Task
from django_dhara.states import State
from django_dhara.stats import breakers, failures, overview_data
from django_dhara.stats.aggregates import RANGES
from django_dhara.stats.limits import LimitsSummary, summarize_limits
from django_dhara.tasks import registry
from tests.support.doctor import shared_findings
from tests.support.privileges import without_privileges
from tests.support.stepped.world import DAY, HOUR, MINUTE, World

pytestmark = pytest.mark.thorough

CRM = Breaker(on=ConnectionError, name="alerts-crm")
HOOKS = Breaker(on=ConnectionError, per="key", name="alerts-hooks")
IN_ORDER = Limit(1, name="alerts-order", fifo=True)
service = SimpleNamespace()


def call(key="crm", seconds=0):
    service.calls[key] += 1
    if seconds:
        World.current.scheduler.sleep(seconds)
    if key == "bug":
        raise NameError
    if key in service.down:
        raise ConnectionRefusedError


@task(limits=CRM)
def push(key="crm", seconds=0):
    call(key, seconds)


@task(limits=CRM)
def push_politely():
    try:
        call()
    except ConnectionError as error:
        raise Retry(20) from error


@task(limits=[CRM, Limit(5)], takes_context=True)
def push_throttled(context):
    call()
    context.throttle(30)
    raise Snooze(0)


@task(limits=[CRM, IN_ORDER])
def push_in_order():
    call()


@task(limits=IN_ORDER)
def follow_in_order():
    pass


@task(limits=Breaker(on=ConnectionError, name="alerts-brief", give_up_after=120))
def push_briefly():
    call()


@task(limits=HOOKS)
def deliver(key):
    call(key)


@task(limits=HOOKS, max_attempts=2)
def deliver_twice(key):
    call(key)


@task(limits=HOOKS, takes_context=True)
def deliver_after_enqueue(context, key):
    healthy.enqueue()
    context.add(healthy.bind())
    call(key)


@task(limits=CRM, backoff=lambda *_: 30)
def push_on_schedule():
    call()


@task(limits=HOOKS, backoff=lambda *_: 30)
def deliver_on_schedule(key="crm"):
    call(key)


@task
def healthy(*_):
    pass


@pytest.fixture(autouse=True)
def _service(world):
    vars(service).update(down={"crm"}, calls=Counter())


@pytest.fixture
def alerts():
    """The incidents that have been announced, as (kind, "began" or "ended", text)."""
    found = []

    def receive(began, ended, **_):
        found.extend((each.kind, "began", each.message) for each in began)
        found.extend((each.kind, "ended", each.resolution) for each in ended)

    signals.attention_changed.connect(receive)
    yield found
    signals.attention_changed.disconnect(receive)


def kinds(alerts):
    return [f"{kind} {change}" for kind, change, _text in alerts]


def listed():
    """The levels of the overview's problems, apart from the note on retries."""
    items = overview_data.overview("default", None, RANGES["1h"]).attention
    return {item.kind: item.level for item in items if item.kind != "retries"}


def findings():
    """The ids of the doctor's findings about failing and held tasks."""
    return [each.id for each in shared_findings() if each.id in ("dhara.D088", "dhara.D089") or each.id >= "dhara.D098"]


def run(world, minutes, each=lambda: None, *, every=1, step=15):
    """Let time pass, and return the kinds of problems that the overview had at the end of any period."""
    seen = set()
    for _ in range(minutes // every):
        each()
        world.run(every * MINUTE, step=step)
        seen.update(listed())
    return seen


def enqueue(function, count, *args):
    return [function.enqueue(*args) for _ in range(count)]


def deliver_to(keys, function=deliver):
    for key in keys:
        function.enqueue(key)


ONE_INCIDENT = ["breaker_open began", "breaker_open ended"]

# -------------------------------------------------------------------------------------------------------- without `per`


@pytest.mark.quick
def test_an_outage_is_one_alert_and_one_all_clear(world, alerts):
    enqueue(push, 30)
    world.start()
    assert run(world, 2) == {"breaker_open"}
    assert findings() == ["dhara.D107"]
    [(_, _, text)] = alerts
    assert text.startswith("The breaker alerts-crm has been open for ")
    assert "Error: ConnectionRefusedError. 30 tasks are held." in text
    service.down.clear()
    assert run(world, 8, every=2, step=30) <= {"breaker_open"}
    assert (kinds(alerts), findings()) == (ONE_INCIDENT, [])
    assert alerts[1][2] == "The breaker alerts-crm has closed, because a probe has succeeded."


@pytest.mark.slow
def test_a_long_outage_and_its_recovery_cause_no_other_problem(world, alerts):
    enqueue(push, 100, "crm", 20)
    enqueue(push_politely, 2)
    world.start()
    assert run(world, 80, every=10, step=60) == {"breaker_open"}
    assert findings() == ["dhara.D107"]
    service.down.clear()
    assert run(world, 14) | run(world, 60, every=10, step=120) <= {"breaker_open"}
    assert kinds(alerts) == ONE_INCIDENT


@pytest.mark.slow
def test_tasks_that_use_their_attempts_as_probes_are_not_reported(world, alerts):
    enqueue(push_in_order, 2)
    follow_in_order.enqueue()
    world.start()
    assert run(world, 70, every=10, step=60) == {"breaker_open"}


@pytest.mark.slow
def test_a_slow_start_of_an_outage_is_not_reported_separately(world, alerts):
    world.start()
    assert run(world, 7, push.enqueue, step=5) == {"breaker_open"}
    assert kinds(alerts) == ["breaker_open began"]


def test_errors_that_never_open_the_key_are_reported_as_usual(world, alerts):
    push.enqueue()
    world.start()
    run(world, 4, step=5)
    assert kinds(alerts) == ["failing began"]


def test_other_errors_are_reported_as_usual(world, alerts):
    enqueue(push, 10, "bug")
    enqueue(push, 10)
    world.start()
    run(world, 3, step=5)
    texts = {kind: text for kind, _, text in alerts}
    assert texts.keys() == {"breaker_open", "failing"}
    assert texts["failing"].endswith("Error: NameError.")


@pytest.mark.slow
@pytest.mark.parametrize(("closed_minutes", "messages"), [(2, 2), (9, 4)])
def test_a_flapping_key_sends_no_stream_of_alerts(world, alerts, closed_minutes, messages):
    world.start()
    for _ in range(5):
        service.down.add("crm")
        enqueue(push, 6)
        world.run(90, step=10)
        service.down.clear()
        world.run(closed_minutes * MINUTE, step=20)
    world.run(40 * MINUTE, step=60)
    assert [change for _, change, _ in alerts] == ["began", "ended"] * (messages // 2)


def test_a_key_that_keeps_opening_for_a_moment_is_reported(world, alerts):
    world.start()
    for _ in range(4):
        service.down.add("crm")
        enqueue(push, 5)
        world.run_until(BreakerKey.objects.exclude(opened_at=None).exists, step=1)
        service.down.clear()
        world.run(40, step=1)
    assert kinds(alerts) == ["breaker_open began"]


@pytest.mark.slow
@pytest.mark.parametrize("remedy", [cancel, lambda _: limits.pause(CRM)], ids=["cancel", "pause"])
def test_an_open_key_without_tasks_is_a_note_and_claims_no_recovery(world, alerts, remedy):
    results = enqueue(push, 10)
    push.using(run_after=world.time + timedelta(days=3)).enqueue()
    world.start()
    run(world, 2)
    for result in results:
        remedy(result)
    if remedy is cancel:
        world.run(55 * MINUTE, step=120)
        assert kinds(alerts) == ONE_INCIDENT[:1], "the outage is not over just because its tasks are gone"
    world.run(15 * MINUTE, step=60)
    assert (listed()["breaker_open"], findings(), kinds(alerts)) == ("notice", [], ONE_INCIDENT)
    assert alerts[1][2].endswith("is still open, but has no task to find out if its service is back.")


def test_tasks_that_are_given_up_on_are_dead_letters(world, alerts):
    enqueue(push_briefly, 10)
    world.start()
    run(world, 4)
    assert kinds(alerts) == ["breaker_open began", "dead began"]


@pytest.mark.slow
def test_an_outage_hides_an_earlier_problem_but_does_not_end_it(world, alerts):
    service.down.clear()
    enqueue(push_throttled, 6)
    world.start()
    run(world, 5)
    service.down.add("crm")
    assert run(world, 8, every=2, step=20) == {"breaker_open"}
    assert kinds(alerts) == ["throttled began", "breaker_open began"]


@pytest.mark.slow
def test_a_queue_that_is_busy_with_the_backlog_causes_no_alert(world, alerts):
    enqueue(push, 10)
    enqueue(push.using(priority=5), 60, "crm", 5)
    world.start("--concurrency", "1")
    run(world, 2, step=5)
    service.down.clear()
    assert "behind" in run(world, 8, healthy.enqueue, step=5)
    assert {kind for kind, *_ in alerts} == {"breaker_open"}


@pytest.mark.parametrize(("function", "problems"), [(push_on_schedule, {"breaker_open"}), (deliver_on_schedule, set())])
def test_a_schedule_that_waits_for_the_service_is_not_reported(world, function, problems):
    enqueue(push, 6 * (function is push_on_schedule))
    schedules.set("alerts-sync", 60, function.bind())
    world.start(schedule=True)
    assert run(world, 6) == problems
    assert Schedule.objects.get(name="alerts-sync").skipped >= 3


# ----------------------------------------------------------------------------------------------------------- with `per`


@pytest.mark.slow
def test_a_broken_key_is_only_a_note(world, alerts):
    service.down = {"open", "retrying", "dying", "repeating"}
    deliver_to(["open"] * 10 + ["retrying", "fine"])
    deliver_after_enqueue.enqueue("repeating")
    deliver_twice.enqueue("dying")
    world.start()
    assert run(world, 3, step=5) | run(world, 70, every=10, step=60) == {"keys_open", "warned"}
    assert (alerts, findings(), listed()["keys_open"]) == ([], [], "notice")
    service.down.clear()
    assert run(world, 15, every=3, step=60) <= {"keys_open", "warned"}
    assert not alerts


def test_a_flow_that_waits_for_a_broken_keys_dead_task_is_reported(world, alerts):
    chain(deliver_twice.bind("crm"), healthy.bind())
    world.start()
    run(world, 2)
    assert kinds(alerts) == ["upstream_dead began"]


def test_a_breaker_that_a_deploy_has_removed_is_not_reported(world, monkeypatch):
    enqueue(push, 10)
    worker = world.start()
    run(world, 1)
    assert listed() == {"breaker_open": "harm"}
    worker.signal()
    world.run(1)
    monkeypatch.setattr(registry, "limited", {})
    assert "breaker_open" not in listed()


def test_it_makes_no_difference_if_other_functions_fill_the_sample_of_errors(world):
    service.down = {"crm", "dying"}
    enqueue(push, 10)
    deliver_to(["dying"] * 4, deliver_twice)
    other = healthy.enqueue()
    world.start()
    world.run(MINUTE, step=5)
    attempt = Attempt.objects.values("number", "worker_id", "started_at", "ended_at", "ended", "error_class").last()
    count = failures.MAX_RUNS + 1
    Attempt.objects.bulk_create(Attempt(task_id=other.id, lease=lease, **attempt) for lease in range(count))
    assert listed() == {"breaker_open": "harm"}


def test_other_errors_of_a_key_are_reported_as_usual(world, alerts):
    deliver_to(["crm"] * 10 + ["bug"] * 5)
    world.start()
    run(world, 2, step=5)
    assert kinds(alerts) == ["failing began"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "tasks", "ending"),
    [
        (2, 5, "The problem is less severe now. 1 key of the breaker alerts-hooks is open."),  # its probe comes later
        (12, 1, "The breaker alerts-hooks has no open keys. Keys that have yet to recover: "),
    ],
    ids=["open", "failing"],
)
def test_keys_that_fail_together_are_one_alert_and_one_all_clear(world, alerts, keys, tasks, ending):
    service.down = {f"k{number}" for number in range(keys)}
    deliver_to([*service.down] * tasks)
    world.start()
    run(world, 3)
    assert (listed(), findings()) == ({"keys_failing": "harm"}, ["dhara.D107"])
    assert alerts[0][2].startswith(f"Most keys of the breaker alerts-hooks that are in use are failing: {keys} in the")
    world.run(90 * MINUTE, step=120)
    assert kinds(alerts) == ["keys_failing began"]
    service.down.clear()
    world.run(70 * MINUTE, step=120)
    assert kinds(alerts) == ["keys_failing began", "keys_failing ended"]
    assert alerts[1][2].startswith(ending)


@pytest.mark.slow
def test_two_busy_keys_do_not_hide_eight_failing_ones(world, alerts):
    service.down = {f"k{number}" for number in range(8)}
    deliver_to([*service.down] * 5)
    world.start()
    run(world, 3, lambda: deliver_to(["a", "b"] * 30))
    assert kinds(alerts) == ["keys_failing began"]
    Task.objects.filter(id__in=Task.objects.filter(state=State.COMPLETED).order_by("id").values("id")[:160]).delete()
    run(world, 80, lambda: deliver_to(["a", "b"] * 10), every=20, step=120)
    assert (kinds(alerts), listed()) == (["keys_failing began"], {"keys_failing": "harm"})


def test_earlier_successes_that_were_deleted_do_not_hide_an_outage(world, alerts):
    keys = ["a", "b", "c", "d"]
    world.start()
    run(world, 2, lambda: deliver_to(keys * 5))
    Task.objects.all().delete()
    service.down = set(keys)
    run(world, 4, lambda: deliver_to(keys * 5))
    assert kinds(alerts) == ["keys_failing began"]


def test_keys_that_failed_together_are_not_critical_once_they_are_idle(world, alerts):
    service.down = {f"k{number}" for number in range(12)}
    deliver_to(service.down, deliver_twice)
    world.start()
    run(world, 3)
    world.run(70 * MINUTE, step=120)
    assert kinds(alerts) == ["keys_failing began", "keys_failing ended"]
    assert alerts[1][2] == "The breaker alerts-hooks has no task to find out if its service is back."


@pytest.mark.slow
@pytest.mark.parametrize("night", ["quiet", "pruned", "one busy key"])
def test_keys_that_have_long_been_dead_cause_no_alert_at_night(world, alerts, night):
    service.down = {f"k{number}" for number in range(4)}
    deliver_to([*service.down] * 5)
    world.start()
    world.run(10, step=1)
    for part in "ab":
        deliver_to(f"{part}{number}" for number in range(10))
        world.run(MINUTE, step=10)
    if night != "quiet":
        Task.objects.filter(state=State.COMPLETED).delete()
    assert run(world, 60, every=30, step=120) == {"keys_open"}
    deliver_to(["busy"] * 5 * (night == "one busy key"))
    assert (run(world, 60, every=30, step=120), alerts) == ({"keys_open"}, [])


@pytest.mark.slow
def test_keys_that_fail_last_in_a_broadcast_cause_no_alert(world, alerts):
    world.start()
    deliver_to(f"a{number}" for number in range(30))
    world.run(MINUTE, step=5)
    service.down = {f"k{number}" for number in range(12)}
    deliver_to(service.down)
    Task.objects.filter(state=State.COMPLETED).delete()
    assert (run(world, 2) | run(world, 90, every=30, step=120), alerts) == (set(), [])


@pytest.mark.slow
def test_keys_that_fail_one_by_one_over_hours_are_reported(world, alerts):
    service.down = {f"k{number}" for number in range(3)}
    world.start()
    for key in sorted(service.down):
        deliver_to([key] * 5 + ["fine"] * 5)
        world.run(40 * MINUTE, step=120)
    assert kinds(alerts) == ["keys_failing began"]


def test_without_a_breaker_no_statement_reads_their_table(world):
    with CaptureQueriesContext(connection) as queries:
        assert not list(breakers.read_outages(sql.on("default"), "default", LimitsSummary([], [], []), []))
    assert not queries


def test_the_checks_work_without_privileges_on_the_table(world):
    execute = sql.on("default")
    survey = summarize_limits(execute, "default")
    with without_privileges("dhara_breaker"):
        assert not list(breakers.read_outages(execute, "default", survey, []))
        assert not failures.read_lasting_failures(execute, "default", 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "seconds"),
    [(200, HOUR), pytest.param(1000, DAY + HOUR, marks=[pytest.mark.slow, pytest.mark.timeout(1800)])],
)
def test_a_twentieth_of_the_keys_are_dead_and_nobody_is_alerted(world, alerts, events, caplog, keys, seconds):
    """All keys get tasks at the start, and then one each in turn. The clock's steps are as short as the pauses."""
    names = [f"k{number}" for number in range(keys)]
    service.down = set(names[::20])
    deliver_to(names + [*service.down] * 5)
    world.start()
    rounds, turn = 0, keys // 10
    while world.now < seconds:
        world.run(min(max(world.now, MINUTE), HOUR), step=min(max(world.now / 50, 2), 60))
        assert listed() == {"keys_open": "notice"}
        waits = Task.objects.filter(state=State.COMPLETED).aggregate(most=Max(F("finished_at") - F("enqueued_at")))
        waiting = Task.objects.filter(finished_at=None)
        assert {each.line for each in waiting} == {f"{HOOKS.name}\t{key}\n" for key in service.down}
        assert waits["most"] < timedelta(minutes=2)
        assert not waiting.filter(enqueued_at__lt=world.time - timedelta(days=1, minutes=11))
        deliver_to(names[rounds % 10 * turn :][:turn])
        rounds += 1
    calls, states = [service.calls[key] for key in service.down], Counter(Task.objects.values_list("state", flat=True))
    longest = Task.objects.filter(state=State.DEAD).aggregate(most=Max(F("finished_at") - F("enqueued_at")))["most"]
    print(f"{min(calls)} to {max(calls)} calls for each dead key; {states}; {waits}; held for {longest}")
    assert max(calls) < 300
    assert BreakerKey.objects.exclude(opened_at=None).count() == len(service.down)
    assert (states[State.DEAD] >= 6 * len(service.down)) == (seconds > DAY)
    assert (alerts, events, findings()) == ([], [], [])
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]
