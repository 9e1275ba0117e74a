"""Dicts keep their order and floats their type, although `jsonb` has neither."""

import json

import pytest
from django.db import connection
from hypothesis import given
from hypothesis import strategies as st

from django_dhara.contrib.celery import _order, chord
from django_dhara.models import Task as Row
from django_dhara.testing import run_all

pytestmark = [pytest.mark.thorough, pytest.mark.django_db]

MIXED = {"zebra": 1e22, "b": [{"yy": 10**22, "x": 0.5}, {"x": 1, "yy": 2}], "äb": {"k": {"b": 1, "a": 2}}, "apple": 3}
KEYS = st.text("abäz€😀", max_size=3)
VALUES = st.recursive(
    st.sampled_from([None, True, 1, 0.5, "a", 1e16, -1e300, 10**16]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=4),
    max_leaves=12,
)


@given(VALUES)
def test_any_value_comes_back_from_postgresql_as_it_was(value):
    with connection.cursor() as cursor:
        cursor.execute("SELECT %s::jsonb::text", [json.dumps(value)])
        stored = json.loads(cursor.fetchone()[0])
    assert repr(_order.apply_note(stored, _order.build_note(value))) == repr(value)


@pytest.mark.parametrize("note", [[[0, 0]], [[0, 1, 2]], [["a", 1]], [[0.0, 1.0]], [7], "text", [None, 1], {"a": 1}])
def test_an_invalid_order_note_leaves_the_value_unchanged(note):
    assert _order.apply_note({"a": 10**400, "b": 2}, note) == {"a": 10**400, "b": 2}


def test_arguments_keep_their_order_and_stay_plain_in_the_row(app, either_backend):
    look = app.task(lambda *args, **kwargs: repr((args, kwargs)))
    result = look.delay(MIXED, [MIXED], **MIXED)
    run_all()
    assert result.get() == repr(((MIXED, [MIXED]), MIXED)) == repr((tuple(result.args), result.kwargs))
    assert result.native.kwargs["apple"] == 3


def test_results_keep_their_order_through_flows_replacements_and_retries(app, echo, either_backend):
    swap = app.task(bind=True, name="swap")(lambda self: self.replace(echo.s(MIXED)))

    @app.task(bind=True)
    def look(self, *args):
        return repr(args) if self.request.retries == 4 else self.retry(countdown=0, max_retries=4)

    result = chord([echo.s(MIXED) | echo.s(), swap.s()], look.s(MIXED))()
    run_all()
    assert result.get() == repr(([MIXED, MIXED], MIXED))
    assert repr(result.parent.get()) == repr([MIXED, MIXED])
    assert result.parent[0].native.return_value["apple"] == 3


def test_no_key_order_is_stored_if_jsonb_preserves_it(app):
    app.task(lambda zebra, b: {"a": 1, "bb": zebra}).delay(zebra={"a": 1, "b": 2}, b=0.5)
    run_all()
    assert (list(Row.objects.get().metadata), Row.objects.get().progress) == (["dhara.options"], None)


@pytest.mark.parametrize("progress", [0.5, {"done": 1}])
def test_the_note_keeps_the_progress_that_a_function_has_reported_to_dhara(app, progress):
    result = app.task(bind=True)(lambda self: self.request.dhara.progress(progress) or MIXED).delay()
    run_all()
    found = result.native.progress
    assert found == 0.5 or (found["done"], repr(result.get())) == (1, repr(MIXED))
