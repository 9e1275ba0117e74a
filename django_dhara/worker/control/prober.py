"""Makes a worker stop claiming while its functions cannot use the database, although its own session may still work.

An error does not tell whether the task or the worker is at fault. So after a database error, the outcome of the run
waits for a *probe*: a new connection, which another thread opens. If that is refused or read-only, the run counts as
interrupted, and the worker is *unhealthy* until a probe succeeds.

At a connection limit, the worker instead lowers its concurrency to the number of functions that are still running, and
raises it a little for each probe that succeeds. It is unhealthy only if it gets no connection at all.

Only the queue's database and the default one are probed. Any other is like an external service: the tasks that need it
fail and are retried, and must not hold up the rest.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from threading import Thread
from time import monotonic
from typing import TYPE_CHECKING, cast
from uuid import UUID

from django.db import DEFAULT_DB_ALIAS, connections

from django_dhara.conf import Options
from django_dhara.database import probe
from django_dhara.database.session import Disconnected
from django_dhara.database.sql import Execute
from django_dhara.run.connections import statements
from django_dhara.run.state import Run
from django_dhara.states import Discarded, Error, Failed, Interrupted
from django_dhara.tasks import registry
from django_dhara.telemetry import log_lines
from django_dhara.worker.control.waker import NEVER, NOW

if TYPE_CHECKING:
    from django_dhara.worker.runs import ClaimedRuns

#: The shortest time between two probes of a database.
PROBE_SECONDS = 1.0
#: After a refusal at a connection limit, the worker waits this long before it tries for another connection.
RAISE_SECONDS = 5.0
#: A lowered concurrency is restored once it has not been needed for this long.
FORGET_SECONDS = 300.0
#: A task that is refused this often may be using up the connections itself, so more refusals count as interruptions.
MAX_REFUSALS = 20
#: The longest time that an outcome waits for a probe, normally and in a worker that is stopping.
MAX_WAIT_SECONDS, STOPPING_WAIT_SECONDS = 15.0, 2.0
#: After this many lease periods of refusals, the worker considers whether waiting can help.
REVIEW_LEASES = 2
#: The worker waits for this many lease periods at most for a database that does not hold its queue.
MAX_OTHER_LEASES = 10

_REJECTED = "the database '{}' rejects its login, and only a restart reads new settings"


class Prober:
    """Decides whether a worker is healthy, and whether a run that has met a database error uses an attempt.

    Args:
        worker: the worker's name.
        on_change: called when `problem` has changed.
        fail: called with a reason if only a restart can help.
    """

    def __init__(
        self,
        worker: str,
        options: Options,
        runs: ClaimedRuns,
        *,
        wake: Callable[[], None],
        on_change: Callable[[], None],
        fail: Callable[[str], None],
    ) -> None:
        self._worker, self._options, self._runs, self._on_change, self._fail = worker, options, runs, on_change, fail
        self._own = _Database(options.database, wake)
        self._databases = [self._own]
        if options.database != DEFAULT_DB_ALIAS and connections[DEFAULT_DB_ALIAS].vendor == "postgresql":
            self._databases.append(_Database(DEFAULT_DB_ALIAS, wake))
        self._max_wait = MAX_WAIT_SECONDS
        self._tick_at = self._review_at = NEVER
        #: The undecided runs that have met a connection limit.
        self._refused: set[Run] = set()
        #: The task of each recent refusal.
        self._refused_tasks: deque[UUID] = deque(maxlen=1000)
        self._full_database = self._own
        #: Whether another thread is waiting for a connection, and when a slot may be given up for that again.
        self._is_asked, self._free_at, self._wake = False, NOW, wake
        #: Since when the server has rejected each login of the worker's own session.
        self._rejected_since = NEVER
        #: When the worker became unhealthy, by the monotonic clock.
        self.unhealthy_since = NEVER
        #: Why the worker is unhealthy, or "".
        self.problem = ""

    @property
    def is_healthy(self) -> bool:
        return self.unhealthy_since == NEVER

    @property
    def due_at(self) -> float:
        return NOW if any(database.answers for database in self._databases) else self._tick_at

    def tick(self) -> None:
        """Read the results of probes, decide the outcomes that wait for them, and start the next probes."""
        undecided = self._runs.endings.undecided
        if not undecided and self.due_at == NEVER:
            return
        for database in self._databases:
            database.read_answer(has_connections=self._runs.limit != 0)
        self._refused &= undecided.keys()
        for run in undecided.keys() - self._refused:
            self._lower_limit(run)
        self._update_health()
        wanted = {database for database in self._databases if database.refusal}
        wanted |= {self._full_database} if self._runs.limit == 0 else set()
        for run in list(undecided):
            wanted.update(self._decide(run))
        self._tick_at = min([database.probe_if_due() for database in wanted], default=NEVER)

    def _lower_limit(self, run: Run) -> None:
        """If the run has met a connection limit, go on with as many slots as are still in use."""
        runs, ending = self._runs, self._runs.endings[run]
        error, ended = cast("Failed | Discarded", ending.outcome).error, ending.ended or NOW
        if not (database := next((each for each in self._databases if each.explains(error, ended)), None)):
            return
        self._refused.add(run)
        self._refused_tasks.append(run.claim.id)
        runs.hand_back_waiting()
        limit = runs.running if runs.limit is None else min(runs.running, runs.limit)
        if limit > 1 and not error.is_at_limit:  # a pool's timeout needed a probe, and the run's slot has been refilled
            limit -= 1
        self._set_limit(limit, database, PROBE_SECONDS)  # idle slots need a moment to close their connections

    def _set_limit(self, limit: int, database: _Database, seconds: float) -> None:
        """Lower the concurrency, and do not try to raise it for `seconds`."""
        if self._runs.limit is None:
            log_lines.WORKER_AT_LIMIT.log_throttled(self._worker, worker=self._worker, database=database.alias)
        self._runs.set_limit(limit)
        self._full_database, database.paused_until = database, monotonic() + seconds

    def free_connection(self) -> None:
        """Use one slot less for a while, so that alerts get a connection. Any thread may call this."""
        self._is_asked = True
        self._wake()

    def _free_slot(self) -> None:
        """A further slot is given up only if the previous one is free, and so has not helped."""
        runs, self._is_asked = self._runs, False
        if runs.limit and (runs.running > runs.limit or monotonic() < self._free_at):
            self._own.paused_until = monotonic() + RAISE_SECONDS
        elif runs.limit != 0:
            self._set_limit(max(runs.running - 1, 1), self._own, RAISE_SECONDS)
        if runs.running > (runs.limit or 0):
            self._free_at = monotonic() + PROBE_SECONDS

    def raise_limit(self) -> None:
        """While all allowed slots are in use, add some for each successful probe. Call this before ended runs leave."""
        runs, database = self._runs, self._full_database
        if self._is_asked:
            self._free_slot()
        if runs.limit is None:
            return
        if runs.running < runs.limit:
            if monotonic() > max(database.paused_until, database.full_at) + FORGET_SECONDS:
                runs.set_limit(None)
        elif database.worked_at > max(database.paused_until, database.full_at):
            has_async = any(run.claim.function in registry.async_paths for run in runs.runs)
            size = self._options.async_concurrency if has_async else self._options.slots
            raised = runs.limit + max(runs.limit // 8, 1)
            runs.set_limit(raised if raised < size else None)
            database.paused_until = monotonic()
        elif not runs.limit or monotonic() > database.full_at + RAISE_SECONDS:
            database.probe_if_due()

    def _decide(self, run: Run) -> list[_Database]:
        """Let the run's outcome be written, or return the databases whose probes it still needs."""
        ending, aliases = self._runs.endings[run], self._runs.endings.undecided[run]
        outcome, ended = ending.outcome, ending.ended or NOW
        databases = [each for each in self._databases if each is self._own or each.alias in aliases]
        databases = [each for each in databases if not each.is_given_up]
        is_counted = any(each.refusal or each.refused_at >= ended for each in databases)
        unknown = [each for each in databases if each.worked_at < ended]
        if not is_counted and unknown and monotonic() < ended + self._max_wait:
            return unknown
        is_excused = is_counted or run in self._refused
        is_counted = is_counted or self._refused_tasks.count(run.claim.id) > MAX_REFUSALS
        if is_excused and isinstance(outcome, Failed) and not outcome.must_count and self._may_repeat(run, is_counted):
            self._runs.endings[run] = ending._replace(outcome=Interrupted(outcome.error, is_counted))
        self._runs.endings.decide(run)
        return []

    def _may_repeat(self, run: Run, is_counted: bool) -> bool:
        """The last interruption would make the task DEAD, although it may have attempts left."""
        has_budget = not is_counted or run.claim.interrupted + 1 < self._options.max_interrupted
        return has_budget and run.claim.max_attempts > 1 and run.survives_loss

    def _update_health(self) -> None:
        refusals = [(each.alias, each.refusal) for each in self._databases if each.refusal and not each.is_given_up]
        if refusals and self.is_healthy:
            alias, refusal = refusals[0]
            log_lines.WORKER_UNHEALTHY.log(worker=self._worker, database=alias, reason=refusal.reason)
            self.unhealthy_since = monotonic()
            self._postpone_review()
            self.problem = f"cannot use the database '{alias}'"
            self._on_change()
        elif not refusals and not self.is_healthy:
            log_lines.WORKER_RESUMES.log(worker=self._worker)
            self.unhealthy_since = self._review_at = NEVER
            self.problem = ""
            if self._runs.limit == 0:
                self._runs.set_limit(None if self._full_database.is_given_up else 1)
            self._on_change()

    def review(self, execute: Execute) -> None:
        """End a wait that might never end by itself. This is not called during an outage."""
        if monotonic() < self._review_at:
            return
        self._postpone_review()
        is_full = probe.is_full(execute)
        is_long = monotonic() > self.unhealthy_since + MAX_OTHER_LEASES * self._options.lease_seconds
        for database in self._databases:
            if is_full:
                database.forget_refusal()  # the worker's own pool may hold the connections, and then functions can run
            elif database.refusal and database.refusal.asked_for_password:
                self._fail(_REJECTED.format(database.alias))
            elif database.refusal and database is not self._own and is_long:
                database.is_given_up = True

    def _postpone_review(self) -> None:
        self._review_at = monotonic() + REVIEW_LEASES * self._options.lease_seconds

    def disconnected(self, error: Disconnected) -> None:
        """Stop a worker whose own login no longer works. The server may only be full, so one with runs waits longer."""
        self._rejected_since = min(self._rejected_since, monotonic()) if error.is_rejected_login else NEVER
        leases = MAX_OTHER_LEASES if self._runs.runs else REVIEW_LEASES
        if monotonic() > self._rejected_since + leases * self._options.lease_seconds:
            self._fail(_REJECTED.format(self._own.alias))

    def reconnected(self) -> None:
        """The worker has just written on a new connection, so it need not wait for a probe after an outage."""
        self._rejected_since = NEVER
        self._own.forget_refusal()
        self._update_health()

    def hurry(self) -> None:
        """Called when the worker begins to stop, from any thread."""
        self._max_wait = STOPPING_WAIT_SECONDS

    def finish(self) -> None:
        """Decide the remaining outcomes by what is known now."""
        self._max_wait = 0.0
        self.tick()


