"""Chains, groups and chords as tasks that wait for each other."""

import json
from datetime import timedelta
from decimal import Decimal
from unittest import mock

import pytest
from django.db import transaction
from django.utils import timezone

from django_dhara import Unique, revive
from django_dhara.contrib.celery import Signature, Task, chain, chord, group, signature
from django_dhara.contrib.celery.exceptions import NotSupported
from django_dhara.contrib.celery.result import AsyncResult, EagerResult, GroupResult, result_from_tuple
from django_dhara.models import Task as Row
from django_dhara.testing import run_all

pytestmark = [pytest.mark.thorough, pytest.mark.django_db]

SHAPES = {
    "chain": (lambda add, echo: add.s(Decimal(1), 2) | add.s(3) | add.s(4), 10),
    "immutable": (lambda add, echo: chain([add.s(1, 2), echo.si(7)]), 7),
    "group": (lambda add, echo: group(add.s(n, n) for n in range(2)), [0, 2]),
    "chord": (lambda add, echo: chord([echo.s(1), echo.s(2) | add.s(1)], echo.s()), [1, 3]),
    "diamond": (lambda add, echo: echo.s(1) | group(add.s(1), add.s(2)) | echo.s(), [2, 3]),
    "empty chord": (lambda add, echo: echo.s(1) | chord([], echo.s()), []),
    "empty group": (lambda add, echo: group([]), []),
    "empty group between tasks": (lambda add, echo: echo.s(1) | group() | echo.s(), []),
    "empty group after a chain": (lambda add, echo: echo.s(1) | echo.s() | group() | echo.s(), 1),
    "empty group in chain()": (lambda add, echo: chain(echo.s(1), group(), echo.s()), 1),
    "empty group at the end": (lambda add, echo: echo.s(1) | group(), 1),
    "empty group before arguments": (lambda add, echo: chain(group(), add.s(1)).clone([5]), 6),
    "empty chain in a header": (lambda add, echo: chord([chain(), echo.s(1), chain()], echo.s()), [1]),
    "immutable group": (lambda add, echo: echo.s(1) | group(echo.s(), echo.s(2)).set(immutable=True), [None, 2]),
    "immutable chord": (lambda add, echo: echo.s(1) | chord([echo.s()], echo.s()).set(immutable=True), [None]),
    "immutable body": (lambda add, echo: chord([echo.s(1)], (echo.s() | echo.s()).set(immutable=True)), None),
    "chain as a body": (lambda add, echo: chord([echo.s(1)], add.s([2]) | add.s([3])), [1, 2, 3]),
    "map": (lambda add, echo: echo.s(0) | echo.map(range(3)) | add.s([9]), [0, 1, 2, 9]),
    "starmap": (lambda add, echo: add.starmap(zip("ab", "cd", strict=True)), ["ac", "bd"]),
    "chunks": (lambda add, echo: add.chunks(((n, n) for n in range(5)), 2) | echo.s(), [[0, 2], [4, 6], [8]]),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_a_flow_has_the_same_result_when_enqueued_used_as_a_replacement_or_run_eagerly(app, add, echo, shape):
    build, value = SHAPES[shape]
    swap = app.task(bind=True, name="swap")(lambda self, other: self.replace(signature(other)))
    direct, replaced = build(add, echo).delay(), (swap.s(build(add, echo)) | echo.s()).delay()
    run_all()
    assert direct.get() == replaced.get() == replaced.parent.get() == build(add, echo).apply().get() == value


def test_a_failed_step_fails_the_later_steps(echo, fail, either_backend):
    result = (group(fail.s(), *[echo.s()] * 10) | echo.si() | echo.s()).delay()
    assert result.state == "PENDING"
    run_all(raise_errors=False)
    with pytest.raises(ValueError, match="no stock"):
        AsyncResult(result.id).get(timeout=5)
    members = result.parent.parent
    assert (members.completed_count(), members.failed(), len(result.as_list())) == (10, True, 13)


def test_a_chain_goes_on_when_its_dead_step_is_retried(echo, fail):
    result = (fail.s() | echo.s()).delay()
    run_all(raise_errors=False)
    revive(result.parent.native)
    with mock.patch.object(fail, "run", return_value=5):
        run_all()
    assert result.get() == 5


def test_the_countdown_of_a_step_begins_after_the_step_before_it(echo):
    result = (echo.s(1) | echo.s().set(countdown=100)).apply_async(countdown=100, task_id="whole")
    run_all(at=timedelta(seconds=150))
    assert (result.parent.state, result.state) == ("SUCCESS", "PENDING")
    run_all(include_scheduled=True)
    assert AsyncResult("whole").get() == 1


def test_a_frozen_chain_knows_its_result_before_the_enqueue(echo):
    steps = echo.s(1) | echo.s()
    result = steps.freeze()
    steps.delay()
    run_all()
    assert result.get(timeout=5) == 1


def test_all_steps_are_enqueued_or_none(add, echo):
    with pytest.raises(TypeError, match="too many"):
        (echo.s() | add.s(1, 2)).delay()
    with mock.patch.object(add, "apply_async", return_value=None), pytest.raises(NotSupported, match="returned None"):
        (echo.s() | add.s(1) | echo.s()).delay()
    assert not Row.objects.exists()


def test_a_step_rejected_by_a_lock_ends_its_chain(add, echo):
    with mock.patch.object(add, "apply_async", return_value=EagerResult(None, None, "REJECTED")):
        assert (echo.s() | add.s(1) | echo.s()).delay().state == "REJECTED"
    assert Row.objects.count() == 1


def test_a_task_class_that_drops_options_cannot_break_the_order(app, echo):
    class Forgetful(Task):
        def apply_async(self, args=None, kwargs=None, **options):
            return super().apply_async(args, kwargs)

    with pytest.raises(NotSupported, match="out of order"):
        (echo.s() | app.task(base=Forgetful)(lambda: None).si()).delay()


def test_a_replacement_survives_the_rollback_that_it_causes(app, add):
    swap = app.task(bind=True, name="swap")(transaction.atomic(lambda self: self.replace(add.s(1, 2))))
    result = swap.delay()
    run_all()
    assert result.get(timeout=5) == 3


def test_a_unique_task_can_retry_with_other_arguments(app):
    @app.task(bind=True, dhara={"unique": Unique(compare="none", until="ended")})
    def again(self, number):
        return number or self.retry(args=[7], countdown=0)

    result = again.delay(0)
    run_all()
    assert result.get(timeout=5) == 7


def test_reading_a_result_that_could_not_be_stored_raises(app, echo, either_backend):
    odd = app.task(name="odd")(lambda: 1j)
    taker, ignorer = (odd.s() | echo.s()).delay(), (odd.s() | echo.si(7)).delay()
    run_all(raise_errors=False)
    assert (taker.parent.state, taker.state, ignorer.get()) == ("SUCCESS", "FAILURE", 7)
    for read in (taker.parent.get, lambda: taker.parent.result, taker.get):
        with pytest.raises(Exception, match=r"could not be stored.*complex"):
            read()


def test_a_group_of_one_in_a_chain_stays_a_list_and_warns(echo):
    with pytest.warns(UserWarning, match=r"has one member.*chord\(\[\.\.\.\], body\)") as caught:
        result = (echo.s(1) | group(echo.s()) | echo.s()).delay()
    quiet = [(group(echo.s(1)) | echo.s()).delay(), (echo.s(1) | group(echo.s()) | echo.si([1])).delay()]
    run_all()
    assert [each.get() for each in (result, *quiet)] == [[1]] * 3
    assert [each.filename for each in caught] == [__file__]


def test_a_group_of_one_chain_that_ends_in_a_group_returns_that_group(add):
    result = group(add.s(1, 2) | group(add.s(1), add.s(2))).delay()
    run_all()
    assert result.get() == [4, 5]


def test_the_options_of_a_chain_reach_only_its_first_step_or_chord(echo):
    options = {"queue": "far", "priority": 3, "time_limit": 7, "headers": {"a": 1}}
    (echo.s() | echo.s()).apply_async(**options)
    chain(group(echo.s(), echo.s()), echo.s(), echo.s()).apply_async(**options)
    rows = Row.objects.order_by("id").values_list("queue", "priority", "timeout", "metadata__celery__headers")
    given, plain = ("far", 3, 7, {"a": 1}), ("default", 0, None, None)
    assert list(rows) == [given, plain, given, given, given, plain]


def test_a_later_step_warns_that_its_expiry_counts_from_the_enqueue(echo):
    with pytest.warns(UserWarning, match="counts from now"):
        (echo.s() | echo.s().set(expires=60)).delay()


def test_each_step_knows_its_root_parent_and_group(app, either_backend):
    @app.task(bind=True)
    def ids(self):
        return [self.request.get(name) for name in ("id", "root_id", "parent_id", "group", "group_index")]

    last = (ids.si() | group(ids.si(), ids.si() | ids.si()) | ids.si()).delay()
    run_all()
    members, root = last.parent, last.parent.parent
    assert root.get() == [root.id, root.id, None, None, None]
    assert members.get() == [
        [members[0].id, root.id, root.id, members.id, 0],
        [members[1].id, root.id, members[1].parent.id, members.id, 1],
    ]
    assert last.get() == [last.id, root.id, members[1].id, None, None]


def test_a_replacement_takes_over_the_id(app):
    @app.task(bind=True)
    def again(self, times):
        return self.replace(again.s(times - 1)) if times else (self.request.id, self.request.replaced_task_nesting)

    result = again.delay(2)
    run_all()
    assert result.get() == [result.id, 2]


def test_an_empty_chain_cannot_replace_a_task(app):
    result = app.task(bind=True)(lambda self: self.replace(chain())).delay()
    run_all(raise_errors=False)
    assert "Cannot replace a task with an empty chain" in str(result.result)


def test_a_frozen_chain_has_an_id_and_parents_unless_a_step_is_unique(app, echo):
    unique = app.task(name="unique", dhara={"unique": Unique(compare="none")})(lambda: 2)
    plain, with_unique = echo.s(1) | echo.s(), unique.s() | echo.s()
    results = plain.freeze(), with_unique.freeze()
    assert (plain.id, plain.delay().as_tuple()) == (results[0].id, results[0].as_tuple())
    with_unique.delay()
    run_all()
    assert (results[0].parent.get(), results[1].parent, results[1].get()) == (1, None, 2)


STOPS = {
    "None": lambda request: setattr(request, "chain", None),
    "empty list": lambda request: setattr(request, "chain", []),
    "clear": lambda request: request.chain and request.chain.clear(),
}


@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize("way", ["directly", "after a retry in a new row", "in a replacement"])
def test_a_task_can_stop_its_chain(app, echo, either_backend, stop, way):
    @app.task(bind=True)
    def decide(self, way):
        if way != "directly":
            return self.retry(["directly"], countdown=0) if "retry" in way else self.replace(decide.s("directly"))
        remaining = len(self.request.chain)
        STOPS[stop](self.request)
        return remaining

    callback = echo.s()
    called = callback.freeze()
    result = (decide.s(way).set(link=callback) | group(echo.si(1), echo.s()) | echo.si(2)).delay()
    run_all()
    assert (result.parent.parent.get(), called.get()) == (2, 2)
    assert [each.state for each in (*result.parent, result)] == ["REVOKED"] * 3


def test_a_member_of_a_header_has_no_chain_to_stop(app, echo):
    stop = app.task(bind=True)(lambda self: (self.request.chain, setattr(self.request, "chain", None)))
    result = (group(stop.s(), stop.s()) | echo.s() | echo.s()).delay()
    run_all()
    assert result.get() == [[None, None]] * 2


@pytest.mark.parametrize(
    "change",
    [
        lambda chain, step: chain.pop(),
        lambda chain, step: chain.append(step),
        lambda chain, step: chain[0].__setitem__("args", []),
    ],
)
def test_the_steps_of_a_running_chain_cannot_be_edited(app, echo, change):
    edit = app.task(bind=True)(lambda self: change(self.request.chain, echo.s()) and None)
    result = (edit.s() | echo.s() | echo.s()).delay()
    run_all(raise_errors=False)
    with pytest.raises(NotSupported, match=r"use self\.replace\(\)"):
        result.get()


def test_reading_the_steps_of_a_running_chain_warns(app, echo):
    names = app.task(bind=True)(lambda self: [each["task"] for each in self.request.chain])
    result = (names.s() | echo.s()).delay()
    with pytest.warns(UserWarning, match="cannot be read"):
        run_all()
    assert result.get() == [None]


def test_a_unique_task_stops_the_chain_of_a_call_that_was_merged_into_it(app, echo):
    stop = app.task(bind=True, dhara={"unique": Unique(compare="none")})(
        lambda self: setattr(self.request, "chain", None)
    )
    first, result = stop.delay(), (stop.si() | echo.s()).delay()
    other = echo.native.using(after=first.native, metadata={"celery": "imported"}).enqueue(7)
    run_all()
    assert (first.state, result.state, AsyncResult(other.id).get()) == ("SUCCESS", "REVOKED", 7)


def in_celerys_form(name, *args, options=(), **kwargs):
    kind = name.removeprefix("celery.") if name in ("celery.chain", "celery.group", "celery.chord") else None
    return {"task": name, "args": args, "kwargs": kwargs, "options": dict(options), "subtask_type": kind}


def test_signatures_serialized_by_celery_can_be_loaded(add, echo):
    frozen = {"task_id": "one", "reply_to": "x", "group_id": "g", "group_index": 0, "chord": in_celerys_form("echo")}
    chunks = in_celerys_form("celery.chunks", task=in_celerys_form("add"), it=[[1, 1], [2, 2]], n=1)
    header = in_celerys_form("celery.group", tasks=[in_celerys_form("echo", 1, options=frozen), chunks])
    body = in_celerys_form("celery.chain", tasks=[in_celerys_form("echo"), in_celerys_form("add", [7])])
    flow = Signature.from_dict(in_celerys_form("celery.chord", header=header, body=body, kwargs={}))
    assert (type(flow), len(flow.tasks), type(flow.body)) == (chord, 3, chain)
    result = flow.delay()
    run_all()
    assert (result.get(), AsyncResult("one").get()) == ([1, [2], [4], 7], 1)


def test_a_chord_of_table_format_2_is_read(add, echo):
    def stored(name, *tasks):
        return {"task": name, "args": [], "kwargs": {}, "options": {}, "immutable": False, "tasks": list(tasks)}

    result = signature(stored("celery.chord", stored("celery.group", echo.s(1)), add.s([2]), add.s([3]))).delay()
    run_all()
    assert result.get() == [1, 2, 3]


def test_a_result_survives_json_and_can_be_returned(app, add, echo):
    start = app.task(name="start")(lambda: (echo.s(1) | group(add.s(1), add.s(2))).delay())
    outer = start.delay()
    run_all()
    inner = result_from_tuple(json.loads(json.dumps(outer.get())))
    assert (type(inner), inner.get(), inner.parent.get()) == (GroupResult, [2, 3], 1)


def test_children_lists_the_tasks_that_a_task_enqueued(app, add, echo, either_backend):
    @app.task
    def start():
        (echo.s(1) | add.s(1)).delay()
        group(echo.s(3), echo.s(4)).delay()
        return 0

    result = start.delay()
    assert result.children is None
    run_all()
    assert [value for _, value in result.collect()] == [0, 1, [3, 4], 2, 3, 4]


def test_children_leaves_out_detached_calls_and_the_body_of_a_chord(app, echo, either_backend):
    @app.task
    def start():
        echo.apply_async([1], add_to_parent=False)
        group(echo.s(2), echo.s(3)).apply_async(add_to_parent=False)
        (echo.s(4) | echo.s()).apply_async(add_to_parent=False)
        chord([echo.s(5).set(add_to_parent=False), echo.s(6)], echo.si(7)).delay()
        return 0

    result = start.delay()
    run_all()
    assert [value for _, value in result.collect()] == [0, [5, 6], 5, 6]


def test_a_task_without_a_trail_has_no_children(app, echo, either_backend):
    start = app.task(name="start", trail=False)(lambda: echo.delay(1).id)
    result = (start.s() | echo.s()).delay()
    run_all()
    assert result.parent.children == []


def test_a_map_goes_to_the_queue_of_its_task(app, add):
    app.conf.task_routes = {"add": "sums"}
    add.starmap([(1, 2)]).delay()
    add.chunks([(1, 2)], 1).apply_async(queue="other")
    assert list(Row.objects.order_by("id").values_list("function", "queue")) == [
        ("celery.starmap", "sums"),
        ("celery.starmap", "other"),
    ]


@pytest.mark.parametrize("size", [0, -1, 1.5, "2"])
def test_a_chunk_needs_a_size(add, size):
    with pytest.raises(ValueError, match=f"a positive integer, not {size!r}"):
        add.chunks([(1, 2)], size)


def test_signatures_support_replace_invert_call_and_skew(app, add):
    app.conf.task_always_eager = True
    assert ~add.s(1, 2).replace(args=(3, 4)) == (group(add.s(1), add.s(2)) | add.s([]))(2).get()[1] + 3 == 7
    skewed = group(add.s() for _ in range(4)).skew(start=1, stop=5, step=2)
    assert ([each.options["countdown"] for each in skewed.tasks], len(skewed)) == ([1, 3, 5, 5], 4)


class AfterCommit(Task):
    def apply_async(self, *args, **options):
        transaction.on_commit(lambda: Task.apply_async(self, *args, **options))


class WithoutResult(Task):
    def apply_async(self, *args, **options):
        super().apply_async(*args, **options)


@pytest.mark.parametrize("base", [AfterCommit, WithoutResult])
def test_a_step_that_returns_no_result_works_anywhere_in_a_flow(
    app, base, either_backend, django_capture_on_commit_callbacks
):
    step = app.task(base=base, name="wrap")(lambda value: [value])
    with django_capture_on_commit_callbacks(execute=True):
        result = (step.s(1) | group(step.s(), step.si(2)) | step.s()).delay()
    assert len([each for each in run_all() if each.task.module_path == "wrap"]) == 4
    assert result.get() == [[[[1]], [2]]]


@pytest.mark.parametrize("base", [AfterCommit, WithoutResult])
def test_a_flow_has_results_although_its_only_steps_return_none(app, base, either_backend):
    step = app.task(base=base, name="wrap")(lambda value: [value])
    members, single = group(step.s(1), step.s(2)).delay(), chain(step.s(3)).delay()
    members[1].revoke()
    run_all()
    assert (members[0].get(), members[1].state, single.get()) == ([1], "REVOKED", [3])


def test_a_member_that_runs_inline_or_enqueues_another_task_calls_no_commit_callback(app, echo):
    class Inline(Task):
        def apply_async(self, args, kwargs, **options):
            return self.apply(args, kwargs)

    class Delegating(Task):
        def apply_async(self, *args, **options):
            delegated.append(echo.delay())

    notify, delegated = mock.Mock(), []
    inline = app.task(base=Inline, name="inline")(lambda: transaction.on_commit(notify))
    group(app.task(base=Delegating, name="delegating")(lambda: 1).s(), inline.s()).delay()
    assert (notify.called, delegated[0].enqueued.committed) == (False, False)


def test_other_commit_callbacks_still_wait_for_the_commit(app, echo):
    class Notifying(AfterCommit):
        def apply_async(self, *args, **options):
            transaction.on_commit(notify)
            super().apply_async(*args, **options)

    step = app.task(base=AfterCommit, name="late")(lambda: 1).s()
    transaction.on_commit(notify := mock.Mock())
    step.delay()
    assert not Row.objects.exists()
    (group(step, step) | echo.s()).delay()
    with pytest.raises(NotSupported, match="a single on_commit"):
        (app.task(base=Notifying)(lambda: 1).s() | echo.s()).delay()
    assert (Row.objects.count(), notify.called) == (3, False)


def test_a_commit_callback_of_a_step_that_is_already_enqueued_waits(app, echo, either_backend):
    class Notifying(Task):
        def apply_async(self, *args, **options):
            transaction.on_commit(notify)
            return super().apply_async(*args, **options)

    notify = mock.Mock()
    (app.task(base=Notifying)(lambda: 1).s() | echo.s()).delay()
    assert not notify.called


def test_a_step_that_enqueues_twice_is_represented_by_the_result_that_it_returns(app, echo):
    class Twice(Task):
        def apply_async(self, *args, **options):
            result = super().apply_async(*args, **options)
            super().apply_async(["extra"])
            return result

    result = (app.task(base=Twice)(lambda value: value).s("own") | echo.s()).delay()
    run_all()
    assert result.get() == "own"


def test_a_step_that_is_later_called_alone_is_outside_its_group(app):
    look = app.task(bind=True)(lambda self: self.request.group)
    group(look.s(), look.s()).delay()
    result = look.delay()
    run_all()
    assert result.get() is None


def test_the_deadline_of_a_chord_also_applies_to_its_body(db, echo):
    deadline = timezone.now() + timedelta(hours=1)
    chord([echo.si(1), echo.si(2)], echo.s()).apply_async(expires=deadline)
    assert [*Row.objects.values_list("expires_at", flat=True)] == [deadline] * 3
