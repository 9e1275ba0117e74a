"""System checks.

settings.py      checks the settings and the database server
declarations.py  checks schedules, subscribers and the options of tasks
"""

from django_dhara.checks.settings import check_backend, install

__all__ = ["check_backend", "install"]
