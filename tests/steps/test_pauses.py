"""A pause ends the run of a durable task between its steps, and a rate paces `each()` between its transactions."""

from contextlib import nullcontext
from types import SimpleNamespace
from uuid import uuid4

import pytest
from django.db import transaction
from django.db.models import F
from django.urls import reverse

from django_dhara import Limit, Rate, limits, pause, resume, task
from django_dhara.database import sql
from django_dhara.limits import rate_tokens, rules
from django_dhara.models import Limit as LimitRow
from django_dhara.models import LimitKey, Override
from django_dhara.models import Task as Row
from django_dhara.run.state import Run
from django_dhara.steps.running import pacing
from django_dhara.tasks import limits as limit_options
from django_dhara.testing import make_context, run_all
from tests.app.models import Book
from tests.support.admin import shown
from tests.support.durable_runs import (
    _bodies,
    call,
    claim,
    enqueue,
    finish,
    note,
    notes,
    outcome,
    row,
    run_next,
    scripted,
    settle,
    work,
)
from tests.support.shards import shard_schemas, shards  # noqa: F401

pytestmark = pytest.mark.usefixtures("db")

DAY = 86_400
KEYED = Limit(5, per="key", name="paused-steps")
OWN_RATE = Rate(1, DAY, name="own-rate")


@task(takes_context=True, limits=OWN_RATE)
def rated(context, key):
    return _bodies[key](context)


@task(takes_context=True, limits=KEYED)
def limited(context, key):
    return _bodies[key](context)


@task(takes_context=True, aliases=["tests.steps.name_before_pause"])
def renamed(context, key):
    return _bodies[key](context)


@task(takes_context=True, atomic=True)
def atomic_task(context, key):
    return _bodies[key](context)


def a_rate(number=10**6, seconds=1, **options):
    return Rate(number, seconds, name=f"rows-{uuid4().hex[:8]}", **options)


def books(count=5):
    return [book.pk for book in Book.objects.bulk_create(Book() for _ in range(count))]


def read(book):
    Book.objects.filter(pk=book.pk).update(reads=F("reads") + 1)


def reads():
    return list(Book.objects.order_by("pk").values_list("reads", flat=True))


def two_steps(action):
    def body(context):
        try:
            context.step("first", lambda: bool(action()))
            context.step("second", note("second"))
        finally:
            with context.cleanup():
                context.step("cleanup", note("cleanup"))

    return body


def pause_old_name(key):
    Override.objects.create(
        backend="default", is_function=True, name="tests.steps.name_before_pause", paused_at="2020-01-01T00:00Z"
    )


PAUSES = {
    "queue": (limited, lambda key: pause("default"), lambda key: resume("default")),
    "function": (limited, lambda key: limits.pause(limited), lambda key: limits.resume(limited)),
    "old name": (renamed, pause_old_name, lambda key: limits.resume(renamed)),
    "limit": (limited, lambda key: limits.pause(KEYED), lambda key: limits.resume(KEYED)),
    "key": (limited, lambda key: limits.pause(KEYED, key=key), lambda key: limits.resume(KEYED, key=key)),
}


@pytest.mark.quick
@pytest.mark.parametrize("kind", PAUSES)
def test_a_pause_ends_the_run_after_its_step_without_a_cleanup_or_an_attempt(kind):
    function, begin, end = PAUSES[kind]
    result = enqueue(two_steps(lambda: begin(result.args[0])), function)
    run_all(replay=False)
    assert (notes(), row(result).state in ("PENDING", "HELD"), row(result).failures) == ([], True, 0)
    end(result.args[0]), run_all(replay=False)
    assert (outcome(result), notes()) == (None, ["second", "cleanup"])


OTHER_PAUSES = {
    "queue": lambda: pause("other"),
    "function": lambda: limits.pause(scripted),
    "limit": lambda: limits.pause(Limit(1, name="other")),
    "key": lambda: limits.pause(KEYED, key="other"),
    "number": lambda: limits.set(KEYED, 1),
    "ended": lambda: (limits.pause(KEYED), Override.objects.update(paused_until="2020-01-01T00:00Z")),
    "backend": lambda: (limits.pause(KEYED), limits.pause(limited), Override.objects.update(backend="other")),
}


@pytest.mark.parametrize("kind", OTHER_PAUSES)
def test_a_pause_of_something_else_ends_no_run(kind):
    result = enqueue(two_steps(OTHER_PAUSES[kind]), limited)
    run_all(replay=False)
    assert (row(result).state, row(result).lease) == ("COMPLETED", 1)


