"""The rule by which the soak test decides whether a series of samples is flat."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from statistics import median
from typing import NamedTuple

#: A run is split into this many windows of equal length. The first ones are the warm-up, and are not judged.
WINDOWS, WARM_UP = 8, 2
#: A series that rises in every window may use only this share of its allowance.
STEADY_SHARE = 0.25


class Allowance(NamedTuple):
    """How much a series may grow: a share of its first level, plus an amount in its own unit."""

    share: float
    amount: float


class Trend(NamedTuple):
    """The medians of the first and the last window after the warm-up, and the verdict."""

    first: float
    last: float
    is_flat: bool


def judge(samples: Sequence[float], allowance: Allowance) -> Trend:
    """Judge samples that were taken at equal intervals. Medians hide the sawtooth of pruning and vacuuming.

    Raises:
        ValueError: there are fewer samples than windows.
    """
    if len(samples) < WINDOWS:
        raise ValueError(f"at least {WINDOWS} samples are needed, but there are {len(samples)}")
    levels = medians(samples, WINDOWS)[WARM_UP:]
    allowed = levels[0] * allowance.share + allowance.amount
    if all(before < after for before, after in pairwise(levels)):
        allowed *= STEADY_SHARE
    return Trend(levels[0], levels[-1], levels[-1] - levels[0] <= allowed)


def medians(samples: Sequence[float], windows: int) -> list[float]:
    """Split the samples into windows of equal length, and return the median of each."""
    edges = [len(samples) * number // windows for number in range(windows + 1)]
    return [median(samples[start:end]) for start, end in pairwise(edges)]
