"""Wakes workers: NOTIFY after a commit, LISTEN in the worker. Wake-ups are only a hint; polling finds every task.

NOTIFY is never sent in the caller's transaction, because it would hold a global lock until the commit is flushed to
disk. It is sent after the commit on the same connection, at most once every 10 ms for each queue. A woken worker claims
again after 10, 20 and 50 ms, to find the tasks that were enqueued in between.

The payload is the name of the queue. If the transaction has enqueued only one task, a second notification has its id.
"""

from __future__ import annotations

import hashlib
import random
import secrets
from collections.abc import Iterable
from contextlib import suppress
from math import inf
from time import monotonic
from typing import TYPE_CHECKING
from uuid import UUID

from django_dhara.database import sql
from django_dhara.database.sql import Execute

if TYPE_CHECKING:
    import psycopg

    from django_dhara.database.session import Session

#: A process sends at most one notification for a queue in this many seconds.
QUIET_SECONDS = 0.010
#: The pauses between the claims of a woken worker, in seconds.
FOLLOW_UP_CLAIM_SECONDS = (0.010, 0.020, 0.050)
#: If the test token does not arrive within this many seconds, LISTEN does not work on this connection.
SELF_TEST_SECONDS = 2.0

#: A listener that has received no notifications for this many seconds is tested again. All listeners receive each
#: other's test tokens, so there is about one test per interval, regardless of the number of workers.
REPEAT_SECONDS = 60.0

_NOTIFY = "SELECT pg_notify(%(channel)s, queue) FROM unnest(%(queues)s::text[]) AS queue"
_NOTIFY_ONE = "SELECT pg_notify(%(channel)s, %(queue)s)"
_NOTIFY_TASK = f"{_NOTIFY_ONE}, pg_notify(%(channel)s, %(task)s)"
_TOKEN_MARK = "\x01"
#: Workers of the first release ignore this notification, because it looks like another worker's test token.
_TASK_MARK = f"{_TOKEN_MARK}task "

_sent: dict[tuple[str, str], float] = {}


def channel(alias: str) -> str:
    """The notification channel of a backend. PostgreSQL truncates names to 63 bytes, so a long alias is hashed."""
    name = f"dhara_{alias}"
    return name if len(name.encode()) <= 63 else f"dhara_{hashlib.blake2b(alias.encode(), digest_size=16).hexdigest()}"


def send(database: str, alias: str, queues: Iterable[str], *, prepare: bool = False, only_task: str = "") -> None:
    """Wake the workers of these queues.

    Args:
        database: the alias whose connection has just committed; it sends the notification.
        alias: the alias of the task backend.
        queues: the names of the queues.
        prepare: see `prepared.py`.
        only_task: the id of the task, if the transaction has enqueued no other.
    """
    now = monotonic()
    due = [queue for queue in queues if now - _sent.get((alias, queue), -1.0) >= QUIET_SECONDS]
    if not due:
        return
    if now - _sent.get((alias, due[0]), -1.0) < 1.5 * QUIET_SECONDS:
        only_task = ""  # tasks are arriving steadily, so this is unlikely to be the only one waiting
    if len(_sent) > 10_000:
        _sent.clear()
    _sent.update({(alias, queue): now for queue in due})
    send_on(sql.on(database, prepare=prepare), alias, due, only_task)


def send_on(execute: Execute, alias: str, queues: Iterable[str], only_task: str = "") -> None:
    """Wake the workers of these queues through `execute`, which may belong to a worker's own session."""
    match list(queues):
        case [queue] if only_task:
            execute(_NOTIFY_TASK, {"channel": channel(alias), "queue": queue, "task": _TASK_MARK + only_task})
        case [queue]:
            execute(_NOTIFY_ONE, {"channel": channel(alias), "queue": queue})
        case several:
            execute(_NOTIFY, {"channel": channel(alias), "queues": several})


class Listener:
    """A listening session that tests whether notifications arrive.

    Behind a pooler in transaction mode LISTEN succeeds, but no notification arrives. Other software on the way may
    behave the same. So a token is sent from another session after each LISTEN. `hears` is None until the token arrives,
    and False if it does not arrive in time.
    """

    def __init__(self, connection: psycopg.Connection, alias: str) -> None:
        self.connection = connection
        self.hears: bool | None = None
        #: The id of the task that the last call of `heard` received, if it received exactly one announcement.
        self.only_task: UUID | None = None
        self._channel = channel(alias)
        self._token = _TOKEN_MARK + secrets.token_hex(8)
        self._overdue = monotonic() + SELF_TEST_SECONDS
        #: When to repeat the self-test, by the monotonic clock.
        self.test_at = inf
        connection.execute(f'LISTEN "{self._channel.replace(chr(34), chr(34) * 2)}"')

    def test(self, other: Session) -> None:
        """Send the test token from another session."""
        self._overdue, self.test_at = monotonic() + SELF_TEST_SECONDS, inf
        other.execute("SELECT pg_notify(%(channel)s, %(token)s)", {"channel": self._channel, "token": self._token})

    def heard(self) -> list[str]:
        """The queues that were announced since the last call. It reads what has arrived and does not wait.

        Raises:
            psycopg.OperationalError: the connection is lost.
        """
        pgconn = self.connection.pgconn
        pgconn.consume_input()
        queues: list[str] = []
        hears, task = False, None
        while notification := pgconn.notifies():
            hears = True
            text = notification.extra.decode("utf-8", "replace")
            if text == self._token:
                self.hears = True
            elif text.startswith(_TASK_MARK) and queues:  # a task id follows the notification for its queue
                with suppress(ValueError):
                    task = UUID(text.removeprefix(_TASK_MARK))
            elif not text.startswith(_TOKEN_MARK):
                queues.append(text)
        self.only_task = task if len(queues) == 1 else None
        if hears and self.hears:
            self._overdue, self.test_at = inf, monotonic() + REPEAT_SECONDS * random.uniform(1.0, 1.5)
        return queues

    def overdue(self) -> bool:
        """Whether the test token has failed to arrive in time. Returns True only once per test."""
        if monotonic() <= self._overdue:
            return False
        self._overdue = inf
        self.hears = self.hears or False
        return True
