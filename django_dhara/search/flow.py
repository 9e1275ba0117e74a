"""Reads the flow that a task belongs to (its tasks and the links between them), up to fixed size limits.

A small flow is read in full. A large flow may contain *hubs*: tasks or sets of tasks that have a very large number of
links. Only a sample of each hub's links is followed, and its remaining neighbors are counted in the database instead of
being loaded.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from uuid import UUID

from django_dhara.database import sql, tuning
from django_dhara.database.link_sql import ANY_STATUS, CANCELED, COMPLETED, DEAD, OPEN, RELEASED_WHEN
from django_dhara.search.state_words import SHOWN_STATE
from django_dhara.states import NOT_NEEDED

#: At most `MAX_READ` tasks are loaded. For a hub (a task or set with many links), at most `SAMPLE` links per status are
#: followed, and at most `MAX_COUNTED` neighbors are counted.
MAX_READ, SAMPLE, MAX_COUNTED = 3_000, 50, 250_000
#: The statement timeout, in seconds.
TIMEOUT_SECONDS = 3.0


class Member(NamedTuple):
    """A task in a flow graph.

    In a large flow, one member can represent several similar tasks, and `number` is their count. If the task has been
    deleted, `function` and `state` are empty.
    """

    id: str
    function: str
    state: str
    awaits: str | None
    number: int = 1
    #: One of `SHOWN_STATES`.
    shown_state: str = ""
    #: Whether this is a failure handler that was canceled because nothing failed.
    is_unneeded: bool = False


class Edge(NamedTuple):
    """A link in a flow graph: the task or set `owner` waits for `upstream`."""

    upstream: str
    owner: str
    is_part: bool


@dataclass(slots=True)
class Graph:
    """The graph of a flow. An id that appears in an edge but not in `members` identifies a set of tasks."""

    members: dict[str, Member]
    edges: set[Edge]
    #: Whether the flow may contain more tasks than were loaded or counted.
    is_partial: bool
    #: Some members are only counted, not loaded. This maps the id of each such member to the id of a similar, loaded
    #: member, or to itself if there is none.
    counted: dict[str, str] = field(default_factory=dict)


#: Selects the links of `node`, starting with the failed ones. Each ORDER BY matches an index.
_LINKS_SUBQUERY = f"""LATERAL (
    (SELECT owner_id AS other, true AS is_owner, kind, is_set FROM dhara_link
     WHERE upstream_id = node.id AND kind <> 'WATCH' ORDER BY owner_id LIMIT %(fan)s)
    UNION ALL
    SELECT own.* FROM unnest(ARRAY[{DEAD}, {CANCELED}, {OPEN}, {COMPLETED}]) AS wanted(is_it) CROSS JOIN LATERAL (
        SELECT upstream_id, false, kind, is_set FROM dhara_link
        WHERE status = is_it AND owner_id = node.id ORDER BY upstream_id LIMIT %(fan)s) AS own) AS link"""
_TRAVERSAL_CTE = (
    f"WITH RECURSIVE node(id) AS (SELECT %(id)s::uuid UNION SELECT other FROM node CROSS JOIN {_LINKS_SUBQUERY})"
)
#: A task that a step has called is drawn like a subtask: below the task that has added it to the flow.
_IS_PART = "kind IN ('PART', 'CALL')"
#: A task keeps its condition after it has been released.
_TASK_SUBQUERY = f"""LATERAL (
    SELECT function, state, coalesce(awaits, {RELEASED_WHEN}) AS awaits, queue,
           {SHOWN_STATE} AS shown_state, reason IS NOT DISTINCT FROM '{NOT_NEEDED}' AS is_unneeded
    FROM dhara_task WHERE id = node.id OFFSET 0) AS task"""

_NEAREST_TASKS = f"""/* dhara:flow_nearest */ {_TRAVERSAL_CTE}
SELECT id::text, coalesce(function, ''), coalesce(state, ''), awaits, 1, coalesce(shown_state, ''), is_unneeded IS TRUE
FROM (SELECT id FROM node LIMIT %(most)s) AS node LEFT JOIN {_TASK_SUBQUERY} ON true
"""
_EDGES = f"""/* dhara:flow_edges */
SELECT node.id::text, other::text, is_owner, {_IS_PART}, is_set
FROM unnest(%(ids)s::uuid[]) AS node(id) CROSS JOIN {_LINKS_SUBQUERY} LIMIT %(most)s
"""
#: Counts the tasks that are linked to a hub (a node with many links) but were not sampled. A task that is linked to two
#: hubs is counted once.
_COUNT_UNSAMPLED = f"""/* dhara:flow_others */
WITH near AS MATERIALIZED (
    SELECT other AS id, node.id AS hub, is_owner, {_IS_PART} AS is_part
    FROM unnest(%(hubs)s::uuid[]) AS node(id) CROSS JOIN {_LINKS_SUBQUERY} LIMIT %(fan)s
)
SELECT hub::text, is_owner, is_part, (SELECT count(*) FROM near) >= %(fan)s,
       (array_agg(id))[1]::text, function, state, awaits, count(*), shown_state, is_unneeded