class _Database:
    """The probes of one database. Their threads only append to `answers`. All times use the monotonic clock."""

    def __init__(self, alias: str, wake: Callable[[], None]) -> None:
        self.alias, self._wake = alias, wake
        self.answers: deque[probe.Refusal | None] = deque()
        #: The result of the last probe, if that has failed.
        self.refusal: probe.Refusal | None = None
        #: When the last successful probe began, and when the last failed one ended.
        self.worked_at = self.refused_at = -NEVER
        #: When a probe has last met a connection limit while the worker had connections, and when probes may go on.
        self.full_at = self.paused_until = -NEVER
        #: True if the worker no longer waits for this database. That lasts until a probe succeeds.
        self.is_given_up = False
        self._started_at = self._forgotten_at = -NEVER
        self._is_probing = False

    def explains(self, error: Error, ended: float) -> bool:
        """Return whether this database's connection limit has caused a run's error. A pool reports only a timeout."""
        if self.full_at >= ended:
            return not error.databases.isdisjoint({self.alias, ""})
        return error.is_at_limit and self.alias in error.databases and not self.is_given_up

    def probe_if_due(self) -> float:
        """Start a probe, unless one is running or it is too soon. Return when to call this again."""
        if (now := monotonic()) < self.paused_until:
            return self.paused_until
        if not self._is_probing and now >= self._started_at + PROBE_SECONDS:
            self._started_at = now
            try:
                Thread(target=self._probe, name="dhara-probe", daemon=True).start()
                self._is_probing = True
            except RuntimeError as error:
                log_lines.PROBE_NOT_STARTED.log_throttled(self.alias, database=self.alias, reason=error)
        return (now if self._is_probing else self._started_at) + PROBE_SECONDS

    def _probe(self) -> None:
        refusal = probe.probe(self.alias, "dhara probe")
        try:
            if self.refusal and not refusal:  # connections that were opened in the meantime may be read-only
                statements.replace_connections(connections[self.alias])
        finally:
            self.answers.append(refusal)
            self._wake()

    def read_answer(self, *, has_connections: bool) -> None:
        if not self.answers:
            return
        refusal, self._is_probing = self.answers.popleft(), False
        if refusal and has_connections and not self.is_given_up and probe.LIMIT_MESSAGE.search(refusal.reason):
            refusal, self.full_at = None, monotonic()
        if refusal is None:
            self.worked_at, self.is_given_up = self._started_at, False
        elif self._started_at < self._forgotten_at:  # out of date, except for the runs that had ended by then
            self.refused_at, refusal = self._forgotten_at, None
        else:
            self.refused_at = monotonic()
        self.refusal = refusal

    def forget_refusal(self) -> None:
        self.refusal, self._forgotten_at = None, monotonic()
