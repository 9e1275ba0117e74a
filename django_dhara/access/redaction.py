"""Hides the secrets among a task's arguments, and whatever the function in `DHARA["REDACT"]` hides.

All code that displays arguments uses this module. If the function cannot be imported, raises an exception or does not
return a dict, the arguments are hidden and the reason is logged. The arguments are also hidden if the `DHARA` setting
is invalid in a way that suggests a typo in `REDACT`. The emails of django-celery-email are always redacted.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from traceback import extract_tb
from typing import Any, NamedTuple

from django.conf import settings
from django.utils.module_loading import import_string

from django_dhara.conf import project
from django_dhara.encoding.masking import MASK
from django_dhara.tasks import celery_hints, parameters, registry, sensitive
from django_dhara.telemetry import log_lines

SHOWN_MAIL_FIELDS = ("subject", "to", "cc", "bcc")
#: While this returns true, callers must reject searches by argument, because the results would reveal redacted values.
is_redacting = project.is_redacting


class DisplayedArguments(NamedTuple):
    """The arguments of a task, prepared for display."""

    #: The arguments as JSON text, or an empty string if they are hidden.
    text: str
    #: True if secrets were hidden or `REDACT` was applied, so the task may receive other values.
    is_redacted: bool = False
    #: True if the arguments could not be redacted, in which case they must not be shown at all.
    is_hidden: bool = False


def mail_functions() -> tuple[str, ...]:
    """Return the names of django-celery-email's task. Its arguments are whole emails and the mail server's password."""
    own_name = getattr(settings, "CELERY_EMAIL_TASK_CONFIG", {}).get("name")
    return "djcelery_email_send_multiple", own_name or "djcelery_email.tasks.send_emails"


def applies_to(function: str, text: str, layout: str | None = None) -> bool:
    """Return whether these arguments need redacting. The text may be truncated."""
    return _has_own_rules(function) or sensitive.may_have_secrets(registry.find(function), text, layout)


def _has_own_rules(function: str) -> bool:
    return is_redacting() or function in mail_functions()


def hides_key(limit_name: str, value: str = "") -> bool:
    """Return whether a limit's key must not be shown. It may be computed from any argument, so `REDACT` hides all."""
    return is_redacting() or sensitive.is_secret_key(limit_name, value)


def redact_arguments(function: str, text: str, layout: str | None = None) -> DisplayedArguments:
    """Redact the arguments of a task for display.

    Args:
        function: the dotted path of the task's function.
        text: the payload as JSON text. If it needs redacting, it must not be truncated.
        layout: the names that a task's positional arguments were stored under.
    """
    if not _has_own_rules(function):
        return _hide_secrets(function, text, layout)
    try:
        shown = _apply_redaction(function, text) if is_redacting() else json.loads(text)
        if function in mail_functions():
            shown = {part: _summarize_mail(value) for part, value in shown.items()}
        shown = sensitive.hide_secrets(registry.find(function), shown, layout, original=json.loads(text))
        return DisplayedArguments(json.dumps(shown, ensure_ascii=False), is_redacted=True)
    except Exception as error:  # noqa: BLE001 - the project's `REDACT` function can raise any exception
        # The exception's message and its frames' variables are left out, because they may hold a hidden value.
        frame = extract_tb(error.__traceback__)[-1]
        reason = f"{type(error).__name__} at {frame.filename}:{frame.lineno}: {frame.line}"
        log_lines.ARGUMENTS_HIDDEN.log_throttled(function, function=function, reason=reason)
        return DisplayedArguments("", is_redacted=True, is_hidden=True)


def _hide_secrets(function: str, text: str, layout: str | None) -> DisplayedArguments:
    if not sensitive.may_have_secrets(task := registry.find(function), text, layout):
        return DisplayedArguments(text)
    try:
        shown = sensitive.hide_secrets(task, stored := json.loads(text), layout)
    except (ValueError, RecursionError):  # PostgreSQL accepts JSON that Python cannot read
        return DisplayedArguments("", is_redacted=True, is_hidden=True)
    if shown == stored:
        return DisplayedArguments(text)
    return DisplayedArguments(json.dumps(shown, ensure_ascii=False), is_redacted=True)


def redact_event_arguments(subscribers: Iterable[str], text: str) -> DisplayedArguments:
    """Redact the arguments of an event, by the rules for each of its subscribers.

    If there are no subscribers, `REDACT` hides the arguments, because it must be called with a function path.
    """
    result = DisplayedArguments("", is_redacted=True, is_hidden=True)
    for function in [*subscribers] or [""] * (not is_redacting()):
        result = redact_arguments(function, text)
        if result.is_hidden:
            break
        text = result.text
    return result


def _summarize_mail(value: Any) -> Any:
    """Hide all values but the subject and the recipients, which is what Dhara's own email backend shows."""
    if isinstance(value, dict):
        return {key: item if key in SHOWN_MAIL_FIELDS else _summarize_mail(item) for key, item in value.items()}
    return [*map(_summarize_mail, value)] if isinstance(value, list) else MASK


def _apply_redaction(function: str, text: str) -> Any:
    # The arguments of Celery's built-in tasks contain nested calls to other tasks. `REDACT` would not recognize the
    # arguments of those calls, so hide everything.
    if function in celery_hints.BUILT_IN_TASKS:
        return {"args": [MASK], "kwargs": {}}
    arguments = json.loads(text)
    keywords = set(arguments["kwargs"]) if _is_call(arguments) else None
    for name in function_names(function):
        arguments = _load_hook()(name, arguments)
        if not isinstance(arguments, dict):
            raise TypeError(f"redact() must return a dict, not {type(arguments).__name__}")
    if keywords is not None and _is_call(arguments):
        _apply_to_positional_arguments(function, arguments, keywords)
    return arguments


def _is_call(payload: Any) -> bool:
    return (
        isinstance(payload, dict) and isinstance(payload.get("args"), list) and isinstance(payload.get("kwargs"), dict)
    )


def _apply_to_positional_arguments(function: str, payload: dict[str, Any], keywords: set[str]) -> None:
    """If `REDACT` has set a keyword for an argument that was passed by position, put that value in its place.

    So `payload["kwargs"]["card"] = "…"` hides the card however it was passed. `keywords` are those of the real call.
    """
    names = parameters.positional_names(task := registry.find(function))
    if len(payload["args"]) > len(names) and payload["kwargs"].keys() - keywords and not _takes_any(task):
        # The function has changed or is gone, so any of the arguments could be the secret.
        payload["args"] = [MASK] * len(payload["args"])
    for position, name in enumerate(names[: len(payload["args"])]):
        if name in payload["kwargs"] and name not in keywords:
            payload["args"][position] = payload["kwargs"].pop(name)


def _takes_any(task: Any) -> bool:
    return bool(task) and any(each.kind is each.VAR_POSITIONAL for each in parameters.parameters_of(task))


def function_names(function: str) -> list[str]:
    """Return the current and former names of a task function.

    If the function was renamed, the name stored on a task may differ from the name that `REDACT` checks for.

    Raises:
        ImportError: the function is not registered, and a `tasks` module that might define it failed to import.
    """
    if registry.known(function) is None:
        registry.discover_all()
    task = registry.known(function)
    return list(dict.fromkeys([function, *(registry.names_of(task) if task else ())]))


def _load_hook() -> Callable[[str, Any], Any]:
    path = project.read_with_fallbacks().redact
    if not path or project.may_be_mistyped("REDACT"):
        raise ValueError("The DHARA setting is invalid; run `manage.py check` for details")
    hook: Callable[[str, Any], Any] = import_string(path)
    return hook
