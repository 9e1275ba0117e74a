"""Targets: the value that a figure has to reach, either absolute or relative to another figure of the same run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from statistics import median
from typing import Any

#: Figures by row of the table and name.
Figures = Mapping[str, Mapping[str, float]]


@dataclass(frozen=True)
class Target:
    """One target.

    Args:
        row: the row of the workload's table.
        metric: which figure.
        must: the required value, which is a ratio if `of` is given.
        aim: a more ambitious goal.
        at_most: smaller is better.
        of: the figure is compared with the best of these rows. Rows that were not run are ignored.
        of_metric: the metric of those rows; `metric` by default.
        says: the target's label in the table; by default it is built from the metric and rows.
    """

    row: str
    metric: str
    must: float
    aim: float | None = None
    at_most: bool = False
    of: tuple[str, ...] = ()
    of_metric: str = ""
    says: str = ""


@dataclass(frozen=True)
class Verdict:
    """Whether a target was met. `must_held` and `aim_held` are None if that is unknown."""

    says: str
    value: float | None
    beside: str
    reference: float | None
    ratio: float | None
    sign: str
    must: float
    must_held: bool | None
    aim: float | None
    aim_held: bool | None

    def as_dict(self) -> dict[str, Any]:
        return asdict(self)


def judge(target: Target, figures: Figures, rounds: Sequence[Figures] = ()) -> Verdict:
    """Compare a figure of ours with its target. If rounds are given, the median of their ratios counts."""
    value = figures.get(target.row, {}).get(target.metric)
    beside, reference = _best(target, figures)
    ratio = value / reference if value is not None and reference else None
    if ratios := round_ratios(target, target.metric, rounds):
        ratio = median(ratios)
    judged = ratio if target.of else value
    return Verdict(
        says=target.says or _words(target),
        value=value,
        beside=beside,
        reference=reference,
        ratio=ratio,
        sign="≤" if target.at_most else "≥",
        must=target.must,
        must_held=_held(judged, target.must, target.at_most),
        aim=target.aim,
        aim_held=None if target.aim is None else _held(judged, target.aim, target.at_most),
    )


def round_ratios(target: Target, metric: str, rounds: Sequence[Figures]) -> list[float]:
    """The ratio between the target's rows for this figure, in each round that has both."""
    verdicts = (judge(replace(target, metric=metric), figures) for figures in rounds)
    return [verdict.ratio for verdict in verdicts if verdict.ratio is not None]


def _best(target: Target, figures: Figures) -> tuple[str, float | None]:
    metric = target.of_metric or target.metric
    found = {row: figures[row][metric] for row in target.of if metric in figures.get(row, {})}
    if not found:
        return ", ".join(target.of), None
    row = (min if target.at_most else max)(found, key=lambda name: found[name])
    return row, found[row]


def _held(value: float | None, bound: float, at_most: bool) -> bool | None:
    if value is None:
        return None
    return value <= bound if at_most else value >= bound


def _words(target: Target) -> str:
    words = f"{target.row}: {target.metric}"
    if target.of:
        words += f" vs. {' or '.join(target.of)}"
    return words
