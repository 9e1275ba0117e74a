"""Decides who may start a function with arguments of their own choice, now or by a schedule.

Retries, copies, replays, "Run now" and model actions take no arguments from the user. They only need their permission.
"""

from __future__ import annotations

from typing import Any

from django.http import HttpRequest

from django_dhara.access import redaction
from django_dhara.conf import project
from django_dhara.models import Task as Row
from django_dhara.tasks import registry


def may_start(request: HttpRequest | None, task: Any, site: Any = None) -> bool:
    """Return whether `ADMIN_FUNCTIONS` and `TaskAdmin.may_run()` allow running or scheduling a function.

    For a user, followers are refused.

    Args:
        request: the request of a user, or None for a token.
        site: the admin site of the page. If it has no task pages, or is None, all sites must agree.
    """
    # The arguments of django-celery-email name the mail server, so an edit could send a hidden email anywhere.
    if not is_listed(task) or task.module_path in redaction.mail_functions():
        return False
    return request is None or (task.module_path not in follower_names() and may_run(request, task, site))


def may_run(request: HttpRequest, task: Any, site: Any) -> bool:
    """Ask `TaskAdmin.may_run()`, both in general and about the task, if any. Without such pages, use its default."""
    pages = [page for page in model_admins(Row, site) if hasattr(page, "may_run")]
    if not pages:
        return request.user.has_perms(["dhara.view_task", "dhara.enqueue_task"])
    return all(page.may_run(request, None) and (task is None or page.may_run(request, task)) for page in pages)


def is_listed(task: Any) -> bool:
    """Whether `ADMIN_FUNCTIONS` has a function. No pattern covers a command, whose options may do almost anything."""
    return project.is_admin_function(task.module_path, by_name=hasattr(task.func, "dhara_is_command"))


def follower_names() -> set[str]:
    """Return the functions with `@on(task)`. They take another task's result, which nobody can type."""
    return {name for followers in list(registry.followers.values()) for name in followers}


def model_admins(model: Any, site: Any) -> list[Any]:
    """Return the model's admin on this site or, if it has none there, on all sites."""
    from django.contrib.admin.sites import all_sites

    sites = [site] if site is not None and site.is_registered(model) else all_sites
    return [each.get_model_admin(model) for each in sites if each.is_registered(model)]