FROM (SELECT DISTINCT ON (id) * FROM near WHERE id NOT IN (SELECT unnest(%(ids)s::uuid[])) ORDER BY id, hub) AS node
CROSS JOIN {_TASK_SUBQUERY} GROUP BY hub, is_owner, is_part, function, state, awaits, shown_state, is_unneeded
"""


def read_graph(alias: str, task: UUID) -> Graph:
    """Read the flow of a task. If the flow is very large, read only the part nearest to the task.

    Raises:
        TooSlow: reading the flow takes longer than `TIMEOUT_SECONDS`.
    """
    with tuning.time_limit(alias, TIMEOUT_SECONDS, jit="off") as execute:
        max_links, rows = SAMPLE, execute(_NEAREST_TASKS, {"id": task, "fan": SAMPLE, "most": MAX_READ})
        links = _read_links(execute, rows, max_links)
        # Some links were left out of the sample, but the whole flow may still be small enough to load.
        if len(rows) < MAX_READ and _find_hubs(links, max_links):
            all_rows = execute(_NEAREST_TASKS, {"id": task, "fan": MAX_READ, "most": MAX_READ})
            if len(all_rows) < MAX_READ:
                max_links, rows, links = MAX_READ, all_rows, _read_links(execute, all_rows, MAX_READ)
    nodes = {row[0]: Member(*row) for row in rows}
    edges = {_make_edge(*link[:4]) for link in links if link[1] in nodes}
    set_ids = {_make_edge(*link[:4]).upstream for link in links if link[4]}
    # If an edge's owner has no task row, it must be a set of tasks, even if no task is waiting for that set.
    set_ids |= {edge.owner for edge in edges if not nodes[edge.owner].state}
    members = {id_: member for id_, member in nodes.items() if id_ not in set_ids}
    graph = Graph(members, edges, is_partial=len(rows) >= MAX_READ or len(links) >= 10 * MAX_READ)
    if hubs := _find_hubs(links, max_links):
        _count_unsampled(alias, graph, hubs)
    return graph


def _read_links(execute: sql.Execute, rows: Sequence[Any], max_links: int) -> Sequence[Any]:
    return execute(_EDGES, {"ids": sql.array([row[0] for row in rows]), "fan": max_links, "most": 10 * MAX_READ})


def _find_hubs(links: Sequence[Any], max_links: int) -> set[str]:
    return {id_ for id_, count in Counter(link[0] for link in links).items() if count >= max_links}


def _make_edge(node: str, neighbor: str, is_owner: bool, is_part: bool) -> Edge:
    return Edge(node, neighbor, is_part) if is_owner else Edge(neighbor, node, is_part)


def _count_unsampled(alias: str, graph: Graph, hubs: set[str]) -> None:
    parameters = {"hubs": sql.array(sorted(hubs)), "ids": sql.array(list(graph.members)), "fan": MAX_COUNTED}
    try:
        with tuning.time_limit(alias, TIMEOUT_SECONDS, jit="off") as execute:
            rows = execute(_COUNT_UNSAMPLED, parameters)
    except tuning.TooSlow:
        graph.is_partial = True
        return
    samples = _group_hub_neighbors(graph, hubs)
    # Find the tasks that have links to something other than a hub. If a sampled task has such links, similar tasks that
    # were only counted probably do too, so the graph is incomplete.
    ids_with_other_links = {id_ for edge in graph.edges if hubs.isdisjoint(edge[:2]) for id_ in edge[:2]}
    for hub, is_owner, is_part, is_capped, *values in rows:
        member = Member(*values)
        similar_ids = samples.get((hub, is_owner, is_part, member.function), [member.id])
        graph.members[member.id], graph.counted[member.id] = member, min(similar_ids)
        graph.edges.add(_make_edge(hub, member.id, is_owner, is_part))
        graph.is_partial |= is_capped or not ids_with_other_links.isdisjoint(similar_ids)


def _group_hub_neighbors(graph: Graph, hubs: set[str]) -> dict[tuple[str, bool, bool, str], list[str]]:
    """Group the neighbors of hubs by hub, link direction, kind of link and function."""
    groups: dict[tuple[str, bool, bool, str], list[str]] = defaultdict(list)
    for upstream, owner, is_part in graph.edges:
        for hub, neighbor in ((upstream, owner), (owner, upstream)):
            if hub in hubs and neighbor in graph.members:
                groups[hub, neighbor == owner, is_part, graph.members[neighbor].function].append(neighbor)
    return groups


_IS_LINKED = f"""/* dhara:flow_linked */
SELECT (SELECT true FROM dhara_link WHERE upstream_id = %(id)s AND kind <> 'WATCH' ORDER BY owner_id LIMIT 1)
    OR (SELECT true FROM dhara_link WHERE {ANY_STATUS} AND owner_id = %(id)s ORDER BY status, upstream_id LIMIT 1)
"""


def is_linked(alias: str, task: UUID) -> bool:
    """Return whether a task depends on other tasks, or other tasks depend on it."""
    return bool(sql.on(alias)(_IS_LINKED, {"id": task})[0][0])


_HAS_TASK_IN_OTHER_QUEUE = f"""/* dhara:flow_outside */ {_TRAVERSAL_CTE}
SELECT true FROM node CROSS JOIN {_TASK_SUBQUERY} WHERE queue <> ALL (%(queues)s::text[]) LIMIT 1
"""


def is_within_queues(alias: str, task: UUID, queues: Sequence[str]) -> bool:
    """Return whether all tasks in a flow belong to the given queues.

    This may read the whole flow, so the caller should set a statement timeout.
    """
    return not sql.on(alias)(_HAS_TASK_IN_OTHER_QUEUE, {"id": task, "fan": None, "queues": sql.array(queues)})
