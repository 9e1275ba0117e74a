"""Registers the system checks of the Celery layer, without importing it.

Django makes its list of checks before it runs any. If only the modules with tasks import the layer, it is not loaded
at that time, and could not register its own checks.
"""

from __future__ import annotations

import sys
from typing import Any

from django.core.checks import register

from django_dhara.tasks import registry


def install() -> None:
    register(check_celery, "celery")
    register(check_source, "celery", deploy=True)


def check_celery(**kwargs: Any) -> Any:
    return checks.check_celery() if (checks := _find_checks()) else []


def check_source(**kwargs: Any) -> Any:
    return checks.check_source() if (checks := _find_checks()) else []


def _find_checks() -> Any:
    if "django.core.management.commands.check" in sys.modules:
        registry.importable()
    return sys.modules.get("django_dhara.contrib.celery._checks")
