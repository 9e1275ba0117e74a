"""The fast paths for common cases behave like the general code. Also covers prepared enqueues."""

import json
from contextvars import copy_context
from datetime import timedelta
from operator import attrgetter
from uuid import UUID

import pytest
from django.db import DatabaseError, connection, transaction
from django.db.models.functions import Now
from hypothesis import given
from hypothesis import strategies as st

from django_dhara import enqueue_many, lifecycle
from django_dhara.backend import DharaBackend
from django_dhara.compat import InvalidTask
from django_dhara.database import direct, prepared, sql
from django_dhara.encoding import payload
from django_dhara.encoding.jsonb import Walk, compact, normalised
from django_dhara.errors import ArgumentsError
from django_dhara.lifecycle import Ending
from django_dhara.models import Task
from django_dhara.signals import current_task
from django_dhara.states import Completed, State
from tests.app.tasks import add
from tests.support import verbs
from tests.support.effort import examples
from tests.support.rows import WORKER, a_task, ago, an_ending

pytestmark = pytest.mark.versions
here = sql.on("default")
words = st.text(st.characters(max_codepoint=200), max_size=4)
scalars = st.none() | st.booleans() | st.integers() | words | st.floats()


@examples(200)
@given(st.lists(scalars, max_size=2), st.dictionaries(words | st.integers(), scalars, max_size=2))
def test_scalars_are_encoded_like_other_values(args, kwargs):
    if text := payload.encode_scalars(args, kwargs):
        assert text == compact(normalised({"args": args, "kwargs": kwargs}, "", Walk(10_000)))
        assert text.isascii()
        assert json.loads(text) == {"args": args, "kwargs": kwargs}


def test_an_array_of_ids_keeps_their_zeros(db):
    ids = [UUID(int=0), UUID(int=255), UUID(int=2**128 - 1)]
    assert here("SELECT %(id)s::uuid[]", {"id": sql.array(ids)}) == [(ids,)]


def stored(result):
    columns = "to_jsonb(t) - 'id' - 'run_at' - 'enqueued_at', run_at - enqueued_at"
    return here(f"SELECT {columns} FROM dhara_task t WHERE id = %(id)s", {"id": result.id})


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"priority": 3, "queue_name": "mail", "timeout": 2.5, "max_attempts": 2},
        {"metadata": {}},
        {"run_after": timedelta(0)},
        {"max_lost": 2},
    ],
)
def test_a_plain_enqueue_does_what_a_bulk_of_one_does(db, django_capture_on_commit_callbacks, options):
    task, context = add.using(**options), copy_context()
    context.run(current_task.set, UUID(int=7))
    with django_capture_on_commit_callbacks(execute=True):
        both = [context.run(task.enqueue, (1,), b=2), *context.run(enqueue_many, [task.bind((1,), b=2)])]
        assert [each.committed for each in both] == [False, False]
    plain, general = [(stored(r), r.args, r.kwargs, r.state, r.committed, r.task.run_after is None) for r in both]
    assert plain == general


def test_a_subclass_gets_each_call_through_enqueue_many():
    class Collecting(DharaBackend):
        def enqueue_many(self, calls):
            return calls

    assert Collecting("default", {}).enqueue(add, [1], {}) == add.bind(1)


def test_a_task_that_was_valid_is_checked_again(db, monkeypatch):
    for number in range(3):
        add.enqueue(number)
    monkeypatch.setattr(add.get_backend(), "queues", {"mail"})
    with pytest.raises(InvalidTask):
        add.enqueue(1)


@pytest.mark.parametrize("columns", [{"run_at": Now()}, {"run_at": ago(5), "started_at": ago(9)}])
def test_a_claim_has_the_timestamps_of_its_row(db, columns):
    task, times = a_task(**columns), attrgetter("enqueued_at", "run_at", "started_at", "attempted_at")
    [claim] = verbs.claim(here, task)
    assert times(claim) == times(Task.objects.get())


def test_a_valid_call_does_not_skip_the_argument_check_of_other_calls(db):
    add.enqueue(1, b=2)
    for wrong in (add.bind(1, 2, b=2), add.bind(1, c=2), add.bind(b=2)) * 2:
        with pytest.raises(ArgumentsError):
            enqueue_many([add.bind(1, b=2), wrong])


