"""`context.run()`, and durable tasks together with flows, retention and the other features."""

from contextlib import suppress
from datetime import timedelta
from decimal import Decimal

import pytest
from django.db.models import Value
from django.db.models.functions import Replace
from django.utils import timezone, translation

from django_dhara import (
    Discard,
    Limit,
    Unique,
    cancel,
    on,
    publish,
    revive,
    run_now,
    schedules,
    send,
    signals,
    task,
)
from django_dhara.errors import TaskFailed, WaitTimeout
from django_dhara.flows import sweep
from django_dhara.lifecycle.expire import expire
from django_dhara.models import Link, Step, Task
from django_dhara.pruning import cleanup, retention
from django_dhara.tasks import registry
from django_dhara.testing import run_all
from tests.app.tasks import add
from tests.app.typed import echo, untyped
from tests.support import durable_runs as runs
from tests.support.durable_runs import (
    bind,
    enqueue,
    finish,
    here,
    note,
    notes,
    outcome,
    pass_deadlines,
    run_next,
    steps,
    work,
)
from tests.support.flows import do, prune
from tests.support.pruning import prune_old

pytestmark = pytest.mark.usefixtures("db")
LATER = add.using(run_after=3600)


def resume():
    pass_deadlines()
    return work()


def dies_once(context):
    if context.lease == 1:
        raise Discard("no stock")
    return "shipped"


def called(result):
    return [Task.objects.get(id=link.upstream_id) for link in Link.objects.filter(owner_id=result.id, kind="CALL")]


@pytest.mark.parametrize(
    ("calls", "value", "count"),
    [(add.bind(1), 3, 1), ([add.bind(number) for number in (5, 1, 3)], [7, 3, 5], 3), ([], [], 0)],
    ids=["one", "list", "none"],
)
def test_calls_are_enqueued_once_and_return_their_values(calls, value, count):
    result = enqueue(lambda context: [context.run("add", calls), context.sleep("pause", 3600)][0])
    work(), resume()
    assert (outcome(result), Task.objects.count(), result.flow.counts()["COMPLETED"]) == (value, count + 1, count + 1)


def test_the_caller_wakes_only_when_all_tasks_have_ended():
    calls = [bind(dies_once), LATER.bind(1)]
    result = enqueue(lambda context: context.run("both", calls), max_attempts=1)
    assert (len(work()), outcome(result)) == (2, "PENDING")
    run_now(Task.objects.get(function=add.module_path).id), work()
    assert "TaskFailed" in outcome(result)
    assert "no stock" in outcome(result)


def test_a_canceled_task_wakes_its_caller(commits):
    result = enqueue(lambda context: context.run("add", LATER.bind(1)), max_attempts=1)
    work(), cancel(called(result)[0].id), work()
    assert "TaskFailed" in outcome(result)


def test_a_deleted_task_wakes_its_caller():
    result = enqueue(lambda context: context.run("add", LATER.bind(1)), max_attempts=1)
    work(), called(result)[0].delete(), sweep.sweep_all(here), work()
    assert "was deleted" in outcome(result)


def test_a_failure_that_the_function_has_acted_on_is_final():
    def body(context):
        try:
            return context.run("ship", call)
        except TaskFailed:
            with context.fallback():
                context.step("refund", note("refunded"))
        return context.sleep("pause", 3600)

    call = bind(dies_once)
    result = enqueue(body)
    work(), revive(called(result)[0].id), work(), resume()
    assert (outcome(result), steps(result)["ship"], notes()) == (None, "FAILED", ["refunded"])


@pytest.mark.parametrize("depth", [0, 1, 2], ids=["called task", "subtask", "subtask of a subtask"])
def test_reviving_the_flow_repairs_a_failure_that_ended_the_caller(depth):
    call = bind(dies_once, priority=-1)
    for _ in range(depth):
        call = bind(lambda context, part=call: context.add(part) and "shipped")
    result = enqueue(lambda context: context.run("ship", call), max_attempts=1)
    work()
    assert "TaskFailed" in outcome(result)
    assert (prune_completed(), result.flow.revive()) == (0, 2)
    work()
    assert outcome(result) == "shipped"


def prune_completed():
    return prune_old(here, "default", "default", "COMPLETED", older_than=0, keyed_older_than=0)


def test_the_caller_waits_for_subtasks():
    call = bind(lambda context: len(context.add(LATER.bind(1))))
    result = enqueue(lambda context: context.run("parts", call))
    assert (len(work()), outcome(result)) == (2, "PENDING")
    run_now(Task.objects.get(function=add.module_path).id), work()
    assert outcome(result) == 1


def test_a_timeout_is_stored_and_leaves_the_called_task_running():
    def body(context):
        with suppress(WaitTimeout):
            return context.run("add", add.using(queue_name="mail").bind(1), timeout=3600)
        context.sleep("pause", 3600)
        return "timed out"

    result = enqueue(body)
    run_next(), pass_deadlines(), work(queues=("default",))
    assert [other.state for other in called(result)] == ["PENDING"]
    assert len(work()) == 1
    resume()
    assert outcome(result) == "timed out"


