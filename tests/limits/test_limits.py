"""Limits, rates and pauses, one SQL statement at a time. `tests/processes/test_limits.py` uses real workers."""

import pickle
from dataclasses import dataclass
from datetime import timedelta
from math import inf
from uuid import uuid4

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction
from django.db.models import F
from django.db.models.functions import Now

from django_dhara import Limit, Rate, cancel, enqueue_many, lifecycle, limits, on, pause, resume, revive, task
from django_dhara.compat import InvalidTask
from django_dhara.lifecycle import QueueSelection
from django_dhara.limits import fairness, keys, rate_tokens, rules
from django_dhara.limits.capacity import Capacities
from django_dhara.limits.claim import claim_limited, hold_again
from django_dhara.limits.claim_planner import LimitClaimer
from django_dhara.maintenance.pruner import prune_limits
from django_dhara.models import LimitKey, Override, Task, Worker
from django_dhara.operate.tasks import change
from django_dhara.tasks import registry
from django_dhara.tasks.limits import of_task
from django_dhara.testing import run_all, run_one
from tests.app.limited import API, PDF, be_refused, book, call, mail, preview, refund, reindex, render, sync
from tests.app.tasks import add
from tests.support.limits import TERMS, arguments, end, here, taken
from tests.support.rows import a_task, ago, ahead
from tests.support.sessions import at_once

pytestmark = [pytest.mark.postgresql, pytest.mark.oldest, pytest.mark.django_db]

RENDER = keys.Lane("default", render.module_path, 0)


def pass_seconds(seconds):
    LimitKey.objects.update(counted_at=F("counted_at") - timedelta(seconds=seconds))


def rooms_of(key, execute=here):
    return Capacities(execute, "default", rules.current_rules(execute, "default"), [key], render.module_path)


def test_functions_with_the_same_limit_name_share_its_slots():
    *_, last = enqueue_many([preview.bind(), render.bind(), render.bind()])
    assert (last.state, last.status) == ("HELD", "READY")
    first = taken()
    assert (len(first), taken()) == (2, [])
    assert last.waits_for() == "pdf has 2 of 2 permits in use"
    end(first[:1])
    assert [str(claim.id) for claim in taken()] == [last.id]
    assert last.waits_for() is None


def test_a_task_needs_capacity_under_all_its_limits(frozen_clock):
    enqueue_many([sync.bind(7), sync.bind(customer="7"), *map(sync.bind, "abcd")])
    assert arguments(taken()) == [[7], ["a"], ["b"]]


@pytest.mark.quick
@pytest.mark.parametrize("has_row", [False, True])
def test_only_one_of_two_workers_gets_a_free_slot(has_row):
    enqueue_many([render.bind()] * 6)
    if has_row:
        end(taken())
    seen = [rooms_of("pdf"), rooms_of("pdf")]
    answers = [claim_limited(here, RENDER, rooms.allocate(["pdf\n"], 9), rooms, TERMS) for rooms in seen]
    assert [(len(claims), missed) for claims, missed in answers] == [(2, set()), (0, {"pdf\n"})]


def test_a_claim_is_not_blocked_by_another_claim_or_an_open_transaction(sessions):
    one, other, watcher = sessions(3)
    enqueue_many([render.bind()] * 6)
    end(taken())
    rooms = rooms_of("pdf")
    with transaction.atomic():
        limits.set(PDF, 9)
        one.begin()
        assert len(at_once(one, watcher, claim_limited, RENDER, {"pdf\n": 2}, rooms, TERMS).claims) == 2
        assert at_once(other, watcher, claim_limited, RENDER, {"pdf\n": 2}, rooms, TERMS).claims == []


@pytest.mark.parametrize(
    "meanwhile",
    [
        lambda rooms: limits.set("pdf", 1),
        lambda rooms: limits.pause(PDF),
        lambda rooms: limits.pause(render),
        lambda rooms: pause("default"),
        lambda rooms: PDF.throttle(60),
        lambda rooms: setattr(rooms, "_now", rooms._now - 3600),
    ],
)
def test_a_claim_based_on_an_outdated_read_gets_no_tasks(meanwhile):
    enqueue_many([render.bind()] * 2)
    rooms = rooms_of("pdf")
    meanwhile(rooms)
    assert claim_limited(here, RENDER, {"pdf\n": 2}, rooms, TERMS).claims == []


