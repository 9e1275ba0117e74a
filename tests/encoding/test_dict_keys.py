"""The keys of a dict that are not strings are kept or refused."""

from collections import Counter
from datetime import date

import pytest

from django_dhara import Topic, Unique, every, publish, schedules, task
from django_dhara.encoding.annotations import ANY_CLASS
from django_dhara.errors import PayloadError
from django_dhara.events import topics
from django_dhara.models import Task
from django_dhara.steps import values
from django_dhara.testing import assert_enqueued, run_all

pytestmark = pytest.mark.django_db


@task
def echo(value, other=None):
    return value


@task(takes_context=True)
def tally(context):
    try:
        context.save_checkpoint({"done": {1: 2}})
    except PayloadError as error:
        return str(error)
    return "saved"


@pytest.mark.parametrize(
    "value", [{1: 2, "a": 3}, [{"a": {None: 1, 2.5: 2, True: 3}}, {}, 5], Counter([7, 7]), {b"a": {1e300: 1}}], ids=str
)
def test_keys_are_kept_in_arguments_and_results(value, commits):
    first = echo.enqueue(value)
    assert first.args == [value]
    assert_enqueued(echo, value)
    echo.enqueue(value=value, other=date(2030, 1, 1))
    echo.enqueue({9: first})
    assert [each.return_value for each in run_all()] == [value, value, {9: value}]


@pytest.mark.parametrize("value", [{range(2): 3}, {1: 2, "1": 3}], ids=str)
def test_keys_that_cannot_be_kept_are_refused(value):
    with pytest.raises(PayloadError, match=r"^args\[0\]\["):
        echo.enqueue(value)


@task(takes_context=True)
def echo_in_step(context, value):
    return context.step("echo", lambda: value)


def test_kept_keys_do_not_count_toward_the_size_limits(settings):
    limits = {"MAX_PAYLOAD_BYTES": 100, "MAX_RESULT_BYTES": 100}
    settings.TASKS = {"default": settings.TASKS["default"] | {"OPTIONS": limits}}
    echo_in_step.enqueue(value := [{1: 2}, [{1: 2}]] * 4)
    assert run_all()[0].return_value == value
    with pytest.raises(PayloadError, match="exceeds the limit"):
        echo.enqueue(value, "x" * 50)


@pytest.mark.parametrize(
    "value",
    [
        dict.fromkeys(range(500), 0) | {"total": 1, "500": 2},
        {number: {1: 2} for number in range(500)} | {7: None},
        [{1: 2}] * 500 + [{}],
        [0] * 500 + [{1: 2}],
    ],
)
def test_a_few_exceptions_keep_the_note_short(value):
    assert len(values.encode(value, lambda: ANY_CLASS, max_bytes=100_000)[1]) < 100
    echo.enqueue(value)
    assert run_all()[0].return_value == value


@pytest.mark.parametrize("options", [{"idempotency_key": "k"}, {"unique": Unique("value")}], ids=["key", "unique"])
def test_a_call_that_was_stored_with_strings_as_keys_is_a_duplicate(options):
    """Tables of formats 1 to 6 can have such calls."""
    value = {10: b"a", 9: (1, 2), b"k": 1e20}
    first = echo.using(**options).enqueue({"10": "a", "9": [1, 2], "k": 1e20})
    Task.objects.update(payload={"args": first.args, "kwargs": {}})
    assert echo.using(**options).enqueue(value).id == first.id


def test_a_checkpoint_with_such_keys_is_refused():
    tally.enqueue()
    assert "use str(key)" in run_all()[0].return_value


def test_schedules_and_replayed_events_keep_keys(commits, monkeypatch):
    monkeypatch.setattr(topics, "_retained_topics", {})
    schedules.set("counts", every(hours=1), echo.bind({1: 2}))
    schedules.run_now("counts")
    publish(topic := Topic("counted", keep=60), value={1: 2})
    topics.replay(topic, echo, since=60)
    assert [each.return_value for each in run_all()] == [{1: 2}] * 2
