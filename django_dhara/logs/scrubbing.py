"""Masks the secrets in a text that a run leaves behind, and passes it through `DHARA["SCRUB"]` before it is stored."""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar

from django.conf import settings
from django.utils.module_loading import import_string

from django_dhara.lifecycle.current import CurrentRun
from django_dhara.tasks import registry

#: True while the project's function runs. Anything that it logs or prints is not captured.
is_scrubbing: ContextVar[bool] = ContextVar("dhara_is_scrubbing", default=False)


def is_configured(option: str = "SCRUB") -> bool:
    project = getattr(settings, "DHARA", None)
    return isinstance(project, Mapping) and bool(project.get(option))


def scrub(run: CurrentRun, text: str) -> str:
    """Return the text to store. If the project's function fails, that is a notice, without any part of the text."""
    function, text = run.claim.function, run.secrets.mask(text)
    if not text or not is_configured():
        return text
    token = is_scrubbing.set(True)
    try:
        hook, task = import_string(getattr(settings, "DHARA", {})["SCRUB"]), registry.known(function)
        # The project's function may only know a former name of the task.
        for name in dict.fromkeys([function, *(registry.names_of(task) if task else ())]):
            text = str.__str__(hook(name, text))
    except Exception as error:  # noqa: BLE001 - the project's function can raise any exception
        return f'(This text was not stored, because DHARA["SCRUB"] failed with {type(error).__name__}.)'
    else:
        return text
    finally:
        is_scrubbing.reset(token)
