"""A call is converted once, and the calls of a bulk enqueue share the work that does not depend on them."""

from datetime import UTC, datetime, timedelta
from inspect import signature
from unittest import mock

import pytest

from django_dhara import Unique, enqueue_many, task
from django_dhara.compat import InvalidTask
from django_dhara.encoding.typed import Converter
from django_dhara.enqueue import rows
from django_dhara.errors import PayloadTooLarge
from django_dhara.hooks import Hook
from django_dhara.models import Task
from tests.app.models import Parcel
from tests.app.tasks import add

LATER = datetime(2100, 1, 1, tzinfo=UTC)
OTHER_VALUES = {
    "priority": 3, "queue_name": "mail", "max_attempts": 2, "timeout": 9, "soft_timeout": 1, "max_lost": 2,
    "metadata": {"a": 1}, "unique": Unique(compare="all"), "expires": 60, "keep": 5, "erase": True,
}  # fmt: skip


class EchoKey(Hook):
    def metadata(self, task):
        return {"key": task.idempotency_key}


@task
def ship(parcel: Parcel):
    pass


def spy(owner, name):
    return mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


def columns(result):
    row = Task.objects.values("queue", "priority", "max_attempts", "timeout", "metadata", "expires_at").get(
        id=result.id
    )
    return row | {"expires_at": bool(row["expires_at"])}


def test_copies_with_other_keys_and_times_share_a_builder_and_keep_their_own_values(db):
    copies = [add.using(idempotency_key=7), add.using(run_after=60), add.using(run_after=LATER), add]
    with spy(rows, "_make_builder") as make_builder:
        results = enqueue_many([copy.bind(1, 2) for copy in copies])
    keyed, delayed, scheduled, plain = (Task.objects.get(id=result.id) for result in results)
    assert make_builder.call_count == 1
    assert [row.idempotency_key for row in (keyed, delayed, scheduled, plain)] == ["7", None, None, None]
    assert [(row.run_at - row.enqueued_at).total_seconds() for row in (keyed, delayed, plain)] == [0, 60, 0]
    assert scheduled.run_at == LATER


def test_no_other_option_reaches_another_call(db):
    covered_elsewhere = {"self", "idempotency_key", "run_after", "backend", "after", "when"}
    assert OTHER_VALUES.keys() == signature(type(add).using).parameters.keys() - covered_elsewhere
    copies = [add, *(add.using(**{name: value}) for name, value in OTHER_VALUES.items())]
    together = enqueue_many([copy.bind(1, 2) for copy in copies])
    assert [*map(columns, together)] == [columns(copy.enqueue(1, 3)) for copy in copies]


def test_a_projects_hook_sees_each_copy(db, settings):
    settings.TASKS = {"default": settings.TASKS["default"] | {"OPTIONS": {"HOOKS": [f"{__name__}.EchoKey"]}}}
    results = enqueue_many([add.using(idempotency_key=key).bind(1, 2) for key in "ab"])
    assert [columns(result)["metadata"]["key"] for result in results] == ["a", "b"]


@pytest.mark.parametrize(
    ("first", "second", "message"),
    [
        ({}, {"idempotency_key": ""}, "1 to 255 characters"),
        ({}, {"run_after": -1}, "between 0 and"),
        ({"run_after": LATER}, {"run_after": LATER.replace(tzinfo=None)}, "aware"),
        ({"expires": 60}, {"run_after": timedelta(minutes=2)}, "must exceed run_after"),
        ({"unique": Unique(compare="all")}, {"idempotency_key": "k"}, "cannot be combined"),
    ],
)
def test_a_copy_with_another_key_or_time_is_still_checked(first, second, message):
    with pytest.raises(InvalidTask, match=message):
        add.using(**first).using(**second)


def test_arguments_that_are_too_large_are_refused_in_one_pass(db):
    with spy(Converter, "_convert_root") as convert, pytest.raises(PayloadTooLarge, match="MAX_PAYLOAD_BYTES"):
        add.enqueue([["x" * 100]] * 20_000, 1)
    assert convert.call_count == 1


def test_an_instance_is_converted_once_and_listed(db):
    parcel = Parcel.objects.create(owner="Ada")
    with spy(Converter, "_convert_root") as convert:
        result = ship.enqueue(parcel)
    assert convert.call_count == 1
    assert columns(result)["metadata"]["dhara.options"] == {"layout": "parcel", "objects": [f"app.parcel:{parcel.pk}"]}
