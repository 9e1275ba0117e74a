"""Computes the positions of a flow's boxes and arrows, in pixels. The diagram runs from top to bottom."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from statistics import fmean
from typing import NamedTuple

from django_dhara.admin.flow_page.steps import Step

#: The width and height of a box (these must match the template), the horizontal and vertical gaps between boxes, and
#: the margin around the diagram.
WIDTH, HEIGHT, COLUMN_GAP, ROW_GAP, MARGIN = 212, 60, 20, 48, 6
#: The length of an arrowhead, and the length of the curve at each end of an arrow.
ARROWHEAD_LENGTH, CURVE_LENGTH = 7, 22


class Layout(NamedTuple):
    """The size of a diagram, and the positions of its boxes and arrows."""

    width: int
    height: int
    #: The top left corner of each step, in reading order.
    corners: dict[Step, tuple[int, int]]
    #: One pair per arrow: the SVG path, and its kind: "added" by a running task, "on-failure", or "" for any other.
    arrows: list[tuple[str, str]]


@dataclass(eq=False, slots=True)
class _Cell:
    """A cell in a row of the diagram.

    It is either a box or a zero-width gap through which arrows cross the row. `x` is the position of its center.
    """

    width: int
    above: list[_Cell] = field(default_factory=list, repr=False)
    x: int = 0


_Cells = dict[tuple[Step, int], _Cell]


def lay_out(steps: list[Step]) -> Layout:
    """Position the steps so that no arrow passes behind a box."""
    edges = [(earlier, step) for step in steps for earlier in sorted(step.after, key=steps.index)]
    cells = {(step, step.row): _Cell(WIDTH) for step in steps}
    for earlier, step in edges:
        for row in range(earlier.row + 1, step.row):
            cells.setdefault((earlier, row), _Cell(0, [cells[earlier, row - 1]]))
        cells[step, step.row].above.append(cells[earlier, step.row - 1])
    rows: dict[int, list[_Cell]] = defaultdict(list)
    for (_, row), cell in cells.items():
        rows[row].append(cell)
    width = max(map(_row_width, rows.values()), default=0)
    for row in sorted(rows):
        _position_row(rows[row], width)
    sorted_steps = sorted(steps, key=lambda step: (step.row, cells[step, step.row].x))
    corners = {step: (cells[step, step.row].x - WIDTH // 2, _row_top(step.row)) for step in sorted_steps}
    arrows = [(_arrow_path(earlier, step, cells), _arrow_kind(earlier, step)) for earlier, step in edges]
    return Layout(width + 2 * MARGIN, _row_top(len(rows)) - ROW_GAP + MARGIN, corners, arrows)


def _row_width(row: list[_Cell]) -> int:
    return sum(cell.width + COLUMN_GAP for cell in row) - COLUMN_GAP


def _row_top(row: int) -> int:
    return MARGIN + row * (HEIGHT + ROW_GAP)


def _position_row(row: list[_Cell], width: int) -> None:
    """Center each box below its predecessors, without overlapping other boxes or exceeding the diagram's width."""
    ideal_x = {cell: fmean([other_cell.x for other_cell in cell.above] or [MARGIN + width / 2]) for cell in row}
    row.sort(key=ideal_x.__getitem__)
    left = MARGIN
    for position, cell in enumerate(row):
        remaining_cells = row[position:]
        siblings = [other_cell for other_cell in remaining_cells if ideal_x[other_cell] == ideal_x[cell]]
        left = min(
            max(left, round(ideal_x[cell] - _row_width(siblings) / 2)), MARGIN + width - _row_width(remaining_cells)
        )
        cell.x = left + cell.width // 2
        left += cell.width + COLUMN_GAP


def _arrow_kind(earlier: Step, later: Step) -> str:
    if later.after[earlier]:
        return "added"
    return "on-failure" if later.condition == "dead" else ""


def _arrow_path(earlier: Step, later: Step, cells: _Cells) -> str:
    x = cells[earlier, earlier.row].x
    path = f"M{x} {_row_top(earlier.row) + HEIGHT}"
    for row in range(earlier.row + 1, later.row + 1):
        next_x, top = cells[later if row == later.row else earlier, row].x, _row_top(row)
        end_y = top - ARROWHEAD_LENGTH
        path += f"C{x} {top - ROW_GAP + CURVE_LENGTH} {next_x} {end_y - CURVE_LENGTH} {next_x} {end_y}"
        path += f"V{top + HEIGHT}" if row < later.row else ""
        x = next_x
    return path
