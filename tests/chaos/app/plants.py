"""Deliberate bugs that a run must find. Each one patches the current process, never the source files.

A chaos run that finds nothing proves something only if it would have found these. `FOUND_BY` lists the profile and the
rules that find each bug.
"""

import os
import time
from functools import wraps
from importlib import import_module
from threading import BoundedSemaphore

from tests.chaos.mixed.plants import PLANTS as MIXED
from tests.chaos.plan import Plan

#: Maps a bug to the profile that finds it and a set of rules, at least one of which must be violated.
FOUND_BY = {
    "settle by state": ("A", {"I5", "I6", "I20"}),
    "attempt counted late": ("A", {"I7"}),
    "settle once": ("A", {"I8"}),
    "enqueue elsewhere": ("C", {"I3", "I4"}),
    "early ack": ("C", {"I1"}),
    "select then insert": ("C", {"I9"}),
    "language stays": ("A", {"clean"}),
    "no look after listen": ("L", {"I14"}),
    "lease by worker clock": ("F", {"I5", "I8"}),
    "any order": ("O", {"I12"}),
    "renewals from the pool": ("A", {"I8"}),
    "parts are not awaited": ("W", {"I21"}),
    "deaths are not marked": ("W", {"I22"}),
    "release in any state": ("W", {"I23"}),
    "settle by any worker": ("N", {"I24"}),
    **{name: ("M", rules) for name, (_, rules) in MIXED.items()},
}


def planted():
    """The name of this run's bug."""
    return Plan.here().plant if "CHAOS" in os.environ else ""


def plant():
    if name := planted():
        _PLANTS.get(name, lambda: None)()


def _settle_by_state():
    settle = import_module("django_dhara.lifecycle.settle")  # the package has a function of the same name

    for name in ("_SETTLE", "_COMPLETE"):
        for guard in (
            "AND task.lease = ending.lease",
            "task.lease = held.lease AND",
            "AND task.worker_id = %(worker)s",
        ):
            assert guard in getattr(settle, name), guard
            setattr(settle, name, getattr(settle, name).replace(guard, ""))
    for guard in ("AND task.lease = %(lease)s", "AND task.worker_id = %(worker)s"):
        assert guard in settle._COMPLETE_ONE, guard
        settle._COMPLETE_ONE = settle._COMPLETE_ONE.replace(guard, "")


def _settle_by_any_worker():
    """Guard settles only by the lease number, not by the worker."""
    for module, name, guard, instead in (
        ("settle", "_SETTLE", "AND task.worker_id = %(worker)s", ""),
        ("settle", "_COMPLETE", "AND task.worker_id = %(worker)s", ""),
        ("settle", "_COMPLETE_ONE", "AND task.worker_id = %(worker)s", ""),
        ("reclaim", "_RECLAIM", "task.worker_id IS DISTINCT FROM %(worker)s", "task.lease < own_run.lease"),
    ):
        statements = vars(import_module(f"django_dhara.lifecycle.{module}"))
        assert guard in statements[name], guard
        statements[name] = statements[name].replace(guard, instead)


def _attempt_counted_late():
    """Do not count the loss when a task is rescued. Its worker is dead, so the loss is never counted."""
    rescue = import_module("django_dhara.lifecycle.rescue")  # the package has a function of the same name

    assert "lost = least(task.lost + 1 - held.free, {max_count})," in rescue._RESCUE
    rescue._RESCUE = rescue._RESCUE.replace("lost = least(task.lost + 1 - held.free, {max_count}),", "")


def _settle_once():
    from django_dhara.worker.loop import Worker

    on_disconnected = Worker._on_disconnected

    @wraps(on_disconnected)
    def forgets(self, error):
        for run in list(self._runs.endings):
            self._runs.forget(run)
        on_disconnected(self, error)

    Worker._on_disconnected = forgets


def _language_stays():
    from django_dhara.run.connections import isolation

    class Same:
        def copy(self):
            return self

        def run(self, call, *args):
            return call(*args)

    isolation.make_thread_context = lambda inherited: Same()


def _no_look_after_listen():
    from django_dhara.worker.claim.listening import ListeningSession

    opens = ListeningSession.open
    ListeningSession.open = wraps(opens)(lambda self, other: opens(self, other) and False)


