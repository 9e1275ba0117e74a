"""Starts the first slot of a new schedule, as a worker does."""

from django_dhara import every, schedules
from django_dhara.database import sql
from django_dhara.schedules import tick


def start_slot(call):
    at, execute = schedules.set("hourly", every(hours=1), call).next_slot, sql.on("default")
    due = tick.due_schedules(execute, "default", at, limit=1)
    return tick.tick(execute, "default", call.task.get_backend().settings, at, due)
