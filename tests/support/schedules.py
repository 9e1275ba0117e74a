"""Rows of schedules."""

from django_dhara import every, schedules
from django_dhara.models import Schedule
from tests.app.tasks import add


def a_schedule(name="report", **columns):
    schedules.set(name, every(hours=1), add.bind(1))
    Schedule.objects.filter(name=name).update(**columns)
    return Schedule.objects.get(name=name)
