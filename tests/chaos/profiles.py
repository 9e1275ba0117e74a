"""Profiles combine faults with a load. Faults can mask each other, so each profile has only a few.

A floor is the number of times that a fault is expected to take effect per minute of load. A run that reaches less than
half of a floor proves nothing, and is VACUOUS.
"""

from dataclasses import dataclass, field
from math import inf

from tests.chaos.mixed import audit


@dataclass(frozen=True)
class Load:
    """The load that one enqueuer generates.

    Args:
        modes: the ways of enqueueing, with their weights. See `enqueuer.py`.
        functions: the functions to enqueue, with their weights.
        rate: transactions per second.
        racers: the number of threads per enqueuer that race for a key.
        bulk: the number of calls per `enqueue_many`, or half the maximum number enqueued in one transaction.
        queues: the number of queues to spread calls over. 0 uses the default queue.
    """

    modes: dict
    functions: dict
    rate: float = 25.0
    racers: int = 4
    bulk: int = 10
    queues: int = 0


@dataclass(frozen=True)
class Lane:
    """A sequence of faults, in an order that the seed fixes.

    Args:
        faults: names from `faults.FAULTS`, with their weights.
        gap: the mean time between two faults, in seconds.
    """

    faults: dict
    gap: float = 2.0


@dataclass(frozen=True)
class Drill:
    """A sequence of faults on a cluster under Patroni; see `cluster/`.

    Args:
        routes: how the processes connect: "haproxy", "hosts", or both in turn.
        faults: names from `faults/cluster.py`.
        resume_seconds: the time allowed from a promotion until every worker has completed a task.
        is_complete: whether every feature of the mixed profile must occur.
    """

    routes: tuple
    faults: tuple = ("switchover", "killed leader", "frozen leader", "isolated leader", "lost etcd")
    is_synchronous: bool = True
    resume_seconds: float = 5.0
    is_complete: bool = True

    @property
    def needs_namespaces(self):
        return "isolated leader" in self.faults


@dataclass(frozen=True)
class Profile:
    """One kind of run.

    Args:
        workers: the flags of each worker.
        extra_workers: the flags of further workers, which only runs of a minute or more start.
        worker_env: additional environment variables for each worker, including the extra ones.
        worker_clocks: the offset in seconds and the speed of each worker's wall clock.
        floors: the expected hits per minute of each fault.
        actions: operator actions per second. 0 means no operator.
        proxied: the roles that reach the server through the proxy.
        pooled: whether all processes connect through PgBouncer in transaction mode.
        env: environment variables for every process.
        isolation: the default isolation level of the database.
        standby: whether the server has a synchronous standby.
        disk: the size of a dedicated disk in megabytes, as (base, extra per minute of the run). Empty means none.
        clock: whether faults move the server's clock.
        server: PostgreSQL settings.
        requires: programs that must be installed.
        lease: the length of a lease in seconds.
        pickup: the seconds within which an acknowledged task must start while no fault is active.
        pickup_in_faults: whether `pickup` also applies during faults.
        recovers: whether throughput must recover after database faults.
        is_mixed: whether to use the load and the rules in `mixed/`. Only the rate of `load` then applies.
        operators: the number of operator processes in the mixed profile.
        drill: a `Drill`, if a cluster replaces the single server.
    """

    name: str
    title: str
    load: Load
    lanes: tuple = ()
    workers: tuple = ((), (), ("--processes", "2"))
    extra_workers: tuple = ()
    floors: dict = field(default_factory=dict)
    worker_env: tuple = ()
    worker_clocks: tuple = ()
    enqueuers: int = 2
    actions: float = 0.0
    proxied: tuple = ()
    pooled: bool = False
    env: dict = field(default_factory=dict)
    isolation: str = ""
    standby: bool = False
    disk: tuple = ()
    clock: bool = False
    server: dict = field(default_factory=dict)
    requires: tuple = ()
    lease: float = 2.0
    pickup: float | None = None
    pickup_in_faults: bool = False
    recovers: bool = True
    is_mixed: bool = False
    operators: int = 1
    drill: Drill | None = None

    @property
    def is_poisoned(self):
        return "killer" in self.load.functions


SHORT = {"instant": 60, "brief": 30, "slow": 5}
LONG = {"instant": 40, "brief": 20, "slow": 15, "long": 8, "effect": 12, "async": 5, "flaky": 3, "speaks": 2}
MIXED = {**SHORT, "long": 3, "effect": 10, "async": 5, "flaky": 5, "snoozing": 3, "speaks": 2, "hopeless": 1}
#: Above READ COMMITTED an atomic function that outlasts a renewal of its lease cannot commit; a system check says so.
ABOVE = {**MIXED, "effect": 2, "long effect": 1}
PLAIN = {"plain": 70, "autocommit": 30}
ALL_MODES = {
    "plain": 30,
    "autocommit": 15,
    "rollback": 15,
    "savepoint": 10,
    "silent": 5,
    "bulk": 5,
    "race": 12,
    "replay": 8,
}

