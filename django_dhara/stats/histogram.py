"""Histograms of durations. Each bucket is wider than the previous one by a factor of the square root of two."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping

#: The number of regular buckets. Bucket n holds durations up to 2 ** (n / 2) milliseconds, which covers 1 ms to about
#: 12 days. Longer durations are counted in an overflow bucket, whose index is `BUCKETS`.
BUCKETS = 60


def upper_bound(number: int) -> float:
    """Return the upper bound of a bucket, in seconds."""
    return float(2 ** (number / 2)) / 1000


_BOUNDS = [upper_bound(number) for number in range(BUCKETS)]


def bucket(seconds: float) -> int:
    """Return the index of the bucket that contains this duration."""
    return bisect_left(_BOUNDS, seconds)


def percentile(histogram: Mapping[int, int], share: float) -> float | None:
    """Return a percentile in seconds, or None if the histogram is empty.

    `share` is the percentile as a fraction, such as 0.95.

    Within a bucket, times are interpolated on a logarithmic scale. The error is a factor of 1.41 at most, which is the
    width of a bucket, and usually a few per cent.
    """
    total = sum(histogram.values())
    cumulative = 0
    for number in sorted(histogram):
        count = histogram[number]
        if count and cumulative + count >= share * total:
            return _interpolate(number, (share * total - cumulative) / count)
        cumulative += count
    return None


def _interpolate(number: int, fraction: float) -> float:
    """The first bucket starts at 0, and the last one has no upper bound."""
    if number == 0:
        return upper_bound(0) * fraction
    lower = upper_bound(number - 1)
    return lower if number >= BUCKETS else lower * float(2 ** (fraction / 2))
