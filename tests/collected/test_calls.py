"""Calls of `collect()` are joined into ordinary tasks, in the database and in the test backends alike."""

import json
import pickle
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from random import Random
from uuid import UUID

import pytest
from asgiref.sync import async_to_sync
from django.core.exceptions import SynchronousOnlyOperation
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext
from django.utils import timezone, translation

from django_dhara import Collect, Limit, Unique, cancel, revive, task
from django_dhara.compat import InvalidTask, task_backends, task_enqueued
from django_dhara.errors import ArgumentsError, PayloadError, PayloadTooLarge, PayloadTypeError, ShardError
from django_dhara.hooks import Hook
from django_dhara.models import CollectedCall, Task
from django_dhara.testing import assert_enqueued, assert_not_enqueued, run_all, run_one
from tests.app import collecting
from tests.app.collecting import Change, Kind, Mention, describe, refresh, reindex, typed
from tests.app.models import Note, Parcel
from tests.app.tasks import add
from tests.support.shards import shard_schemas, shards  # noqa: F401

pytestmark = pytest.mark.thorough

REAL, MANUAL = "django_dhara.backend.DharaBackend", "django_dhara.testing.ManualBackend"
CALLER = {}


class Tenant(Hook):
    key_scope = "tenant"

    def metadata(self, task):
        return dict(CALLER)


@pytest.fixture(params=[REAL, MANUAL])
def configure(request, db, settings):
    def configure(**options):
        settings.TASKS = {"default": {"BACKEND": request.param, "QUEUES": [], "OPTIONS": options}}

    configure()
    return configure


def returned(**options):
    return [result.return_value for result in run_all(**options)]


@pytest.mark.quick
def test_the_lists_of_a_group_are_joined_in_order(configure):
    for tenant, ids in (1, [1]), (2, [2, 3]), (1, []), (1, (4, 1)), (2, [5]):
        reindex.collect(tenant, ids)
    assert returned() == [(1, [1, 4, 1]), (2, [2, 3, 5])]
    assert returned() == []


def test_a_task_gets_exactly_size_values_while_there_are_more(configure):
    for ids in [0, 1, 2], [3, 4, 5], list(range(6, 18)):
        reindex.collect(1, ids)
    assert returned(leave_waiting=True) == [(1, list(range(start, start + 5))) for start in (0, 5, 10)]
    assert returned(leave_waiting=True) == returned(at=1800) == []
    reindex.collect(1, [18])
    assert returned(at=3600) == [(1, [15, 16, 17, 18])]


def test_the_spelling_of_a_call_does_not_change_its_group(configure):
    reindex.collect({"a": 1, "b": 2}, [1])
    reindex.collect(ids=[2], tenant={"b": 2, "a": 1})
    reindex.collect({"a": 1, "b": 2}, [3], index="main")
    assert returned() == [({"a": 1, "b": 2}, [1, 2, 3])]


@pytest.mark.parametrize(
    ("first", "second"), [(1, "1"), (1, True), (1, 1.0), ((1,), [1]), (UUID(int=1), str(UUID(int=1)))]
)
def test_arguments_of_other_types_are_other_groups(configure, first, second):
    reindex.collect(first, [1])
    reindex.collect(second, [2])
    assert [(type(tenant), ids) for tenant, ids in returned()] == [(type(first), [1]), (type(second), [2])]


@pytest.mark.parametrize(
    "option",
    [
        {"priority": 5},
        {"queue_name": "other"},
        {"timeout": 5},
        {"max_attempts": 2},
        {"metadata": {"a": 1}},
        {"keep": 9},
    ],
)
def test_calls_with_other_options_are_other_groups(configure, option):
    reindex.collect(1, [1])
    reindex.using(**option).collect(1, [2])
    assert sorted(returned()) == [(1, [1]), (1, [2])]


def test_each_tenant_has_its_own_group_and_other_entries_of_hooks_are_dropped(configure, monkeypatch):
    configure(HOOKS=[f"{__name__}.Tenant"])
    for number, tenant in enumerate(["acme", "zenith", "acme"]):
        monkeypatch.setitem(CALLER, "tenant", tenant)
        monkeypatch.setitem(CALLER, "user", number)
        describe.collect([number])
    assert [each[:2] for each in returned()] == [([0, 2], {"tenant": "acme"}), ([1], {"tenant": "zenith"})]


