"""Computes the positions of a flow's boxes and arrows, in pixels. The diagram runs from top to bottom."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from statistics import fmean
from typing import NamedTuple

from django_dhara.admin.flow_page.steps import Step

#: The size of a box (as in the template), the horizontal and vertical gaps, and the margin around the diagram.
WIDTH, HEIGHT, GAP, ROW_GAP, MARGIN = 212, 60, 20, 48, 6
#: The length of an arrow's head, and of the bends at its ends.
HEAD, BEND = 7, 22


class Layout(NamedTuple):
    """The positions of everything in a diagram."""

    width: int
    height: int
    #: The top left corner of each step, in reading order.
    corners: dict[Step, tuple[int, int]]
    #: The SVG path of each arrow, and whether it leads to a part that was added by a running task.
    arrows: list[tuple[str, bool]]


@dataclass(eq=False, slots=True)
class _Place:
    """A box, or a gap through which the arrows of one box pass a row. `x` is its middle."""

    width: int
    above: list[_Place] = field(default_factory=list, repr=False)
    x: int = 0


_Places = dict[tuple[Step, int], _Place]


def lay_out(steps: list[Step]) -> Layout:
    """Place the steps, so that no arrow passes behind a box."""
    pairs = [(earlier, step) for step in steps for earlier in sorted(step.after, key=steps.index)]
    places = {(step, step.row): _Place(WIDTH) for step in steps}
    for earlier, step in pairs:
        for row in range(earlier.row + 1, step.row):
            places.setdefault((earlier, row), _Place(0, [places[earlier, row - 1]]))
        places[step, step.row].above.append(places[earlier, step.row - 1])
    rows: dict[int, list[_Place]] = defaultdict(list)
    for (_, row), place in places.items():
        rows[row].append(place)
    width = max(map(_row_width, rows.values()), default=0)
    for row in sorted(rows):
        _position_row(rows[row], width)
    in_order = sorted(steps, key=lambda step: (step.row, places[step, step.row].x))
    corners = {step: (places[step, step.row].x - WIDTH // 2, _row_top(step.row)) for step in in_order}
    arrows = [(_arrow_path(earlier, step, places), step.after[earlier]) for earlier, step in pairs]
    return Layout(width + 2 * MARGIN, _row_top(len(rows)) - ROW_GAP + MARGIN, corners, arrows)


def _row_width(row: list[_Place]) -> int:
    return sum(place.width + GAP for place in row) - GAP


def _row_top(row: int) -> int:
    return MARGIN + row * (HEIGHT + ROW_GAP)


def _position_row(row: list[_Place], width: int) -> None:
    """Position each box below its predecessors, as closely as its neighbors and the diagram's width allow."""
    wanted = {place: fmean([each.x for each in place.above] or [MARGIN + width / 2]) for place in row}
    row.sort(key=wanted.__getitem__)
    left = MARGIN
    for position, place in enumerate(row):
        rest = row[position:]
        siblings = [each for each in rest if wanted[each] == wanted[place]]
        left = min(max(left, round(wanted[place] - _row_width(siblings) / 2)), MARGIN + width - _row_width(rest))
        place.x = left + place.width // 2
        left += place.width + GAP


def _arrow_path(earlier: Step, later: Step, places: _Places) -> str:
    x = places[earlier, earlier.row].x
    path = f"M{x} {_row_top(earlier.row) + HEIGHT}"
    for row in range(earlier.row + 1, later.row + 1):
        to, top = places[later if row == later.row else earlier, row].x, _row_top(row)
        path += f"C{x} {top - ROW_GAP + BEND} {to} {top - HEAD - BEND} {to} {top - HEAD}"
        path += f"V{top + HEIGHT}" if row < later.row else ""
        x = to
    return path
