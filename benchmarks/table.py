"""Formats a section as tables, for the terminal and for RESULTS.md."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

#: The widest table that a terminal shows.
WIDTH = 120
#: With more metrics than this, the table shows one per row.
_MAX_COLUMNS = 10
#: If the rounds of a row differ by more than this factor, its median needs an explanation.
MAX_SPREAD = 1.5


def lines(section: Mapping[str, Any]) -> Iterator[str]:
    """A section for the terminal."""
    yield f"{section['workload']}  {section['title']}{'  (--quick: no measurement)' if section['quick'] else ''}"
    yield ""
    yield from _aligned(_figures(section, [heads(section), *rows(section)]))
    for row, reason in section["failed"].items():
        yield f"  {row} FAILED: {reason}"[:WIDTH]
    yield from (f"  {note}"[:WIDTH] for note in _unsteady(section))
    yield ""
    if len(judged := _judged(section)) > 1:
        yield from _aligned(judged)
        yield ""
    if ratios := _round_ratios(section):
        yield from (*_aligned(ratios), "")
    yield from _statements(section)


def _round_ratios(section: Mapping[str, Any]) -> list[list[str]]:
    """A table with each round's ratio for the targets that were measured, or no rows."""
    titles = {metric["name"]: metric["title"] for metric in section["metrics"]}
    measured = [each for each in section.get("by_round", ()) if any(each["ratios"].values())]
    body = [
        [each["says"], *(", ".join(f"{ratio:.2f}" for ratio in ratios) for ratios in each["ratios"].values())]
        for each in measured
    ]
    return [["ratio in each round", *(titles[name] for name in measured[0]["ratios"])], *body] if body else []


def _statements(section: Mapping[str, Any]) -> Iterator[str]:
    """The statements that took the most time, for each row that has such a list."""
    for row, series in section["series"].items():
        if "statements" in series:
            body = [
                [name, figure(calls, 0), figure(ms, 2), figure(buffers, 0)]
                for name, calls, ms, buffers in series["statements"]
            ]
            yield from (*_aligned([[row, "calls", "ms/call", "buffers/call"], *body]), "")


def markdown(section: Mapping[str, Any]) -> Iterator[str]:
    """A section for RESULTS.md: its medians with their ranges, then its failures and the targets that were not met."""
    yield from piped(_figures(section, [line[:-1] for line in (heads(section), *rows(section, with_range))]))
    if ratios := _round_ratios(section):
        yield from piped(ratios)
    notes = [f"- {row} failed: {reason}" for row, reason in section["failed"].items()]
    notes += [f"- {note}" for note in _unsteady(section)]
    notes += [_unmet(each) for each in section["targets"] if not each["must_held"]]
    if notes:
        yield from (*notes, "")


def _unsteady(section: Mapping[str, Any]) -> Iterator[str]:
    """A note that names the rows with a figure that differs by more than half between rounds, if there are any."""
    rows, metrics = section["rows"], section["metrics"]
    if names := [name for name, row in rows.items() if any(_is_unsteady(row, metric) for metric in metrics)]:
        yield f"Rounds differ by more than half: {'; '.join(names)}"


def _is_unsteady(row: Mapping[str, Any], metric: Mapping[str, Any]) -> bool:
    """Whether the rounds differ by more than half. Figures that are shown as zero are too small to compare."""
    lowest, highest = _range(row, metric["name"]) or (0, 0)
    return round(lowest, metric["digits"]) > 0 and highest > lowest * MAX_SPREAD


def _range(row: Mapping[str, Any], metric: str) -> tuple[float, float] | None:
    values = [each[metric] for each in row["rounds"] if metric in each]
    return (min(values), max(values)) if values else None


def median(row: Mapping[str, Any], metric: str, digits: int) -> str:
    """A row's figure, or an empty string if it has none."""
    return figure(row["medians"].get(metric), digits)


def with_range(row: Mapping[str, Any], metric: str, digits: int) -> str:
    """A row's figure, followed by the lowest and the highest round if those differ."""
    lowest, highest = (figure(end, digits) for end in _range(row, metric) or (None, None))
    return median(row, metric, digits) + ("" if lowest == highest else f" ({lowest} to {highest})")


def _unmet(verdict: Mapping[str, Any]) -> str:
    if verdict["must_held"] is None:
        return f"- Not measured: {verdict['says']}"
    return f"- **Missed:** {verdict['says']}: {_measured(verdict)} (required {_bound(verdict, 'must')})"


