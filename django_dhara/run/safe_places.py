"""Decides from a thread's stack whether an exception may be raised there; see `interrupts.py`."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from traceback import walk_stack
from types import FrameType

#: An exception in these packages could break a connection that the function needs to save its work, and `logging`
#: would swallow it.
_UNINTERRUPTIBLE = (
    "psycopg",
    "psycopg_binary",
    "psycopg_c",
    "psycopg_pool",
    "psycopg2",
    "django.db.backends",
    "django.db.transaction",
    "django_dhara.logs",
    "django_dhara.run.connections",
    "django_dhara.run.context",
    "django_dhara.run.cutoff",
    "importlib",
    "logging",
)
#: These Django functions would swallow an exception, or skip the remaining `on_commit` callbacks.
_CALLBACKS = {"on_commit", "run_and_clear_commit_hooks", "send_robust"}
#: The ORM's writes call one of these. An exception during such a write marks the caller's transaction for rollback.
_WRITE_BLOCKS = frozenset({"atomic", "mark_for_rollback_on_error"})
#: Both we and the function call these packages, so their frames belong to their caller.
_SHARED = sys.stdlib_module_names | {"asgiref", "django"}


def frames_from(frame: FrameType | None) -> Iterator[FrameType]:
    return (each for each, _ in (walk_stack(frame) if frame else ()))


def is_fragile(frame: FrameType) -> bool:
    return is_in_package(frame, *_UNINTERRUPTIBLE) or would_swallow(frame)


def would_swallow(frame: FrameType) -> bool:
    """Whether an exception inside this call would not reach the task."""
    return frame.f_code.co_name in _CALLBACKS or is_in_package(frame, "logging")


def is_write(frame: FrameType) -> bool:
    """Whether this is a call such as `save()`, `update()` or `delete()`."""
    has_block = not _WRITE_BLOCKS.isdisjoint(frame.f_code.co_names)
    return has_block and is_in_package(frame, "django.db.models", "django.contrib.contenttypes.fields")


def is_own_code(frame: FrameType | None) -> bool:
    """Whether the thread works for this package at the moment, rather than for a function that we have called."""
    packages = (str(each.f_globals.get("__name__")).partition(".")[0] for each in frames_from(frame))
    return next((name for name in packages if name not in _SHARED), None) == "django_dhara"


def is_in_package(frame: FrameType, *packages: str) -> bool:
    module = f"{frame.f_globals.get('__name__')}."
    return any(module.startswith(f"{package}.") for package in packages)