def test_a_task_has_the_language_and_time_zone_of_its_oldest_call(configure):
    with translation.override("de"), timezone.override("Asia/Tokyo"):
        describe.collect([1])
    describe.collect([2])
    [(ids, _, *locale)] = returned()
    assert (ids, locale) == ([1, 2], ["de", "Asia/Tokyo"])


def test_distinct_drops_equal_values_and_keeps_the_first(configure):
    for ids in [1, 1, {"a": 1, "b": 2}], [{"b": 2, "a": 1}, 1, True], [1, "1"]:
        refresh.collect(ids)
    assert json.dumps(returned()) == json.dumps([[1, {"a": 1, "b": 2}, True], ["1"]])


def test_distinct_tells_instances_with_equal_keys_from_plain_values(configure):
    refresh.collect([UUID(int=1), str(UUID(int=1))])
    refresh.collect([UUID(int=1)])
    assert returned() == [[UUID(int=1), str(UUID(int=1))]]


def test_values_keep_their_types_however_they_are_divided_among_calls(configure):
    note, parcel, random = Note.objects.create(), Parcel.objects.create(), Random(0)
    samples = [
        *(1, "é", None, 1e20, -0.0, 1e-7, float("inf"), Decimal("1.50"), b"\0", (1, 2), {3}, {"z": 1, "a": [2]}),
        *(date(2030, 1, 2), datetime(2030, 1, 2, tzinfo=UTC), {1: "x"}, note, parcel, Mention(note), *Kind),
        *(Change(Kind.ADDED), Change(Kind.REMOVED, date(2030, 1, 2))),
    ]
    for _ in range(20):
        pool = random.sample(samples, random.choice([1, 2, 10]))
        calls = [random.choices(pool, k=random.choice([1, 1, 6, 60])) for _ in range(4)]
        for items in calls:
            typed.collect(items)
        received = [item for items in returned() for item in items]
        assert repr(received) == repr([item for items in calls for item in items])


def test_a_batch_never_exceeds_the_limit_of_a_payload(configure):
    configure(MAX_PAYLOAD_BYTES=200)
    texts = ["é" * length for length in (1, 30, 40, 2, 75, 5, 5, 70, 38, 38)]
    typed.collect(texts[:5])
    for text in texts[5:]:
        typed.collect([text])
    batches = returned()
    sizes = [
        len(json.dumps({"args": [], "kwargs": {"items": each}}, separators=",:", ensure_ascii=False).encode())
        for each in batches
    ]
    assert ([text for each in batches for text in each], max(sizes) <= 200) == (texts, True)
    assert [*map(len, batches)] == [4, 2, 2, 2]


def test_a_batch_may_fill_its_payload_to_the_last_byte(configure):
    configure(MAX_PAYLOAD_BYTES=len('{"args":[],"kwargs":{"items":["",1]}}') + 100)
    for items in ["x" * 100], [1], ["x" * 101], [1]:
        typed.collect(items)
    assert [*map(len, returned())] == [2, 1, 1]


def test_a_call_with_an_invalid_value_collects_nothing_and_harms_no_transaction(configure):
    configure(MAX_PAYLOAD_BYTES=200)
    for error, value in (PayloadTooLarge, "x" * 200), (PayloadTypeError, object()), (PayloadTypeError, add.enqueue(1)):
        with pytest.raises(error) as raised:
            reindex.collect(1, [*range(12), value])
        assert "No value of this call of tests.app.collecting.reindex was collected." in raised.value.__notes__
    assert [result.task.module_path for result in run_all()] == [add.module_path]


@pytest.mark.parametrize("ids", [7, "abc", {1}, None, iter([1])], ids=type)
def test_the_argument_must_be_a_list(configure, ids):
    with pytest.raises(ArgumentsError, match=f"ids must be a list, not {type(ids).__name__}"):
        reindex.collect(1, ids)


def test_a_deleted_instance_only_takes_its_own_value_out(configure):
    notes = [Note.objects.create(text=str(number)) for number in range(6)]
    typed.collect([*notes[:4], Mention(notes[4]), Mention(notes[5]), 7])
    collecting.read_async.collect(notes)
    Note.objects.filter(text__in=["0", "3", "4"]).delete()
    first, second = run_all()
    assert (first.return_value, second.return_value) == ([*notes[1:3], Mention(notes[5]), 7], ["1", "2", "5"])
    assert [warning.message for warning in first.warnings] == ["Left out 3 of 7 values, whose rows were deleted."]


def test_a_task_whose_values_are_all_deleted_is_canceled(configure):
    typed.collect([Note.objects.create()])
    Note.objects.all().delete()
    assert [result.state for result in run_all()] == ["CANCELED"]


