"""A deploy cannot change the meaning of a waiting argument."""

import sys
from io import StringIO
from types import ModuleType

import pytest
from django.core.management import call_command
from django.core.management.base import SystemCheckError

from django_dhara import task
from django_dhara.encoding.annotations import _cached_annotations
from django_dhara.models import Task
from django_dhara.testing import run_all

pytestmark = [pytest.mark.django_db, pytest.mark.versions]

HEADER = """
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum, Flag, IntEnum, auto
from typing import ClassVar, Literal, NamedTuple
from django.db.models import TextChoices
from pydantic import BaseModel
"""
received = []


@task
def handle(value):
    received.append(value)


@pytest.fixture
def deploy(monkeypatch):
    """Defines the class `Value`, and annotates the parameter of `handle` with it."""

    def deploy(first_line, body):
        monkeypatch.setitem(sys.modules, "deployed", module := ModuleType("deployed"))
        exec(f"{HEADER}\n{first_line}:\n    {body}", vars(module))
        monkeypatch.setitem(handle.func.__annotations__, "value", module.Value)
        _cached_annotations.cache_clear()
        return vars(module)

    received.clear()
    yield deploy
    _cached_annotations.cache_clear()


def enqueue_and_deploy(deploy, kind, old, value, new):
    result = handle.enqueue(eval(value, deploy(kind, old)))
    return result, deploy(kind, new)


def reported():
    try:
        call_command("check", databases=["default"], tags=["database"], stdout=StringIO(), stderr=StringIO())
    except SystemCheckError as error:
        return str(error)
    return ""


CLASSES = DATACLASS, *_ = "@dataclass\nclass Value", "class Value(NamedTuple)", "class Value(BaseModel)"
EXTRA = "class Value(BaseModel, extra='allow')"
ENUM, FLAG, CHOICES = "class Value(Enum)", "class Value(Flag)", "class Value(TextChoices)"
MEMBERS = "ARCHIVE = auto(); KEEP = auto()"
REFUND = "amount: int = 0", "Value(amount=500)"


@pytest.mark.quick
@pytest.mark.parametrize(
    ("kind", "old", "value", "new", "message"),
    [
        *((kind, *REFUND, "cents: int = 0", "no longer has the field 'amount'") for kind in (*CLASSES, EXTRA)),
        *((kind, *REFUND, "amount: Decimal", "Value.amount has changed") for kind in CLASSES),
        (CLASSES[2], "is_: Literal['new']", "Value(is_='new')", "is_: Literal['open']", "Value.is_ has changed"),
        (ENUM, MEMBERS, "Value.ARCHIVE", f"DELETE = auto(); {MEMBERS}", "now stands for DELETE"),
        ("class Value(IntEnum)", MEMBERS, "Value.ARCHIVE", "KEEP = auto()", "now stands for KEEP"),
        (ENUM, MEMBERS, "Value.KEEP", "ARCHIVE = auto()", "2 is not a valid Value"),
        (FLAG, MEMBERS, "Value.ARCHIVE | Value.KEEP", f"DELETE = auto(); {MEMBERS}", "stands for ARCHIVE|DELETE"),
        (CHOICES, "A = 'a'; B = 'b'", "Value.A", "A = 'b'; B = 'a'", "now stands for B"),
    ],
)
def test_a_changed_class_is_reported_and_stops_the_run(deploy, kind, old, value, new, message):
    result, _ = enqueue_and_deploy(deploy, kind, old, value, new)
    assert message in reported()
    run_all(raise_errors=False), result.refresh()
    assert (received, message in result.errors[0].traceback) == ([], True)


@pytest.mark.parametrize(
    ("kind", "old", "value", "new", "expected"),
    [
        *((kind, *REFUND, "amount: int | None; note: str = ''", "Value(amount=500)") for kind in CLASSES),
        *(
            (kind, *REFUND, "n: int = 0; dhara_dropped_fields: ClassVar = ['amount']", "Value()")
            for kind in CLASSES[::2]
        ),
        (CLASSES[1], *REFUND, "n: int = 0; dhara_dropped_fields = ['amount']", "Value()"),
        (DATACLASS, "day: int", "Value('never an int')", "day: int; n: int = 0", "Value('never an int')"),
        (ENUM, MEMBERS, "Value.KEEP", f"{MEMBERS}; DELETE = auto()", "Value.KEEP"),
        (ENUM, MEMBERS, "Value.ARCHIVE", "STORE = 1; ARCHIVE = STORE", "Value.STORE"),
        (FLAG, MEMBERS, "Value.ARCHIVE | Value.KEEP", f"{MEMBERS}; BOTH = 3", "Value.BOTH"),
        (CHOICES, "A = 'a'", "Value.A", "FIRST = 'a'", "Value.FIRST"),
    ],
)
def test_a_change_that_keeps_the_meaning_is_harmless(deploy, kind, old, value, new, expected):
    _, namespace = enqueue_and_deploy(deploy, kind, old, value, new)
    assert not reported()
    run_all()
    assert received == [eval(expected, namespace)]


def test_a_member_does_not_become_its_value_if_the_enum_leaves_the_annotation(deploy):
    handle.enqueue(deploy(ENUM, MEMBERS)["Value"].KEEP)
    deploy(DATACLASS, "n: int")
    assert "instance of Value, which the annotation does not mention" in reported()


@pytest.mark.parametrize(
    ("kind", "body", "plain", "note", "expected"),
    [
        (ENUM, MEMBERS, 2, ["enum", "Value", None], "Value.KEEP"),
        (DATACLASS, "amount: int", {"amount": 5}, ["dataclass", "Value", {}], "Value(5)"),
        (EXTRA, "amount: int", {"amount": 5, "n": 1}, ["pydantic", "Value", {}, []], "Value(amount=5, n=1)"),
    ],
)
def test_a_row_without_records_still_runs(deploy, kind, body, plain, note, expected):
    """Table formats 3 to 6 have such rows."""
    namespace = deploy(kind, body)
    handle.enqueue(None)
    Task.objects.update(payload={"args": [plain], "kwargs": {}, "types": {"args": [note], "kwargs": {}}})
    run_all()
    assert received == [eval(expected, namespace)]
