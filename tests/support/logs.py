"""Stored logs, for the tests of the workers, the pages and the API."""

from django.db.models.functions import Now

from django_dhara.database import sql
from django_dhara.logs.warning_store import store_warnings
from django_dhara.models import RunLog
from django_dhara.telemetry.task_warnings import TaskWarning


def a_log(task, *messages, lease=1, level="INFO", **columns):
    """A complete log with one line for each message."""
    lines = [[number, 1e9 + number, level, "shop.tasks", text] for number, text in enumerate(messages, 1)]
    values = {"attempt": lease, "claimed_at": Now(), "is_complete": True, "has_failed": False, "lines": lines}
    values |= {"total": len(columns.get("lines", lines)), **columns}
    RunLog.objects.bulk_create([RunLog(task_id=task.id, lease=lease, **values)])


def logged(task):
    """The messages of each stored log of a task, by lease."""
    return {log.lease: [line[4] for line in log.lines] for log in RunLog.objects.filter(task_id=task.id)}


def a_warning(task, message="details", kind="path_changed"):
    store_warnings(sql.on("default"), {task.id: TaskWarning(kind, message, None)})
