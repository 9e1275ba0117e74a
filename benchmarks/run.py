"""Measures the contenders in turns, for each workload and round, and returns the results as plain data."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import Any, NotRequired, TypedDict

from psycopg import Error as DatabaseError

from benchmarks import machine, pairs, targets
from benchmarks.contender import Contender
from benchmarks.environments import NotInstalled
from benchmarks.measure import medians
from benchmarks.ours import OURS
from benchmarks.process import DriverFailed
from benchmarks.progress import Progress
from benchmarks.server import Server
from benchmarks.trial import Lane
from benchmarks.workloads.workload import Outcome, Scale, Workload


class Section(TypedDict):
    """The results of one workload, as they appear in `results.json` and in the output of `--json`."""

    workload: str
    title: str
    measures: str
    prediction: str
    predicted: dict[str, float]
    published: dict[str, dict[str, float]]
    primary: str
    metrics: list[dict[str, Any]]
    date: str
    rounds: int
    quick: bool
    machine: dict[str, str]
    versions: dict[str, str]
    server: dict[str, str]
    contenders: dict[str, str]
    rows: dict[str, dict[str, Any]]
    failed: dict[str, str]
    targets: list[dict[str, Any]]
    series: dict[str, dict[str, list[Any]]]
    pairs: NotRequired[list[dict[str, Any]]]
    by_round: NotRequired[list[dict[str, Any]]]


class Run:
    """Contenders on one server.

    Args:
        contenders: django_dhara, the baseline and the peers, in the order of the table.
        rounds: how often each is measured.
    """

    def __init__(
        self, server: Server, contenders: Sequence[Contender], rounds: int, scale: Scale, progress: Progress
    ) -> None:
        self._server, self._contenders, self._rounds = server, contenders, rounds
        self._scale, self._progress = scale, progress
        self._lanes: dict[str, Lane] = {}
        #: Why a contender cannot take part at all.
        self._out: dict[str, str] = {}
        self.machine, self.versions = machine.describe(server.data), machine.versions(server.version())

    def sections(self, workloads: Sequence[Workload]) -> Iterator[Section]:
        """Measure one workload after the other."""
        for workload in workloads:
            yield self._section(workload)

    def _section(self, workload: Workload) -> Section:
        rounds: dict[str, list[dict[str, float]]] = {}
        failed: dict[str, str] = {}
        series: dict[str, dict[str, list[Any]]] = {}
        for number in range(self._rounds):
            for part, contender in steps(workload, self._contenders, self._scale, number):
                row = _row(workload, contender, part)
                self._progress.step(f"{workload.name} round {number + 1}: {contender.name} {part}")
                if row not in failed:
                    try:
                        outcome = self._measure(workload, contender, part)
                    except (DriverFailed, NotInstalled, DatabaseError, OSError, ValueError) as error:
                        failed[row] = self._complaint(row, error)
                    else:
                        _keep(rounds.setdefault(row, []), number, outcome)
                        series.setdefault(row, {}).update(outcome.series)
                        if outcome.failure:
                            failed[row] = self._complaint(row, DriverFailed(outcome.failure))
                self._progress.step_done()
        section = self._described(workload, rounds, failed, series)
        return _paired(section, workload, self._scale.against) if self._scale.against else section

    def _measure(self, workload: Workload, contender: Contender, part: str) -> Outcome:
        name = contender.name
        if name in self._out:
            raise NotInstalled(self._out[name])
        if name not in self._lanes:
            try:
                self._lanes[name] = Lane(self._server, contender)
            except (DriverFailed, NotInstalled) as error:
                self._out[name] = str(error)
                raise
        return workload.measure(self._lanes[name], part, self._scale, self._progress.set_share)

    def _complaint(self, row: str, error: Exception) -> str:
        reason = " ".join(str(error).split()) or type(error).__name__
        self._progress.say(f"{row} failed: {reason}")
        for line in getattr(error, "tail", "").splitlines():
            self._progress.say(f"    {line}")
        return reason

    def _described(
        self, workload: Workload, rounds: dict[str, Any], failed: dict[str, str], series: dict[str, Any]
    ) -> Section:
        figures = {row: _folded(workload, each) for row, each in rounds.items()}
        ours = figures.get(OURS.name, {})
        taking = {contender for _, contender in steps(workload, self._contenders, self._scale, 0)}
        by_round = [
            {row: each[number] for row, each in rounds.items() if number < len(each)}
            for number in range(self._rounds if workload.by_round else 0)
        ]
        return {
            "workload": workload.name,
            "title": workload.title,
            "measures": workload.measures,
            "prediction": workload.prediction,
            "predicted": dict(workload.predicted),
            "published": {row: dict(figures) for row, figures in workload.published.items()},
            "primary": workload.primary,
            "metrics": [vars(metric) for metric in workload.metrics],
            "date": datetime.now(UTC).isoformat(timespec="seconds"),
            "rounds": self._rounds,
            "quick": self._scale.quick,
            "machine": self.machine,
            "versions": self.versions,
            "server": self._server.settings(),
            "contenders": {each.name: _settings(each) for each in self._contenders if each in taking},
            "rows": {
                row: {"medians": figures[row], "rounds": rounds[row], "ratios": _ratios(ours, figures[row])}
                for row in rounds
            },
            "failed": failed,
            "targets": [targets.judge(target, figures, by_round).as_dict() for target in workload.targets],
            "by_round": [
                {
                    "says": target.says,
                    "ratios": {m: targets.round_ratios(target, m, by_round) for m in workload.by_round},
                }
                for target in workload.targets
                if workload.by_round
            ],
            "series": series,
        }


def steps(
    workload: Workload, contenders: Sequence[Contender], scale: Scale, number: int
) -> Iterator[tuple[str, Contender]]:
    """What is measured in round `number`, from 0: all contenders one after the other, part by part.

    With `--against`, the two commits swap places each round, so that neither gains from going first.
    """
    in_turn = contenders[::-1] if scale.against and number % 2 else contenders
    parts = workload.parts(scale)
    for part in filter(scale.includes, parts[::-1] if workload.by_round and number % 2 else parts):
        if number == 0 or not workload.is_once(part):
            for contender in in_turn:
                is_supported = not contender.only or workload.name in contender.only
                if is_supported and workload.takes(OURS if contender.commit else contender, part):
                    yield part, contender


def count_steps(workloads: Sequence[Workload], contenders: Sequence[Contender], rounds: int, scale: Scale) -> int:
    """How many measurements a run is made of."""
    return sum(1 for each in workloads for n in range(rounds) for _ in steps(each, contenders, scale, n))


def _row(workload: Workload, contender: Contender, part: str) -> str:
    if contender.commit:
        return pairs.row_at(workload.row(OURS, part), contender.commit)
    return workload.row(contender, part)


def _paired(section: Section, workload: Workload, commit: str) -> Section:
    """The section as a comparison with an earlier commit, which replaces the workload's targets."""
    rounds = {name: row["rounds"] for name, row in section["rows"].items()}
    return section | {
        "workload": f"{workload.name} against {commit}",
        "measures": f"{workload.measures} {workload.when_paired}".strip(),
        "prediction": pairs.PREDICTION,
        "predicted": {},
        "targets": [],
        "by_round": [],
        "series": {},
        "pairs": list(pairs.compare(rounds, commit, workload.paired)),
    }


def _keep(rounds: list[dict[str, float]], number: int, outcome: Outcome) -> None:
    while len(rounds) <= number:
        rounds.append({})
    rounds[number] |= outcome.figures


def _folded(workload: Workload, rounds: Sequence[dict[str, float]]) -> dict[str, float]:
    folded = medians(rounds)
    for metric in workload.metrics:
        if metric.worst and metric.name in folded:
            folded[metric.name] = max(each[metric.name] for each in rounds if metric.name in each)
    return folded


def _ratios(ours: dict[str, float], theirs: dict[str, float]) -> dict[str, float]:
    """Our figure as a multiple of theirs."""
    return {name: ours[name] / theirs[name] for name in theirs if name in ours and theirs[name]}


def _settings(contender: Contender) -> str:
    packages = ", ".join(contender.requirements)
    return f"{packages}; {contender.settings}" if packages else contender.settings