def test_a_deleted_instance_is_fatal_in_another_argument_or_after_enqueue(configure):
    deleted, kept = Note.objects.create(), Note.objects.create()
    typed.collect([kept], owner=deleted)
    typed.enqueue([kept, deleted])
    deleted.delete()
    assert [result.state for result in run_all(raise_errors=False)] == ["DEAD", "DEAD"]


def test_a_list_does_not_shrink_under_the_steps_that_are_numbered_by_it(configure):
    collecting.delete_in_steps.collect([Note.objects.create() for _ in range(3)])
    [result] = run_all(raise_errors=False)
    assert (result.state, Note.objects.count()) == ("DEAD", 2)
    assert "Retry it as a new task" in result.errors[-1].traceback


def test_steps_go_on_without_a_value_that_was_deleted_before_they_began(configure):
    notes = [Note.objects.create(text=text) for text in "abc"]
    collecting.read_in_steps.collect(notes)
    notes[0].delete()
    assert returned() == [["b", "c"]]


def test_a_task_is_canceled_if_its_values_were_deleted_with_their_owner(configure):
    typed.collect([Note.objects.create()], owner=Note.objects.create())
    Note.objects.all().delete()
    assert [result.state for result in run_all()] == ["CANCELED"]


def test_a_fifo_limit_keeps_the_batches_of_a_group_in_order(configure):
    collecting.in_order.collect(1, list(range(7)))
    assert returned() == [(1, [0, 1]), (1, [2, 3]), (1, [4, 5]), (1, [6])]


def test_values_that_tasks_collect_are_joined_too(configure):
    for value in range(3):
        collecting.collect_one.enqueue(value)
    assert returned() == [None, None, None, (1, [0, 1, 2])]


@pytest.mark.parametrize("is_distinct", [False, True])
def test_a_retry_that_would_repeat_values_gets_a_warning(configure, is_distinct):
    collecting.collect_and_fail.enqueue(is_distinct)
    kinds = [warning.kind for warning in run_one(raise_errors=False).warnings]
    assert kinds == ([] if is_distinct else ["enqueued_before_failure"])


def test_a_step_that_rolls_back_takes_its_values_with_it(configure):
    collecting.collect_in_a_failing_step.enqueue()
    assert returned(include_scheduled=True)[1:] == [(1, [7])]


def test_a_correction_forgets_how_many_values_were_left_out(db):
    notes = [Note.objects.create(text=text) for text in "abc"]
    collecting.read_in_steps.collect(notes)
    notes[0].delete()
    result = run_one(replay=True)
    cancel(result)
    assert "left_out" in Task.objects.get().metadata["dhara.options"]
    revive(result, arguments={"notes": notes[1:]})
    assert "left_out" not in Task.objects.get().metadata["dhara.options"]


def test_assertions_see_collected_values_without_closing_their_group(configure):
    assert_not_enqueued(reindex)
    reindex.collect(1, [1])
    reindex.collect(1, [2])
    for ids in [1], [2], [1, 2]:
        assert_enqueued(reindex, 1, ids, times=1)
        with pytest.raises(AssertionError):
            assert_not_enqueued(reindex, 1, [*ids, 9])
        with pytest.raises(AssertionError):
            assert_enqueued(reindex, 1, [*ids, 9])
    assert_not_enqueued(reindex, 1, [9])
    assert_not_enqueued(reindex, 2, [1])
    reindex.collect(1, [3])
    assert returned() == [(1, [1, 2, 3])]


def test_an_assertion_finds_values_in_several_tasks(configure):
    reindex.collect(1, list(range(7)))
    assert len(assert_enqueued(reindex, 1, list(range(7)))) == 2


def test_running_other_queues_or_no_time_leaves_a_group_open(configure):
    reindex.collect(1, [1])
    assert returned(queues=["other"]) == returned(at=0) == []
    reindex.collect(1, [2])
    assert returned() == [(1, [1, 2])]


def test_the_signal_is_sent_for_the_task(configure):
    seen = []

    def receive(task_result, **kwargs):
        seen.append(task_result.kwargs)

    task_enqueued.connect(receive)
    try:
        reindex.collect(1, [1])
        assert seen == []
        run_all()
    finally:
        task_enqueued.disconnect(receive)
    assert seen == [{"tenant": 1, "ids": [1]}]


def test_acollect(configure):
    async_to_sync(reindex.acollect)(1, [1])
    assert returned() == [(1, [1])]


