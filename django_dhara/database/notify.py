"""Wakes workers with PostgreSQL's NOTIFY and LISTEN. This only reduces latency: polling still finds every task.

NOTIFY is never sent inside the caller's transaction, because there it would hold a global lock until the commit is
flushed to disk. It is sent after the commit on the same connection, at most once every 10 ms for each queue. A woken
worker claims again after 10, 20 and 50 ms, to find the tasks that were enqueued in between.

The payload is the name of the queue. If the transaction enqueued only one task, a second notification contains the
task's id.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Iterable
from contextlib import suppress
from math import inf
from time import monotonic
from typing import TYPE_CHECKING
from uuid import UUID

from django_dhara.database import sql
from django_dhara.database.sql import Execute
from django_dhara.durations import jitter

if TYPE_CHECKING:
    import psycopg

    from django_dhara.database.session import Session

#: A process sends at most one notification for a queue in this many seconds.
QUIET_SECONDS = 0.010
#: After a wake-up, a worker claims again after each of these delays, in seconds.
FOLLOW_UP_CLAIM_SECONDS = (0.010, 0.020, 0.050)
#: If the test token does not arrive within this many seconds, LISTEN does not work on this connection.
SELF_TEST_SECONDS = 2.0

#: A listener is tested again after this many seconds without a notification. Every listener also receives the other
#: listeners' test tokens, so only about one test runs per interval, however many workers there are.
REPEAT_SECONDS = 60.0

_NOTIFY = "SELECT pg_notify(%(channel)s, queue) FROM unnest(%(queues)s::text[]) AS queue"
_NOTIFY_ONE = "SELECT pg_notify(%(channel)s, %(queue)s)"
_NOTIFY_TASK = f"{_NOTIFY_ONE}, pg_notify(%(channel)s, %(task)s)"
_TOKEN_PREFIX = "\x01"
_TASK_PREFIX = f"{_TOKEN_PREFIX}task "

_last_sent_at: dict[tuple[str, str], float] = {}


def channel(alias: str) -> str:
    """The notification channel of a backend. PostgreSQL truncates names to 63 bytes, so a long alias is hashed."""
    name = f"dhara_{alias}"
    return name if len(name.encode()) <= 63 else f"dhara_{hashlib.blake2b(alias.encode(), digest_size=16).hexdigest()}"


def send(database: str, alias: str, queues: Iterable[str], *, prepare: bool = False, only_task: str = "") -> None:
    """Wake the workers of these queues.

    Args:
        database: the alias whose connection has just committed; it sends the notification.
        alias: the alias of the task backend.
        prepare: whether to use a prepared statement; see `prepared.py`.
        only_task: the task's id, if the transaction enqueued only one task.
    """
    now = monotonic()
    due_queues = [queue for queue in queues if now - _last_sent_at.get((alias, queue), -1.0) >= QUIET_SECONDS]
    if not due_queues:
        return
    if now - _last_sent_at.get((alias, due_queues[0]), -1.0) < 1.5 * QUIET_SECONDS:
        only_task = ""  # tasks are arriving steadily, so this is unlikely to be the only one waiting
    if len(_last_sent_at) > 10_000:
        _last_sent_at.clear()
    _last_sent_at.update({(alias, queue): now for queue in due_queues})
    send_on(sql.on(database, prepare=prepare), alias, due_queues, only_task)


def send_on(execute: Execute, alias: str, queues: Iterable[str], only_task: str = "") -> None:
    """Wake the workers of these queues by sending NOTIFY with `execute`, which may use a worker's session."""
    match list(queues):
        case [queue] if only_task:
            execute(_NOTIFY_TASK, {"channel": channel(alias), "queue": queue, "task": _TASK_PREFIX + only_task})
        case [queue]:
            execute(_NOTIFY_ONE, {"channel": channel(alias), "queue": queue})
        case queue_names:
            execute(_NOTIFY, {"channel": channel(alias), "queues": queue_names})


class Listener:
    """A listening session that tests whether notifications arrive.

    Behind a pooler in transaction mode, LISTEN succeeds but no notifications arrive. Other proxies may behave the same
    way. So a test token is sent from another session after each LISTEN. The attribute `is_receiving` holds the result
    of that test: None while it is pending, True once the token has arrived, and False if the token did not arrive in
    time.
    """

    def __init__(self, connection: psycopg.Connection, alias: str) -> None:
        self.connection = connection
        self.is_receiving: bool | None = None
        #: The task's id, if the last call to `read_notified_queues()` found a notification for exactly one task.
        self.only_task: UUID | None = None
        self._channel = channel(alias)
        self._token = _TOKEN_PREFIX + secrets.token_hex(8)
        self._test_deadline = monotonic() + SELF_TEST_SECONDS
        #: When to repeat the self-test, by the monotonic clock.
        self.test_at = inf
        self.is_paused = False
        # psycopg would otherwise keep the notifications that arrive during a statement, and nothing would read them.
        connection.pgconn.notify_handler = None
        self.resume()

    def pause(self) -> None:
        """Stop listening, so that notifications no longer wake this session. A pending test is abandoned."""
        self.connection.execute("UNLISTEN *")
        self.is_paused, self._test_deadline, self.test_at = True, inf, inf

    def resume(self) -> None:
        """Start listening. Notifications that were sent before this call returns may be lost."""
        self.connection.execute(f'LISTEN "{self._channel.replace(chr(34), chr(34) * 2)}"')
        self.is_paused = False
        self._postpone_test()

    def _postpone_test(self) -> None:
        if self.is_receiving and not self.is_paused:
            self._test_deadline, self.test_at = inf, monotonic() + REPEAT_SECONDS * jitter.uniform(1.0, 1.5)

    def test(self, other: Session) -> None:
        """Send the test token from another session."""
        self._test_deadline, self.test_at = monotonic() + SELF_TEST_SECONDS, inf
        other.execute("SELECT pg_notify(%(channel)s, %(token)s)", {"channel": self._channel, "token": self._token})

    def read_notified_queues(self) -> list[str]:
        """Return the queues for which notifications have arrived since the last call. This does not block.

        Raises:
            psycopg.OperationalError: the connection is lost.
        """
        pgconn = self.connection.pgconn
        pgconn.consume_input()
        queues: list[str] = []
        received_any, task = False, None
        while notification := pgconn.notifies():
            received_any = True
            text = notification.extra.decode("utf-8", "replace")
            if text == self._token:
                self.is_receiving = True
            elif text.startswith(_TASK_PREFIX) and queues:  # a task id follows the notification for its queue
                with suppress(ValueError):
                    task = UUID(text.removeprefix(_TASK_PREFIX))
            elif not text.startswith(_TOKEN_PREFIX):
                queues.append(text)
        self.only_task = task if len(queues) == 1 else None
        if received_any:
            self._postpone_test()
        return queues

    def overdue(self) -> bool:
        """Whether the test token has failed to arrive in time. Returns True only once per test."""
        if monotonic() <= self._test_deadline:
            return False
        self._test_deadline = inf
        self.is_receiving = self.is_receiving or False
        return True
