"""Typed arguments and results work with each backend, each origin of a task and each option that reads arguments."""

from contextlib import contextmanager
from datetime import date, datetime
from decimal import Decimal
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from django.contrib.auth.models import User

from django_dhara import Limit, Topic, Unique, chain, cron, enqueue_many, every, limits, on, publish, schedules, task
from django_dhara.database import sql
from django_dhara.database.link_sql import IS_NEEDED
from django_dhara.errors import IdempotencyConflict, InstanceMissing, PayloadTypeError, ResultMissing
from django_dhara.events import topics
from django_dhara.hooks import Hook
from django_dhara.models import Task as Row
from django_dhara.testing import assert_enqueued, assert_not_enqueued, assert_published, assert_scheduled, fire, run_all
from tests.app.models import Note, Parcel
from tests.app.typed import Basket, Color, Line, Point, aecho, describe, echo, untyped

pytestmark = [pytest.mark.versions, pytest.mark.django_db]

BASKET = Basket([Line(Decimal("9.90"))], {uuid4(): datetime(2026, 5, 1, tzinfo=ZoneInfo("Asia/Tokyo"))})
BACKENDS = ["backend.DharaBackend", "testing.ManualBackend", "testing.InlineBackend"]


@pytest.fixture(params=BACKENDS)
def each_backend(request, settings):
    settings.TASKS = {"default": {"BACKEND": f"django_dhara.{request.param}", "QUEUES": []}}


@pytest.fixture(autouse=True)
def _no_subscribers_remain(monkeypatch):
    monkeypatch.setattr(topics, "_subscribers", {})
    monkeypatch.setattr(topics, "_retained_topics", {})


@pytest.mark.quick
@pytest.mark.parametrize("function", [echo, aecho])
def test_arguments_and_results_keep_their_types(each_backend, function):
    value = [BASKET, Parcel.objects.create()]
    single, [in_bulk] = function.enqueue(value), enqueue_many([function.bind(value=value)])
    assert (single.args, in_bulk.kwargs) == ([value], {"value": value})
    run_all()
    assert single.wait() == in_bulk.wait() == value
    assert function.get_result(single.id).args == [value]
    assert_enqueued(function, value, times=2)
    assert_not_enqueued(function, [BASKET])


def test_builtin_types_need_no_annotation(each_backend):
    result = untyped.enqueue(id_ := uuid4(), date(2026, 1, 1), price=Decimal(1))
    run_all()
    assert result.wait() == id_


def test_a_typed_result_is_passed_on_beside_typed_arguments(each_backend):
    last = echo.enqueue([echo.enqueue(BASKET), {Color.RED: echo.enqueue(Color.BLUE)}])
    run_all()
    assert last.wait() == [BASKET, {Color.RED: Color.BLUE}]


def test_the_steps_of_a_chain_keep_their_types(each_backend):
    last = chain(echo.bind(1), echo.bind(BASKET))
    run_all()
    assert last.wait() == BASKET


def test_reading_a_task_runs_no_query_for_its_model_instances(django_assert_num_queries):
    result = echo.enqueue(parcel := Parcel.objects.create(owner="ada"))
    with django_assert_num_queries(1):
        [instance] = echo.get_result(result.id).args
    assert (instance, instance.owner) == (parcel, "ada")


class Tenant(Hook):
    """Stands for a hook that switches to the tenant's schema, outside of which the row is not visible."""

    @contextmanager
    def around_run(self, context):
        Parcel.objects.update(owner="tenant")
        yield
        Parcel.objects.update(owner="public")


def test_instances_are_loaded_inside_the_hooks(settings):
    options = {"HOOKS": [f"{__name__}.Tenant"]}
    settings.TASKS = {"default": {"BACKEND": "django_dhara.backend.DharaBackend", "OPTIONS": options}}
    parcel = Parcel.objects.create(owner="public")
    enqueue_many([describe.bind(parcel), describe.bind(echo.enqueue(parcel))])
    run_all()
    assert [note.text for note in Note.objects.all()] == ["Parcel tenant"] * 2


def test_a_result_inside_a_dataclass_is_refused():
    with pytest.raises(PayloadTypeError, match=r"args\[0\].extra: .*TaskResult is not a JSON type; use its id"):
        echo.enqueue(Basket([], echo.enqueue(1)))


def test_a_task_whose_instance_was_deleted_is_dead_after_one_run():
    result = describe.enqueue(parcel := Parcel.objects.create())
    Parcel.objects.all().delete()
    run_all(raise_errors=False)
    result.refresh()
    assert (result.state, result.attempts, Note.objects.count()) == ("DEAD", 1, 0)
    assert f"The app.Parcel with the primary key {parcel.pk} no longer exists." in result.errors[0].traceback


def test_a_deleted_instance_in_a_result_is_reported_to_readers_and_to_the_next_task():
    first = echo.enqueue(Parcel.objects.create())
    run_all()
    Parcel.objects.all().delete()
    with pytest.raises(InstanceMissing):
        first.wait()
    second = untyped.enqueue(first)
    run_all(raise_errors=False)
    second.refresh()
    assert (second.state, second.attempts) == ("DEAD", 1)


