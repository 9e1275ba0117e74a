"""Faults of a cluster under Patroni. Each one's name is also the code of its witness.

A fault lasts until every worker has resumed, so that its repair cannot be what frees a worker.
"""

import json
import socket
from time import sleep, time

from tests.chaos.cluster.patroni import wait_for
from tests.chaos.faults.arena import fault
from tests.chaos.profiles import PROBES

#: The `ttl` in patroni.yml.
TTL = 20
#: A fault is repaired after this many seconds, even if some worker has not resumed.
PROBE_SECONDS = 30

#: Adds a probe to each queue that has neither completed one nor has one waiting, since operators cancel and delete
#: tasks at random. Returns the number of queues that have not completed one.
_ADD_PROBES = """
WITH missing AS (
    SELECT unnest(%(queues)s::text[]) AS queue
    EXCEPT SELECT queue FROM chaos_version WHERE state = 'COMPLETED' AND payload = %(payload)s
),
added AS (
    INSERT INTO dhara_task (id, backend, queue, function, priority, payload)
    SELECT gen_random_uuid(), 'default', queue, 'tests.chaos.mixed.capabilities.probes.probe', 100, %(payload)s
    FROM missing WHERE queue NOT IN (SELECT queue FROM dhara_task WHERE finished_at IS NULL)
    RETURNING pg_notify('dhara_default', queue)
)
SELECT count(*) FROM missing
"""
_LISTENERS = "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'dhara listen%'"
_WAITING_COMMITS = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
_WORKERS = "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'dhara worker%'"


def warm_up(arena):
    """Wait until every worker runs tasks, so that the start of its child processes does not count as a delay."""
    wait_for(lambda: _has_probed(arena.server, "warm-up"), "every worker to run a task")


def _has_probed(cluster, name):
    values = {"queues": list(PROBES), "payload": json.dumps({"args": [], "kwargs": {"fault": name}})}
    with cluster.connect() as connection:
        return connection.execute(_ADD_PROBES, values).fetchone() == (0,)


def _probe(arena, name, began, since):
    """Give each worker a task, and wait until all have run and every worker listens again.

    Args:
        began: when the fault began, in seconds since 1970.
        since: the time from which the workers' delay is measured.
    """
    cluster = arena.server
    _has_probed(cluster, name)
    arena.ledger.write("probed", fault=name, began=began, since=since, writable=time())
    ends = time() + PROBE_SECONDS  # the rule `resume` reports the workers that are still missing then
    wait_for(lambda: _has_probed(cluster, name) or time() > ends, "the probes")
    wait_for(lambda: cluster.value(_LISTENERS) >= len(PROBES), "every worker to listen on the leader")


def _follow_failover(arena, name, began, timeline):
    """Wait for a new leader and for the workers. Return the proof of the promotion."""
    _probe(arena, name, began, since=arena.server.wait_for_promotion(timeline))
    return {"leader": arena.server.leader.name, "timeline": arena.server.leader.timeline}


@fault("switchover")
def switchover(arena, draw):
    """Ask Patroni to hand the leader's role to a standby, as `patronictl switchover` does."""
    cluster, old = arena.server, arena.server.leader
    timeline, successor, began = old.timeline, wait_for(cluster.successor, "a successor"), time()
    with arena.during("switchover", down=True):
        # Patroni answers only some time after the promotion, so the answer is not awaited.
        old.request("/switchover", {"leader": old.name, "candidate": successor}, seconds=0.5)
        proof = _follow_failover(arena, "switchover", began, timeline)
    if old.timeline is None:
        arena.witness("switchover", **proof)


@fault("killed leader")
def kill_leader(arena, draw):
    """Kill PostgreSQL, Patroni and etcd on the leader's machine. Start them again after the failover."""
    old = arena.server.leader
    timeline, began = old.timeline, time()
    with arena.during("killed leader", down=True):
        old.kill()
        proof = _follow_failover(arena, "killed leader", began, timeline)
        is_gone = not _accepts(old.address, 5432)
        old.start()
    if is_gone:
        arena.witness("killed leader", **proof)


@fault("frozen leader")
def freeze_leader(arena, draw):
    """Suspend every process on the leader's machine. Its kernel still accepts connections and acknowledges packets.

    After the failover, the node wakes up as a second primary, until its Patroni notices.
    """
    old = arena.server.leader
    timeline, began = old.timeline, time()
    with arena.during("frozen leader", down=True):
        pids = old.freeze()
        is_silent = _accepts(old.address, 5432) and old.ask("SELECT 1") is None
        proof = _follow_failover(arena, "frozen leader", began, timeline)
        old.thaw()
    wait_for(lambda: old.ask("SELECT pg_is_in_recovery()"), "the thawed leader to become a standby")
    if is_silent:
        arena.witness("frozen leader", processes=len(pids), **proof)


@fault("isolated leader")
def isolate_leader(arena, draw):
    """Drop all packets between the leader's machine and the other two. Clients still reach it, and it takes writes."""
    cluster, old = arena.server, arena.server.leader
    timeline, began = old.timeline, time()
    with arena.during("isolated leader", down=True):
        cluster.network.cut(old.number)
        is_cut = cluster.network.times_out(old.number, cluster.standbys[0].address, 2379)
        is_primary, workers, waiting = old.timeline == timeline, old.ask(_WORKERS), old.ask(_WAITING_COMMITS)
        proof = _follow_failover(arena, "isolated leader", began, timeline)
        cluster.network.mend(old.number)
    if is_cut and is_primary and workers:
        arena.witness("isolated leader", workers=workers, waiting_commits=waiting, **proof)


@fault("lost etcd")
def lose_etcd(arena, draw):
    """Kill all members of etcd for longer than the leader's lock lasts. The leader must keep its role."""
    cluster, leader, text = arena.server, arena.server.leader, "continue to run as a leader because failsafe mode"
    timeline, rounds = leader.timeline, leader.count_in_log(text)
    with arena.during("lost etcd"):
        for node in cluster.nodes:
            node.kill_etcd()
        sleep(TTL + 1)
        now = time()
        _probe(arena, "lost etcd", now, since=now)
        rounds, is_leader = leader.count_in_log(text) - rounds, leader.timeline == timeline
        for node in cluster.nodes:
            node.start_etcd()
    cluster.wait_until_healthy()
    if rounds and is_leader:
        arena.witness("lost etcd", failsafe_rounds=rounds, timeline=timeline)


def _accepts(address, port):
    try:
        socket.create_connection((address, port), 2).close()
    except OSError:
        return False
    return True
