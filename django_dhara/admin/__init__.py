"""The admin: what is in the queue, why it waits, and actions such as cancel and retry.

Only the pages of schedules, events and limits import task functions.

overview_page/   the overview: problems, figures, charts and tables
task_list/       the list of tasks: search, filters, actions and bulk changes
task_page/       the page of one task
dead_letters/    dead tasks, grouped by function and error
queue_pages/     the list of queues, the page of one, pause and resume
schedule_pages/  the list of schedules, the page and the form of one, and its buttons
event_pages/     the list of topics, and the events of one
limit_pages/     the list of limits, the page of one, and the forms that change and pause
worker_pages/    the list of workers, the page of one, drain and stacks
drawing/         charts as SVG
tokens.py        tokens of the HTTP API
entries.py       links to the overview and dead letters on the admin's start page
readonly.py      the base of all pages
lists.py         the base of all lists
migrated.py      what pages say before `migrate` has run
audit.py         who changed queues and workers
links.py         addresses of pages
databases.py     the database that a page shows
text.py          times, states, JSON and names as text
"""

from django_dhara.admin.event_pages.event_admin import EventAdmin
from django_dhara.admin.limit_pages.limit_admin import LimitAdmin
from django_dhara.admin.queue_pages.queue_admin import QueueAdmin
from django_dhara.admin.schedule_pages.schedule_admin import ScheduleAdmin
from django_dhara.admin.task_list.bulk_changes import BulkChangeAdmin
from django_dhara.admin.task_page.task_admin import TaskAdmin
from django_dhara.admin.tokens import TokenAdmin
from django_dhara.admin.worker_pages.worker_admin import WorkerAdmin

__all__ = [
    "BulkChangeAdmin",
    "EventAdmin",
    "LimitAdmin",
    "QueueAdmin",
    "ScheduleAdmin",
    "TaskAdmin",
    "TokenAdmin",
    "WorkerAdmin",
]