@pytest.mark.quick
@pytest.mark.parametrize("verb", ["fail", "time out", "snooze", "interrupt", "hand back", "rescue", "revive", "copy"])
def test_a_requeued_task_is_held_and_frees_its_slot(verb):
    first = sync.enqueue(1)
    claims = taken()
    if verb == "rescue":
        Task.objects.update(lease_until=ago(1))
        lifecycle.rescue(here, "default", "default", max_lost=9, grace_seconds=0)
    elif verb in ("revive", "copy"):
        end(claims, "discard")
        change(verb, [claims[0].id], database="default")
    else:
        end(claims, verb)
    assert Task.objects.exclude(state="DEAD").get().state == "HELD"
    second = sync.using(priority=1).enqueue(1)
    assert [str(claim.id) for claim in taken()] == [second.id] != [first.id]


def test_tasks_that_cannot_start_do_not_occupy_slots(frozen_clock):
    pause("shut")
    waiting = [render.using(queue_name="shut"), preview, render.using(run_after=timedelta(seconds=3650))]
    results = enqueue_many(each.bind() for each in waiting * 2)
    enqueue_many([render.bind("free")] * 2)
    assert [each.waits_for() for each in results[:3]] == [
        "the queue shut is paused",
        "waiting for its turn or a free worker",
        "due in 1 h",
    ]
    assert arguments(taken(left_out=[preview.module_path])) == [["free"]] * 2


def test_a_task_that_was_left_pending_has_a_slot_until_it_is_held_again():
    stray, _ = enqueue_many([sync.bind(1)] * 2)
    Task.objects.filter(id=stray.id).update(state="PENDING")
    assert taken() == []
    assert hold_again(here, "default", limit=9) == 1
    assert len(taken()) == 1


@pytest.mark.parametrize("line", [None, "tests.app.limited.sync\n", "removed\n"])
def test_a_new_limit_applies_to_tasks_that_are_already_waiting(line):
    sync.enqueue(1)
    running = taken()
    a_task("HELD" if line else "PENDING", function=sync.module_path, line=line)
    assert run_all() == []
    end(running)
    assert [(each.return_value, each.attempts) for each in run_all()] == [(1, 1)]


def test_cleared_tasks_do_not_count_as_suspects():
    enqueue_many([render.bind()] * 2)
    Task.objects.update(lost=1, metadata={"dhara.options": {"cleared_losses": 1}})
    assert len(taken()) == 2


def test_a_worker_takes_one_suspect_at_most():
    enqueue_many(map(sync.bind, "abc"))
    Task.objects.update(lost=1)
    assert taken(terms=TERMS._replace(suspects=0)) == []
    assert len(taken()) == 1


@pytest.mark.quick
def test_keys_are_served_round_robin():
    enqueue_many([mail.bind("a@large")] * 50 + [mail.bind("a@small"), mail.bind("b@small")])
    taker = LimitClaimer(QueueSelection("default"), 1)
    order = [arguments(taken(1, taker=taker))[0][0] for _ in range(5)]
    assert order == ["a@large", "a@small", "a@large", "b@small", "a@large"]


def test_keys_share_the_slots_of_a_common_limit_round_robin():
    limits.set(sync.module_path, 1)
    enqueue_many(map(sync.bind, "aaabbbccc"))
    taker, order = LimitClaimer(QueueSelection("default"), 1), ""
    while claims := taken(taker=taker):
        order += arguments(claims)[0][0]
        end(claims)
    assert order == "abcabcabc"


def test_a_freed_key_does_not_overtake_other_keys():
    enqueue_many(map(sync.bind, "aaabbbccc"))
    assert "".join(each.return_value for each in run_all()) == "abcabcabc"


def test_a_freed_slot_goes_to_the_higher_priority():
    enqueue_many([render.using(priority=9).bind()] * 3 + [preview.bind()])
    taker = LimitClaimer(QueueSelection("default"), 1)
    end(taken(2, taker=taker)[:1])  # frees a slot without telling the claimer, as when a rate earns a token
    claims = taker.claim(here, TERMS, 1) or taker.claim(here, TERMS, 1) or taker.claim(here, TERMS, 1)
    assert [claim.priority for claim in claims] == [9]


def test_old_keys_count_together_after_per_is_removed_from_a_limit():
    enqueue_many([render.bind()] * 2)
    taken()
    a_task("HELD", function=render.module_path, line="pdf\tcustomer\n")
    assert run_all() == []


