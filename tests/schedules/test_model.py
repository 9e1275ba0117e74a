"""Compares random schedule changes and clock jumps with a model: no slot is repeated, lost or started by a change."""

import random
from datetime import UTC, datetime, timedelta

import pytest

from django_dhara import every
from django_dhara.database import sql
from django_dhara.models import Schedule, Slot, Task
from django_dhara.schedules import change, define, tick
from django_dhara.tasks.backends import backend_of
from tests.app.tasks import add
from tests.support.effort import times

MINUTE = timedelta(minutes=1)


class World:
    """A schedule that runs all its missed slots, and the slots that it is expected to have started."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.now = datetime(2026, 5, 1, 12, 0, 30, tzinfo=UTC)
        self.minutes, self.argument, self.is_paused = 10, 1, False
        self.started, self.by_hand = set(), 0
        #: The slots that were due when the times changed.
        self.kept = set()
        self.set()
        #: Every slot after this time must run.
        self.since = self.now

    def execute(self, statement, parameters):
        """Run a statement, but return the simulated time if it reads the clock."""
        rows = sql.on("default")(statement, parameters)
        is_clock = any(name in statement for name in ("dhara:now ", "dhara:schedule "))
        return [(self.now, *rest) for _, *rest in rows] if is_clock else rows

    def due(self):
        """The slots between the last tick or change and now."""
        step = self.minutes * MINUTE
        first = datetime(1970, 1, 1, tzinfo=UTC) + ((self.since - datetime(1970, 1, 1, tzinfo=UTC)) // step + 1) * step
        slots = set()
        while first <= self.now:
            slots.add(first)
            first += step
        return slots

    # ------------------------------------------------------------------------------------------------------- the steps

    def set(self):
        when = every(minutes=self.minutes, missed="all")
        define.define(
            self.execute, "default", [define.build_definition("one", "PROGRAM", when, add.bind(self.argument))]
        )
        self.id = Schedule.objects.get().id

    def wait(self):
        self.now += self.random.random() * 40 * MINUTE

    def set_the_clock_back(self):
        self.now -= self.random.random() * 30 * MINUTE

    def tick(self):
        due = tick.due_schedules(self.execute, "default", self.now, limit=10)
        tick.tick(self.execute, "default", backend_of(add).settings, self.now, due)
        if not self.is_paused:
            if not self.kept or min(self.kept) <= self.now:
                self.started, self.kept = self.started | self.kept | self.due(), set()
            self.since = max(self.since, self.now)

    def change_arguments(self):
        self.argument += 1
        self.set()

    def change_times(self):
        self.kept = set() if self.is_paused else {slot for slot in self.kept | self.due() if slot <= self.now}
        self.minutes = self.random.choice([minutes for minutes in (7, 10, 20) if minutes != self.minutes])
        self.set()
        self.since = self.now

    def pause(self):
        change.pause(self.execute, self.id)
        self.is_paused = True

    def resume(self):
        if change.resume(self.execute, self.id):
            self.since, self.is_paused, self.kept = self.now, False, set()

    def run_now(self):
        change.run_now(self.execute, "default", backend_of(add).settings, self.id)
        self.by_hand += 1


#: The relative frequency of each step.
STEPS = {"wait": 3, "tick": 3, "resume": 2}
STEPS |= dict.fromkeys(("set", "set_the_clock_back", "change_arguments", "change_times", "pause", "run_now"), 1)


@pytest.mark.parametrize("seed", range(times(2)))
def test_whatever_is_done_to_a_schedule_each_slot_runs_once(db, seed):
    world = World(seed)
    for _ in range(60):
        [step] = world.random.choices([*STEPS], [*STEPS.values()])
        getattr(world, step)()
        slots = Slot.objects.filter(outcome="STARTED").values_list("slot", flat=True)
        assert {*slots} == world.started, step
        assert Task.objects.count() == len(world.started) + world.by_hand, step
