"""The data that the rules check, and the queries that they share."""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

FINAL = {"COMPLETED", "DEAD", "CANCELED"}
#: The verbs that give a task to a worker.
CLAIMS = {"claim", "reclaim"}
#: The maximum drift between the clocks of the trigger log and the history over several minutes, in seconds.
SLACK = 0.1
#: The maximum time between a clock jump and the event that records it, in seconds.
AT_A_STEP = 1.0


class Violation(NamedTuple):
    """A promise that was not kept, and the events that show it."""

    rule: str
    text: str
    shown: tuple = ()


#: Functions with `atomic=True`.
ATOMIC = (".effect", ".long_effect")


class Row(NamedTuple):
    """The final state of a task."""

    id: str
    uid: str
    function: str
    state: str
    lease: int = 1
    failures: int = 0
    lost: int = 0
    interrupted: int = 0
    snoozed: int = 0
    max_attempts: int = 5
    key: str | None = None
    is_due: bool = True
    priority: int = 0

    @property
    def is_atomic(self):
        return self.function.endswith(ATOMIC)


class Change(NamedTuple):
    """A row of the trigger log.

    `t` is the time of the change, and `run_at` the value before it, both on the history's clock. `worker` is the owner
    of the task after the change.
    """

    n: int
    t: float
    id: str
    was: str
    state: str
    old_lease: int
    lease: int
    verb: str
    run_at: float
    failures: int = 0
    lost: int = 0
    interrupted: int = 0
    snoozed: int = 0
    asked: bool = False
    newly_asked: bool = False
    worker: str | None = None


class Attempt(NamedTuple):
    """A row of dhara_attempt."""

    task_id: str
    lease: int
    ended: str


@dataclass(frozen=True)
class Limits:
    """The settings of a run and the bounds that it must meet. Times are in seconds.

    Args:
        sessions: the most sessions allowed. It must be below the server's `max_connections`, to have any effect.
        recovery: the time allowed, beyond the lease and the sweep, until a dead worker's tasks can start again. It
            covers a busy machine, and the start of a new process if all were killed.
        pickup: the time allowed from the acknowledgement to the start. None disables the check.
        pickup_in_faults: whether `pickup` also applies during faults.
        order: a task that has waited this long must not be overtaken. None, for several slots, disables the check.
        poison: whether the load has tasks that kill their workers. No other fault then kills workers.
        throughput: the time allowed for throughput to recover from a database fault. None disables the check.
        handover: the time allowed until a task that a stopping worker has requeued is claimed again.
        few: waits are not compared while fewer processes than this run functions.
        calm_share: the factor by which poison tasks may increase the p99 wait of other tasks.
    """

    lease: float = 2.0
    sweep: float = 0.3
    drain: float = 3.0
    max_lost: int = 20
    max_interrupted: int = 20
    sessions: int = 120
    recovery: float = 6.0
    back: float = 5.0
    pickup: float | None = None
    pickup_in_faults: bool = False
    poison: bool = False
    order: float | None = None
    throughput: float | None = 15.0
    handover: float = 2.0
    calm_share: float = 2.0
    few: int = 1


