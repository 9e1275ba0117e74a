"""Finds environment variables that seem to be meant for Dhara, but have no effect.

Other names that start with DHARA_ are left alone, because the project's settings may read them.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from difflib import get_close_matches

from django.conf import settings
from django.core.checks import CheckMessage, Warning

from django_dhara import conf
from django_dhara.conf import project

#: The variables of the commands' flags, apart from options. Importing all commands would slow down every check.
FLAG_VARIABLES = (
    "BACKEND", "BURST", "DOCTOR_DATABASE", "DOCTOR_FAIL_ON", "DOCTOR_FORMAT", "DRY_RUN", "EXCLUDE_QUEUES", "FORMAT",
    "HEARTBEAT_FILE", "LOG_FORMAT", "MAX_TASKS", "METRICS_HOST", "METRICS_PORT", "MIGRATE_ALLOW_NEWER", "MIGRATE_CHECK",
    "MIGRATE_DATABASE", "MIGRATE_DSN", "MIGRATE_WAIT", "NAME", "ONCE", "PRUNE", "QUEUES", "RANGE", "REAP", "RELOAD",
    "SCHEDULE", "CAPACITY", "CANCELED_DAYS", "COMPLETED_DAYS", "DEAD_DAYS", "KEYED_DAYS",
)  # fmt: skip
_KNOWN = [f"DHARA_{name.upper()}" for name in (*FLAG_VARIABLES, *conf.OPTIONS, *project.VARIABLES.values())]


def check_variables() -> Iterator[CheckMessage]:
    for name in sorted(name for name in os.environ if name.upper().startswith("DHARA_")):
        message, key = f"environment variable {name} is ignored.", name.removeprefix("DHARA_")
        if key.lower() in project.KEYS and name.upper() not in project.VARIABLES:
            if conf.get_env(name) and not _may_be_read_by_settings(key, conf.get_env(name)):
                yield Warning(message, hint=f"Set DHARA[{key!r}] in your settings.", id="dhara.W003")
        elif name not in _KNOWN and (matches := _find_similar(name.upper())):
            yield Warning(message, hint=f"Did you mean {matches[0]}?", id="dhara.W003")


def _may_be_read_by_settings(key: str, value: str) -> bool:
    """Settings can convert a value in any way, but an address that they have read still appears in the result."""
    given = getattr(settings, "DHARA", None)
    if not isinstance(given, Mapping) or key not in given:
        return False
    addresses = re.findall(r"[\w.+-]+@[\w.-]+|https?://\S+\w", value)
    return all(address in str(given[key]) for address in addresses)


def _find_similar(name: str) -> list[str]:
    if name in ("DHARA_ENV", "DHARA_ENVIRONMENT_NAME") and not project.read_with_fallbacks().environment:
        return ["DHARA_ENVIRONMENT"]
    same_stem = [known for known in _KNOWN if _stem(known) == _stem(name)]
    return get_close_matches(name, same_stem, 1, cutoff=0) or get_close_matches(name, _KNOWN, 1, cutoff=0.9)


def _stem(name: str) -> str:
    """Remove the parts that are easy to get wrong: a negation, the command and the unit."""
    return re.sub(r"^DHARA_((NO|WORKER|MIGRATE|DOCTOR)_)*|_(SECONDS|TIMEOUT|INTERVAL|DAYS|BYTES|MB)$", "", name)
