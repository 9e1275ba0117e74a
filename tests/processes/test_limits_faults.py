"""Limits and rates hold under faults across four workers, two of which run older code with a higher limit.

A trigger logs when each run claims and releases its task, and the functions record when they ran. Both are checked.
The slow test lasts one minute, or ten with `EFFORT=10`.
"""

import random
from bisect import bisect_right
from collections import Counter
from itertools import count
from math import inf
from time import monotonic, time
from typing import NamedTuple

import pytest
from django.db import connections

from django_dhara import enqueue_many, limits, pause, resume
from tests.app.recorded import PACE, SLOTS, load, occupy, paced
from tests.support import effort
from tests.support.failover import between
from tests.support.polling import until
from tests.support.processes import Crew
from tests.support.upgrades import connected

pytestmark = [pytest.mark.thorough, pytest.mark.lease(2)]

SECONDS = effort.times(60)
OLDER, NEWER, RAISED, LOWERED = 6, 3, 5, 2
#: The limit in each worker's code, in the order in which the workers start.
CODES = (OLDER, OLDER, NEWER, NEWER)

AUDIT = """
CREATE SCHEMA audit;
CREATE TABLE audit.run (id text, lease bigint, function text, customer text, worker uuid, asked float8, began float8,
                        ended float8, is_lost bool, PRIMARY KEY (id, lease));
CREATE FUNCTION audit.log() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    UPDATE audit.run SET ended = date_part('epoch', clock_timestamp()), is_lost = NEW.lost > OLD.lost
    WHERE id = OLD.id::text AND lease = OLD.lease AND OLD.state = 'RUNNING';
    INSERT INTO audit.run SELECT NEW.id, NEW.lease, NEW.function, NEW.payload->'args'->>0, NEW.worker_id,
                                 date_part('epoch', statement_timestamp()), date_part('epoch', clock_timestamp())
    WHERE NEW.state = 'RUNNING';
    RETURN NULL;
END $$;
CREATE TRIGGER audit AFTER UPDATE ON dhara_task FOR EACH ROW WHEN (OLD.state <> NEW.state) EXECUTE FUNCTION audit.log();
"""


class Run(NamedTuple):
    """A row of the trigger log. `asked` is the start time of the statement that claimed the task."""

    id: str
    lease: int
    function: str
    customer: str
    worker: object
    asked: float
    began: float
    ended: float
    is_lost: bool


class Trial:
    """Injects faults. Each method waits until its fault has taken effect, and then until all tasks are done."""

    def __init__(self, crew, folder):
        self.crew, self.folder, self.records = crew, folder, folder / "records"
        self.names, self.hits, self.codes = count(), Counter(), {}
        #: Each value of the limit, with the earliest and the latest time at which it may have applied.
        self.numbers = [[NEWER, 0, inf]]
        crew.database.rows(AUDIT)
        self.workers = [self.start(place) for place in range(len(CODES))]

    def wait_for(self, statement, *values):
        until(lambda: self.crew.database.value(f"SELECT {statement} FROM pg_sleep(0.04)", *values))

    def start(self, place):
        flags = ("--queues", f"default,own{place}", "--concurrency", "2", "--no-schedule")
        worker = self.crew.start(*flags, TEST_SLOTS=CODES[place])
        id_ = self.crew.id_of(worker)
        self.codes[id_] = CODES[place]
        load.using(queue_name=f"own{place}").enqueue()
        self.wait_for("EXISTS (SELECT FROM dhara_limit WHERE name = 'slots' AND workers ? %s)", str(id_))
        return worker

    def enqueue(self, gate="/"):
        path = str(self.records)
        customers = [*range(8), *[0] * 4, *random.choices(range(8), k=6)]
        enqueue_many([occupy.bind(each, path, str(gate)) for each in customers] + [paced.bind(path)] * 16)

    def drain(self):
        self.wait_for("NOT EXISTS (SELECT FROM dhara_task WHERE finished_at IS NULL)")

    def gate(self):
        return self.folder / f"gate {next(self.names)}"

    def occupy(self, place, gate):
        """Make the given worker occupy a slot until the gate file exists."""
        id_ = occupy.using(queue_name=f"own{place}").enqueue(f"of {place}", str(self.records), str(gate)).id
        self.wait_for("(SELECT state = 'RUNNING' FROM dhara_task WHERE id = %s)", id_)
        return id_

    def set(self, number):
        self.numbers.append([number or NEWER, time(), inf])
        assert limits.set(SLOTS, number) if number else limits.reset(SLOTS)
        self.numbers[-2][2] = time()

    def fill(self, number):
        running = "SELECT count(*) FROM dhara_task WHERE state = 'RUNNING' AND function = %s"
        self.wait_for(f"({running}) >= %s", occupy.module_path, number)

    # ------------------------------------------------------------------------------------------------------- the faults

    def kill_and_freeze(self):
        """Kill one worker and freeze another, one of each version, while both occupy a slot."""
        killed, frozen = random.sample([random.choice([0, 1]), random.choice([2, 3])], 2)
        gate = self.gate()
        ids = [self.occupy(place, gate) for place in (killed, frozen)]
        self.enqueue()
        self.fill(NEWER)
        self.workers[killed].kill()
        with self.workers[frozen].frozen():
            self.workers[killed] = self.start(killed)
            self.wait_for("(SELECT min(lost) > 0 FROM dhara_task WHERE id = ANY (%s::uuid[]))", ids)
        gate.touch()
        self.drain()
        self.hits.update(["kill -9", "SIGSTOP"])

    def raise_and_lower(self):
        """With a backlog from a paused queue, raise the limit, then lower it below the number of running tasks."""
        gate = self.gate()
        pause("default")
        self.enqueue(gate)
        resume("default")
        self.fill(NEWER)
        self.set(RAISED)
        self.fill(RAISED)
        self.set(LOWERED)
        gate.touch()
        self.drain()
        self.set(None)
        self.hits.update(["raised and lowered"])

    def race(self):
        for _ in range(5):
            self.enqueue()
        self.drain()

    def fail_over(self, primary, standby):
        """Fail over while all slots are taken and tasks are waiting for the rate limit."""
        gate = self.gate()
        self.enqueue(gate)
        self.fill(NEWER)
        primary.stop()
        standby.promote()
        self.crew.database = standby.database
        connections["pair"].close()
        for worker in self.workers:  # one that sent no statement in between has not noticed an outage
            worker.says("has found a new primary")
        gate.touch()
        self.drain()
        self.hits.update(["failover"])

    # ------------------------------------------------------------------------------------------------------ the verdict

    def judge(self):
        assert self.crew.database.states() == {"COMPLETED"}
        logged = {row[:2]: Run(*row) for row in self.crew.database.rows("SELECT * FROM audit.run")}
        recorded = list(self.recorded(logged))
        assert {run.id for run in recorded} == {run.id for run in logged.values() if run.function != load.module_path}
        assert {self.codes[run.worker] for run in of(occupy, recorded)} == {OLDER, NEWER}
        reached = [self.judge_slots(of(occupy, runs), logged) for runs in (logged.values(), recorded)]
        assert set(reached[0]) == {NEWER, RAISED, LOWERED}
        assert reached[1], "the functions never reached a limit"
        fullest = judge_rate(of(paced, logged.values()), of(paced, recorded))
        lost = sum(run.is_lost for run in logged.values())
        print(f"{len(logged)} runs, {lost} lost; {self.hits}; at the limit: {reached}; fullest window: {fullest}")

    def recorded(self, logged):
        """Yield the runs with the times that their functions recorded. A lost run counts only until its rescue."""
        for id_, lease, began, ended in map(str.split, self.records.read_text().splitlines()):
            run = logged[id_, int(lease)]
            until_ = min(float(ended), run.ended if run.is_lost else inf)
            if float(began) <= until_:
                yield run._replace(began=float(began), ended=until_)

    def judge_slots(self, runs, logged):
        """Check that the last claim among concurrent runs was within the limit. Count how often limits were reached."""
        active, reached = [], Counter()
        for run in runs:
            active = [*(each for each in active if each.ended > run.began), run]
            last = max((logged[each[:2]] for each in active), key=lambda each: each.began)
            allowed = max(number for number, since, to in self.numbers if since <= last.began and to >= last.asked)
            assert len(active) <= allowed, active
            assert len({each.customer for each in active}) == len(active), active
            reached[allowed] += len(active) == allowed
        return +reached


