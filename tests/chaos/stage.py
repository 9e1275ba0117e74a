"""The phases of a run: load and faults, heal, drain, stop, and collect the evidence."""

import os
import shutil
import sys
import threading
from contextlib import contextmanager, suppress
from math import ceil
from pathlib import Path
from time import monotonic, sleep
from types import MappingProxyType

import psycopg

from tests.chaos import faults, history, nemesis
from tests.chaos.app.plants import FOUND_BY
from tests.chaos.checker import Attempt, Evidence, Row, check
from tests.chaos.checker.evidence import Limits
from tests.chaos.checker.verdict import Verdict, hits
from tests.chaos.clock import Clock
from tests.chaos.fleet import Fleet
from tests.chaos.monitor import Monitor
from tests.chaos.pooler import Pooler
from tests.chaos.server import DATABASE, ROLE, ChaosServer
from tests.chaos.standby import Pair
from tests.support.clocks import wrong_clock
from tests.support.polling import until
from tests.support.processes import Process, Proxy

#: Draining may take as long as the load plus this many seconds, because faults can leave over half of it undone.
DRAIN_SECONDS = 120.0
#: Tasks are stuck if nothing has changed for this many seconds of the drain.
STALLED = 30.0
#: A run of at least this many minutes has the extra workers of its profile.
LONG_MINUTES = 1
#: A short load is extended, up to this many seconds in total, until every expected event has occurred.
OVERTIME = 150.0

_LEFT = """
SELECT count(*) FROM dhara_task
WHERE state = 'RUNNING' OR (state = 'HELD' AND awaits IS NOT NULL)
   OR (state = 'PENDING' AND run_at < now() + interval '1 min')
"""


