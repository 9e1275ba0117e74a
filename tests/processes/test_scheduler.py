"""Each slot of a schedule runs once, even when workers die or the database connection is cut."""

import random
from datetime import timedelta
from itertools import pairwise
from time import monotonic, sleep

import pytest

from django_dhara import every, schedules
from django_dhara.models import Schedule, Slot, Task
from tests.app.tasks import add
from tests.support import effort
from tests.support.clocks import FAKED, needs_faketime
from tests.support.polling import until

pytestmark = pytest.mark.thorough

TENTH = timedelta(seconds=0.1)


def each_tenth_of_a_second():
    """Create a schedule that is faster than `every()` allows. It catches up on missed slots, so each one must run."""
    schedule = schedules.set("often", every(seconds=1, missed="all"), add.bind(1))
    Schedule.objects.filter(id=schedule.id).update(every_seconds=0.1, revision=2)


def all_slots_ran_once():
    schedules.pause("often")
    slots = list(Slot.objects.order_by("slot").values_list("slot", "task_id"))
    times = [slot for slot, _ in slots]
    assert [after - before for before, after in pairwise(times)] == [TENTH] * (len(times) - 1)
    assert {task_id for _, task_id in slots} == {*Task.objects.values_list("id", flat=True)}
    assert len({task_id for _, task_id in slots}) == len(slots)
    return len(slots)


@pytest.mark.quick
def test_each_slot_starts_one_task_while_workers_are_killed(crew):
    each_tenth_of_a_second()
    workers = [crew.start() for _ in range(3)]
    until(lambda: Slot.objects.count() > 10)
    for _ in range(8):
        sleep(random.uniform(0.05, 0.3))
        oldest = workers.pop(0)
        until(lambda oldest=oldest: crew.is_ready(oldest))  # killing a worker that is still starting proves nothing
        oldest.kill()
        workers.append(crew.run("dhara_worker"))
    at_last_kill = Slot.objects.count()
    until(lambda: Slot.objects.count() > max(at_last_kill, 40))
    assert all_slots_ran_once() > 40


@needs_faketime
@pytest.mark.slow
@pytest.mark.timeout(effort.times(45) + 120)
def test_each_slot_runs_once_with_killed_workers_and_skewed_clocks(crew):
    each_tenth_of_a_second()
    clocks = ["-5m", "+0", "+5m"]
    workers = [crew.start(FAKETIME=clock, **FAKED) for clock in clocks]
    ends = monotonic() + effort.times(45)
    while monotonic() < ends:
        sleep(random.uniform(1, 6))
        number = random.randrange(len(workers))
        workers[number].kill()
        workers[number] = crew.run("dhara_worker", FAKETIME=clocks[number], **FAKED)
    until(lambda: Slot.objects.count() >= 10 * effort.times(45))
    assert all_slots_ran_once() >= 10 * effort.times(45)


@pytest.mark.quick
def test_a_slot_whose_answer_is_lost_starts_one_task(crew, proxy):
    each_tenth_of_a_second()
    crew.start(**proxy.env)
    for _ in range(3):
        lost = proxy.swallowed
        proxy.swallows = b"dhara:tick"
        until(lambda lost=lost: proxy.swallowed > lost)
        before = Slot.objects.count()
        until(lambda before=before: Slot.objects.count() > before + 3)
    all_slots_ran_once()
