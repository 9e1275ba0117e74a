"""Turns off an optimization if the private API that it needs has changed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django_dhara.telemetry import log_lines

#: For each optimization that this process has tried, the error that turned it off, or None.
_errors: dict[str, str | None] = {}


def is_usable(name: str, probe: Callable[..., object], *arguments: Any) -> bool:
    """Whether an optimization can be used. The first call runs the probe, and logs a warning if that raises an error.

    A probe must not send anything to a server. An error during the real work could not be caught instead, because the
    statement may already have run.
    """
    if name not in _errors:
        try:
            probe(*arguments)
            _errors.setdefault(name, None)
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            reason = f"{type(error).__name__}: {error}"
            if _errors.setdefault(name, reason) is reason:  # otherwise, another thread has logged it
                log_lines.OPTIMIZATION_OFF.log(optimization=name, reason=reason)
    return _errors[name] is None


def expect(owner: object, **classes: Any) -> None:
    """Raise an error unless `owner` has these attributes, with values of these classes."""
    for name, cls in classes.items():
        if not isinstance(value := getattr(owner, name), cls):
            raise TypeError(f"{type(owner).__name__}.{name} now has the type {type(value).__name__}")
