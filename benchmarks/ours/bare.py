"""The baseline: django_dhara's statements and rows, sent from a plain psycopg connection."""

from __future__ import annotations

import asyncio
import contextvars
import json
import multiprocessing
import os
import random
import select
import signal
import socket
import sys
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from typing import Any, Self
from uuid import UUID

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "benchmarks.ours.settings")

import django

django.setup()

import psycopg
from django.core.management import call_command

from benchmarks.peers.shared import harness
from django_dhara import lifecycle
from django_dhara.encoding.ids import new_id_as_text
from django_dhara.lifecycle import Claim, Ending, QueueSelection, SettleResult
from django_dhara.states import Completed

_BATCH = 500
#: The batch for W19's tasks, which is the largest that a worker gives to a child.
_REAL_BATCH = 50
_LEASE_SECONDS = 30.0
#: The columns that an enqueue fills, in the order of `row`.
_COLUMNS = (
    "id", "backend", "function", "queue", "priority", "run_at", "payload", "payload_hash", "idempotency_key",
    "max_attempts", "timeout", "metadata", "parent_id", "state", "enqueued_at",
)  # fmt: skip


def connect() -> psycopg.Connection[Any]:
    """Open a session like the worker's, with autocommit and prepared statements."""
    return psycopg.connect(harness.DSN, autocommit=True)


def plan_like_a_worker(connection: psycopg.Connection[Any]) -> None:
    """Otherwise, the server would plan each claim again once the table has statistics."""
    connection.execute("SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off")


def new_worker_id() -> UUID:
    """The database refuses claims with a UUID of version 4, and earlier commits have no function that makes others."""
    return UUID(int=random.getrandbits(64))


class Loop:
    """Claim and settle, nothing else."""

    def __init__(self, connection: psycopg.Connection[Any], worker: UUID, batch: int) -> None:
        self._connection, self._worker, self._batch = connection, worker, batch

    def claim(self) -> list[Claim]:
        """Claim a batch."""
        terms = lifecycle.ClaimSettings(self._worker, _LEASE_SECONDS)
        return lifecycle.claim(self._execute, "default", QueueSelection("default"), terms, limit=self._batch).claims

    def settle(self, claims: list[Claim]) -> None:
        """Complete what was claimed."""
        endings = [Ending(claim.id, claim.lease, Completed("null"), 0.0) for claim in claims]
        while endings:
            answers = lifecycle.settle(self._execute, self._worker, endings, max_interrupted=20)
            # Rows that another claim has briefly locked are tried again.
            endings = [ending for ending, answer in zip(endings, answers, strict=True) if answer == SettleResult(None)]

    def _execute(self, statement: str, parameters: Mapping[str, Any]) -> list[tuple[Any, ...]]:
        return self._connection.execute(statement, parameters).fetchall()


def worker(slots: int) -> None:
    """Drain until SIGTERM. Coroutines stop at the first empty claim, and leave their last batches unsettled."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    children = [_Child() for _ in range(int(os.environ.get("BENCH_PROCESSES", "0")))]
    coroutines = int(os.environ.get("BENCH_COROUTINES", "0"))
    with connect() as connection:
        loop = Loop(connection, new_worker_id(), _REAL_BATCH if children or coroutines else _BATCH)
        if children or coroutines:
            plan_like_a_worker(connection)
        if children:
            _supervise(loop, children)
        if coroutines:
            from benchmarks.ours import real

            asyncio.run(real.change_concurrently(_claim_rows(loop), coroutines))
            signal.pause()
        while True:
            claims = loop.claim()
            loop.settle(claims)
            if not claims:
                time.sleep(0.01)


def _claim_rows(loop: Loop) -> Iterator[int]:
    """Yield the argument of each task. Meanwhile, a thread settles an earlier batch and claims the next one."""

    def exchange(ended: list[Claim]) -> list[Claim]:
        loop.settle(ended)
        return loop.claim()

    with ThreadPoolExecutor(1) as thread:
        ended: list[Claim] = []
        running: list[Claim] = []
        claims = loop.claim()
        while claims:
            following = thread.submit(exchange, ended)
            yield from (json.loads(claim.payload)["args"][0] for claim in claims)
            ended, running, claims = running, claims, following.result()


def _supervise(loop: Loop, children: list[_Child]) -> None:
    """Give each child a batch, and settle it when the child has run all of it. The next batch is already waiting."""
    while True:
        for child in children:
            while len(child.batches) < 2:
                child.give(loop.claim())
        for child in select.select(children, [], [])[0]:
            loop.settle(child.collect())


class _Child:
    """A child process with the least that a worker's promises need.

    It is a fresh interpreter. It takes a token before each task, so that the rest of its batch could be taken back, and
    sends each outcome at once, so that a crash would not lose it. The parent reads the outcomes after the batch.
    """

    def __init__(self) -> None:
        (self._pipe, pipe), (self._outcomes, outcomes) = multiprocessing.Pipe(), socket.socketpair()
        multiprocessing.get_context("spawn").Process(target=_serve, args=[pipe, outcomes], daemon=True).start()
        self.batches: list[list[Claim]] = []

    def fileno(self) -> int:
        return self._pipe.fileno()

    def give(self, claims: list[Claim]) -> None:
        self.batches.append(claims)
        self._outcomes.sendall(bytes(len(claims)))
        self._pipe.send([claim.payload for claim in claims])

    def collect(self) -> list[Claim]:
        self._pipe.recv()
        claims = self.batches.pop(0)
        self._outcomes.recv(len(claims), socket.MSG_WAITALL)
        return claims


def _serve(pipe: Any, outcomes: socket.socket) -> None:
    from benchmarks.ours import real

    while True:
        for payload in pipe.recv():
            outcomes.recv(1)
            contextvars.copy_context().run(real.change_in_child, *json.loads(payload)["args"])
            outcomes.send(b"!")
        pipe.send(None)


class Producer:
    """Writes the rows that an enqueue writes."""

    _PLACES = ", ".join(["%s"] * len(_COLUMNS))
    _INSERT = f"INSERT INTO dhara_task ({', '.join(_COLUMNS)}) VALUES ({_PLACES})"
    _COPY = f"COPY dhara_task ({', '.join(_COLUMNS)}) FROM STDIN"

    def __enter__(self) -> Self:
        self._connection = connect()
        return self

    def __exit__(self, *error: object) -> None:
        self._connection.close()

    def one(self, function: str, i: int) -> None:
        """Insert one row."""
        self._connection.execute(self._INSERT, next(rows(function, i, 1)))

    def many(self, function: str, count: int) -> None:
        """Insert `count` rows."""
        with self._connection.cursor() as cursor, cursor.copy(self._COPY) as copy:
            for row in rows(function, 0, count):
                copy.write_row(row)


def rows(function: str, first: int, count: int) -> Iterator[tuple[Any, ...]]:
    """The rows of calls of a function, from call `first` on."""
    path, at = f"benchmarks.ours.tasks.{function}", datetime.now(UTC)
    for i in range(first, first + count):
        payload = json.dumps({"args": [i], "kwargs": {}})
        yield (
            new_id_as_text(),
            "default",
            path,
            "default",
            0,
            at,
            payload,
            None,
            None,
            5,
            None,
            None,
            None,
            "PENDING",
            at,
        )


def setup() -> None:
    """Make the tables."""
    call_command("migrate", verbosity=0)


if __name__ == "__main__":
    if sys.argv[1] in ("loop", "changes"):
        from benchmarks.ours import real

        getattr(real, sys.argv[1])(*sys.argv[2:])
    else:
        harness.main(setup, Producer, worker)
