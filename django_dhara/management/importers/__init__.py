"""Imports waiting tasks and schedules from other task queues, for the `dhara_import` command.

Each supported queue has a module that describes its tables and translates their rows. The `move` and `undo` modules
write the changes. The tables are read with raw SQL, so the other queue's package does not need to be installed.
"""

from django_dhara.management.importers import celery_beat, django_q2, procrastinate, tasks_db

#: The tables of each queue, in the order in which they are moved.
SOURCES = {
    "celery-beat": (celery_beat.ROWS, celery_beat.ENTRIES),
    "django-q2": (django_q2.SCHEDULES, django_q2.TASKS),
    "django-tasks-db": (tasks_db.TASKS,),
    "procrastinate": (procrastinate.JOBS,),
}
