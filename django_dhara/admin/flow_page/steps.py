"""Arranges a flow into rows of steps for the diagram. A step is one task, or several tasks that run in parallel."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from django_dhara.admin.text import badge_state
from django_dhara.models import Task
from django_dhara.search.flow import Graph, Member
from django_dhara.states import State

#: The maximum number of rows, and the maximum number of steps per row. If a row contains more than `MAX_SEPARATE_BOXES`
#: tasks with the same function, those tasks are merged into one box.
MAX_ROWS, MAX_COLUMNS, MAX_SEPARATE_BOXES = 25, 8, 2


@dataclass(eq=False, slots=True)
class Step:
    """A box in the diagram."""

    row: int
    members: list[Member]
    #: The steps that precede this one. The value is True if the preceding step added this step to the flow at run time.
    after: dict[Step, bool] = field(default_factory=dict, repr=False)

    @property
    def condition(self) -> str:
        """The `when` of the step's tasks, or "" if it is unknown or differs between them."""
        conditions = {member.awaits for member in self.members if member.awaits}
        return conditions.pop() if len(conditions) == 1 else ""


def with_job_states(alias: str, graph: Graph) -> Graph:
    """Give each completed task that has subtasks the state of its whole job."""
    owners = {edge.owner for edge in graph.edges if edge.is_part} & graph.members.keys()
    jobs = Task.objects.using(alias).filter(id__in=owners, state=State.COMPLETED)
    for id_, state in jobs.values_list("id", badge_state()):
        graph.members[str(id_)] = graph.members[str(id_)]._replace(shown_state=state)
    return graph


def count_by_state(members: Iterable[Member]) -> Counter[str]:
    counts: Counter[str] = Counter()
    for member in members:
        counts[member.state] += member.number
    return counts


def count_by_shown_state(members: Iterable[Member]) -> Counter[str]:
    return count_by_state(member._replace(state=member.shown_state or member.state) for member in members)


def build_steps(graph: Graph, task: str) -> list[Step]:
    """Return the steps in the rows around `task`, from top to bottom. At most `MAX_ROWS` rows are included."""
    depths = _compute_depths(graph)
    rows: dict[int, list[Member]] = defaultdict(list)
    for id_, member in sorted(graph.members.items()):
        rows[depths[graph.counted.get(id_, id_)]].append(member)
    first_depth = max(min(depths.get(task, 0) - MAX_ROWS // 2, max(rows, default=0) + 1 - MAX_ROWS), 0)
    visible_depths = [depth for depth in sorted(rows) if depth >= first_depth][:MAX_ROWS]
    steps = [
        Step(row, members) for row, depth in enumerate(visible_depths) for members in _group_by_function(rows[depth])
    ]
    _connect_steps(graph, {member.id: step for step in steps for member in step.members})
    return steps


#: The start or end of a task (or of a set of tasks), as an `(id, is_end)` pair. The tasks that a running task adds to
#: the flow are its subtasks. A task is considered to have ended only when all of its subtasks have ended.
_Endpoint = tuple[str, bool]


def _ordering_constraints(graph: Graph) -> Iterator[tuple[_Endpoint, _Endpoint, int]]:
    """Yield `(earlier, later, rows)` tuples, meaning that `later` must be at least `rows` rows below `earlier`."""
    for id_ in graph.members:
        yield (id_, False), (id_, True), 1
    for upstream, owner, is_part in graph.edges:
        yield (upstream, True), (owner, is_part), 0
        if is_part and owner in graph.members:
            yield (owner, False), (upstream, False), 1


def _compute_depths(graph: Graph) -> dict[str, int]:
    """Map each task id to its row, which is the length of the longest path to the task. Cycles are not followed."""
    successors: dict[_Endpoint, list[tuple[_Endpoint, int]]] = defaultdict(list)
    in_degree: Counter[_Endpoint] = Counter()
    for earlier, later, rows in _ordering_constraints(graph):
        successors[earlier].append((later, rows))
        in_degree[later] += 1
    depths: Counter[_Endpoint] = Counter()
    ready_endpoints = [endpoint for endpoint in successors if not in_degree[endpoint]]
    while ready_endpoints:
        earlier = ready_endpoints.pop()
        for later, rows in successors[earlier]:
            depths[later] = max(depths[later], depths[earlier] + rows)
            in_degree[later] -= 1
            if not in_degree[later]:
                ready_endpoints.append(later)
    row_by_id = {id_: depths[id_, False] for id_ in graph.members}
    # If a task has no predecessors, move it down toward the tasks that depend on it, to keep the arrows short.
    for id_ in [id_ for id_, row in row_by_id.items() if row == 0 and len(successors[id_, False]) == 1]:
        row_by_id[id_] = max(min((depths[later] for later, _ in successors[id_, True]), default=1) - 1, 0)
    return row_by_id


def _group_by_function(row: list[Member]) -> list[list[Member]]:
    by_function: dict[str, list[Member]] = defaultdict(list)
    for member in row:
        by_function[member.function].append(member)
    groups: list[list[Member]] = []
    for members in by_function.values():
        groups += (
            [members] if count_by_state(members).total() > MAX_SEPARATE_BOXES else [[member] for member in members]
        )
    if len(groups) <= MAX_COLUMNS:
        return groups
    return [*groups[: MAX_COLUMNS - 1], [member for group in groups[MAX_COLUMNS - 1 :] for member in group]]


def _connect_steps(graph: Graph, steps: dict[str, Step]) -> None:
    parts: dict[str, list[str]] = defaultdict(list)
    dependents: dict[str, set[Step]] = defaultdict(set)
    for upstream, owner, is_part in graph.edges:
        if is_part:
            parts[owner].append(upstream)
            _add_edge(steps.get(owner), steps.get(upstream), is_part=True)
        elif owner in steps:
            dependents[upstream].add(steps[owner])
    for upstream, later in dependents.items():
        for earlier in {steps.get(id_) for id_ in _leaf_task_ids(upstream, parts)}:
            for step in later:
                _add_edge(earlier, step, is_part=False)


def _leaf_task_ids(root_id: str, parts: dict[str, list[str]]) -> Iterator[str]:
    """Yield the ids of the innermost tasks (the leaves) nested under `root_id`, which is a task or a set of tasks.

    The diagram draws outgoing arrows from these tasks. If nothing is nested under `root_id`, yield `root_id` itself.
    """
    seen_ids, stack = {root_id}, [root_id]
    while stack:
        id_ = stack.pop()
        if id_ not in parts:
            yield id_
        new_ids = set(parts.get(id_, ())) - seen_ids
        seen_ids |= new_ids
        stack += new_ids


def _add_edge(earlier: Step | None, later: Step | None, *, is_part: bool) -> None:
    if earlier and later and earlier.row < later.row:
        later.after.setdefault(earlier, is_part)
