"""Records the latest run of each workload in `results.json`, and generates `RESULTS.md` from it."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from benchmarks import table

FOLDER = Path(__file__).resolve().parent
#: By workload, in the order of their numbers.
Sections = dict[str, Mapping[str, Any]]


def load(folder: Path = FOLDER) -> Sections:
    """The recorded sections."""
    path = folder / "results.json"
    return json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}


def keep(section: Mapping[str, Any], plots: list[str], folder: Path = FOLDER) -> None:
    """Replace the recorded section of a workload, and write both files.

    Args:
        plots: the file names of this section's plots.
    """
    sections = load(folder)
    sections[section["workload"]] = {**section, "plots": plots}
    ordered = dict(sorted(sections.items(), key=lambda item: int(item[0][1:])))
    (folder / "results.json").write_text(json.dumps(ordered, indent=1) + "\n", encoding="utf-8")
    (folder / "RESULTS.md").write_text(render(ordered), encoding="utf-8")


def render(sections: Sections) -> str:
    """The text of RESULTS.md."""
    return "\n".join([_HEAD, *(line for section in sections.values() for line in _section(section)), *_setup(sections)])


_HEAD = """\
# Results

This page shows the latest recorded run of each workload. `python -m benchmarks` generates it from
[results.json](results.json), which also has the figures of every round. [README.md](README.md) explains the method, and
[REASONS.md](REASONS.md#missed-targets) explains the missed targets, including those of runs that are not recorded here.

Figures are medians of the rounds, or the maximum where a target concerns the worst case. The `ratio` column is
django-dhara's main figure divided by that row's. Each target has a required value, and some also have a more ambitious
goal. The workloads were [run at different times](#setup), so compare figures only within one workload.
"""


def _section(section: Mapping[str, Any]) -> Iterator[str]:
    yield from (f"## {section['workload']}: {section['title']}", "")
    yield from (section["measures"], "")
    yield from (f"Prediction before the run: {section['prediction']}", "")
    yield from table.markdown(section)
    for row, reason in section["failed"].items():
        yield from (f"- {row} failed: {reason}", "")
    for name in section.get("plots", []):
        yield from (f"![{name}](plots/{name})", "")


def _setup(sections: Sections) -> Iterator[str]:
    """The conditions that all runs share, a table of those that differ, and the settings of each contender."""
    runs = {name: _conditions(section) for name, section in sections.items()}
    values = {key: {run.get(key, "") for run in runs.values()} for run in runs.values() for key in run}
    varying = [key for key, found in values.items() if len(found) > 1]
    shared = ", ".join(f"{key} {min(found)}" for key, found in values.items() if key not in varying)
    yield from ("## Setup", "", f"All runs: {shared}.", "")
    if varying:
        rows = [[name, *(run.get(key, "") for key in varying)] for name, run in runs.items()]
        yield from table.piped([["", *varying], *rows])
    yield from ("### Contenders", "", *_contenders(sections), "")


def _conditions(section: Mapping[str, Any]) -> dict[str, str]:
    run = {"date": section["date"][:10], "rounds": str(section["rounds"])}
    return {**run, **section["versions"], **section["machine"], **section["server"]}


def _contenders(sections: Sections) -> Iterator[str]:
    """One line for each contender, or several if its settings differed between runs."""
    used: dict[str, dict[str, list[str]]] = {}
    for workload, section in sections.items():
        for name, settings in section["contenders"].items():
            used.setdefault(name, {}).setdefault(settings, []).append(workload)
    for name, variants in used.items():
        for settings, workloads in variants.items():
            where = f" ({', '.join(workloads)})" if len(variants) > 1 else ""
            yield f"- **{name}**{where}: {settings}"
