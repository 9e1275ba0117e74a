"""The admin pages, which show each task and why it is waiting, and offer actions such as cancel and retry.

The pages import the modules that declare tasks, to learn the names of parameters. They still work if that fails.

actions/         the sequence that every change goes through, from the permission to the message
overview_page/   the overview: problems, figures, charts and tables
task_list/       the task list: search, filters, actions and bulk changes
task_page/       the detail page of a task
run_pages/       running a task by hand, and the form for a function's arguments
flow_page/       the diagram of a task's flow
dead_letters/    dead tasks, grouped by function and error
queue_pages/     the queue list and detail page, and pausing and resuming a queue
schedule_pages/  the schedule list, detail page, form and actions
event_pages/     the topic list, a topic's events, and replaying events
limit_pages/     the limit list and detail page, and the forms that change or pause limits
worker_pages/    the worker list and detail page, draining a worker and showing its stacks
model_actions/   `task_action()` for a project's own admin, and the page with its progress
drawing/         charts as SVG
registration.py  registers the models, and imports their pages on first use
tokens.py        tokens of the HTTP API
entries.py       links to the overview and dead letters on the admin's index page
navigation.py    the tabs and breadcrumbs of every page
readonly.py      the base class of all pages
lists.py         the base classes of all lists
calls.py         shows a task as a call, such as `ship(order_id=26)`
objects.py       shows the model instances among the arguments by name
object_links.py  `tasks_link`, which leads from an object in a project's own admin to its tasks
audit.py         reads and writes entries in Django's admin log
links.py         links between pages
databases.py     the database that a page shows
text.py          formatting of times, states, JSON and names
"""

from typing import TYPE_CHECKING

from django_dhara.admin import registration
from django_dhara.lazy import import_on_first_use

if TYPE_CHECKING:
    from django_dhara.admin.event_pages.event_admin import EventAdmin
    from django_dhara.admin.limit_pages.limit_admin import LimitAdmin
    from django_dhara.admin.model_actions.action import task_action
    from django_dhara.admin.object_links import tasks_link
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
    "task_action",
    "tasks_link",
]

_MODULES = {pages.module: pages.class_name for pages in registration.PAGES.values()}

if not TYPE_CHECKING:  # hidden from type checkers, so that they still report unknown names
    __getattr__ = import_on_first_use(
        __name__, {**_MODULES, "model_actions.action": "task_action", "object_links": "tasks_link"}
    )

registration.register_stand_ins()