def test_a_called_task_may_be_durable_itself():
    inner = bind(lambda context: context.run("add", add.bind(1)))
    assert finish(lambda context: context.run("inner", inner)) == 3


def test_a_call_may_be_a_duplicate_of_a_task_that_has_ended(commits):
    call = add.using(idempotency_key="once").bind(1)
    assert finish(lambda context: [context.run("a", [call, call]), context.run("b", call)]) == [[3, 3], 3]
    assert finish(lambda context: context.run("a", call)) == 3
    assert Task.objects.count() == 3


def test_a_task_cannot_call_itself():
    call = bind(lambda context: context.run("me", call), idempotency_key="me")
    result = call.task.enqueue(*call.args)
    work()
    assert "'me' calls this task itself" in outcome(result)


def test_a_result_that_could_not_be_stored_is_no_failure_of_the_called_task():
    def body(context, **options):
        try:
            return [context.run("ship", call, **options), context.sleep("pause", 3600)]
        except Exception:
            return context.step("refund", note("refunded"))

    call = bind(lambda context: note("shipped")() and object())
    result = enqueue(body)
    work()
    assert "StepError: The value of 'ship' is missing" in outcome(result)
    runs.deploy(result, lambda context: body(context, ignore_result=True))
    revive(result), work(), resume()
    assert (outcome(result), notes()) == ([None, None], ["shipped"])


@pytest.mark.parametrize("have_ended", [False, True])
@pytest.mark.parametrize("count", [2, 4])
def test_a_replay_cannot_pass_another_number_of_calls(count, have_ended):
    def body(context):
        return [context.run("all", [add.bind(number) for number in range(counts[0])]), context.sleep("pause", 3600)]

    counts = [3]
    result = enqueue(body)
    work() if have_ended else run_next()
    counts[0] = count
    resume()
    assert f"'all' was given {count} calls, but had 3" in outcome(result)


def test_a_called_function_may_be_renamed_after_its_task_was_pruned():
    result = enqueue(lambda context: [context.run("price", echo.bind(Decimal(3))) == 3, context.sleep("pause", 3600)])
    work()
    assert prune_completed() == 1
    assert Step.objects.filter(types__contains=".echo").update(types=Replace("types", Value(".echo"), Value(".gone")))
    resume()
    assert outcome(result) == [True, None]


def test_a_caller_is_an_upstream_until_it_has_ended_and_the_failures_it_handles_do_not_count(commits):
    def body(context):
        with suppress(TaskFailed):
            context.run("ship", call)
        return context.receive("paid")

    call = bind(dies_once)
    first = add.enqueue(1)
    result = enqueue(body, after=first)
    last = untyped.enqueue(result)
    work()
    assert (outcome(last), send(result, "paid", 7)) == ("HELD", "sent")
    work()
    assert outcome(last) == 7


def test_a_caller_gets_its_own_inputs_in_each_run():
    result = adds_to.enqueue(add.enqueue(1))
    work()
    assert outcome(result) == 5


@task(takes_context=True)
def adds_to(context, number):
    return context.run("add", add.bind(number))


def test_cancel_reaches_the_called_tasks_and_so_does_the_flow():
    result = enqueue(lambda context: context.run("add", [LATER.bind(1), LATER.bind(2)]))
    work()
    assert (cancel(result), result.flow.counts()["CANCELED"]) == ("canceled", 3)
    assert (result.flow.revive(), result.flow.cancel(), result.flow.revive()) == (3, 3, 3)
    resume()
    assert outcome(result) == [3, 4]
    assert result.flow.delete() == 3
    assert (Task.objects.count(), Link.objects.count(), Step.objects.count()) == (0, 0, 0)


def test_retry_keeps_the_steps_and_retry_as_new_starts_without_them():
    result = enqueue(lambda context: [context.step("a", note("a")), context.run("add", add.bind(1)), runs.fail()])
    Task.objects.update(max_attempts=1)
    work(), revive(result), work()
    assert (notes(), Task.objects.count()) == (["a"], 2)
    do("copy", result), work()
    assert (notes(), Task.objects.count()) == (["a", "a"], 4)


def test_the_sweep_goes_through_the_callers_in_slices(monkeypatch):
    results = [enqueue(lambda context: context.run("add", LATER.bind(1))) for _ in range(5)]
    work()
    Task.objects.filter(function=add.module_path).update(state="COMPLETED", finished_at=timezone.now(), result=3)
    Link.objects.update(status=Link.Status.COMPLETED)
    monkeypatch.setattr(sweep, "SLICE", 2)
    sweep.sweep_all(here), work()
    assert [*map(outcome, results)] == [3] * 5


# -------------------------------------------------------------------------------------------------------- retention


