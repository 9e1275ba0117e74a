"""The system checks of the email backend."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from importlib import import_module
from typing import Any

from django.conf import settings
from django.core.checks import CheckMessage, Error, Warning, register
from django.core.exceptions import ImproperlyConfigured

from django_dhara.mail import options

_HINT = "See docs/howto/email.md."


def install() -> None:
    """Register the checks, and make task discovery include the mail tasks if the project uses them."""
    register(check_email)
    register(check_delivery, deploy=True)
    with suppress(ImproperlyConfigured):  # dhara.E002 reports that there is no tasks API
        from django_dhara.tasks import registry

        registry.loaders.append(_load_tasks)


@cache
def _load_tasks() -> None:
    """Import the mail tasks, so that their queue and limits are registered before a worker claims a mail task."""
    # Invalid email settings must not block other tasks. The system checks report such settings.
    with suppress(Exception):
        if any(options.queueing_mailers()):
            import_module("django_dhara.mail.tasks")


def check_email(app_configs: object = None, **kwargs: object) -> Iterator[CheckMessage]:
    """Check each mailer that uses the queue. An error that several mailers share is reported once."""
    errors = [
        error for alias, mailer_options in options.queueing_mailers() for error in _check_mailer(alias, mailer_options)
    ]
    yield from {error.msg: error for error in errors}.values()
    shared_options = getattr(settings, "DHARA_EMAIL", None)
    if (
        options.mailer_settings() is not None
        and isinstance(shared_options, Mapping)
        and "email_backend" in shared_options
    ):
        yield Warning(
            "DHARA_EMAIL['email_backend'] is ignored, because the project has a MAILERS setting.",
            hint="Remove it. A mailer's 'using' option specifies the alias that delivers its messages.",
            id="dhara.W021",
        )


def check_delivery(app_configs: object = None, **kwargs: object) -> Iterator[CheckMessage]:
    """Apply Django's check for development backends to the mailer that we wrap, since Django sees only ours."""
    alias, mailers = options.default_mailer(), options.mailer_settings() or {}
    path = mailers[alias].get("BACKEND", "") if isinstance(alias, str) and alias in mailers.keys() - {"default"} else ""
    if path.startswith("django.core.mail.backends.") and path != options.SMTP_BACKEND:
        message = f"The default mailer queues its messages for MAILERS[{alias!r}], which does not send them ({path})."
        yield Error(message, hint="Use a backend that delivers mail, such as the SMTP backend.", id="mail.E001")


def _check_mailer(alias: str | None, mailer_options: Mapping[str, Any]) -> Iterator[CheckMessage]:
    from django_dhara.compat import InvalidTask
    from django_dhara.mail.backend import EmailBackend
    from django_dhara.tasks.backends import backend_of

    try:
        options.read(alias, mailer_options)
        backend = EmailBackend(alias=alias, **mailer_options)
        backend_of(backend.configure(import_module("django_dhara.mail.tasks").send_email))
    except (ImproperlyConfigured, InvalidTask) as error:
        yield Error(f"The options of the email backend are invalid: {error}", hint=_HINT, id="dhara.E021")
        return
    try:
        options.wrapped_class(backend.mailer)
    except ImproperlyConfigured as error:
        yield Error(str(error), hint=_HINT, id="dhara.E022")
