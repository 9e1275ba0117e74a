"""Which tasks with lost runs a claim takes, what clears them, and how many children fit in memory."""

from dataclasses import replace
from itertools import product
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from django_dhara import lifecycle, revive
from django_dhara.database import sql
from django_dhara.health import memory
from django_dhara.lifecycle.suspicion import CLEARED, FIRST, REPEATED
from django_dhara.models import Task
from django_dhara.states import Failed, State
from django_dhara.worker.claim.suspects import Suspects
from tests.support import verbs
from tests.support.rows import BOOM, OUTCOMES, WORKER, a_task, ago, an_ending, fresh

pytestmark = [pytest.mark.oldest, pytest.mark.django_db]
here = sql.on("default")


def claim(**named):
    task = SimpleNamespace(backend="default")
    return verbs.claim(here, task, WORKER, **{"limit": 100, "suspects": 100, "max_lost": 20, **named})


def cleared_at(lost):
    return {"dhara.options": {"cleared_losses": lost}}


def test_claim_takes_many_first_time_suspects_but_only_one_repeated_suspect():
    for lost in (1, 1, 1, 2, 2, 5):
        a_task(lost=lost)
    assert sorted(each.suspicion for each in claim()) == [FIRST, FIRST, FIRST, REPEATED]
    assert claim(suspicion=FIRST) == []


@pytest.mark.parametrize(
    ("lost", "metadata", "level"),
    [
        (1, None, FIRST),
        (2, None, REPEATED),
        (1, cleared_at(1), CLEARED),
        (2, cleared_at(1), FIRST),
        (3, cleared_at(1), REPEATED),
        (19, cleared_at(18), REPEATED),
        (19, cleared_at(19), CLEARED),
        (1, {"dhara.options": {"max_lost": 2}}, REPEATED),
        *((2, odd, REPEATED) for odd in (cleared_at("2"), cleared_at([]), {"dhara.options": 2}, [2], "text")),
    ],
)
def test_the_claim_and_the_worker_agree_on_the_level(lost, metadata, level):
    a_task(lost=lost, metadata=metadata)
    assert claim(suspicion=level - 1) == []
    assert [each.suspicion for each in claim(suspicion=level)] == [level]


def end(task, outcome):
    lifecycle.settle(here, WORKER, [an_ending(fresh(task), outcome=outcome)], max_interrupted=20)
    Task.objects.update(run_at=ago(1))


ENDS = {**OUTCOMES, "child died": Failed(replace(BOOM, class_path="django_dhara.errors.ChildDied"), 1.0)}


@pytest.mark.parametrize(("verb", "metadata"), [*product(ENDS, [None, {"own": 1, "dhara.options": {"max_lost": 9}}])])
def test_only_a_snooze_or_an_exception_clears_a_suspect(verb, metadata):
    task = a_task(State.RUNNING, lost=2, metadata=metadata)
    end(task, ENDS[verb])
    is_cleared = verb in ("snooze", "fail")
    assert bool(claim(suspicion=CLEARED)) is is_cleared
    kept = fresh(task).metadata
    if is_cleared:
        del kept["dhara.options"]["cleared_losses"]
    assert (fresh(task).lost, kept) == (2, metadata or ({"dhara.options": {}} if is_cleared else None))


@pytest.mark.parametrize("metadata", [[1], "text", 7, {"dhara.options": 7}])
def test_odd_metadata_does_not_keep_a_suspect_from_being_settled(metadata):
    task = a_task(State.RUNNING, lost=1, metadata=metadata)
    end(task, OUTCOMES["snooze"])
    assert [each.suspicion for each in claim()] == [FIRST]


def test_a_revived_task_is_a_suspect_again_after_its_next_loss():
    task = a_task(State.DEAD, lost=1, metadata=cleared_at(1))
    revive(task.id)
    claim()
    Task.objects.update(lease_until=ago(1))
    verbs.rescue(here, task)
    assert [each.suspicion for each in claim()] == [FIRST]


def room_after(count, monkeypatch, *, available):
    monkeypatch.setattr(memory, "available", lambda: available)
    monkeypatch.setattr(memory, "resident", lambda: 100)
    suspects = Suspects(5, Mock(extra_slots=0, starter=Mock(is_forking=False)), Mock())
    for _ in range(count):
        suspects.add(run := Mock(claim=Mock(suspicion=FIRST)))
        suspects.isolate(run)
    demand = suspects.demand(50, [], frozenset())
    return demand.suspects if demand.suspicion != CLEARED else 0


@pytest.mark.parametrize(
    ("count", "available", "room"), [(0, 0, 1), (1, 0, 0), (1, 400, 1), (1, 10**6, 4), (1, None, 4), (5, None, 0)]
)
def test_a_worker_starts_only_the_children_that_fit_into_its_memory(monkeypatch, count, available, room):
    assert room_after(count, monkeypatch, available=available) == room


def test_worker_at_its_suspect_limit_still_claims_cleared_tasks():
    suspects = Suspects(1, Mock(extra_slots=0, starter=Mock(is_forking=False)), Mock())
    suspects.add(run := Mock(claim=Mock(suspicion=FIRST)))
    suspects.isolate(run)
    _, cleared = a_task(lost=1), a_task(lost=1, metadata=cleared_at(1))
    demand = suspects.demand(50, [], frozenset())
    assert [each.id for each in claim(suspects=demand.suspects, suspicion=demand.suspicion)] == [cleared.id]


MACHINE = {"meminfo": "MemTotal:  9 kB\nMemAvailable:   4 kB\n"}
SERVICE = {"self/cgroup": "0::/a.service\n", "a.service/memory.stat": "anon 300\nfile 600\nanon_thp 1\n"}


@pytest.mark.parametrize(
    ("files", "available"),
    [
        ({}, None),
        (MACHINE, 4096),
        (MACHINE | SERVICE | {"a.service/memory.max": "max\n"}, 4096),
        (MACHINE | SERVICE | {"a.service/memory.max": "1000\n"}, 700),
        (MACHINE | {"self/cgroup": "0::/\n", "memory.max": "1000\n", "memory.stat": "anon 400\n"}, 600),
        (MACHINE | {"memory/memory.limit_in_bytes": "1000\n", "memory/memory.stat": "rss 1\ntotal_rss 200\n"}, 800),
    ],
)
def test_available_memory_is_the_minimum_of_machine_and_container(monkeypatch, tmp_path, files, available):
    monkeypatch.setattr(memory, "_PROC", tmp_path)
    monkeypatch.setattr(memory, "_CGROUP", tmp_path)
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    assert memory.available() == available