@pytest.mark.parametrize("options", [{"max_attempts": 1}, {"max_lost": 1}])
def test_a_pause_does_not_end_a_run_that_cannot_restart(options):
    assert finish(two_steps(lambda: pause("default")), **options) is None


@pytest.mark.parametrize("is_in_step", [False, True])
def test_a_pause_does_not_end_a_run_that_was_told_that_it_is_the_last(is_in_step):
    def body(context):
        assert context.step("ask", lambda: context.is_last_attempt) if is_in_step else context.is_last_attempt
        two_steps(lambda: pause("default"))(context)

    result = enqueue(body, max_attempts=2)
    type(row(result)).objects.update(failures=1)
    work()
    assert outcome(result) is None


# ------------------------------------------------------------------------------------------------------ each(rate=...)


def paced(rate, sizes, **options):
    def visit(batch):
        sizes.append(len(batch))

    return lambda context: context.each("all", Book.objects, visit, batches=True, rate=rate, **options)


@pytest.mark.parametrize(("burst", "batch_size", "expected"), [(None, 9, [1]), (4, 9, [4]), (5, 2, [2, 2, 1])])
def test_each_row_takes_a_token_and_a_long_wait_holds_the_task(burst, batch_size, expected):
    books(9)
    rate, sizes = a_rate(1, DAY, burst=burst), []
    result = enqueue(paced(rate, sizes, batch_size=batch_size))
    work()
    assert (sizes, row(result).state, row(result).line) == (expected, "HELD", f"{rate.name}\n")
    assert "allows the next start in" in result.waits_for()


def test_a_batch_has_the_rows_of_one_second_and_a_short_wait_stays_in_the_run(monkeypatch):
    def sleep(seconds):
        LimitKey.objects.update(tokens=None)

    monkeypatch.setattr(pacing, "sleep", sleep)
    books(7)
    sizes = []
    result = enqueue(paced(a_rate(3), sizes))
    work()
    assert (sizes, outcome(result), row(result).lease) == ([3, 3, 1], 7, 1)


def test_a_pause_is_seen_during_a_wait(monkeypatch):
    monkeypatch.setattr(pacing, "MAX_WAIT_SECONDS", 2 * DAY)
    monkeypatch.setattr(pacing, "sleep", lambda seconds: note("slept")() and pause("default"))
    books()
    result = enqueue(paced(a_rate(1, DAY), []), timeout=100 * DAY)
    work()
    assert (row(result).state, notes()) == ("PENDING", ["slept"])


def test_the_token_of_the_claim_pays_for_a_row():
    books(3)
    rate, sizes = a_rate(1, DAY), []
    result = enqueue(paced(rate, sizes))
    work()
    type(row(result)).objects.update(state="PENDING")
    run = claim()
    run.claim.line = row(result).line
    settle(call(run))
    assert (sizes, round(LimitKey.objects.get().tokens), row(result).state) == ([1, 1], 0, "HELD")


@pytest.mark.parametrize("function", [scripted, limited])
def test_a_task_needs_no_token_once_its_paced_step_is_done(function):
    def body(context):
        paced(rate, [])(context)
        context.sleep("nap", DAY)

    books()
    limits.pause(rate := a_rate())
    result = enqueue(body, function)
    before = row(result).state, row(result).line
    run_all(replay=False), limits.resume(rate), run_all(replay=False)
    assert (row(result).state, row(result).line, row(result).lease) == (*before, 2)


def test_the_key_of_a_rate_is_hidden_if_it_is_a_secret(admin_client):
    books()
    limits.pause(rate := a_rate(per="api_key"))
    result = enqueue(paced(rate, [], rate_key="sk-0123456789"))
    run_all()
    page = shown(admin_client.get(reverse("admin:dhara_task_change", args=[result.id])))
    assert ("is paused" in page, "sk-0123456789" in page) == (True, False)


def test_unused_tokens_are_returned_and_the_end_needs_none():
    rate = a_rate(1, DAY, burst=10)
    books(5)
    assert finish(paced(rate, [])) == 5
    assert finish(paced(rate, [])) == 5
    Book.objects.all().delete()
    assert finish(paced(rate, [])) == 0
    assert round(LimitKey.objects.get().tokens) == 0


def test_a_run_that_cannot_restart_waits_in_place(monkeypatch):
    monkeypatch.setattr(pacing, "sleep", lambda seconds: note("slept")() and limits.resume(rate))
    books(1)
    limits.pause(rate := a_rate())
    assert (finish(paced(rate, []), max_attempts=1), notes()) == (1, ["slept"])