def test_steps_are_pruned_with_their_task_and_not_before():
    waiting = enqueue(lambda context: context.sleep("pause", 3600))
    send(waiting, "early")
    finish(lambda context: [context.step("a", int), context.run("add", add.bind(1))])
    assert (prune(), cleanup.Orphans(cleanup.STEPS, 10)(here), Link.objects.count()) == (2, 0, 0)
    assert sorted(Step.objects.values_list("name", flat=True)) == ["early", "pause"]


def test_steps_beyond_one_batch_are_deleted_later():
    result = enqueue(lambda context: None)
    fill = """INSERT INTO dhara_step (task_id, kind, name, state, started_at)
              SELECT %(id)s, 'STEP', generate_series(0, %(count)s), 'DONE', now()"""
    here(fill, {"id": runs.id_of(result), "count": cleanup.BATCH})
    work()
    assert (prune(), Step.objects.count()) == (1, 1)
    cleanup.Orphans(cleanup.STEPS, 10)(here)
    assert Step.objects.count() == 0


def test_erasing_deletes_the_steps_but_waits_until_the_caller_has_the_result():
    call = bind(lambda context: context.step("secret", lambda: "1234"), erase=True)
    result = enqueue(lambda context: context.run("read", call))
    run_next(), run_next()
    assert retention.erase_all(here, "default") == 0
    work()
    assert (outcome(result), retention.erase_all(here, "default")) == ("1234", 1)
    assert [step.name for step in Step.objects.all()] == ["read"]


def test_a_short_keep_deletes_the_steps_but_waits_until_the_caller_has_the_result():
    def prune_kept():
        [section, _] = retention.keep_sections("default", "COMPLETED", older_than=0, keyed_older_than=0)
        return len(retention.prune_batch(here, section, limit=10).deleted)

    call = bind(lambda context: context.step("one", lambda: 1), keep=0)
    result = enqueue(lambda context: context.run("read", call))
    run_next(), run_next()
    assert prune_kept() == 0
    work()
    assert (outcome(result), prune_kept(), Step.objects.count()) == (1, 1, 1)


# --------------------------------------------------------------------------------------------------- other features


def test_a_task_that_has_started_does_not_expire():
    result = enqueue(lambda context: context.sleep("pause", 3600), expires=3600)
    work()
    Task.objects.update(expires_at=timezone.now() - timedelta(hours=1))
    assert expire(here, "default", limit=10) == []
    resume()
    assert outcome(result) is None


@task(takes_context=True, unique=Unique(compare="none", until="ended"))
def only_one(context):
    context.sleep("pause", 3600)


def test_a_waiting_task_is_unique_until_it_has_ended():
    first = only_one.enqueue()
    work()
    assert only_one.enqueue().id == first.id


@task(takes_context=True, limits=Limit(1, fifo=True, name="steps-fifo"))
def in_order(context, is_inner=False):
    return is_inner or context.run("inner", in_order.bind(is_inner=True))


def test_a_task_cannot_call_one_with_its_own_fifo_key():
    result = in_order.enqueue()
    run_all(raise_errors=False)
    assert ("own fifo key" in outcome(result), Task.objects.count()) == (True, 1)


def test_hooks_and_signals_see_each_run(settings):
    def body(context):
        seen.append(translation.get_language())
        context.sleep("pause", 3600)

    def on_failure(**kwargs):
        seen.append("failed")

    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"HOOKS": ["django_dhara.hooks.Locale"]}}}
    seen = []
    with translation.override("de"):
        result = enqueue(body)
    signals.attempt_failed.connect(on_failure)
    run_all(replay=False), pass_deadlines(), run_all(replay=False)
    signals.attempt_failed.disconnect(on_failure)
    assert (outcome(result), seen) == (None, ["de", "de"])


@on("test.stepped")
@task(takes_context=True)
def sleeper(context, followed=None):
    context.step("first", note("first"))
    context.sleep("pause", 3600)
    context.step("last", note(f"last {getattr(followed, 'return_value', None)}"))


@pytest.mark.parametrize("origin", ["event", "schedule", "follower"])
def test_a_durable_task_may_have_any_origin(origin, monkeypatch):
    if origin == "event":
        publish("test.stepped")
    elif origin == "schedule":
        schedules.set("nightly", "0 3 * * *", sleeper.bind())
        schedules.run_now("nightly")
    else:
        monkeypatch.setattr(registry, "followers", {})
        on(add, "succeeded")(sleeper)
        add.enqueue(1)
    work(), prune(), resume()
    assert notes() == ["first", "last 3" if origin == "follower" else "last None"]


@task(unique=Unique("order", replace=True), backoff=3600)
def ship_to(order, address):
    assert address == "new"


def test_a_caller_does_not_compensate_for_a_task_that_a_newer_call_has_replaced():
    def body(context):
        try:
            context.run("ship", ship_to.bind(1, "old"))
        except TaskFailed:
            context.step("refund", note("refund"))

    result = enqueue(body)
    runs.work()
    ship_to.enqueue(1, "new")
    runs.work(), pass_deadlines(), runs.work()
    assert "A newer call has replaced task" in outcome(result)
    assert notes() == []