class Stage:
    """The server and the processes of one run. They are set up for a profile, and torn down at the end.

    Args:
        plan: the plan of the run.
        profile: a profile from `profiles.py`.
        minutes: the duration of the load, which scales the disk and the floors.
    """

    #: Floors in addition to those of the profile.
    expected = MappingProxyType({})
    check = staticmethod(check)

    def __init__(self, plan, profile, minutes):
        self.plan, self.profile = plan, profile
        self.has_extra_workers = minutes >= LONG_MINUTES
        #: Half of the expected hits, but at least one of each, however short the run is.
        self.floors = {code: ceil(n * minutes / 2) or 1 for code, n in (self.expected | profile.floors).items()}
        self.folder = Path(plan.folder)
        self.folder.mkdir(parents=True, exist_ok=True)
        self.ledger = history.Ledger(self.folder, "stage")
        self.server = self._new_server(minutes)
        self.proxy = self.pooler = self.pair = self.arena = None
        self.fleet = Fleet(self.ledger, self.folder, plan.env)
        self._ends = threading.Event()
        self._suspected = set()

    def _new_server(self, minutes):
        return ChaosServer(megabytes=_disk(self.profile, minutes), clock=self.profile.clock, **self.profile.server)

    @contextmanager
    def built(self):
        """Start an empty server, and remove everything afterwards, even after an error."""
        try:
            self.server.start()
            self.server.prepare(self.folder / "migrate.log", keys_are_unique=self.plan.plant != "select then insert")
            self._build()
            yield
        finally:
            self.fleet.end()
            self._keep_server_log()
            self._tear_down()
            self.server.destroy()

    def _keep_server_log(self):
        """Only this log tells why a server has ended by itself."""
        if not self.profile.drill:
            with suppress(OSError):
                shutil.copy(self.server.place.log, self.folder / "server.log")

    def _tear_down(self):
        if self.proxy is not None:
            self.proxy.close()
        if self.pooler is not None:
            self.pooler.stop()
        if self.pair is not None:
            self.pair.end()

    def _build(self):
        if self.profile.isolation:
            self.server.ask(f"ALTER DATABASE {DATABASE} SET default_transaction_isolation = '{self.profile.isolation}'")
            self._check_isolation()
        if self.profile.proxied:
            self.proxy = Proxy(self.server.socket)
        if self.profile.pooled:
            self.pooler = Pooler(self.server)
            self.pooler.start()
        if self.profile.standby:
            self.pair = Pair(self.server, self._move_to)
            self.pair.attach()
        self._cast()

    def _check_isolation(self):
        """The system check names the atomic functions, which need READ COMMITTED."""
        words = [sys.executable, "manage.py", "check", "--database", "default"]
        env = {**self.plan.env, "DATABASE_URL": self.server.url}
        check = Process(words, self.folder / "check.log", **env)
        if check.ends() != 0 and "dhara.E009" in check.log and "long_effect" in check.log:
            self.ledger.write("witness", code="E009")

    def _move_to(self, socket):
        """Point the proxy at another server."""
        self.proxy.target = str(socket)
        self.proxy.cut()

    def _cast(self):
        self._cast_workers()
        for number in range(self.profile.enqueuers):
            self._add("enqueuer", number, "-m", "tests.chaos.enqueuer", str(number))
        if self.profile.actions:
            self._add("operator", 0, "-m", "tests.chaos.operator")

    def _cast_workers(self):
        extra_workers = self.profile.extra_workers if self.has_extra_workers else ()
        for number, flags in enumerate(self.profile.workers + extra_workers):
            env = self.profile.worker_env[number] if self.profile.worker_env else {}
            if self.profile.worker_clocks:
                env = env | wrong_clock(*self.profile.worker_clocks[number])
            words = ("manage.py", "dhara_worker", "--concurrency", "4", "--drain-timeout", "3", *flags)
            self._add("worker", number, *words, **env)

    def _add(self, role, number, *words, **env):
        url = self.pooler.url if self.pooler else self.server.url
        if role in self.profile.proxied:
            url = f"postgresql://{ROLE}@127.0.0.1:{self.proxy.port}/{DATABASE}"
        self.fleet.add(f"{role} {number}", *words, DATABASE_URL=url, **self.profile.env, **env)

    # ---------------------------------------------------------------------------------------------------- the phases

    def play(self, seconds):
        """Run all phases, until the last worker has stopped.

        Args:
            seconds: the duration of the load with faults.
        """
        arena = self.arena = faults.Arena(self.plan, self.server, self.fleet, self.ledger, self._ends)
        arena.proxy, arena.pooler, arena.pair = self.proxy, self.pooler, self.pair
        monitor, harm = Monitor(arena), nemesis.Nemesis(arena, self.profile.lanes, self._is_overloaded)
        self.fleet.start()
        until(lambda: self._is_running())
        self._phase("load")
        monitor.start()
        harm.start()
        try:
            self._load(seconds)
        finally:  # otherwise the faults would continue and restart the server
            self._phase("heal")
            harm.end()
        nemesis.heal(arena)
        self.fleet.stop(lambda slot: not slot.is_worker, 30)
        self._phase("drain")
        self._drain(seconds + DRAIN_SECONDS)
        self._phase("stop")
        self.fleet.stop(lambda slot: slot.is_worker, 20)
        monitor.end()

    def _load(self, seconds):
        """Extend the load if necessary, so that a busy machine makes a short run longer instead of VACUOUS."""
        ends = monotonic() + OVERTIME
        self._ends.wait(seconds)
        while monotonic() < ends:
            with suppress(psycopg.OperationalError):  # the server is down
                if self._has_seen_enough(self.evidence(self.limits())):
                    return
            sleep(2)

    def _has_seen_enough(self, e):
        """Has each fault hit often enough, or has the planted bug been found?"""
        if self.plan.plant:
            _, rules = FOUND_BY[self.plan.plant]
            e.load = (e.load[0], monotonic())  # the rules need an end
            return self._confirms({each.text for each in self.check(e).violations if each.rule in rules})
        return not Verdict([], hits(e), self.floors).missed

    def _confirms(self, violations):
        """Did the previous look find one of these too? During the load, a rule can fail until its excuse is logged."""
        earlier, self._suspected = self._suspected, violations
        return bool(earlier & violations)

    def _is_overloaded(self):
        return False

    def _phase(self, name):
        self.ledger.write("phase", phase=name, wall=os.times().elapsed)

    def _is_running(self):
        return self.server.value("SELECT count(*) FROM dhara_task WHERE state = 'COMPLETED'") > 0

    def _drain(self, seconds):
        """Wait until all tasks have ended or the time is up. The checker reports any that remain."""
        ends = monotonic() + (STALLED if self.plan.plant else seconds)  # with a planted bug, some may never end
        while self.server.value(_LEFT) and monotonic() < ends:
            sleep(0.2)

    # ---------------------------------------------------------------------------------------------------- the evidence

    def evidence(self, limits):
        """Collect the data for the checker."""
        events = history.read(self.folder)
        clock = Clock(events, self.server.clock_offset(), steps=self.profile.clock)
        return Evidence(
            events=events,
            changes=[clock.change(row) for row in self.server.ask(_CHANGES)],
            rows=[Row(*row) for row in self.server.ask(_ROWS)],
            attempts=[
                Attempt(*row) for row in self.server.ask("SELECT task_id::text, lease, ended FROM dhara_attempt")
            ],
            effects=self.server.ask("SELECT task_id::text, lease FROM chaos_effect"),
            written={op for (op,) in self.server.ask("SELECT op FROM chaos_written")},
            minutes=self.server.ask(  # if the server's clock jumps ahead, minutes are merged into longer periods
                "SELECT function, completed FROM dhara_minute UNION ALL SELECT function, completed FROM dhara_quarter"
            ),
            limits=limits,
        )

    def limits(self):
        return Limits(
            lease=self.plan.lease,
            pickup=self.profile.pickup,
            pickup_in_faults=self.profile.pickup_in_faults,
            order=1.5 if "ranked" in self.profile.load.modes else None,
            poison=self.profile.is_poisoned,
            few=2,  # of four
            throughput=15.0 if self.profile.recovers else None,
        )


def _disk(profile, minutes):
    return int(sum(each * times for each, times in zip(profile.disk, (1, minutes), strict=False)))


_ROWS = """
SELECT id::text, coalesce(metadata->>'uid', payload->'args'->>0), function, state, lease, failures, lost,
       interrupted, snoozed, max_attempts, idempotency_key, run_at < now() + interval '10 min', priority
FROM dhara_task
"""
_CHANGES = """
SELECT n, extract(epoch FROM at)::float8, id::text, was, state, old_lease, lease, coalesce(verb, '?'),
       extract(epoch FROM run_at)::float8, failures, lost, interrupted, snoozed, asked, newly_asked, worker::text
FROM chaos_log ORDER BY n
"""
