"""A worker. Four of these files and `run/execution.py` show the path of a run; see docs/reference/internals.md.

    loop.py        the control loop, and its list of duties
    claims.py      when to claim, and which tasks
    runs.py        the table of runs, and their phases
    settling.py    writes outcomes

The rest are details:

    dispatcher.py  passes runs to the executors of `django_dhara.run`, and knows their capacity
    service.py     the base class of the services that the loop runs
    claim/         prefetching, notifications and the claim statements
    lease/         renewals
    settle/        progress, the settle thread, lasting failures, and the tasks that wait for a settled one
    control/       connecting, commands, stopping and statistics
"""

from typing import TYPE_CHECKING

from django_dhara.lazy import import_on_first_use

if TYPE_CHECKING:
    from django_dhara.worker.loop import Worker

__all__ = ["Worker"]

if not TYPE_CHECKING:  # hidden from type checkers, so that they still report unknown names
    __getattr__ = import_on_first_use(__name__, {"loop": "Worker"})
