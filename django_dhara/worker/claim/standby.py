"""Keeps a large group of idle workers from competing for every new task.

PostgreSQL delivers each notification to every listening session, at the cost of one transaction for each, and then all
of the workers try to claim the same task. So a worker whose claims keep finding nothing goes *dormant*: it stops
listening and polls frequently instead. It listens again when it gets a task that had to wait, because that shows that
too few workers are available.

The workers do not coordinate. Each chooses its poll interval from the size of its group (the workers that serve the
same queues), so that a large group as a whole polls every `GROUP_POLL_SECONDS`. These polls find any task that the
listening workers leave, whether those workers are full, draining, frozen or dead, or lack the task's function.
"""

from __future__ import annotations

from collections import deque
from math import inf
from time import monotonic, process_time
from uuid import UUID

from django_dhara.database.sql import Execute
from django_dhara.durations import jitter

#: In a smaller group, workers never go dormant, because polling would cost about as much as it saves.
MIN_WORKERS = 5
#: The average time between two polls of a group whose workers are all dormant.
GROUP_POLL_SECONDS = 0.004
#: A dormant worker's shortest poll interval. A burst reaches a small group soon enough without more polls.
MIN_POLL_SECONDS = 0.05
#: A dormant worker's longest poll interval. Commands are read with each poll, and must arrive within a second.
MAX_POLL_SECONDS = 0.5
#: A worker goes dormant after this many empty claims in quick succession. A notification causes up to four claims.
EMPTY_CLAIMS = 12
#: A dormant worker listens again if it gets a task that has waited this long. With a newer task, it has only been a
#: little faster than the others, and listening would cost a dozen empty claims.
LATE_SECONDS = 0.025
#: The average time after which a worker listens again even if it got no task, since the queues may have become quiet.
STANDBY_SECONDS = 30.0
#: How long the size of the group is cached.
COUNT_SECONDS = 10.0
#: Functions on threads share one core. A worker that uses more than this fraction of a core leaves new tasks to others.
#: The usage is measured over at least `CPU_SAMPLE_SECONDS`.
CPU_FRACTION, CPU_SAMPLE_SECONDS = 0.5, 0.02

_COUNT_GROUP = """/* dhara:group */
SELECT count(*) FROM dhara_worker AS me JOIN dhara_worker AS other USING (backend)
WHERE me.id = %(worker)s AND other.stopped_at IS NULL AND other.draining_at IS NULL AND other.concurrency > 0
      AND other.heartbeat_at > statement_timestamp() - make_interval(secs => other.lease_seconds)
      AND other.queues @> me.queues AND other.queues <@ me.queues
      AND other.exclude_queues @> me.exclude_queues AND other.exclude_queues <@ me.exclude_queues
"""


class Standby:
    """Decides when a worker goes dormant and when it listens again. All times use the monotonic clock."""

    def __init__(self, worker: UUID, poll_seconds: float) -> None:
        self._worker, self._max_poll_seconds = worker, min(poll_seconds, MAX_POLL_SECONDS)
        #: The times of the latest claims that found nothing, since the last one that found a task.
        self._empty_claims: deque[float] = deque(maxlen=EMPTY_CLAIMS)
        self._group_size = 0
        self._count_at = self._ends_at = 0.0
        self._is_needed = self._uses_cpu = False
        self._cpu_sample = monotonic(), process_time()

    @property
    def poll_seconds(self) -> float:
        """The poll interval while dormant."""
        return min(max(self._group_size * GROUP_POLL_SECONDS, MIN_POLL_SECONDS), self._max_poll_seconds)

    def record_claim(self, tasks: int, waited: float = inf) -> None:
        """Record that a claim returned this many tasks, of which the oldest has `waited` this many seconds."""
        if tasks:
            self._empty_claims.clear()
            self._is_needed |= waited >= LATE_SECONDS
        else:
            self._empty_claims.append(monotonic())

    def should_begin(self, execute: Execute, *, is_overbooked: bool) -> bool:
        """Return whether a listening worker should go dormant.

        Args:
            is_overbooked: whether the worker was notified of a task while its functions keep a core busy.
        """
        # The first check needs no query, and is nearly always false for a worker that is alone.
        if not (is_overbooked or self._wastes_claims(self._max_poll_seconds)):
            return False
        if monotonic() >= self._count_at:
            self._count_at = monotonic() + COUNT_SECONDS
            [[self._group_size]] = execute(_COUNT_GROUP, {"worker": self._worker})
        return self._group_size >= MIN_WORKERS and (is_overbooked or self._wastes_claims(self.poll_seconds))

    def _wastes_claims(self, poll_seconds: float) -> bool:
        """Whether the latest claims were all empty, and at least twice as frequent as polls at this interval."""
        claims = self._empty_claims
        return len(claims) == EMPTY_CLAIMS and monotonic() - claims[0] < EMPTY_CLAIMS * poll_seconds / 2

    def begin(self) -> float:
        """Go dormant. Return the time of the first poll, which is random, so that the group's polls are spread."""
        self._is_needed, self._ends_at = False, monotonic() + STANDBY_SECONDS * jitter.uniform(0.5, 1.5)
        return monotonic() + self.poll_seconds * jitter.random()

    def should_end(self, *, is_busy: bool) -> bool:
        """Return whether a dormant worker should listen again. `is_busy` says whether it is running functions."""
        self._empty_claims.clear()
        return (self._is_needed or monotonic() >= self._ends_at) and not (is_busy and self.uses_cpu())

    def uses_cpu(self) -> bool:
        """Return whether this process has kept a core busy since the previous measurement."""
        now, (sampled_at, cpu_seconds) = monotonic(), self._cpu_sample
        if now - sampled_at >= CPU_SAMPLE_SECONDS:
            self._cpu_sample = now, process_time()
            self._uses_cpu = self._cpu_sample[1] - cpu_seconds > CPU_FRACTION * (now - sampled_at)
        return self._uses_cpu