def test_a_value_that_no_longer_fits_is_retried_and_the_task_stays_readable():
    result = echo.using(max_attempts=2).enqueue(Color.RED)
    Row.objects.update(payload={**Row.objects.get().payload, "args": ["green"]})
    run_all(include_scheduled=True, raise_errors=False)
    result = echo.get_result(result.id)
    assert (result.state, result.attempts, result.args) == ("DEAD", 2, ["green"])
    assert "does not fit the parameter 'value'. ValueError: 'green' is not a valid Color" in result.errors[0].traceback


@task
def returns_a_line():
    return Line(Decimal(1))


def test_a_result_whose_class_is_not_annotated_is_reported_with_the_remedy():
    result = returns_a_line.enqueue()
    run_all()
    with pytest.raises(ResultMissing, match="annotate the function's return value with it"):
        result.wait()


def test_the_type_of_a_result_does_not_show_in_the_metadata():
    result = echo.using(metadata={"shop": 7}, max_lost=3).enqueue(Color.RED)
    run_all()
    assert (result.wait(), echo.get_result(result.id).task.metadata) == (Color.RED, {"shop": 7})
    assert Row.objects.get().metadata["dhara.options"]["max_lost"] == 3


def test_an_idempotency_key_compares_the_stored_values(each_backend):
    keyed, ids = untyped.using(idempotency_key="k"), [uuid4() for _ in range(9)]
    keyed.enqueue(set(ids))
    assert keyed.enqueue({*ids[5:], *ids[:5]}).duplicate
    with pytest.raises(IdempotencyConflict) as conflict:
        keyed.enqueue(set(ids[1:]))
    with pytest.raises(IdempotencyConflict) as short_conflict:
        keyed.enqueue(Decimal(1))
    assert "ended" not in f"{conflict.value} {short_conflict.value}"


@task(unique=Unique("subject", "color"), takes_context=True)
def reindex(context, subject: Note | User | UUID, color: Color = Color.RED): ...


def test_unique_calls_differ_by_value_and_by_model():
    note, user, id_ = Note.objects.create(pk=7), User.objects.create(pk=7), uuid4()
    assert [reindex.enqueue(each).duplicate for each in (note, user, id_)] == [False] * 3
    assert [reindex.enqueue(subject=each, color=Color.RED).duplicate for each in (note, user, str(id_))] == [True] * 3
    assert not reindex.enqueue(note, Color.BLUE).duplicate


BY_COLOR = Limit(1, per="color", name="by-color")


@task(
    limits=[
        Limit(1, per="parcel", name="by-parcel"),
        BY_COLOR,
        Limit(1, per=lambda parcel, color: parcel.owner, name="by-owner"),
    ]
)
def deliver(parcel: Parcel, color: Color): ...


def test_limit_keys_are_the_same_for_a_call_a_schedule_and_a_task_that_is_older_than_the_limit():
    parcel = Parcel.objects.create(owner="ada")
    expected = f"by-parcel\t{parcel.pk}\nby-color\tred\nby-owner\tada\n"
    deliver.enqueue(parcel, Color.RED)
    Row.objects.update(line=None, state="PENDING")
    deliver.enqueue(parcel, Color.RED)
    schedules.set("deliveries", every(hours=1), deliver.bind(parcel, Color.RED))
    fire("deliveries")
    run_all()
    assert list(Row.objects.values_list("state", "line")) == [("COMPLETED", expected)] * 3


@pytest.mark.parametrize("limit", [BY_COLOR, "by-color"])
def test_a_limit_is_changed_for_a_typed_key(limit):
    limits.set(limit, 3, key=Color.RED)
    assert sql.on("default")("SELECT value FROM dhara_override", {}) == [("red",)]


def test_a_schedule_keeps_the_types_of_its_arguments():
    schedules.set("baskets", cron("0 3 * * *"), echo.bind(BASKET))
    assert_scheduled(echo, None, BASKET)
    fire("baskets")
    [result] = run_all()
    assert result.return_value == BASKET


def test_subscribers_receive_typed_values(each_backend):
    on("basket.filled")(echo)
    [result] = publish("basket.filled", value=BASKET)
    assert_published("basket.filled", value=BASKET)
    run_all()
    assert result.wait() == BASKET


@pytest.mark.django_db(transaction=True)
def test_a_replay_restores_the_types_for_each_subscriber():
    topic, parcel = Topic("parcel.sent", keep=3600), Parcel.objects.create()
    publish(topic, value=[Parcel.Size.LARGE, parcel])
    publish(plain := Topic("size.chosen", keep=3600), value=Parcel.Size.LARGE)
    assert topics.replay(topic, echo, since=60) + topics.replay(plain, untyped, since=60) == 2
    typed, as_text = (result.return_value for result in run_all())
    assert (typed[0].label, typed[1], type(as_text)) == ("Large", parcel, str)


def test_a_typed_task_does_not_keep_its_parent_from_being_pruned():
    parent = untyped.enqueue()
    run_all()
    Row.objects.filter(id=untyped.enqueue(uuid4()).id).update(parent_id=parent.id)
    assert sql.on("default")(f"SELECT {IS_NEEDED} FROM dhara_task WHERE id = %(id)s", {"id": parent.id}) == [(False,)]


def test_a_named_tuple_keeps_its_class_beside_a_result():
    last = echo.enqueue([Point(1, Color.RED), Point(echo.enqueue(2), Color.BLUE)])
    run_all()
    assert [(point.x, point.color) for point in last.wait()] == [(1, Color.RED), (2, Color.BLUE)]
