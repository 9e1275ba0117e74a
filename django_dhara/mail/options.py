"""Reads the options of the email backend from `DHARA_EMAIL`, and from the OPTIONS of an alias in `MAILERS`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from difflib import get_close_matches
from typing import Any

from django.conf import settings
from django.core import mail
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

SMTP_BACKEND = "django.core.mail.backends.smtp.EmailBackend"

#: The options that are passed to `Task.using()`. Each mailer can set its own values.
CALL_OPTIONS = ("queue_name", "priority", "max_attempts", "timeout", "expires", "keep")
#: The options that are passed to `@task`. They are the same for all mailers, which all use one task function.
FUNCTION_OPTIONS = ("backend", "backoff", "limits")
_MAILER_KEYS = ("using", "keep_summary", *CALL_OPTIONS)
_SETTING_KEYS = ("email_backend", "keep_summary", *CALL_OPTIONS, *FUNCTION_OPTIONS)


def mailer_settings() -> Mapping[str, Any] | None:
    """Return `MAILERS`, or None if the project does not use that setting. The setting is new in Django 6.1."""
    return getattr(settings, "MAILERS", None) if hasattr(mail, "mailers") else None


def queueing_mailers() -> Iterator[tuple[str | None, Mapping[str, Any]]]:
    """Yield the alias and the OPTIONS of each mailer that uses the queue. For `EMAIL_BACKEND`, the alias is None."""
    mailers = mailer_settings()
    if mailers is None:
        # Django 6.1 warns about reading this deprecated setting, even in projects that do not define it.
        if settings.is_overridden("EMAIL_BACKEND") and _is_queueing_path(settings.EMAIL_BACKEND):  # type: ignore[misc]
            yield None, {}
        return
    for alias, mailer in mailers.items():
        if _is_queueing_path(mailer.get("BACKEND", SMTP_BACKEND)):
            yield alias, mailer.get("OPTIONS", {})


def default_mailer() -> str | None:
    """Return the alias in `MAILERS` that delivers the default mailer's messages, or None if there is no `MAILERS`."""
    if mailer_settings() is None:
        return None
    mailer: str | None = dict(queueing_mailers()).get("default", {"using": "default"}).get("using")
    return mailer


def _is_queueing_path(path: str) -> bool:
    with suppress(ImportError):  # Django reports a missing backend when it is used
        return _is_queueing(import_string(path))
    return False


def _is_queueing(backend_class: object) -> bool:
    return getattr(backend_class, "uses_dhara", False) is True


def read(alias: str | None = None, given: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return `DHARA_EMAIL`, updated with the OPTIONS of a mailer.

    Raises:
        ImproperlyConfigured: the setting or the OPTIONS contain an unknown key.
    """
    shared_options = getattr(settings, "DHARA_EMAIL", {})
    _check_keys("DHARA_EMAIL", shared_options, _SETTING_KEYS)
    _check_keys(f"MAILERS[{alias!r}]['OPTIONS']", given or {}, _MAILER_KEYS)
    options = {**shared_options, **(given or {})}
    if not isinstance(keep_summary := options.get("keep_summary", False), bool):
        raise ImproperlyConfigured(f"The email option 'keep_summary' must be True or False, not {keep_summary!r}.")
    return options


def _check_keys(where: str, options: object, valid_keys: tuple[str, ...]) -> None:
    if not isinstance(options, Mapping):
        raise ImproperlyConfigured(f"{where} must be a dict, not {type(options).__name__}.")
    for key in options:
        if key in valid_keys:
            continue
        if key in FUNCTION_OPTIONS:
            remedy = "It applies to all mailers, so set it in DHARA_EMAIL."
        elif matches := get_close_matches(str(key).lower(), valid_keys, 1):
            remedy = f"Did you mean {matches[0]!r}?"
        else:
            remedy = f"The options are: {', '.join(valid_keys)}."
        raise ImproperlyConfigured(f"{where} has the unknown option {key!r}. {remedy}")


def select(options: Mapping[str, Any], names: tuple[str, ...]) -> dict[str, Any]:
    return {name: options[name] for name in names if options.get(name) is not None}


def wrapped_class(mailer: str | None) -> type:
    """Return the class of the backend that delivers the messages.

    Args:
        mailer: the alias of the mailer in `MAILERS`, or None if the project uses `EMAIL_BACKEND`.

    Raises:
        ImproperlyConfigured: there is no such backend, or it would enqueue the message again.
    """
    where, path = _wrapped_path(mailer)
    try:
        backend_class: type = import_string(path)
    except (ImportError, AttributeError) as error:
        raise ImproperlyConfigured(f"{where} is {path!r}, which cannot be imported: {error}") from error
    if _is_queueing(backend_class):
        raise ImproperlyConfigured(
            f"{where} is {path!r}, so each message would be enqueued again instead of being delivered. "
            f"Wrap a backend that delivers mail, such as {SMTP_BACKEND!r}."
        )
    return backend_class


def _wrapped_path(mailer: str | None) -> tuple[str, str]:
    mailers = mailer_settings()
    if mailers is None:
        return "DHARA_EMAIL['email_backend']", read().get("email_backend", SMTP_BACKEND)
    if not isinstance(mailer, str) or mailer not in mailers:
        raise ImproperlyConfigured(
            f"The option 'using' of Dhara's email backend is {mailer!r}. Set it to the alias in MAILERS that delivers "
            f"the messages. The aliases are: {', '.join(map(repr, mailers))}."
        )
    return f"MAILERS[{mailer!r}]['BACKEND']", mailers[mailer].get("BACKEND", SMTP_BACKEND)


def wrapped_backend(mailer: str | None) -> Any:
    """Return a new instance of the backend that delivers the messages; see `wrapped_class()`."""
    wrapped_class(mailer)
    django_mail: Any = mail  # the available functions depend on the Django version
    if mailer_settings() is None:
        return django_mail.get_connection(_wrapped_path(mailer)[1])
    return django_mail.mailers[mailer]