ROLES = ("worker", "enqueuer", "operator")
#: The queue for bursts of short tasks in the mixed profile.
BURSTS = "bursts"
#: The second shard of the mixed profile: the name of its database, and its alias in `DATABASES` and `TASKS`.
EAST = "east"
#: The users of the mixed profile pause while more tasks than this are unfinished. With a long backlog, little would
#: happen during the faults.
BACKLOG = 200

_NO_BURSTS = ("--exclude-queues", BURSTS)
_CLOSES, _PREFETCHES = {"CHAOS_CONN_MAX_AGE": 0}, {"CHAOS_ASSUMED_SECONDS": 0.01}
_PREPARES = {"DHARA_PREPARED_ENQUEUES": 1}
_SHARES = {"DHARA_ASYNC_CONNECTIONS": 2}
_LIMITED = {"DHARA_MAX_MEMORY_MB": 350, "DHARA_MAX_CHILD_MEMORY_MB": 130}
_SURVEYED = {"survey used": 10}
_KILLS = {"kill worker": 4, "kill child": 2, "kill all": 1}
_DATABASE = {"crash": 3, "crash long": 2, "crash backend": 1, "end sessions": 4, "end some sessions": 6}

#: In a drill, each worker has a queue that only it serves.
PROBES = ("probe0", "probe1", "probe2", "probe3")


def _drill(name, title, drill):
    """The mixed profile on a cluster, with less load and the default lease."""
    shared = [("--exclude-queues", ",".join(sorted({BURSTS, *PROBES} - {own}))) for own in PROBES[:3]]
    return Profile(
        name,
        title,
        Load({}, {}, rate=5),
        workers=(
            *shared[:2],
            (*shared[2], "--processes", "2"),
            ("--queues", f"{BURSTS},{PROBES[3]}", "--processes", "1"),
        ),
        worker_env=(_CLOSES, {}, {}, _CLOSES | _PREFETCHES),
        env={"DJANGO_SETTINGS_MODULE": "tests.chaos.mixed.settings", "DHARA_SCHEDULE": 1},
        server=audit.SETTINGS,
        requires=("patroni", "etcd", "haproxy"),
        lease=30.0,
        is_mixed=True,
        operators=2,
        actions=3.0,
        drill=drill,
    )


