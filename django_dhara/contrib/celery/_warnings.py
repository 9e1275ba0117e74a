"""Warnings about differences from Celery that only a call can reveal."""

from __future__ import annotations

import warnings
from inspect import currentframe
from itertools import count
from pathlib import Path

_PACKAGE = str(Path(__file__).parent)


def warn(message: str) -> None:
    """Warn at the line of the project's code that has called this package."""
    frame = currentframe()
    for level in count(1):
        if frame is None or not frame.f_code.co_filename.startswith(_PACKAGE):
            warnings.warn(message, stacklevel=level)
            return
        frame = frame.f_back
