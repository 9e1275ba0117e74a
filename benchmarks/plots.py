"""Draws the plots of a section as SVG files in `plots/`. Only this module needs matplotlib."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks import flat

FOLDER = Path(__file__).resolve().parent / "plots"
_MISSING = "no plots: matplotlib is not installed (`uv pip install --group bench`, or pip install matplotlib)"
_INCHES = (8, 4.5)
#: The panels of the soak test's plot, with the first words of their series' names.
_SOAK_PANELS = {
    "memory, MB": ("memory", "session"),
    "connections, open files and threads": ("connections", "files", "threads"),
    "tables, kB": ("table",),
    "indexes, kB": ("index",),
}
_SOAK_NAMED = 8


def draw(section: Mapping[str, Any], say: Callable[[str], None], folder: Path = FOLDER) -> list[str]:
    """Draw the plots of a section, and return their file names.

    Args:
        say: is called with a message if matplotlib is missing.
    """
    drawers = _DRAWERS.get(section["workload"], ())
    if not drawers:
        return []
    try:
        import matplotlib
    except ImportError:
        say(_MISSING)
        return []
    matplotlib.use("svg")
    # The same data give the same file.
    matplotlib.rcParams["svg.hashsalt"] = "dhara"
    folder.mkdir(exist_ok=True)
    return [name for drawer in drawers for name in drawer(section, folder)]


def _latencies(section: Mapping[str, Any], folder: Path) -> Iterator[str]:
    """For each contender, the percentage of tasks that had started within a given time."""
    with _picture(folder / "w4-latency.svg", "from enqueue to start, ms", "% of the tasks") as axes:
        for name, series in section["series"].items():
            latencies = series.get("latencies", [])
            percents = [(i + 1) / len(latencies) * 100 for i in range(len(latencies))]
            axes.plot(latencies, percents, label=name)
        axes.set_xscale("log")
    yield "w4-latency.svg"


def _shapes(section: Mapping[str, Any], folder: Path) -> Iterator[str]:
    """Throughput by what else is in the table."""
    rows = {name: row for name, row in section["rows"].items() if "rate" in row["medians"]}
    with _picture(folder / "w7-shapes.svg", "tasks/s", "") as axes:
        axes.barh(list(rows), [row["medians"]["rate"] for row in rows.values()])
        axes.invert_yaxis()
    yield "w7-shapes.svg"


def _over_time(section: Mapping[str, Any], folder: Path) -> Iterator[str]:
    """Tasks that ended in each second, with the old snapshot and without."""
    found = {row: series["churn"] for row, series in section["series"].items() if "churn" in series}
    if found:
        with _picture(folder / "w8-churn.svg", "seconds", "tasks/s") as axes:
            for row, points in found.items():
                axes.plot([second for second, _ in points], [tasks for _, tasks in points], label=row)
            axes.set_ylim(bottom=0)
        yield "w8-churn.svg"


def _soak(section: Mapping[str, Any], folder: Path) -> Iterator[str]:
    """The series of the soak test. The warm-up is shaded, and only the largest tables and indexes are named."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(11, 8), layout="constrained")
    for series in section["series"].values():
        minutes = series["minute"]
        for axes, (title, kinds) in zip(figure.subplots(2, 2).flat, _SOAK_PANELS.items(), strict=True):
            names = sorted((name for name in series if name.startswith(kinds)), key=lambda name: -series[name][-1])
            for rank, name in enumerate(names):
                style = {"label": name} if rank < _SOAK_NAMED else {"color": "silver", "linewidth": 0.6}
                axes.plot(minutes, series[name], **style)
            axes.axvspan(0, minutes[-1] * flat.WARM_UP / flat.WINDOWS, color="black", alpha=0.06)
            axes.set(title=title, xlabel="minutes", xlim=(0, minutes[-1]))
            if kinds in (("table",), ("index",)):
                axes.set_yscale("log")
            axes.legend(fontsize="x-small", ncols=2, loc="upper center", bbox_to_anchor=(0.5, -0.16), frameon=False)
    figure.savefig(folder / "w25-soak.svg", format="svg", metadata={"Date": None})
    yield "w25-soak.svg"


@contextmanager
def _picture(path: Path, across: str, up: str) -> Iterator[Any]:
    from matplotlib.figure import Figure

    figure = Figure(figsize=_INCHES, layout="constrained")
    axes = figure.subplots()
    yield axes
    axes.set_xlabel(across)
    axes.set_ylabel(up)
    axes.grid(alpha=0.3)
    if axes.get_legend_handles_labels()[0]:
        axes.legend()
    figure.savefig(path, format="svg", metadata={"Date": None})


_DRAWERS: dict[str, tuple[Callable[[Mapping[str, Any], Path], Iterator[str]], ...]] = {
    "W4": (_latencies,),
    "W7": (_shapes,),
    "W8": (_over_time,),
    "W25": (_soak,),
}
