"""System checks.

settings.py      checks the settings and the database server
declarations.py  checks schedules, subscribers and the options of tasks
"""

from typing import TYPE_CHECKING

from django_dhara import _moved
from django_dhara.checks.settings import check_backend, install

__all__ = ["check_backend", "install"]

if not TYPE_CHECKING:
    __getattr__ = _moved.earlier_names(__name__)