PROFILES = {
    profile.name: profile
    for profile in (
        Profile(
            "A",
            "ownership: long tasks; killed and frozen workers, server crashes",
            Load(PLAIN, LONG, rate=10),
            (Lane({**_KILLS, "freeze": 5}, 1.0), Lane(_DATABASE, 4.0)),
            floors={"F1": 3, "F2": 1, "F4": 1, "F5": 2},
        ),
        Profile(
            "B",
            "cancels and revivals; killed and frozen workers, ended sessions",
            Load(PLAIN, MIXED, rate=15),
            (Lane({**_KILLS, "freeze": 5}, 1.5), Lane({"end sessions": 1, "end some sessions": 3}, 3.0)),
            floors={"F1": 2, "F2": 0.5, "F5": 2, "cancels": 60},
            actions=15.0,
        ),
        Profile(
            "C",
            "enqueueing: rollbacks, savepoints, key races, bulk; server crashes, ended sessions, network cuts",
            Load(ALL_MODES, {**SHORT, "effect": 10}, racers=25),
            (Lane(_DATABASE, 5.0), Lane({"cut": 3, "slow network": 2, "refuse": 1}, 4.0)),
            floors={"F4": 1, "F5": 2, "F8": 2, "racers": 200},
            proxied=("enqueuer",),
        ),
        Profile(
            "D",
            "network: slow, cut, refusing and silent; no free connections, short timeouts",
            Load(ALL_MODES, MIXED, rate=20),
            (
                Lane({"cut": 3, "slow network": 3, "refuse": 2, "silence": 3}, 3.0),
                Lane({"no slots": 1, "small timeouts": 2}, 6.0),
            ),
            floors={"F8": 4, "F11": 0.5, "F12": 0.5},
            proxied=ROLES,
            actions=3.0,
            server={"max_connections": "70"},
            recovers=False,
        ),
        Profile(
            "DP",
            "everything through PgBouncer in transaction mode, which is restarted and paused; ended sessions",
            Load(ALL_MODES, MIXED, rate=20),
            (
                Lane({"restart pooler": 3, "pause pooler": 3, "crash": 1}, 4.0),
                Lane({"end sessions": 1, "end some sessions": 3, **_KILLS}, 3.0),
            ),
            floors={"F7": 3, "F5": 2},
            actions=3.0,
            pooled=True,
            requires=("pgbouncer",),
        ),
        Profile(
            "DF",
            "failover to a synchronous standby, with promotion",
            Load(ALL_MODES, MIXED, rate=20),
            (Lane({"fail over": 1}, 6.0), Lane(_KILLS, 8.0)),
            floors={"F6": 1},
            proxied=ROLES,
            actions=3.0,
            standby=True,
        ),
        Profile(
            "DR",
            "the database's default isolation is REPEATABLE READ; worker and session faults as in A",
            Load(ALL_MODES, ABOVE),
            (Lane({**_KILLS, "freeze": 5}, 1.5), Lane(_DATABASE, 5.0)),
            floors={"F1": 2, "F2": 0.5, "F4": 1, "F5": 2, "E009": 0.1, "refused atomic": 2},
            isolation="repeatable read",
            actions=3.0,
        ),
        Profile(
            "DS",
            "the database's default isolation is SERIALIZABLE; worker and session faults as in A",
            Load(ALL_MODES, ABOVE),
            (Lane({**_KILLS, "freeze": 5}, 1.5), Lane(_DATABASE, 5.0)),
            floors={"F1": 2, "F2": 0.5, "F4": 1, "F5": 2, "E009": 0.1, "refused atomic": 2},
            isolation="serializable",
            actions=3.0,
        ),
        Profile(
            "E",
            "pressure: hundreds of tasks a second; old snapshots, retained WAL, locks, slow writes, a full disk",
            Load({"bulk": 1}, {"instant": 1}, rate=5, bulk=100),
            (
                Lane({"slow writes": 2, "lock table": 2, "fill disk": 1}, 5.0),
                Lane({"hold snapshot": 2, "prepared transaction": 1, "unused slot": 1, "deaf listener": 1}, 3.0),
            ),
            floors={"F9": 0.5, "F13": 1, "F13p": 0.5, "F13s": 0.5, "F14": 0.5, "F15": 0.5, "F20": 0.5} | _SURVEYED,
            env={"CHAOS_SURVEYS": 1},
            disk=(1200, 160),
            server={
                "max_wal_size": "128MB",
                "min_wal_size": "32MB",
                "max_prepared_transactions": "2",
                "max_slot_wal_keep_size": "96MB",
            },
            recovers=False,
        ),
        Profile(
            "ES",
            "surveys: long tasks under an old snapshot; killed and frozen workers, ended sessions",
            Load(PLAIN, LONG, rate=10),
            (Lane({**_KILLS, "freeze": 5}, 2.0), Lane({"end sessions": 1}, 15.0), Lane({"keep snapshot": 1}, 2.0)),
            floors={"F1": 3, "F2": 1} | _SURVEYED,
            env={"CHAOS_SURVEYS": 1},
        ),
        Profile(
            "K",
            "settle thread: large batches; its session ended mid-statement, server crashes, killed workers",
            Load({"bulk": 1}, {"instant": 1}, rate=0.6, bulk=500),
            (
                Lane({"end clerks": 6, "end sessions": 1, "crash": 1, "crash long": 1}, 2.0),
                Lane({"kill worker": 1}, 8.0),
            ),
            floors={"clerk": 60, "F5c": 2, "F4": 0.5},
        ),
        Profile(
            "F",
            "time: workers whose clocks are ten minutes ahead, ten behind, or twice as fast; scheduled tasks, retries",
            Load({"plain": 40, "ahead": 60}, {**MIXED, "flaky": 20}),
            (Lane({**_KILLS, "freeze": 3}, 3.0), Lane({"end some sessions": 1}, 5.0)),
            floors={"F10": 3, "F1": 1},
            worker_clocks=((600, 1), (-600, 1), (0, 2)),
            requires=("cc",),
        ),
        Profile(
            "FS",
            "time: the server's clock repeatedly jumps forward by an hour, and back by seconds",
            Load({"plain": 40, "ahead": 60}, {**MIXED, "flaky": 20}),
            (Lane({"clock forward": 2, "clock back": 1}, 5.0), Lane({"kill worker": 1, "end some sessions": 1}, 6.0)),
            floors={"F10s": 4},
            actions=3.0,
            clock=True,
            requires=("cc",),
            recovers=False,
        ),
        Profile(
            "G",
            "poison: functions and rows that abuse or kill their worker; starved processes",
            Load({"plain": 95, "odd row": 5}, {**SHORT, "effect": 5, "abuse": 12, "killer": 0.4, "speaks": 3}),
            (Lane({"starve": 1}, 6.0),),
            floors={"F18": 60, "F3": 0.5},
        ),
        Profile(
            "H",
            "deploys: workers are stopped and restarted one after another",
            Load(PLAIN, LONG, rate=12),
            (Lane({"stop and start": 1}, 0.3), Lane({"stop and start": 1}, 0.3)),
            workers=((), (), (), (), ("--processes", "2")),
            floors={"F16": 6},
        ),
        Profile(
            "O",
            "order: one worker with one slot, priorities; server crashes, ended sessions",
            Load({"ranked": 1}, {"brief": 1}, rate=0.25, bulk=80),
            (Lane({"crash": 1, "end sessions": 1, "end some sessions": 2}, 5.0),),
            workers=(("--concurrency", "1", "--async-concurrency", "0"),),
            floors={"F4": 1, "F5": 2},
            enqueuers=1,
            env={"DHARA_MAX_PREFETCH": 0},
        ),
        Profile(
            "W",
            "flows: graphs, sets, parts and callbacks; killed and frozen workers, ended sessions, server crashes",
            Load({"flow": 1}, {"instant": 1}, rate=1, bulk=250),
            (
                Lane({"kill worker": 3, "freeze": 1}, 15.0),
                Lane({"crash": 1, "end sessions": 3, "end some sessions": 6}, 5.0),
            ),
            workers=(("--concurrency", "24"),) * 2,
            env={"CHAOS_TASK_LOG": "WARNING"},
            lease=5.0,
            floors={"F1": 0.5, "F4": 0.5, "F5": 2, "released": 500},
            enqueuers=1,
            recovers=False,
        ),
        Profile(
            "N",
            "claims that are not durable: the server crashes right after a claim",
            Load({"bulk": 1}, {"brief": 35, "slow": 20, "effect": 25, "async": 5, "flaky": 5, "once": 10}, rate=4),
            (Lane({"crash after claim": 1}, 1.0),),
            workers=(("--concurrency", "16"), ("--concurrency", "16"), ("--processes", "2")),
            env={"DHARA_DURABLE_CLAIMS": 0},
            server={"wal_writer_delay": "10s"},
            lease=5.0,
            floors={"F4": 10, "undone": 20, "undone atomic": 4, "reclaimed": 4, "ran twice": 4},
            enqueuers=1,
            recovers=False,
        ),
        Profile(
            "L",
            "listeners: their sessions are ended repeatedly; six workers that rarely poll, each with few tasks",
            Load({"plain": 1}, {"instant": 1}, rate=1.5, queues=6),
            (Lane({"end listeners": 1}, 0.7),),
            workers=tuple(("--poll-interval", "30", "--queues", f"q{number}") for number in range(6)),
            floors={"F5": 15, "sessions": 60},
            enqueuers=1,
            pickup=4.0,
            pickup_in_faults=True,
            recovers=False,
        ),
        Profile(
            "M",
            "mixed: all features at once, with operators; killed and frozen workers, server crashes",
            Load({}, {}, rate=12),
            (
                Lane({"kill busy worker": 4, "kill child": 1, "freeze": 3}, 3.0),
                Lane({"crash": 2, "end sessions": 1, "end some sessions": 3}, 6.0),
                Lane({"kill in batch": 1, "freeze in batch": 1}, 3.0),
                Lane({"hold snapshot": 1}, 4.0),
                Lane({"few connections": 1}, 12.0),
            ),
            workers=(
                _NO_BURSTS,
                _NO_BURSTS,
                (*_NO_BURSTS, "--processes", "1"),
                ("--queues", BURSTS, "--processes", "1"),
            ),
            extra_workers=(
                (*_NO_BURSTS, "--concurrency", "2"),
                (*_NO_BURSTS, "--concurrency", "2"),
                ("--queues", BURSTS, "--processes", "2"),
                ("--backend", EAST),
            ),
            worker_env=(
                _CLOSES | _SHARES,
                _PREPARES | _SHARES,
                _LIMITED,
                _CLOSES | _PREFETCHES,
                _CLOSES,
                _SHARES,
                _PREFETCHES,
                _PREPARES,
            ),
            env={"DJANGO_SETTINGS_MODULE": "tests.chaos.mixed.settings", "DHARA_SCHEDULE": 1, "CHAOS_SURVEYS": 1},
            server={**audit.SETTINGS, "max_wal_size": "256MB"},
            floors={"F1": 1, "F2": 0.5, "F4": 1, "F5": 2, "concurrency lowered": 1} | _SURVEYED,
            is_mixed=True,
            operators=3,
            actions=4.0,
        ),
        _drill("PH", "Patroni, through HAProxy: five faults of the cluster", Drill(("haproxy",))),
        _drill("PL", "Patroni, by a list of hosts: five faults of the cluster", Drill(("hosts",))),
        _drill(
            "PA",
            "Patroni with asynchronous replication, by both routes: five faults of the cluster",
            Drill(("haproxy", "hosts"), is_synchronous=False),
        ),
        _drill(
            "PS",
            "Patroni, by both routes: one killed leader",
            Drill(("haproxy", "hosts"), ("killed leader",), resume_seconds=inf, is_complete=False),
        ),
    )
}