def test_all_lines_are_served_if_there_are_more_than_a_worker_remembers(monkeypatch):
    monkeypatch.setattr(fairness, "SLICE", 3)
    monkeypatch.setattr(fairness, "MAX_LINES", 4)
    enqueue_many(mail.bind(f"a@{number}") for number in range(12) for _ in range(20))
    taker = LimitClaimer(QueueSelection("default"), 1)
    assert len({taken(1, taker=taker)[0].line for _ in range(30)}) == 12


def test_a_worker_frozen_during_a_scan_scans_again_immediately(monkeypatch):
    monkeypatch.setattr("django_dhara.limits.claim_planner.monotonic", iter([100.0, 160.0]).__next__)
    taker = LimitClaimer(QueueSelection("default"), 1)
    taker.scan(here)
    assert taker.scan_at < 160


def test_a_new_key_is_found_without_waiting_for_a_slow_scan(monkeypatch):
    monkeypatch.setattr("django_dhara.limits.claim_planner.WAKE_UP_RATIO", 1000)
    enqueue_many([sync.bind("full")] * 2)
    taker = LimitClaimer(QueueSelection("default"), 1000)
    taken(taker=taker)
    taker._scan_seconds = 1.0
    sync.enqueue("new"), taker.wake()
    assert (arguments(taken(taker=taker)), taker._scan_seconds >= 1) == ([["new"]], True)


def test_with_fifo_no_task_overtakes_an_older_one_with_its_key():
    book.enqueue("a", 0)
    first = book.enqueue("a", 1)
    end(taken(), "discard")
    end(taken(), "fail")
    enqueue_many([refund.bind("a", 2), book.bind("a", 3), refund.bind("a", 4), book.bind("b", 1)])
    assert [each.args for each in run_all()] == [["b", 1]]
    Task.objects.filter(id=first.id).update(run_at=Now())
    assert [each.args[1] for each in run_all()] == [1, 2, 3, 4]


def test_held_and_pending_tasks_run_by_priority():
    for function, priority in [(add, 1), (sync, 4), (add, 3), (sync, 2)]:
        function.using(priority=priority).enqueue(priority)
    assert [each.args[0] for each in run_all()] == [4, 3, 2, 1]


def test_a_key_override_beats_a_limit_override_and_both_beat_the_code():
    name = f"{mail.module_path}:key"
    assert [limits.set(name, 1), limits.set(name, 1), limits.set(name, 2, key="gold")] == [True, False, True]
    enqueue_many([mail.bind("a@gold"), mail.bind("a@free")] * 3)
    assert sorted(arguments(taken())) == [["a@free"], ["a@gold"], ["a@gold"]]
    assert [limits.reset(name), limits.reset(name)] == [True, False]
    assert arguments(taken()) == [["a@free"]] * 2
    prune_limits(here)
    assert Override.objects.get().value == "gold"


def test_the_newest_rule_applies_while_one_of_its_workers_is_alive():
    def start(number):
        worker = Worker.objects.create(id=uuid4(), pid=1, concurrency=1, lease_seconds=30)
        rules.declare(here, "default", {"x": rules.DeclaredLimit(rules.Rule(number), ["f"])}, [worker.id])
        return Worker.objects.filter(id=worker.id)

    def number():
        return rules.current_rules(here, "default")["x"].number

    _, new, _ = start(9), start(2), start(9)
    assert number() == 2
    new.update(heartbeat_at=ago(60))
    assert number() == 2
    new.update(stopped_at=Now())
    assert number() == 9
    start(5), start(2)
    assert number() == 2


def test_an_outage_does_not_bring_an_older_rule_back():
    newer = Worker.objects.create(id=uuid4(), pid=1, concurrency=1, lease_seconds=30)
    rules.declare(here, "default", {"pdf": rules.DeclaredLimit(rules.Rule(1), [])}, [newer.id])
    enqueue_many([render.bind()] * 2)
    taker = LimitClaimer(QueueSelection("default"), 1)
    assert len(taken(taker=taker)) == 1
    Worker.objects.update(heartbeat_at=ago(600))
    taker.keep_rules(30)
    assert taken(taker=taker) == []


# ---------------------------------------------------------------------------------------------------------------- rates


@task(limits=Rate(60, timedelta(hours=1), burst=3, name="slow"))
def each_minute(): ...


