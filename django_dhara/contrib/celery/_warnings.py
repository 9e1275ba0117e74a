"""Warns about differences from Celery that system checks cannot detect, because they depend on how a task is called."""

from __future__ import annotations

import warnings
from inspect import currentframe
from itertools import count
from pathlib import Path

_PACKAGE = str(Path(__file__).parent)


def warn(message: str) -> None:
    """Issue a warning that points to the line of project code that called this package."""
    frame = currentframe()
    for level in count(1):
        if frame is None or not frame.f_code.co_filename.startswith(_PACKAGE):
            warnings.warn(message, stacklevel=level)
            return
        frame = frame.f_back


def is_called_by_project() -> bool:
    """Return whether the calling function was itself called from outside this package."""
    frame = currentframe()
    caller = frame and frame.f_back and frame.f_back.f_back
    return caller is not None and not caller.f_code.co_filename.startswith(_PACKAGE)