def test_collect_in_async_code_names_acollect(db):
    async def call():
        reindex.collect(1, [1])

    with pytest.raises(SynchronousOnlyOperation, match=r"await acollect\(\.\.\.\)"):
        async_to_sync(call)()


def test_the_inline_backend_runs_each_call_at_once(settings):
    settings.TASKS = {"default": {"BACKEND": "django_dhara.testing.InlineBackend"}}
    reindex.collect(1, list(range(6)))
    assert [call.return_value for call in task_backends["default"].calls] == [(1, [0, 1, 2, 3, 4]), (1, [5])]


def test_clear_forgets_the_values_of_a_test_backend(settings):
    settings.TASKS = {"default": {"BACKEND": MANUAL}}
    reindex.collect(1, [1])
    task_backends["default"].clear()
    assert run_all() == []


@pytest.mark.quick
def test_a_call_of_any_length_is_one_insert_in_the_callers_transaction(db):
    with transaction.atomic():
        with CaptureQueriesContext(connection) as queries:
            reindex.collect(1, list(range(1000)))
        assert (len(queries), CollectedCall.objects.count()) == (1, 200)
        transaction.set_rollback(True)
    assert run_all() == []


def test_a_task_is_found_by_the_instances_of_all_its_calls(db):
    notes = [Note.objects.create() for _ in range(2)]
    typed.collect([Mention(notes[0])])
    typed.collect([notes[1]])
    run_all()
    assert Task.objects.get().metadata["dhara.options"]["objects"] == [f"app.note:{note.pk}" for note in notes]


def test_each_shard_has_its_own_groups(shards):
    for tenant, value in ("eu:acme", 1), ("us:zenith", 2), ("eu:acme", 3):
        reindex.collect(tenant, [value])
    assert [CollectedCall.objects.using(database).count() for database in ("default", "db_eu", "db_us")] == [0, 2, 1]
    assert [(result.backend, result.kwargs["ids"]) for result in run_all()] == [("eu", [1, 3]), ("us", [2])]


def test_an_instance_of_another_shard_is_refused(shards):
    with pytest.raises(ShardError, match="its Note is from the database 'db_us'"):
        typed.using(backend="eu").collect([Note.objects.using("db_us").create()])


def test_each_value_is_checked_against_the_classes_of_its_own_call(db):
    typed.collect([Change(Kind.ADDED)])
    typed.collect([Change(Kind.REMOVED)])
    older = CollectedCall.objects.latest("id")
    older.payload["types"]["kwargs"]["items"][2][1]["day"] = "int"
    older.payload["kwargs"]["items"][0]["day"] = 7
    older.save()
    with pytest.raises(PayloadError, match="day"):
        run_all()


def test_a_task_with_collect_can_be_pickled():
    assert pickle.loads(pickle.dumps(reindex.using(priority=1))).collection == reindex.collection


@pytest.mark.parametrize(
    "arguments",
    [{"argument": 5}, {"size": 0}, {"size": 1.5}, {"size": 100_001}, {"wait": -1}, {"wait": "2"}, {"distinct": "no"}],
)
def test_an_invalid_option_is_named(arguments):
    with pytest.raises(ValueError, match=f"not {next(iter(arguments.values()))!r}"):
        Collect(**{"argument": "ids", "wait": timedelta(minutes=1)} | arguments)


def by_name(ids, **options): ...
def by_position(ids, /): ...
def with_rest(ids, *rest): ...


@pytest.mark.parametrize(
    ("function", "options", "message"),
    [
        (by_name, {"collect": "ids"}, "must be created with Collect"),
        (by_name, {"collect": Collect("options")}, r"not an argument of by_name\(ids\)"),
        (by_name, {"unique": Unique(compare="all")}, "cannot be combined"),
        (by_name, {"limits": Limit(1, per="ids")}, "cannot use per='ids'"),
        (by_position, {}, "takes ids only by position"),
        (with_rest, {}, r"takes \*rest only by position"),
    ],
)
def test_an_unsuitable_function_is_refused(function, options, message):
    with pytest.raises(InvalidTask, match=message):
        task(**{"collect": Collect("ids")} | options)(function)


def test_a_copy_cannot_be_made_unique():
    with pytest.raises(InvalidTask, match="cannot be combined"):
        reindex.using(unique=Unique("tenant"))


def test_a_function_without_the_option_cannot_collect():
    with pytest.raises(InvalidTask, match=r"Declare it with @task\(collect=Collect"):
        add.collect([1])