@pytest.mark.parametrize("function", [scripted, limited])
def test_run_all_obeys_the_pause_of_a_key_but_not_the_pace(function, admin_client):
    books()
    rate, sizes = a_rate(1, DAY, per="shelf"), []
    limits.pause(rate, key="a", reason="Busy")
    result = enqueue(paced(rate, sizes, rate_key="a"), function)
    line = row(result).line or ""
    run_all()
    assert (sizes, row(result).state, row(result).line) == ([], "HELD", f"{line}{rate.name}\ta\n")
    page = shown(admin_client.get(reverse("admin:dhara_task_change", args=[result.id])))
    assert f"Held by a limit or pause: {rate.name} for a is paused (Busy)." in page
    assert rate.name in shown(admin_client.get(reverse("admin:dhara_limit_changelist")))
    limits.resume(rate.name, key="a"), run_all()
    assert (sizes, outcome(result)) == ([5], 5)


def test_a_rate_holds_a_task_although_its_row_was_pruned_or_belonged_to_a_dead_worker():
    books()
    limits.pause(rate := a_rate())
    for spoil in (lambda: None, LimitRow.objects.all().delete, lambda: LimitRow.objects.update(workers=[str(uuid4())])):
        spoil()
        result = enqueue(paced(rate, []))
        run_next()
        assert "is paused" in result.waits_for()


def test_a_direct_call_is_not_paced():
    books()
    sizes = []
    assert (paced(a_rate(1, DAY), sizes, batch_size=3)(make_context()), sizes) == (5, [3, 2])


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"rate": 100}, "must be a Rate"),
        ({"rate": Limit(1, name="other")}, "must be a Rate"),
        ({"rate_key": 1}, "must be a Rate"),
        ({"rate": Rate(1)}, "Pass name="),
        ({"rate": Rate(1, name="other", per="shelf")}, "a key is required"),
    ],
)
def test_an_invalid_rate_is_refused(options, text):
    assert text in finish(lambda context: context.each("all", Book.objects, read, **options))


# ---------------------------------------------------------------------------------------------- take() in a transaction


def takes_in_transaction(rate, block=transaction.atomic, **options):
    def body(context):
        with block():
            note("written")()
            rate.take(**options)

    return body


@pytest.mark.quick
def test_an_atomic_task_rolls_back_and_is_held_for_a_paused_rate():
    limits.pause(rate := a_rate())
    result = enqueue(takes_in_transaction(rate, nullcontext), atomic_task)
    work()
    assert (row(result).state, row(result).failures, notes()) == ("HELD", 0, [])
    limits.resume(rate), run_all()
    assert (outcome(result), notes()) == (None, ["written"])


def test_a_task_without_steps_fails_instead_of_repeating_its_work_in_silence():
    def body(context):
        note("written")()
        takes_in_transaction(rate)(context)

    limits.pause(rate := a_rate())
    result = enqueue(body)
    assert isinstance(run_next().exception, TimeoutError)
    assert (row(result).failures, notes()) == (1, ["written"])


def test_a_task_without_steps_that_cannot_restart_does_not_ignore_the_pause():
    limits.pause(rate := a_rate())
    assert ("is paused" in finish(takes_in_transaction(rate), max_attempts=1), notes()) == (True, [])


def test_take_uses_the_token_of_the_claim_once_if_its_task_was_held():
    def body(context):
        rate.take(timeout=0)
        note("taken")()
        rate.take(timeout=0)

    (rate := a_rate(1, DAY)).take()
    enqueue(body)
    run = claim()
    run.claim.line = f"{rate.name}\n"
    assert (isinstance(call(run).exception, TimeoutError), notes()) == (True, ["taken"])


def test_take_does_not_use_the_token_of_the_tasks_own_rate():
    enqueue(lambda context: OWN_RATE.take(timeout=0), rated)
    OWN_RATE.take()
    Row.objects.update(state="PENDING")
    run = claim()
    run.claim.line = f"{OWN_RATE.name}\n"
    assert isinstance(call(run).exception, TimeoutError)


def test_a_task_that_is_held_for_a_rate_does_not_hold_the_others_of_its_function():
    limits.pause(rate := a_rate())
    held = enqueue(lambda context: None, limited)
    rate_tokens.declare("default", rate)
    Row.objects.update(
        state="HELD", line=f"{KEYED.name}\ta\n{rate.name}\n", finished_at=None, run_at=row(held).enqueued_at
    )
    for _ in range(30):
        enqueue(lambda context: None, limited)
    assert (len(run_all()), row(held).state) == (30, "HELD")