@pytest.mark.parametrize("options", [{}, {"run_after": timedelta(hours=1), "timeout": 2.5, "metadata": {"%s": "'"}}])
def test_bulk_and_single_enqueues_store_the_same_rows(db, options):
    task, texts = add.using(priority=3, **options), ["a\nb", '\\"{},', "\r\u2028%(id)s", "NULL"]
    rows = [stored(each) for each in [*enqueue_many(map(task.bind, texts)), *map(task.enqueue, texts)]]
    assert rows[:4] == rows[4:]


@pytest.mark.parametrize("columns", [{}, {"started_at": ago(99)}, {"started_at": None, "attempted_at": None}])
@pytest.mark.parametrize("result", ["null", '"null"', '{"a": "\\\\"}'])
def test_a_success_is_stored_the_same_way_alone_or_in_a_batch_with_a_failure(db, columns, result):
    read = """SELECT state, result, lease_until, worker_id, finished_at - attempted_at, started_at = attempted_at
              FROM dhara_task WHERE id = %(id)s"""
    rows = []
    for others in ([], [an_ending(a_task(State.RUNNING), "fail")]):
        task = a_task(State.RUNNING, **columns)
        lifecycle.settle(here, WORKER, [Ending(task.id, 1, Completed(result), 1.25), *others], max_interrupted=5)
        rows += here(read, {"id": task.id})
    assert rows[0] == rows[1]
    assert rows[0][0] == "COMPLETED"


# Prepared enqueues


@pytest.fixture
def preparing(commits, settings):
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"PREPARED_ENQUEUES": True, "NOTIFY": False}}}
    connection.close()
    yield
    connection.close()


def prepared_after_enqueues():
    for number in range(prepared.PREPARE_AFTER_STATEMENTS + 2):
        add.enqueue(number)
        Task.objects.count()
    return [text.split()[0] for (text,) in here("SELECT statement FROM pg_prepared_statements", {})]


def test_nothing_is_prepared_by_default(db):
    assert prepared_after_enqueues() == []


def test_a_prepared_enqueue_is_a_query_of_the_callers_transaction(preparing, django_assert_num_queries):
    assert prepared_after_enqueues() == ["INSERT"]
    with transaction.atomic():
        with django_assert_num_queries(1):
            kept = add.enqueue(1)
        with transaction.atomic():
            gone = [add.enqueue(2)]
            transaction.set_rollback(True)
    with transaction.atomic():
        gone.append(add.enqueue(3))
        transaction.set_rollback(True)
    assert not Task.objects.filter(id__in=[each.id for each in gone]).exists()
    assert add.get_result(kept.id).enqueued_at == kept.enqueued_at
    keyed = add.using(idempotency_key="k", run_after=timedelta(seconds=5), timeout=3, metadata={"a": 1})
    assert [keyed.enqueue(1).duplicate for _ in range(2)] == [False, True]
    assert add.using(after=kept).enqueue(1).state == "HELD"
    connection.close()
    assert prepared_after_enqueues() == ["INSERT"]


@pytest.mark.parametrize("prepare", [False, True])
@pytest.mark.parametrize("kind", [str, direct.DirectStatement])
def test_statements_follow_a_change_of_the_client_encoding(preparing, kind, prepare):
    prepared_after_enqueues()
    statement = kind("SELECT %(text)s::text || 'é', length(%(text)s::text)::text")
    for encoding in ("UTF8", "LATIN1", "UTF8"):
        with transaction.atomic():
            here(f"SET LOCAL client_encoding = '{encoding}'", {})
            assert sql.run(connection, statement, {"text": "café"}, prepare=prepare) == [("caféé", "4")]
            result = add.enqueue("café")
        assert add.get_result(result.id).args == ["café"]


def test_deallocated_statements_raise_one_error_and_turn_preparing_off(preparing):
    prepared_after_enqueues()
    here("DO 'BEGIN DEALLOCATE ALL; END'", {})
    with pytest.raises(DatabaseError) as raised:
        add.enqueue(1)
    assert "PREPARED_ENQUEUES" in raised.value.__cause__.__notes__[0]
    assert prepared_after_enqueues() == []