def _any_order():
    claim = import_module("django_dhara.lifecycle.claim")  # the package has a function of that name
    sql = claim._STATEMENT
    for old in ("ORDER BY priority DESC, random()", "ORDER BY priority DESC, is_rest, run_at, id"):
        assert old in sql, old
        sql = sql.replace(old, "ORDER BY random()")
    claim._STATEMENT = sql


def _renewals_from_the_pool():
    """Make functions and renewals share two connections. A renewal is skipped if none is free.

    With a connection for each of the four threads, all of them would rarely be taken for a whole lease.
    """
    from django_dhara import lifecycle
    from django_dhara.run.threads import executors

    pool = BoundedSemaphore(2)
    execute, renew = executors.execution.execute, lifecycle.renew

    @wraps(execute)
    def executes(run):
        with pool:
            return execute(run)

    @wraps(renew)
    def renews(execute, worker, leases, **options):
        if pool.acquire(blocking=False):
            try:
                return renew(execute, worker, leases, **options)
            finally:
                pool.release()
        return lifecycle.running.Renewal(set(), set(), True)

    executors.execution.execute, lifecycle.renew = executes, renews


def _lease_by_worker_clock():
    """Compute the end of a lease from the worker's clock instead of the database's."""
    from django_dhara import lifecycle

    claim, renew = lifecycle.claim, lifecycle.renew

    def skew(execute):
        [[now]] = execute("SELECT extract(epoch FROM statement_timestamp())::float8", {})
        return time.time() - now

    @wraps(claim)
    def claims(execute, alias, wanted, terms, **options):
        terms = terms._replace(lease_seconds=terms.lease_seconds + skew(execute))
        return claim(execute, alias, wanted, terms, **options)

    @wraps(renew)
    def renews(execute, *args, lease_seconds):
        return renew(execute, *args, lease_seconds=lease_seconds + skew(execute))

    lifecycle.claim, lifecycle.renew = claims, renews


def _select_then_insert():
    """Look up keys before inserting. `server.prepare` drops the unique index for this bug."""
    from django_dhara.enqueue import general
    from django_dhara.lifecycle import insert as statements

    conflict = "ON CONFLICT (function, idempotency_key) WHERE idempotency_key IS NOT NULL DO NOTHING"
    for name in ("_INSERT_ONE", "_INSERT_KEYED"):
        assert conflict in getattr(statements, name), name
        setattr(statements, name, getattr(statements, name).replace(conflict, ""))
    insert = general._insert_new_rows

    @wraps(insert)
    def looks_first(connection, backend, rows, now):
        from django_dhara.models import Task

        keys = [row.key for row in rows if row.key is not None]
        taken = set(Task.objects.filter(idempotency_key__in=keys).values_list("idempotency_key", flat=True))
        if free := [row for row in rows if row.key not in taken]:
            insert(connection, backend, free, now)

    general._insert_new_rows = looks_first


def _parts_are_not_awaited():
    from django_dhara.flows import links

    assert "AND NOT has_open THEN" in links._MARK
    links._MARK = links._MARK.replace("AND NOT has_open THEN", "THEN")


def _deaths_are_not_marked():
    from django_dhara.flows import links

    assert "WHEN state = 'DEAD' OR" in links._MARK
    links._MARK = links._MARK.replace("WHEN state = 'DEAD' OR", "WHEN")


def _release_in_any_state():
    """A callback that has run is released again when another of its upstreams ends."""
    from django_dhara.flows import release
    from django_dhara.models import AWAITING

    for old, new in (
        (AWAITING, "state IN ('HELD', 'COMPLETED')"),
        ("SELECT id, awaits FROM", "SELECT id, coalesce(awaits, 'ended') AS awaits FROM"),
    ):
        assert old in release._RELEASE, old
        release._RELEASE = release._RELEASE.replace(old, new)


_PLANTS = {
    "parts are not awaited": _parts_are_not_awaited,
    "deaths are not marked": _deaths_are_not_marked,
    "release in any state": _release_in_any_state,
    "settle by state": _settle_by_state,
    "attempt counted late": _attempt_counted_late,
    "settle by any worker": _settle_by_any_worker,
    "settle once": _settle_once,
    "language stays": _language_stays,
    "no look after listen": _no_look_after_listen,
    "lease by worker clock": _lease_by_worker_clock,
    "any order": _any_order,
    "renewals from the pool": _renewals_from_the_pool,
    "select then insert": _select_then_insert,
    **{name: function for name, (function, _) in MIXED.items()},
}
