"""A flow as rows of steps. A step is one task, or many that run side by side."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from django_dhara.search.flow import Graph, Member

#: The maximum number of rows, of steps in a row, and of tasks of one function that get separate boxes in a row.
ROWS, MAX_COLUMNS, MAX_SEPARATE_BOXES = 25, 8, 2


@dataclass(eq=False, slots=True)
class Step:
    """A box in the diagram."""

    row: int
    members: list[Member]
    #: The preceding steps. The value is True if that step added this one as a part.
    after: dict[Step, bool] = field(default_factory=dict, repr=False)


def count_by_state(members: Iterable[Member]) -> Counter[str]:
    """The number of tasks in each state."""
    found: Counter[str] = Counter()
    for member in members:
        found[member.state] += member.number
    return found


def build_steps(graph: Graph, task: str) -> list[Step]:
    """Return the steps around a task, from top to bottom, in at most `ROWS` rows."""
    depths = _compute_depths(graph)
    rows: dict[int, list[Member]] = defaultdict(list)
    for id_, member in sorted(graph.members.items()):
        rows[depths[graph.counted.get(id_, id_)]].append(member)
    first = max(min(depths.get(task, 0) - ROWS // 2, max(rows, default=0) + 1 - ROWS), 0)
    shown = [depth for depth in sorted(rows) if depth >= first][:ROWS]
    steps = [Step(row, members) for row, depth in enumerate(shown) for members in _group_by_function(rows[depth])]
    _connect_steps(graph, {member.id: step for step in steps for member in step.members})
    return steps


#: The start (False) or the end (True) of a task or set. A task ends when its parts have ended.
_Moment = tuple[str, bool]


def _ordering_constraints(graph: Graph) -> Iterator[tuple[_Moment, _Moment, int]]:
    """Yield pairs of an earlier and a later moment, with the minimum number of rows between them."""
    for id_ in graph.members:
        yield (id_, False), (id_, True), 1
    for upstream, owner, is_part in graph.edges:
        yield (upstream, True), (owner, is_part), 0
        if is_part and owner in graph.members:
            yield (owner, False), (upstream, False), 1


def _compute_depths(graph: Graph) -> dict[str, int]:
    """Return the row of each task, which is the length of the longest path to it. Paths stop at cycles."""
    following: dict[_Moment, list[tuple[_Moment, int]]] = defaultdict(list)
    unmet: Counter[_Moment] = Counter()
    for earlier, later, rows in _ordering_constraints(graph):
        following[earlier].append((later, rows))
        unmet[later] += 1
    depths: Counter[_Moment] = Counter()
    ready = [moment for moment in following if not unmet[moment]]
    while ready:
        earlier = ready.pop()
        for later, rows in following[earlier]:
            depths[later] = max(depths[later], depths[earlier] + rows)
            unmet[later] -= 1
            if not unmet[later]:
                ready.append(later)
    rows_of = {id_: depths[id_, False] for id_ in graph.members}
    # Move a task without predecessors down toward the tasks that wait for it, to keep its arrows short.
    for id_ in [id_ for id_, row in rows_of.items() if row == 0 and len(following[id_, False]) == 1]:
        rows_of[id_] = max(min((depths[later] for later, _ in following[id_, True]), default=1) - 1, 0)
    return rows_of


def _group_by_function(row: list[Member]) -> list[list[Member]]:
    by_function: dict[str, list[Member]] = defaultdict(list)
    for member in row:
        by_function[member.function].append(member)
    groups: list[list[Member]] = []
    for alike in by_function.values():
        groups += [alike] if count_by_state(alike).total() > MAX_SEPARATE_BOXES else [[member] for member in alike]
    if len(groups) <= MAX_COLUMNS:
        return groups
    return [*groups[: MAX_COLUMNS - 1], [member for group in groups[MAX_COLUMNS - 1 :] for member in group]]


def _connect_steps(graph: Graph, steps: dict[str, Step]) -> None:
    parts: dict[str, list[str]] = defaultdict(list)
    waiters: dict[str, set[Step]] = defaultdict(set)
    for upstream, owner, is_part in graph.edges:
        if is_part:
            parts[owner].append(upstream)
            _add_edge(steps.get(owner), steps.get(upstream), is_part=True)
        elif owner in steps:
            waiters[upstream].add(steps[owner])
    for upstream, later in waiters.items():
        for earlier in {steps.get(id_) for id_ in _innermost_parts(upstream, parts)}:
            for step in later:
                _add_edge(earlier, step, is_part=False)


def _innermost_parts(whole: str, parts: dict[str, list[str]]) -> Iterator[str]:
    """Yield where the arrows from a task or set begin: its innermost parts, or the task itself if it has none."""
    seen, left = {whole}, [whole]
    while left:
        id_ = left.pop()
        if id_ not in parts:
            yield id_
        new = set(parts.get(id_, ())) - seen
        seen |= new
        left += new


def _add_edge(earlier: Step | None, later: Step | None, *, is_part: bool) -> None:
    if earlier and later and earlier.row < later.row:
        later.after.setdefault(earlier, is_part)
