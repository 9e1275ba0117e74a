"""Processes that are killed, frozen, starved, or told to stop."""

import os
import signal
from contextlib import suppress
from time import monotonic, sleep

import psycopg

from tests.chaos.faults.arena import fault
from tests.support.polling import until


def _kill(arena, kind, pids):
    arena.ledger.write("fault", kind=kind, pids=pids)
    for pid in pids[:1] if kind == "kill" else pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@fault("kill worker")
def kill_worker(arena, draw):
    """Kill a worker with SIGKILL. The kernel then kills its child processes."""
    slot = draw.choice(arena.fleet.workers)
    _kill(arena, "kill", [slot.pid, *slot.children])


@fault("kill child")
def kill_child(arena, draw):
    """Kill a single child process, as the OOM killer would."""
    if children := [pid for slot in arena.fleet.workers for pid in slot.children]:
        _kill(arena, "kill child", [draw.choice(children)])


@fault("kill all")
def kill_all(arena, draw):
    for slot in arena.fleet.workers:
        _kill(arena, "kill", [slot.pid, *slot.children])


def _busy_slot(arena, draw):
    """Choose a worker that is running a task, or any worker if none is or the server is down."""
    owners = "SELECT pid FROM dhara_worker WHERE id IN (SELECT worker_id FROM dhara_task WHERE state = 'RUNNING')"
    busy = set()
    with suppress(psycopg.Error):
        busy = {pid for (pid,) in arena.server.ask_each(owners)}
    return draw.choice([slot for slot in arena.fleet.workers if slot.pid in busy] or arena.fleet.workers)


@fault("kill busy worker")
def kill_busy_worker(arena, draw):
    """Kill a busy worker. When most functions are short, a randomly chosen worker is often idle."""
    slot = _busy_slot(arena, draw)
    _kill(arena, "kill", [slot.pid, *slot.children])


@fault("freeze")
def freeze(arena, draw):
    """Stop a worker with SIGSTOP for one to three leases. It then resumes, unaware that it may have lost its tasks.

    Most often it resumes as soon as another worker has one of them, which is when a late write would do harm.
    """
    slot = _busy_slot(arena, draw)
    process, pids = slot.process, [slot.pid, *slot.children]
    with arena.during("freeze", pids=pids):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
        if draw.random() < 0.7:
            _wait_for_takeover(arena, pids[0], 3.0 * arena.plan.lease)
        else:
            arena.pause(draw.uniform(1.3, 3.0) * arena.plan.lease)
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
    until(lambda: not process.lives or process._stat()[0] != "T")


_IS_TAKEN_OVER = """
SELECT 1 FROM dhara_task AS task JOIN dhara_attempt AS lost ON lost.task_id = task.id AND lost.ended = 'LOST'
WHERE task.state = 'RUNNING' AND task.attempted_at < now() - interval '0.1 s'
  AND lost.worker_id IN (SELECT id FROM dhara_worker WHERE pid = %s)
"""


def _wait_for_takeover(arena, pid, seconds):
    ends = monotonic() + seconds
    arena.pause(arena.plan.lease)
    while monotonic() < ends and not arena.ends.wait(0.1):
        with suppress(psycopg.OperationalError):  # the server is down
            if arena.server.ask_each(_IS_TAKEN_OVER, pid):
                return


#: A worker is registered before its first claim.
_IS_UP = "SELECT 1 FROM dhara_worker WHERE pid = %s AND stopped_at IS NULL"


@fault("stop and start")
def stop_and_start(arena, draw):
    """Perform one step of a rolling deploy: send SIGTERM to a worker and wait for its replacement."""
    slot = draw.choice(arena.fleet.workers)
    with arena.during("term", pids=[slot.pid, *slot.children]):
        process = slot.process
        with suppress(ProcessLookupError):
            process.signal(signal.SIGTERM)
        until(lambda: not process.lives)
    if process.popen.returncode == 0:
        arena.witness("F16", pid=process.pid)
    with suppress(psycopg.Error, AssertionError):
        until(lambda: arena.server.ask(_IS_UP, slot.pid) or arena.ends.is_set())


@fault("starve")
def starve(arena, draw):
    """Stop and resume a worker repeatedly for three leases, so that it runs only half of the time."""
    slot = draw.choice(arena.fleet.workers)
    pids = [slot.pid, *slot.children]
    with arena.during("starve", pids=pids):
        ends, stops = monotonic() + 3 * arena.plan.lease, 0
        while monotonic() < ends and not arena.ends.is_set():
            for number in (signal.SIGSTOP, signal.SIGCONT):
                for pid in pids:
                    with suppress(ProcessLookupError):
                        os.kill(pid, number)
                stops += 1
                sleep(draw.uniform(0.05, 0.2))
    arena.witness("F3", stops=stops)
