"""Histograms of times. Each bucket is wider than the one before by the square root of two."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping

#: The number of buckets. Bucket n holds times up to 2 ** (n / 2) milliseconds, from 1 ms to about 12 days. Longer times
#: are in a further bucket with this number.
BUCKETS = 60


def upper_bound(number: int) -> float:
    """The upper bound of a bucket, in seconds."""
    return float(2 ** (number / 2)) / 1000


_BOUNDS = [upper_bound(number) for number in range(BUCKETS)]


def bucket(seconds: float) -> int:
    """The number of the bucket for a time."""
    return bisect_left(_BOUNDS, seconds)


def percentile(histogram: Mapping[int, int], share: float) -> float | None:
    """The time, in seconds, that `share` (0 to 1) of the values do not exceed; None if the histogram is empty.

    Within a bucket, times are interpolated on a logarithmic scale. The error is a factor of 1.41 at most, which is the
    width of a bucket, and usually a few per cent.
    """
    total = sum(histogram.values())
    seen = 0
    for number in sorted(histogram):
        count = histogram[number]
        if count and seen + count >= share * total:
            return _interpolate(number, (share * total - seen) / count)
        seen += count
    return None


def _interpolate(number: int, fraction: float) -> float:
    """The time at a fraction of a bucket. The first bucket starts at 0, and the last has no upper bound."""
    if number == 0:
        return upper_bound(0) * fraction
    lower = upper_bound(number - 1)
    return lower if number >= BUCKETS else lower * float(2 ** (fraction / 2))
