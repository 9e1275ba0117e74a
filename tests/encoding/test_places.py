"""A value is kept or refused in each of the five places: arguments, results, steps, messages and events."""

import enum
import json
from collections import ChainMap, OrderedDict, defaultdict, namedtuple
from dataclasses import dataclass
from datetime import datetime, timedelta, tzinfo
from decimal import Decimal
from functools import cached_property
from threading import Lock
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from django.db import connection, transaction
from django.db.models import QuerySet
from django.http import HttpResponse, QueryDict
from django.utils.safestring import mark_safe
from django.utils.translation import gettext_lazy
from hypothesis import HealthCheck, example, given, settings

from django_dhara import Topic, publish, send, task
from django_dhara.compat import django_task
from django_dhara.errors import PayloadError, ResultMissing
from django_dhara.events import topics
from django_dhara.models import Event, Task
from django_dhara.states import State
from tests.app.models import Parcel
from tests.app.typed import Color, Level, Value, echo
from tests.encoding.generated import VALUES, exactly
from tests.support.durable_runs import enqueue, finish, outcome, pass_deadlines, work

pytestmark = [pytest.mark.django_db, pytest.mark.versions]

ID = UUID(int=7)
ROW = {"name": "Lee", "city": "Oslo", "n": 1}
given_values, received = [], []


@task
def keep(value: Value):
    received.append(value)


@task
def keep_row(**row):
    received.append(row)


@task
def give() -> Value:
    return given_values[-1]


@django_task
def djangos_echo(value):
    received.append(value)
    return value


def as_argument(value):
    keep.enqueue(value)
    work()
    return received.pop()


def as_result(value):
    given_values.append(value)
    keep.enqueue(result := give.enqueue())
    work()
    result.refresh()
    assert exactly(result.return_value) == exactly(received[-1])
    return received.pop()


def as_step(value):
    def body(context):
        received.append(context.step("value", lambda: value, returns=Value))
        context.sleep("pause", 60)

    result = enqueue(body)
    work(), pass_deadlines(), work()
    if "cannot be stored" in str(outcome(result)):
        raise PayloadError(outcome(result))
    return received.pop()


def as_message(value):
    def body(context):
        received.append(context.receive("value"))

    send(enqueue(body, receiver), "value", value)
    work()
    return received.pop()


def as_event(value):
    publish(TOPIC, value=value)
    topics._deliver([Event.objects.latest("published_at")], keep, "default", "default")  # `replay()` needs commits
    work()
    return received.pop()


PLACES = [as_argument, as_result, as_step, as_message, as_event]


@pytest.fixture(autouse=True)
def _topic(monkeypatch):
    monkeypatch.setattr(topics, "_retained_topics", {})
    monkeypatch.setitem(globals(), "TOPIC", Topic("kept", keep=60))