@dataclass
class Evidence:
    """The data of one run. `events` are sorted by time, and `changes` are in log order.

    Args:
        minutes: (function, completed) for each statistics row. None disables the check.
    """

    events: list = field(default_factory=list)
    changes: list = field(default_factory=list)
    rows: list = field(default_factory=list)
    attempts: list = field(default_factory=list)
    effects: list = field(default_factory=list)
    written: set = field(default_factory=set)
    limits: Limits = Limits()
    minutes: list | None = None

    @cached_property
    def _by_name(self):
        found = defaultdict(list)
        for event in self.events:
            found[event["e"]].append(event)
        return found

    def of(self, *names):
        """The events with these names, sorted by time."""
        if len(names) == 1:
            return self._by_name.get(names[0], [])
        return sorted((event for name in names for event in self._by_name.get(name, ())), key=lambda e: e["t"])

    @cached_property
    def modes(self):
        """How the caller of each operation enqueued."""
        return {event["op"]: event["mode"] for event in self.of("try")}

    @cached_property
    def row(self):
        return {row.id: row for row in self.rows}

    @cached_property
    def waits(self):
        """For each task that waits for others, by id: the event with its upstreams and its `when`."""
        asked = {event["uid"]: event for event in self.of("waits")}
        return {row.id: asked[row.uid] for row in self.rows if row.uid in asked}

    @cached_property
    def changes_of(self):
        return _grouped(self.changes, lambda change: change.id)

    @cached_property
    def starts_of(self):
        """The start events of each task, by id."""
        return _grouped(self.of("start"), lambda event: event["id"])

    @cached_property
    def ends_of(self):
        return _grouped(self.of("end"), lambda event: event["id"])

    @cached_property
    def attempts_of(self):
        return _grouped(self.attempts, lambda attempt: attempt.task_id)

    @cached_property
    def parents(self):
        """Maps the pid of each child process to that of its worker."""
        return {event["p"]: event["parent"] for event in self.of("hello")}

    @cached_property
    def _harms(self):
        """(start, end, kind) of the faults applied to each process, by pid."""
        found = defaultdict(list)
        heals = _grouped(self.of("heal"), lambda event: tuple(event.get("pids", ())))
        for event in self.of("fault"):
            after = [heal["t"] for heal in heals.get(tuple(event.get("pids", ())), ()) if heal["t"] >= event["t"]]
            ends = event["t"] if event["kind"].startswith("kill") else (after[0] if after else float("inf"))
            for pid in event.get("pids", ()):
                found[pid].append((event["t"], ends, event["kind"]))
        return found

    def deaths_of(self, id_, lease):
        """When the process of this run, or its worker, was killed."""
        pid = self.start_of.get((id_, lease), {}).get("p")
        for each in {pid, self.parents.get(pid)} - {None}:
            yield from (begins for begins, _, kind in self._harms.get(each, ()) if kind.startswith("kill"))

    @cached_property
    def start_of(self):
        """The start event of each run, by task id and lease number."""
        return {(start["id"], start["lease"]): start for start in self.of("start")}

    @cached_property
    def undone(self):
        """The claims that a worker received but that are missing from the log, by task id and lease number."""
        found = defaultdict(list)
        for claim in self.of("claimed"):
            for id_, lease in claim["runs"]:
                if not any(c.t < claim["t"] + SLACK for c in self._logged("claim", id_, lease, claim["worker"])):
                    found[id_, lease].append(claim)
        return dict(found)

    def _logged(self, verb, id_, lease, worker):
        return [c for c in self.changes_of.get(id_, ()) if (c.verb, c.lease, c.worker) == (verb, lease, worker)]

    def was_given_up(self, event):
        """Is this the start or the end of a run whose claim was undone and not repeated?"""
        run, pids = (event["id"], event["lease"]), (event["p"], self.parents.get(event["p"]))
        mine = [claim for claim in self.undone.get(run, ()) if claim["p"] in pids]
        return bool(mine) and len(mine) > len(self._logged("reclaim", *run, mine[0]["worker"]))

    def was_harmed(self, pid, since, until, kinds=()):
        """Was this process, or its worker, killed, frozen, starved or told to stop in that time?"""
        for each in {pid, self.parents.get(pid)}:
            for begins, ends, kind in self._harms.get(each, ()):
                if begins <= until and ends >= since and (not kinds or kind in kinds):
                    return True
        return False

    @cached_property
    def outages(self):
        """(start, end) of each period in which the database was unreachable."""
        return [
            (begins, ends) for begins, ends, event in self._spans if event.get("down") or event.get("through_proxy")
        ]

    @cached_property
    def poisoned_since(self):
        """When the first poison tasks were enqueued. None if the run had no poison, or had it from the start."""
        return max((event["t"] for event in self.of("poison")), default=None)

    @cached_property
    def starvations(self):
        """(start, end) of each period in which a worker was starved of CPU time."""
        return sorted((begins, ends) for begins, ends, event in self._spans if event["kind"] == "starve")

    def undermanned(self, least):
        """(start, end) of each period in which fewer than `least` of the processes that had run a task were left."""
        begun = {}
        for start in self.of("start"):
            begun.setdefault(start["p"], start["t"])
        edges = [(t, 1) for t in begun.values()] + [(self._end_of(pid), -1) for pid in begun]
        living, since, spans = 0, None, []
        for t, step in sorted(edges):
            if living == least - 1 and step == 1 and since is not None:
                spans.append((since, t))
            living += step
            since = t if living == least - 1 and step == -1 else since
        return spans

    def _end_of(self, pid):
        """When the process was killed or exited, or when its worker exited."""
        kills = [begins for begins, _, kind in self._harms.get(pid, ()) if kind.startswith("kill")]
        exits = [self._exits[each] for each in (pid, self.parents.get(pid)) if each in self._exits]
        return min([*kills, *exits], default=float("inf"))

    @cached_property
    def _exits(self):
        return {event["pid"]: event["t"] for event in self.of("exit")}

    @cached_property
    def crashes(self):
        """(start, end) of each period from a server crash to the restart."""
        return [(begins, ends) for begins, ends, event in self._spans if event["kind"] == "crash"]

    @cached_property
    def disturbances(self):
        """(start, end) of each fault that does not target a process."""
        return [(begins, ends) for begins, ends, event in self._spans if "pids" not in event]

    def was_stepped(self, since, until):
        """Did the server's clock jump in this period?"""
        return any(
            event["kind"].startswith("clock") and begins <= until and ends >= since
            for begins, ends, event in self._spans
        )

    def is_at_a_step(self, t):
        """Did the server's clock jump at about this time?"""
        edges = [
            edge for begins, ends, event in self._spans if event["kind"].startswith("clock") for edge in (begins, ends)
        ]
        return any(abs(t - edge) < AT_A_STEP for edge in edges)

    @cached_property
    def disturbed_since(self):
        """The start times of the `disturbances`, sorted."""
        return sorted(begins for begins, _ in self.disturbances)

    @cached_property
    def _spans(self):
        heals = _grouped(self.of("heal"), lambda event: event["kind"])
        spans = []
        for event in self.of("fault"):
            times = [heal["t"] for heal in heals.get(event["kind"], ())]
            place = bisect_left(times, event["t"])
            spans.append((event["t"], times[place] if place < len(times) else event["t"], event))
        return spans

    def was_quiet(self, since, until):
        """Was this period free of faults?"""
        place = bisect_right(self._troubles, (until, float("inf")))
        return place == 0 or self._troubles[place - 1][1] < since

    @cached_property
    def _troubles(self):
        """(start, end) of the periods with any fault. Overlapping periods are merged."""
        merged = []
        for begins, ends, _ in sorted(self._spans, key=lambda span: span[:2]):
            if merged and begins <= merged[-1][1]:
                merged[-1] = (merged[-1][0], max(ends, merged[-1][1]))
            else:
                merged.append((begins, ends))
        return merged

    def was_disturbed(self, since, until):
        """Does this period overlap a fault that does not target a process?"""
        return any(begins <= until and ends >= since for begins, ends in self.disturbances)

    def was_up(self, since, until):
        """Could the database be reached all the time?"""
        return not any(begins <= until and ends >= since for begins, ends in self.outages)

    @cached_property
    def load(self):
        """(start, end) of the period in which tasks were enqueued."""
        marks = {event["phase"]: event["t"] for event in self.of("phase")}
        return marks.get("load", 0.0), marks.get("heal", float("inf"))


def _grouped(things, key):
    found = defaultdict(list)
    for thing in things:
        found[key(thing)].append(thing)
    return found