def of(function, runs):
    return sorted((run for run in runs if run.function == function.module_path), key=lambda run: run.began)


def judge_rate(logged, recorded):
    """Check the rate, and return the most starts in one period.

    A function may start late, so it counts toward a window only if its claim is in that window, too.
    """
    times = sorted(run.asked for run in logged)
    most = {}
    for periods in (0.1, 1, 5):
        length, allowed = periods * PACE.seconds, PACE.burst + periods * PACE.number
        most[periods] = max(bisect_right(times, since + length) - place for place, since in enumerate(times))
        assert most[periods] <= allowed
        for place, first in enumerate(recorded):
            near = recorded[place : place + 100]
            assert sum(run.asked >= first.asked and run.began <= first.asked + length for run in near) <= allowed
    assert most[1] > PACE.burst, "the burst was never used up"
    return most[1]


def test_limits_hold_while_workers_are_killed_and_frozen_and_numbers_change(crew, database, tmp_path):
    try:
        trial = Trial(crew, tmp_path)
        trial.raise_and_lower()
        trial.kill_and_freeze()
        trial.judge()
    finally:
        database.rows("DROP TRIGGER audit ON dhara_task; DROP SCHEMA audit CASCADE")


@pytest.fixture
def pair_crew(pair, tmp_path, settings, django_db_blocker):
    """Workers and this process use whichever server is writable. Replication is synchronous."""
    primary, standby = pair
    primary.database.rows("ALTER SYSTEM SET synchronous_standby_names = '*'")
    primary.database.rows("SELECT pg_reload_conf()")
    until(lambda: primary.database.rows("SELECT sync_state FROM pg_stat_replication") == [("sync",)])
    where = primary.parameters
    url = between(where, standby.parameters)["DATABASE_URL"]
    crew = Crew(tmp_path, primary.database, DATABASE_URL=f"{url}&target_session_attrs=read-write")
    both = {"HOST": f"{where['host']},{standby.parameters['host']}", "PORT": where["port"], "USER": where["user"]}
    both |= {"ENGINE": "django.db.backends.postgresql", "NAME": where["dbname"]}
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"DATABASE": "pair"}}}
    with django_db_blocker.unblock(), connected("pair", both):
        yield crew
    crew.end()


@pytest.mark.slow
@pytest.mark.timeout(SECONDS + 300)
def test_limits_hold_through_random_faults_and_a_failover(pair_crew, pair, tmp_path):
    trial, began = Trial(pair_crew, tmp_path), monotonic()
    for ends in (began + SECONDS / 2, began + SECONDS):
        while monotonic() < ends:
            for fault in random.sample([trial.raise_and_lower, trial.kill_and_freeze, trial.race], 3):
                fault()
        if not trial.hits["failover"]:
            trial.fail_over(*pair)
    trial.judge()