@pytest.mark.quick
def test_a_rate_never_exceeds_its_burst_after_an_idle_period():
    *_, last = enqueue_many([each_minute.bind()] * 20)
    assert (len(taken()), len(taken())) == (3, 0)  # each call acts as a newly started worker
    assert last.waits_for().startswith("slow allows the next start in ")
    pass_seconds(125)
    assert len(taken()) == 2
    pause("default")
    pass_seconds(3600)
    assert taken() == []
    resume("default")
    assert len(taken()) == 3


def test_setting_the_clock_back_neither_adds_nor_costs_tokens():
    enqueue_many([each_minute.bind()] * 9)
    taken()
    pass_seconds(-86_400)
    assert taken() == []
    pass_seconds(61)
    assert len(taken()) == 1


def test_a_key_is_not_pruned_before_its_bucket_is_full():
    each_minute.enqueue()
    taken()
    assert LimitKey.objects.filter(kept_until__gt=ahead(3600 + 170)).count() == 1
    LimitKey.objects.update(kept_until=ago(1))
    assert prune_limits(here) == 1


def test_a_throttle_blocks_one_key_even_if_the_run_is_rolled_back(commits):
    result = be_refused.enqueue("a")
    run_one()
    enqueue_many([call.bind("a"), be_refused.bind("b")])
    assert arguments(taken()) == [["b"]]
    assert result.waits_for().startswith("api for a is throttled for ")


def test_take_shares_a_rates_tokens_with_tasks_and_serves_waiters_in_order(frozen_clock):
    [rate] = each_minute.limits
    each_minute.enqueue()
    rate.take()
    async_to_sync(rate.atake)()
    rate.take(timeout=0)
    with pytest.raises(TimeoutError, match="'slow' will not have a token available within 9 s"):
        rate.take(timeout=9)
    first, second = (rate_tokens.waits("default", rate, "slow", None) for _ in range(2))
    assert [next(first), next(second)] == pytest.approx([60, 120], abs=10)
    assert (taken(), list(first)) == ([], [])
    rate.throttle(600)
    assert next(second) == rate_tokens.POLL_SECONDS


def test_run_all_does_not_wait_for_tokens():
    enqueue_many([each_minute.bind()] * 5)
    assert len(run_all()) == 5


# --------------------------------------------------------------------------------------------------------------- pauses


@pytest.mark.parametrize(("function", "what", "key"), [(add, add, None), (call, "api", None), (call, API, 1)])
@pytest.mark.parametrize("ends_by_itself", [False, True])
def test_a_pause_holds_tasks_and_says_why(function, what, key, ends_by_itself):
    result, other = function.enqueue(1), (call if key else sync).enqueue(2)
    assert limits.pause(what, key=key)
    assert not limits.pause(what, key=key, reason="their outage", until=timedelta(hours=2, seconds=50))
    assert [each.id for each in run_all()] == [other.id]
    assert result.waits_for().endswith("is paused for 2 h (their outage)")
    if ends_by_itself:
        Override.objects.update(paused_until=ago(1))
    assert limits.resume(what, key=key) is not ends_by_itself
    assert [(each.id, each.attempts) for each in run_all()] == [(result.id, 1)]


def test_a_unique_task_is_still_deduplicated_while_it_waits_behind_a_long_run():
    reindex.enqueue(1)
    taken()
    waiting = reindex.enqueue(1)
    Task.objects.update(run_at=ago(3600))
    assert (reindex.enqueue(1).id, waiting.duplicate) == (waiting.id, False)


def test_operators_change_held_tasks_like_pending_ones():
    result = sync.enqueue(1)
    verbs = {
        "change_queue": {"queue": "q"},
        "change_priority": {"priority": 3},
        "snooze": {"seconds": 9},
        "run_now": {},
    }
    for verb, given in verbs.items():
        assert change(verb, [Task.objects.get().id], database="default", **given).changed
    assert (cancel(result), revive(result)) == ("canceled", True)
    assert [(claim.queue, claim.priority) for claim in taken()] == [("q", 3)]


def test_any_argument_value_can_be_a_key():
    values = ["", " ", "a\nb", "a\tb", "a", "%s'\\\"{,}", "é" * 5000, "é" * 5001, None, "NULL", [1], {"a": 1}, 1.5]
    limits.set(sync.module_path, 99)
    enqueue_many(map(sync.bind, values * 2))
    assert arguments(taken()) == [[value] for value in values]
    assert all(keys.format_key_value(keys.format_key_value(value)) == keys.format_key_value(value) for value in values)
    assert pickle.loads(pickle.dumps(mail)).limits == mail.limits