def test_the_latest_declaration_of_a_rate_applies_to_held_tasks():
    for number in 1, 1000, 1:
        rate_tokens.declare("default", Rate(number, name="changed"))
    assert rules.current_rules(sql.on("default"), "default")["changed"].number == 1


def test_a_function_cannot_swallow_the_end_of_its_run():
    def swallow():
        note("written")()
        with pytest.raises(BaseException, match="later run"):
            rate.take()

    limits.pause(rate := a_rate())
    assert (finish(lambda context: context.step("take", swallow, atomic=True)), notes()) == ("HELD", [])


def test_a_pause_ends_a_wait_that_has_begun_in_a_transaction(monkeypatch):
    def sleep(seconds):
        sleeps.append(seconds)
        if len(sleeps) == 3:
            limits.pause(rate)

    (rate := a_rate(1, DAY)).take()
    sleeps = []
    monkeypatch.setattr(limit_options, "time", SimpleNamespace(sleep=sleep))
    with pytest.raises(TimeoutError, match="is paused, and waiting for it would keep a transaction open"):
        takes_in_transaction(rate)(None)
    assert sleeps == [rate_tokens.POLL_SECONDS] * 3


@pytest.mark.parametrize("options", [{"timeout": DAY}, {"timeout": 2 * DAY, "soft_timeout": DAY}])
def test_outside_a_transaction_take_waits_until_just_before_the_timeout(monkeypatch, options):
    def sleep(seconds):
        note("slept")()
        assert len(notes()) == 1
        monkeypatch.setattr(Run, "seconds", DAY - 1)

    monkeypatch.setattr(limit_options, "time", SimpleNamespace(sleep=sleep))
    limits.pause(rate := a_rate())
    result = enqueue(lambda context: context.step("take", rate.take), **options)
    work()
    assert (row(result).state, row(result).failures, notes()) == ("HELD", 0, ["slept"])


def test_a_timeout_is_raised_at_once_in_a_transaction():
    limits.pause(rate := a_rate())
    assert "TimeoutError" in finish(takes_in_transaction(rate, timeout=DAY), max_attempts=2)


def test_a_run_that_cannot_restart_commits_its_row_and_then_waits(monkeypatch):
    def sleep(seconds):
        seen.append(reads())
        limits.resume(rate)

    def body(context):
        return context.each("all", Book.objects, lambda book: (rate.take(), read(book)), atomic=True)

    monkeypatch.setattr(pacing, "sleep", sleep)
    books(3)
    limits.pause(rate := a_rate())
    seen = []
    assert (finish(body, max_attempts=1), seen, reads()) == (3, [[1, 0, 0]], [1, 1, 1])


def test_a_paused_rate_of_another_backend_is_checked_again_later(settings):
    settings.TASKS = {**settings.TASKS, "other": settings.TASKS["default"]}
    limits.pause(rate := a_rate(), backend="other")
    result = enqueue(lambda context: context.step("take", lambda: rate.take(backend="other"), atomic=True))
    assert (run_next().outcome.delay, row(result).state, row(result).failures) == (pacing.RECHECK_SECONDS, "PENDING", 0)
    result = enqueue(takes_in_transaction(rate, backend="other"))
    assert isinstance(run_next().exception, TimeoutError)


def test_a_task_of_another_backend_is_paced_by_the_rate_of_that_backend(settings):
    settings.TASKS = {**settings.TASKS, "other": settings.TASKS["default"]}
    books()
    limits.pause(rate := a_rate(), backend="other")
    assert finish(paced(rate, [])) == 5
    result = enqueue(paced(rate, []), backend="other")
    run_all(backend="other")
    assert "is paused" in result.waits_for()


@pytest.mark.thorough
@pytest.mark.usefixtures("shards")
def test_a_task_of_a_shard_is_held_by_the_rate_of_its_shard():
    def body(context):
        return context.each("all", Book.objects.using("db_eu"), seen.append, atomic=True, rate=rate)

    Book.objects.using("db_eu").create()
    limits.pause(rate := a_rate())
    result, seen = enqueue(body, backend="eu"), []
    run_all()
    assert (seen, "is paused" in result.waits_for()) == ([], True)
    limits.resume(rate, backend="eu"), run_all()
    assert outcome(result) == 1
