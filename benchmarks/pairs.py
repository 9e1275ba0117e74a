"""Compares this tree with an earlier commit: a ratio for each round, and the confidence interval of their mean."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from math import exp, log, sqrt
from statistics import fmean, stdev
from typing import Any

#: By how much this tree may be worse.
TOLERANCE = 0.02
PREDICTION = f"Within {TOLERANCE * 100:g} % of the earlier commit: tasks pay nothing for features they do not use."
#: Student's t for an interval of 95 %, by degrees of freedom. Between two entries the larger value is taken.
_T = {1: 12.71, 2: 4.30, 3: 3.18, 4: 2.78, 5: 2.57, 6: 2.45, 7: 2.36, 9: 2.26, 11: 2.20, 15: 2.13, 19: 2.09, 29: 2.05}

Rounds = Mapping[str, Sequence[Mapping[str, float]]]


def row_at(row: str, commit: str) -> str:
    """The row of the earlier commit that belongs to a row of this tree."""
    return f"{row} at {commit}"


def compare(rounds: Rounds, commit: str, figures: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Judge these figures of each row, and of all rows together if there are several."""
    for name in figures:
        by_row = {row: ratios for row in rounds if (ratios := _ratios(rounds, row, commit, name))}
        if len(by_row) > 1:
            by_row["all together"] = [ratio for ratios in by_row.values() for ratio in ratios]
        for row, ratios in by_row.items():
            yield {"row": row, "metric": name, **judge(ratios, at_most=not name.startswith("rate"))}


def _ratios(rounds: Rounds, row: str, commit: str, name: str) -> list[float]:
    both = zip(rounds[row], rounds.get(row_at(row, commit), ()), strict=False)
    return [now[name] / then[name] for now, then in both if now.get(name) and then.get(name)]


def judge(ratios: Sequence[float], *, at_most: bool) -> dict[str, Any]:
    """The geometric mean and its interval. `must_held` is None if the bound lies within the interval."""
    logs = [log(ratio) for ratio in ratios]
    bound = 1 + TOLERANCE if at_most else 1 - TOLERANCE
    interval = _interval(logs) if len(logs) > 1 else []
    sides = {end <= bound if at_most else end >= bound for end in interval}
    return {
        "ratio": exp(fmean(logs)),
        "ratios": list(ratios),
        "interval": interval,
        "sign": "≤" if at_most else "≥",
        "must": bound,
        "must_held": sides.pop() if len(sides) == 1 else None,
    }


def _interval(logs: Sequence[float]) -> list[float]:
    margin = min(t for freedom, t in _T.items() if freedom < len(logs)) * stdev(logs) / sqrt(len(logs))
    return [exp(fmean(logs) - margin), exp(fmean(logs) + margin)]