def plain(a): ...


@pytest.mark.parametrize(
    ("mistake", "words"),
    [
        (lambda: Limit(0), "use limits.pause()"),
        (lambda: Limit(), "not None"),
        (lambda: Limit(1, per=["a"]), "per must be"),
        (lambda: Limit(1, name="a\tb"), "control character"),
        (lambda: Rate("10/m"), "not '10/m'"),
        (lambda: Rate(1, 0), "seconds must be"),
        (lambda: Rate(1, burst=0.5), "burst must be"),
        (lambda: Rate(1).take(), "Pass name="),
        (lambda: Rate(1, name="pdf").take(), "is already used by a Limit"),
        (lambda: API.take(), "a key is required"),
        (lambda: PDF.throttle("soon"), "not 'soon'"),
        (lambda: task(limits=5)(plain), "plain: limits must be created with"),
        (lambda: task(limits=Limit(1, per="b"))(plain), "per='b' is not one of the task's arguments (a)"),
        (lambda: task(limits=[Limit(1), Limit(2)])(plain), "a different name"),
        (lambda: task(limits=[Limit(1, fifo=True, name=name) for name in "ab"])(plain), "only one"),
        (lambda: task(limits=[Limit(1, name=name * 255) for name in "abcde"])(plain), "limits are too long"),
        (lambda: limits.set("pfd", 1), "'pfd' is not the name of a limit. Known limits: api,"),
        (lambda: limits.set("pdf", 1, key=7), "Cannot use key=7"),
        (lambda: limits.pause(sync, key=7), "Pass a limit"),
        (lambda: limits.pause(sync, until="5"), "until must be"),
        (lambda: on(add, "dead")(sync), "cannot use the `per` option"),
        (lambda: sync.enqueue(add.enqueue(1)), "cannot use another task's result"),
    ],
)
def test_invalid_limit_arguments_raise_helpful_errors(mistake, words, monkeypatch):
    of_the_app = {path: each for path, each in registry.limited.items() if path.startswith("tests.app.limited.")}
    monkeypatch.setattr(registry, "limited", of_the_app)  # other test modules declare limits too
    with pytest.raises((ValueError, InvalidTask)) as raised:
        mistake()
    assert words in str(raised.value)


def test_a_large_bulk_with_idempotency_keys_keeps_the_order_of_its_calls(db):
    """Idempotency keys are inserted in sorted order, which here is the reverse of the order of the calls."""
    calls = [book.using(idempotency_key=f"{9999 - number}").bind(number % 100, number) for number in range(1200)]
    enqueue_many(calls)
    rows = Task.objects.order_by("enqueued_at", "id").values_list("payload__args__1", flat=True)
    assert list(rows) == list(range(1200))
    assert {number for _, number in arguments(taken(10))} <= set(range(100))


def test_the_default_name_of_a_limit_has_its_function_period_and_argument():
    given = [Limit(1), Limit(1, per="a"), Rate(1, 60), Rate(1, 60, per="a")]
    names = [limit.name.removeprefix(add.module_path) for limit in of_task(add, given)]
    assert names == ["", ":a", "@60s", "@60s:a"]


def test_a_new_worker_scans_for_limited_tasks_only_if_its_code_has_limits(monkeypatch):
    claimer = LimitClaimer(QueueSelection("default"), 1)
    assert claimer.is_needed
    monkeypatch.setattr(registry, "limited", {})
    assert not claimer.is_needed
    assert not claimer.has_work_within((), 1)


def test_a_line_that_shares_a_full_key_is_not_tried_until_the_key_is_freed():
    rotation = fairness.RoundRobin("default", RENDER)
    rotation.block_line("full\na\n", "full", inf)
    rotation.add("b\nfull\n")
    rotation.add("c\n")
    assert rotation.pop(9) == ["c\n"]
    rotation.free("full")
    assert rotation.pop(9) == ["full\na\n", "b\nfull\n"]


@dataclass(frozen=True)
class FrozenError(Exception):
    text: str


def freeze():
    raise FrozenError("cold")


def test_a_frozen_exception_of_per_passes_with_a_note(monkeypatch):
    for name in "_tasks", "limited":
        monkeypatch.setattr(registry, name, getattr(registry, name).copy())
    with pytest.raises(FrozenError) as caught:
        task(limits=[Limit(1, per=freeze)])(freeze).enqueue()
    assert "Raised while evaluating per=" in caught.value.__notes__[0]
