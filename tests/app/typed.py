"""Tasks whose arguments and results have types that JSON does not have."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from datetime import date, datetime
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID

import pydantic
from django.db import models

from django_dhara import task
from tests.app.models import Note, Parcel, Seat


class Color(enum.Enum):
    RED = "red"
    BLUE = 2
    NONE = None
    GREY = (128, Decimal("0.5"))


class Access(enum.Flag):
    READ = 1
    WRITE = 2


class Level(models.IntegerChoices):
    LOW = 1
    HIGH = 2


class Holiday(date, models.Choices):
    NEW_YEAR = 2027, 1, 1, "New Year"


class Point(NamedTuple):
    x: int
    color: Color


@dataclass(frozen=True)
class Line:
    price: Decimal
    sizes: frozenset[Parcel.Size] = frozenset()


@dataclass
class Basket:
    lines: list[Line]
    extra: Value = None
    parent: Basket | None = field(default=None, kw_only=True)


class Invoice(pydantic.BaseModel):
    due: datetime
    lines: list[Line] = []
    color: Color = Color.RED
    payment_id: UUID | str = pydantic.Field("", alias="paymentId")


Value = Color | Access | Level | Holiday | Parcel.Size | Point | Line | Basket | Invoice | Parcel | Seat | list[Any]


@task
def echo(value: Value) -> Value:
    return value


@task(takes_context=True)
async def aecho(context, value: Value) -> Value:
    return value


@task(atomic=True)
def describe(value: Value) -> None:
    Note.objects.create(text=f"{type(value).__name__} {getattr(value, 'owner', value)}"[:200])


@task
def untyped(value=None, *args, **kwargs):
    return value
