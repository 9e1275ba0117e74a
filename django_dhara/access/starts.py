"""Decides who may start a function with arguments of their own choice, through a form or the HTTP API.

Retries, copies, replays, "Run now" and model actions take no arguments from the user. They only need their permission.
"""

from __future__ import annotations

from copy import copy
from typing import Any

from django.http import HttpRequest

from django_dhara.access import redaction
from django_dhara.conf import project
from django_dhara.models import Task as Row
from django_dhara.tasks import registry


def may_start(request: HttpRequest | None, task: Any, site: Any = None, *, is_schedule: bool = False) -> bool:
    """Return whether `ADMIN_FUNCTIONS` and `TaskAdmin.may_run()` allow a function. For a user, followers are refused.

    Args:
        request: the request of a user, or None for a token.
        site: the admin site of the page. If it has no task pages, or is None, all sites must agree.
        is_schedule: the caller has checked the permission for schedules, so the user needs none for tasks.
    """
    # The arguments of django-celery-email name the mail server, so an edit could send a hidden email anywhere.
    if not project.is_admin_function(task.module_path) or task.module_path in redaction.mail_functions():
        return False
    if request is None:
        return True
    if task.module_path in follower_names():
        return False
    if is_schedule:
        request = copy(request)
        vars(request)["dhara_is_permitted"] = True
    return all(page.may_run(request, task) for page in model_admins(Row, site) if hasattr(page, "may_run"))


def follower_names() -> set[str]:
    """Return the functions with `@on(task)`. They take another task's result, which nobody can type."""
    return {name for followers in list(registry.followers.values()) for name in followers}


def is_permitted(request: HttpRequest) -> bool:
    """Whether `may_start()` is asking about a schedule, so that only a project's own rules in `may_run()` apply."""
    return hasattr(request, "dhara_is_permitted")


def model_admins(model: Any, site: Any) -> list[Any]:
    """Return the model's admin on this site or, if it has none there, on all sites."""
    from django.contrib.admin.sites import all_sites

    sites = [site] if site is not None and site.is_registered(model) else all_sites
    return [each.get_model_admin(model) for each in sites if each.is_registered(model)]
