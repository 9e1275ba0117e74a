"""The doctor's report on stored calls that this code cannot run. tests/checks/test_waiting.py has the details."""

from io import StringIO

import pytest
from django.core.management import CommandError, call_command

from django_dhara.models import Task
from django_dhara.tasks import registry
from tests.app.models import Parcel
from tests.app.typed import Color, describe, echo
from tests.support.rows import a_task

pytestmark = pytest.mark.postgresql


def test_lists_each_function_and_fails(commits, monkeypatch):
    monkeypatch.setenv("COLUMNS", "120")
    monkeypatch.setattr("django_dhara.mismatches.MAX_VALUES", 5)
    for function in ("shop.gone", "shop.gone", "shop.lost"):
        a_task(function=function)
    a_task(payload={"args": [], "kwargs": {}}), a_task(backend="old")
    echo.enqueue(Parcel.objects.create())
    Parcel.objects.all().delete()
    stored = Task.objects.get(id=describe.enqueue(Color.RED).id)
    Task.objects.filter(id=stored.id).update(payload=stored.payload | {"args": ["pink"]})
    for _ in range(9):
        a_task(function="tests.app.typed.aecho", payload=stored.payload)
    output = StringIO()
    with pytest.raises(CommandError, match="exit code 2"):
        call_command("dhara_doctor", stdout=output)
    text = output.getvalue()
    assert (
        "codebase:\n  - 2 tasks of shop.gone: there is no module 'shop' in this process\n  - 1 task of shop.lost"
        in text
    )
    for heading in ("ERROR dhara.D080", "ERROR dhara.D120", "ERROR dhara.D121", "WARNING dhara.D122"):
        assert heading in text
    assert "INFO dhara.D123" in text
    assert "ERROR dhara.D124" in text


def test_reports_a_module_that_cannot_be_imported(commits, monkeypatch):
    monkeypatch.setattr(registry.discovery, "import_modules", lambda: 1 / 0)
    monkeypatch.setattr(registry, "_discovered", False)
    monkeypatch.setattr(registry, "_import_error", "")
    with pytest.raises(CommandError, match="exit code 2"):
        call_command("dhara_doctor", stdout=(output := StringIO()))
    assert "ERROR dhara.D125" in output.getvalue()
