"""The names that the manual's examples use without defining them, or import from the reader's project."""

# ruff: noqa: F401, F403
# mypy: implicit-reexport

from typing import Any

from django.db import transaction
from django.urls import include, path

from django_dhara import *
from django_dhara import Context, Task, TaskResult
from django_dhara.contrib.celery import Celery
from django_dhara.testing import *

app: Celery
context: Context
result: TaskResult[None]

charge_card: Task[[int], None]
close_import: Task[[int], None]
import_row: Task[[dict[str, str]], None]
print_label: Task[[int], str]
report_sales: Task[[], int]
reserve: Task[[int], None]
send_receipt: Task[[int], None]
send_reminder: Task[[int], None]
send_statement: Task[[int], None]
ship: Task[[int], str]
tell_support: Task[[int], None]
track: Task[[str], None]
welcome: Task[[int], None]


def __getattr__(name: str) -> Any:
    """Any other name belongs to the reader's project, such as a model or a setting."""
