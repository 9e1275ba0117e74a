"""System checks.

settings.py      checks the settings and the database server
declarations.py  checks schedules, subscribers, commands and the options of tasks
shards.py        checks sharded backends
steps.py         compares the steps of sleeping tasks with the code
undiscovered.py  finds declarations in modules that workers do not import
variables.py     finds ignored environment variables and settings
versions.py      reports an untested release of Django
waiting.py       compares waiting tasks and schedules with the code
"""

from django_dhara.checks.settings import check_backend, install

__all__ = ["check_backend", "install"]
