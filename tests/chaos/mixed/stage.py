"""One run of the mixed profile: its processes, the duration of its load, and how its evidence is collected."""

import sys
from contextlib import contextmanager, suppress
from dataclasses import replace
from time import monotonic, sleep

import psycopg

from tests.chaos import history
from tests.chaos.checker import Verdict
from tests.chaos.mixed import audit, catalog, smtp, verdict
from tests.chaos.mixed.capabilities import durable, environments, expiry, sessions, shards, standby, tenants
from tests.chaos.mixed.capabilities.limits import RATE_REACHED
from tests.chaos.mixed.evidence import MixedEvidence
from tests.chaos.mixed.plants import LOST_WAKE_UP, PLANTS
from tests.chaos.profiles import BACKLOG, BURSTS, EAST
from tests.chaos.server import DATABASE
from tests.chaos.stage import LONG_MINUTES, STALLED, Stage
from tests.support.processes import Process, free_port

ACTOR = ("-m", "tests.chaos.mixed.actor")
#: The occurrences that need a fault.
FROM_FAULTS = ("rescued", "batches hit by a kill", "batches hit by a freeze")
#: The rules that the usual mix of actions rarely lets a planted bug break, each with the occurrence to ask for instead.
RARELY_BROKEN = {"rate": RATE_REACHED, "unique": "arguments replaced", "job": "jobs revived"}

_LEFT = """
SELECT EXISTS (SELECT FROM dhara_task) OR EXISTS (SELECT FROM dhara_link) OR EXISTS (SELECT FROM dhara_collected),
       (SELECT last_value FROM chaos_order)
"""
_UNFINISHED = f"SELECT count(*) FROM dhara_task WHERE finished_at IS NULL AND queue <> '{BURSTS}'"


class MixedStage(Stage):
    expected = verdict.FLOORS
    check = staticmethod(verdict.check)

    def __init__(self, plan, profile, minutes):
        plan = replace(plan, smtp_port=free_port(), has_two_shards=minutes >= LONG_MINUTES)
        super().__init__(plan, profile, minutes)
        if not self.has_extra_workers:  # the group is too small for standby, and has no worker for a second shard
            del self.floors[standby.BEGUN], self.floors[standby.FOUND], self.floors[shards.COMPLETED]
            del self.floors[RATE_REACHED]  # a slow machine rarely reaches it, so only the slow rate is required

    @contextmanager
    def built(self):
        with smtp.serving(self.plan.smtp_port, self.ledger), super().built():
            yield

    def _cast(self):
        for statements in (audit.TRIGGERS, sessions.SCHEMA, expiry.SCHEMA, tenants.SCHEMA, environments.SCHEMA):
            self.server.ask(statements)
        if self.plan.has_two_shards:
            self.server.copy_database(EAST)
            self.server.ask(shards.SCHEMA, dbname=EAST)
        self._cast_workers()
        for number in range(self.profile.enqueuers):
            self._add("enqueuer", number, *ACTOR, "user")
        for number in range(self.profile.operators):
            self._add("operator", number, *ACTOR, "operator")

    def play(self, seconds):
        super().play(seconds)
        self._call_hooks("end")
        for name in self.server.databases:
            with self.server.connect(dbname=name) as connection:
                audit.save(connection, self.folder, "" if name == DATABASE else f"{name}_")

    def _has_seen_enough(self, e):
        """Has every expected event occurred, or has the planted bug been found?"""
        if self.plan.plant == LOST_WAKE_UP:  # a timeout or an operator can free the tasks that it affects
            self.plan.write_missing([durable.AWAITED])
            return len(durable.not_yet_woken(e)) >= 3
        _, broken = PLANTS.get(self.plan.plant, (None, ()))
        if not broken or "left" in broken:  # while the load lasts, tasks are always left
            missed = Verdict([], verdict.hits(e), self.floors).missed
            self.plan.write_missing(missed)
            return not missed
        if wanted := [occurrence for name, occurrence in RARELY_BROKEN.items() if name in broken]:
            self.plan.write_missing(wanted)
        rules = [rule for rule, name in catalog.RULES.items() if name in broken]
        return self._confirms({text for rule in rules for text, *_ in rule(e)})

    def _is_overloaded(self):
        """Is the run being extended for a feature, while a backlog keeps the users from acting?

        On a slow machine, workers can be killed faster than they start. The missing features would then never occur.
        """
        lacks_feature = any(
            name in catalog.OCCURRENCES and name not in FROM_FAULTS for name in self.plan.read_missing()
        )
        with suppress(psycopg.OperationalError):  # the server is down
            return lacks_feature and self.server.value(_UNFINISHED) > BACKLOG
        return False

    def _drain(self, seconds):
        """Wait until all collected values have tasks, all tasks have ended, and the workers have pruned them."""
        self._call_hooks("close")
        ends, changed, last = monotonic() + seconds, monotonic(), None
        while monotonic() < min(ends, changed + STALLED):
            are_left, newest = zip(*self.server.ask_each(_LEFT), strict=True)
            if not any(are_left):
                return
            if newest != last:
                changed, last = monotonic(), newest
            sleep(0.2)

    def _call_hooks(self, phase):
        env = {**self.plan.env, **self.profile.env, "DATABASE_URL": self.server.url, "CHAOS_ROLE": phase}
        process = Process([sys.executable, *ACTOR, phase], self.folder / f"{phase}.log", **env)
        try:
            assert process.ends() == 0, process.log
        finally:
            process.kill()

    def evidence(self, limits):
        events = history.read(self.folder)  # read first, so that the audit has every task that an event names
        versions, notes = [], []
        for name in self.server.databases:
            with self.server.connect(dbname=name) as connection:
                connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
                own_versions, own_notes = audit.read(connection)
            versions += own_versions
            notes += own_notes
        errors = [error for folder in self.server.log_folders for error in audit.errors(folder)]
        return MixedEvidence(events, limits=limits, versions=versions, notes=notes, errors=errors)
