"""Stores one use of each capability that the django_dhara on the path has, and prints the ids of the tasks."""

import json
from datetime import timedelta
from decimal import Decimal
from importlib.util import find_spec

import django

django.setup()

import django_dhara as dhara  # noqa: E402
from tests.app.tasks import add  # noqa: E402

results = {}
if hasattr(dhara, "schedules"):  # since table format 2
    from tests.app.limited import render
    from tests.app.steps import echo

    results["limited"] = render.enqueue("page")
    results["flow"] = echo.enqueue([add.enqueue(1), add.enqueue(2)])
    options = {"compare": "none"} if hasattr(dhara.Unique, "compare") else {}  # since table format 7
    results["unique"] = add.using(unique=dhara.Unique(**options)).enqueue(10)
    dhara.limits.set("pdf", 7)
    dhara.schedules.set("yearly", dhara.every(days=365), add.bind(20))
    dhara.publish(dhara.Topic("sold", keep=timedelta(days=1)), a=30)
if find_spec("tests.app.typed"):  # since table format 3
    from tests.app import typed

    results["typed"] = typed.echo.using(idempotency_key="typed").enqueue(Decimal("9.90"))
    results["typed input"] = typed.untyped.enqueue(results["typed"])

print(json.dumps({"code": dhara.__file__, "ids": {name: str(result.id) for name, result in results.items()}}))
