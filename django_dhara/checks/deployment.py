"""The checks of `check --deploy`."""

from __future__ import annotations

import re

from django.conf import settings
from django.core.checks import CheckMessage, Error, Info
from django.urls import NoReverseMatch, get_script_prefix, reverse

from django_dhara.compat import task_backends


def check_test_backends() -> list[CheckMessage]:
    """Report the backends that keep their tasks in memory."""
    return [
        Error(
            f"TASKS[{backend.alias!r}] uses {type(backend).__name__}, which is only for tests and development. No "
            "worker sees its tasks, they do not run when they are due, and they are lost when the process ends.",
            hint="In production, set BACKEND to 'django_dhara.backend.DharaBackend'.",
            id="dhara.E036",
        )
        for backend in task_backends.all()
        if getattr(backend, "is_for_tests", False)
    ]


def check_probe_redirects() -> list[CheckMessage]:
    """This is not a warning, because probes that use HTTPS are not affected."""
    if not (settings.SECURE_SSL_REDIRECT and getattr(settings, "ROOT_URLCONF", None)):
        return []
    try:
        path = reverse("dhara_probes:readyz").removeprefix(get_script_prefix())
    except NoReverseMatch:
        return []
    if any(re.search(pattern, path) for pattern in settings.SECURE_REDIRECT_EXEMPT):
        return []
    message = f"SECURE_SSL_REDIRECT redirects /{path}. A probe over plain HTTP may take that for success."
    hint = f"Add r'^{path.removesuffix('readyz')}(livez|readyz)$' to SECURE_REDIRECT_EXEMPT."
    return [Info(message, hint=hint, id="dhara.I004")]