def _figures(section: Mapping[str, Any], table: list[list[str]]) -> list[list[str]]:
    """A table of medians, without the columns that have no figure."""
    used = [column for column in range(len(table[0])) if column == 0 or any(line[column] for line in table[1:])]
    if len(section["metrics"]) > _MAX_COLUMNS:
        return [[line[column] for line in table] for column in used]
    return [[line[column] for column in used] for line in table]


def _judged(section: Mapping[str, Any]) -> list[list[str]]:
    if "pairs" in section:
        return [
            ["this tree / the earlier commit", "ratio", "95 % interval", "rounds", "required", ""],
            *_pairs(section),
        ]
    return [["target", "measured", "required", "", "goal", ""], *verdicts(section)]


def _pairs(section: Mapping[str, Any]) -> Iterator[list[str]]:
    titles = {metric["name"]: metric["title"] for metric in section["metrics"]}
    for each in section["pairs"]:
        yield [
            f"{each['row']}: {titles[each['metric']]}",
            f"{each['ratio']:.3f}",
            " to ".join(f"{end:.3f}" for end in each["interval"]),
            f"{min(each['ratios']):.3f} to {max(each['ratios']):.3f}",
            f"{each['sign']} {each['must']:g}",
            _word(each, "must"),
        ]


def heads(section: Mapping[str, Any]) -> list[str]:
    """The titles of the columns."""
    return ["", *(metric["title"] for metric in section["metrics"]), "ratio"]


def rows(section: Mapping[str, Any], cell: Callable[..., str] = median) -> Iterator[list[str]]:
    """A row of medians for each contender, including those that failed, and a row for the prediction."""
    metrics = section["metrics"]
    for name, row in section["rows"].items():
        ratio = row["ratios"].get(section["primary"])
        beside = "" if ratio is None or name.startswith("django-dhara") else f"{ratio:.2f} x"
        yield [name, *(cell(row, m["name"], m["digits"]) for m in metrics), beside]
    for name in section["failed"]:
        if name not in section["rows"]:
            yield [name, "failed", *[""] * len(metrics)]
    for name, published in section.get("published", {}).items():
        yield [name, *(figure(published.get(m["name"]), m["digits"]) for m in metrics), ""]
    if section["predicted"]:
        yield ["predicted", *(figure(section["predicted"].get(m["name"]), m["digits"]) for m in metrics), ""]


def verdicts(section: Mapping[str, Any]) -> Iterator[list[str]]:
    """Each target with what was measured."""
    for each in section["targets"]:
        yield [
            each["says"],
            _measured(each),
            _bound(each, "must"),
            _word(each, "must"),
            _bound(each, "aim"),
            _word(each, "aim"),
        ]


def figure(value: float | None, digits: int) -> str:
    """A number with thousands separators, or an empty string for None."""
    return "" if value is None else f"{value:,.{digits}f}"


def _measured(verdict: Mapping[str, Any]) -> str:
    if verdict["beside"]:
        ratio = verdict["ratio"]
        if ratio is None:
            return "not measured"
        # A narrow miss must not be rounded to the required value.
        digits = 3 if not verdict["must_held"] and round(ratio, 2) == verdict["must"] else 2
        return f"{ratio:.{digits}f} x {verdict['beside']}"
    return "not measured" if verdict["value"] is None else f"{verdict['value']:,.4g}"


def _bound(verdict: Mapping[str, Any], which: str) -> str:
    bound = verdict[which]
    if bound is None:
        return ""
    return f"{verdict['sign']} {bound:,g}" + (" x" if verdict["beside"] else "")


def _word(verdict: Mapping[str, Any], which: str) -> str:
    held = verdict[f"{which}_held"]
    if verdict[which] is None:
        return ""
    return "?" if held is None else "met" if held else "MISSED"


def _aligned(table: list[list[str]]) -> Iterator[str]:
    widths = [max(len(line[column]) for line in table) for column in range(len(table[0]))]
    for line in table:
        first, *rest = [cell.rjust(width) for cell, width in zip(line, widths, strict=True)]
        yield "  ".join(["", first.strip().ljust(widths[0]), *rest]).rstrip()


def piped(table: list[list[str]]) -> Iterator[str]:
    """A Markdown table, whose first row is the header."""
    head, *body = table
    yield f"| {' | '.join(head)} |"
    yield "|---" + "|---:" * (len(head) - 1) + "|"
    for line in body:
        yield f"| {' | '.join(cell.replace('|', '/') for cell in line)} |"
    yield ""
