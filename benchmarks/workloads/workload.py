"""The base class of workloads: what is measured, the prediction, and the targets."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar

from benchmarks.contender import Contender
from benchmarks.ours import BARE, OURS
from benchmarks.targets import Target
from benchmarks.trial import Lane, OnProgress

#: The peers that are Django apps.
DJANGO_PEERS = ("dj-queue", "django-tasks-db", "django-ox", "django-vtasks")
CELERY = "celery"
GRAPHILE = "graphile-worker"
PGQUEUER = "pgqueuer"
US, LIMIT = OURS.name, BARE.name
SOAK_MINUTES = 60.0


@dataclass(frozen=True)
class Metric:
    """A figure, and how it is shown.

    Args:
        digits: the number of decimal places.
        worst: report the maximum of the rounds instead of their median.
    """

    name: str
    title: str
    digits: int = 0
    worst: bool = False


@dataclass(frozen=True)
class Scale:
    """The size of a run: full, or a tenth for a quick check."""

    quick: bool = False
    #: The commit of `--against`. Such a comparison needs many rounds, so workloads keep each round short.
    against: str = ""
    #: Only the parts that have one of these texts in their names; empty: all.
    only: tuple[str, ...] = ()
    #: The length of the soak test.
    minutes: float = SOAK_MINUTES

    def includes(self, part: str) -> bool:
        return not self.only or any(text in part for text in self.only)

    def count(self, full: int, contender: Contender | None = None) -> int:
        """The number of tasks: the contender's share of `full`, and fewer in a quick run."""
        share = contender.slow if contender else 1.0
        return max(int(full * share * (0.1 if self.quick else 1.0)), min(full, 200))

    def seconds(self, full: float) -> float:
        return full / 10 if self.quick else full


@dataclass
class Outcome:
    """The result of one measurement: figures, and series for the plots."""

    figures: dict[str, float]
    series: dict[str, list[Any]] = field(default_factory=dict)
    #: Why the measurement counts as failed although it has figures.
    failure: str = ""


class Workload(ABC):
    """One workload. Its parts are measured one after the other, each with all contenders in turn."""

    name: ClassVar[str]
    title: ClassVar[str]
    #: The method, as RESULTS.md describes it.
    measures: ClassVar[str]
    #: The prediction made before the run, in words and as figures for django_dhara's row.
    prediction: ClassVar[str]
    predicted: ClassVar[Mapping[str, float]]
    metrics: ClassVar[tuple[Metric, ...]]
    targets: ClassVar[tuple[Target, ...]]
    #: Figures that others have published, by row: they are only shown, without a ratio.
    published: ClassVar[Mapping[str, Mapping[str, float]]] = {}
    #: The figure by which rows are compared with ours.
    primary: ClassVar[str]
    #: The figures that `--against` compares, and a sentence on what it does differently.
    paired: ClassVar[tuple[str, ...]] = ()
    when_paired: ClassVar[str] = ""
    #: The figures whose ratios are reported for each round. If there are any, every other round runs backward, and a
    #: target is judged by the median of its rounds' ratios.
    by_round: ClassVar[tuple[str, ...]] = ()
    #: Whether `all` includes it. If not, it runs only when it is named.
    is_in_all: ClassVar[bool] = True

    def parts(self, scale: Scale) -> tuple[str, ...]:
        """The names of its parts."""
        return ("",)

    def takes(self, contender: Contender, part: str) -> bool:
        """Is this contender measured in this part?"""
        return contender.name != LIMIT

    def is_once(self, part: str) -> bool:
        """Is it measured in the first round only, because it takes so long?"""
        return False

    def row(self, contender: Contender, part: str) -> str:
        """The row of the table."""
        return contender.name

    @abstractmethod
    def measure(self, lane: Lane, part: str, scale: Scale, on_progress: OnProgress) -> Outcome:
        """Measure one contender once.

        Args:
            on_progress: is called with the progress, from 0 to 1.

        Raises:
            DriverFailed
        """
