"""Small histories for the rules of the chaos checker."""

from tests.chaos.checker import Attempt, Change, Evidence, Row, check
from tests.chaos.checker.evidence import CLAIMS, Limits

A, B = "id-a", "id-b"
WORKER, OTHER = 10, 11


class Story:
    """A builder for a history. Each call adds something that happens one second after the previous one."""

    def __init__(self):
        self.t = 0.0
        self.events, self.changes, self.rows, self.attempts, self.effects = [], [], {}, [], []
        self.minutes = None

    def event(self, name, by=1, **fields):
        self.t += 1
        self.events.append({"t": self.t, "e": name, "p": by, **fields})
        return self

    def enqueued(self, id_=A, uid=None, *, key=None, duplicate=False, function="app.work", says="ack", **columns):
        uid = uid or f"uid of {id_}"
        op = f"op {self.t}"
        self.event("try", op=op, mode="autocommit", uid=uid, key=key)
        self.event("precommit", op=op, made=[[uid, id_, duplicate]])
        self.event(says, op=op, made=[[uid, id_, duplicate]])
        if says == "ack":
            self.rows[id_] = Row(id_, uid, function, "PENDING", 0, key=key)
        return self

    def changed(self, verb, state, id_=A, **fields):
        self.t += 1
        row = self.rows[id_]
        lease = row.lease + (verb in CLAIMS)
        counts = {name: fields.get(name, getattr(row, name)) for name in ("failures", "lost", "interrupted", "snoozed")}
        change = Change(
            len(self.changes), self.t, id_, row.state, state, row.lease, lease, verb, fields.get("run_at", 0.0)
        )
        self.changes.append(
            change._replace(**counts, **{k: v for k, v in fields.items() if k in ("asked", "newly_asked", "worker")})
        )
        self.rows[id_] = row._replace(state=state, lease=lease, **counts)
        return self

    def claimed(self, id_=A, **fields):
        return self.changed("claim", "RUNNING", id_, **fields)

    def started(self, id_=A, pid=WORKER, *, lease=None, **fields):
        row = self.rows[id_]
        return self.event("start", pid, id=id_, uid=row.uid, lease=lease or row.lease, **fields)

    def ended(self, id_=A, pid=WORKER, *, lease=None, ok=True):
        return self.event("end", pid, id=id_, lease=lease or self.rows[id_].lease, ok=ok)

    def settled(self, id_=A, pid=WORKER, *, state="COMPLETED", lease=None):
        self.event("settle", pid, began=self.t, runs=[[id_, lease or self.rows[id_].lease, "complete", state]])
        return self.changed("settle", state, id_)

    def ran(self, id_=A, pid=WORKER):
        return self.claimed(id_).started(id_, pid).ended(id_, pid).settled(id_, pid)

    def rescued(self, id_=A, *, state="PENDING"):
        row = self.rows[id_]
        self.attempts.append(Attempt(id_, row.lease, "LOST"))
        return self.changed("rescue", state, id_, lost=row.lost + 1)

    def fault(self, kind, *pids):
        return self.event("fault", kind=kind, pids=list(pids))

    def frozen(self, pid=WORKER):
        self.fault("freeze", pid)
        return self.event("heal", kind="freeze", pids=[pid])

    def broken(self, floors=None, **limits):
        """The rules that are broken."""
        return {violation.rule for violation in self.verdict(floors, **limits).violations}

    def verdict(self, floors=None, **limits):
        evidence = Evidence(
            sorted(self.events, key=lambda event: event["t"]), self.changes, list(self.rows.values()), self.attempts,
            self.effects, set(), Limits(lease=2.0, **limits), self.minutes,
        )  # fmt: skip
        return check(evidence, floors)
