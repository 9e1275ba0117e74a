"""Reads the demo's results from the database, and checks them against the guarantees."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Any, NamedTuple
from uuid import UUID

from django.db import connection

from django_dhara.models import Task
from example_project.shop.demo.stage import FUNCTIONS, REPORT, SHIPPING
from example_project.shop.orders import LARGE
from example_project.shop.tasks import ship


class Comeback(NamedTuple):
    """What happened to the tasks that a worker was running when it was killed."""

    worker: str
    tasks: int
    #: How many of them have restarted, and the first and last restart in seconds after the kill.
    back: int
    first: float | None
    last: float | None
    #: Receipts that the killed runs had written before the kill.
    written: int

    @property
    def span(self) -> str:
        first, last = f"{self.first:.1f}", f"{self.last:.1f}"
        return f"{last} s" if first == last else f"{first} to {last} s"


@dataclass(frozen=True, kw_only=True)
class Report:
    """The demo's results. All figures come from the database, except the number of rolled-back transactions."""

    orders: int
    rolled_back: int
    #: Events that have a task for each subscriber.
    events: int
    shipped: int
    #: What the nightly report has returned.
    sales: dict[str, Any] | None
    tasks: dict[str, int]
    failed_runs: int
    lost_runs: int
    per_worker: dict[str, int]
    #: Milliseconds from due to started: the 50th, 95th and 99th percentiles.
    latency: tuple[float, float, float] | None
    comeback: Comeback | None
    #: These four counts must be 0.
    duplicates: int
    strangers: int
    unserved: int
    pieces_off: int

    @property
    def zeros(self) -> dict[str, int]:
        return {
            "duplicate receipts": self.duplicates,
            "work without an order": self.strangers,
            "orders without a receipt": self.unserved,
            "pieces reordered twice or never": self.pieces_off,
        }

    def wrong(self) -> str:
        """The violated guarantees, in one line; empty if there are none."""
        return ", ".join(f"{name}: {count}" for name, count in self.zeros.items() if count)


def read(rolled_back: int, comeback: Comeback | None) -> Report:
    """Build the report from the database.

    Args:
        comeback: what was measured during the play. The rows have only a task's latest start, which may be later now.
    """
    counts = dict(zip(_COUNTED, _row(_COUNTS, {"functions": FUNCTIONS, "large": LARGE}), strict=True))
    return Report(
        rolled_back=rolled_back,
        shipped=Task.objects.filter(function=ship.module_path, state="COMPLETED").count(),
        sales=Task.objects.filter(function=REPORT).order_by("enqueued_at").values_list("result", flat=True).last(),
        tasks=dict(
            _rows("SELECT state, count(*) FROM dhara_task WHERE function = ANY(%(f)s) GROUP BY 1 ORDER BY 1", _F)
        ),
        per_worker=dict(_rows(_PER_WORKER, _F)),
        latency=_latency(),
        comeback=comeback,
        **counts,
    )


_F = {"f": [*FUNCTIONS, *SHIPPING]}
_COUNTED = ("orders", "events", "failed_runs", "lost_runs", "duplicates", "strangers", "unserved", "pieces_off")
_COUNTS = """
WITH attempt AS (SELECT ended FROM dhara_attempt WHERE task_id IN (
    SELECT id FROM dhara_task WHERE function = ANY(%(functions)s)))
SELECT (SELECT count(*) FROM shop_order),
       (SELECT count(*) FROM dhara_event WHERE tasks ?& %(functions)s),
       (SELECT count(*) FROM attempt WHERE ended <> 'LOST'),
       (SELECT count(*) FROM attempt WHERE ended = 'LOST'),
       (SELECT count(*) - count(DISTINCT order_id) FROM shop_receipt),
       (SELECT count(*) FROM shop_receipt WHERE order_id NOT IN (SELECT id FROM shop_order))
           + (SELECT count(*) FROM dhara_task WHERE function = ANY(%(functions)s)
              AND (payload->'kwargs'->>'order')::bigint NOT IN (SELECT id FROM shop_order)),
       (SELECT count(*) FROM shop_order WHERE id NOT IN (SELECT order_id FROM shop_receipt)),
       (SELECT coalesce(sum(abs(product.reordered - coalesce(wanted.pieces, 0))), 0)::int FROM shop_product AS product
        LEFT JOIN (SELECT product_id, sum(quantity) AS pieces FROM shop_order WHERE quantity >= %(large)s
                   GROUP BY product_id) AS wanted ON wanted.product_id = product.id)
"""
_PER_WORKER = """
SELECT coalesce(worker.name, 'a worker without a row'), count(*)
FROM dhara_task AS task LEFT JOIN dhara_worker AS worker ON worker.id = task.worker_id
WHERE function = ANY(%(f)s) AND state = 'COMPLETED' GROUP BY 1 ORDER BY 1
"""


#: Measured from `enqueued_at`, because subscriber tasks are due as soon as they are enqueued. `run_at` cannot be used,
#: since a retry changes it.
_LATENCY = """
SELECT percentile_cont(ARRAY[0.5, 0.95, 0.99]) WITHIN GROUP (
    ORDER BY 1000 * extract(epoch FROM started_at - enqueued_at)::float8)
FROM dhara_task WHERE function = ANY(%(f)s) AND started_at IS NOT NULL
"""


def _latency() -> tuple[float, float, float] | None:
    (found,) = _row(_LATENCY, {"f": FUNCTIONS})
    return found and tuple(found)


class Killed(NamedTuple):
    """The worker that was killed, the time of the kill by the database's clock, and the tasks it was running."""

    name: str
    id: UUID
    at: datetime
    tasks: list[UUID]


#: Finds when each task restarted after its lost run: at its next recorded attempt, or else at its latest run. A task
#: has not restarted if its worker is NULL (it is waiting) or is still the killed one (not rescued yet).
_COMEBACK = """
WITH again AS (
    SELECT task.id, task.function, task.payload, CASE WHEN lost.id IS NOT NULL THEN coalesce(
        (SELECT min(started_at) FROM dhara_attempt AS later WHERE later.task_id = task.id AND later.id > lost.id),
        CASE WHEN task.worker_id <> %(worker)s THEN task.attempted_at END) END AS at
    FROM dhara_task AS task
    LEFT JOIN dhara_attempt AS lost ON lost.task_id = task.id AND lost.worker_id = %(worker)s AND lost.ended = 'LOST'
    WHERE task.id = ANY(%(tasks)s)
)
SELECT count(at), extract(epoch FROM min(at) - %(killed)s)::float8, extract(epoch FROM max(at) - %(killed)s)::float8,
       count(*) FILTER (WHERE function = %(receipt)s AND EXISTS (
           SELECT FROM shop_receipt
           WHERE order_id = (payload->'kwargs'->>'order')::bigint AND sent_at <= %(killed)s))
FROM again
"""


def comeback(killed: Killed) -> Comeback:
    """Where the tasks of the killed worker are now."""
    values = {"worker": killed.id, "tasks": killed.tasks, "killed": killed.at, "receipt": FUNCTIONS[0]}
    back, first, last, written = _row(_COMEBACK, values)
    return Comeback(killed.name, len(killed.tasks), back, first, last, written)


def format_lines(report: Report) -> Iterator[tuple[str, str]]:
    """Yield the lines of the report as (label, text) pairs."""
    yield "orders", f"{report.orders} placed, {report.rolled_back} rolled back with their tasks"
    yield "events", f"{report.events} order.placed, each with {len(FUNCTIONS)} subscribers"
    yield "large orders", f"{report.shipped} labeled and shipped, their alerts canceled"
    if report.sales:
        yield "nightly report, run now", "{orders} orders for {total:,.2f} since the last one".format(**report.sales)
    yield "tasks", ", ".join(f"{count} {state}" for state, count in report.tasks.items()) or "none"
    yield "runs that failed", f"{report.failed_runs} (a flaky mail server), tried again"
    for name, count in report.per_worker.items():
        killed = report.comeback and report.comeback.worker == name
        yield f"tasks done by {name}", f"{count}, then killed" if killed else str(count)
    if report.latency:
        yield "from due to started", "p50 {:.0f} ms, p95 {:.0f} ms, p99 {:.0f} ms".format(*report.latency)
    if report.comeback:
        yield from _format_comeback(report.comeback)
    else:
        yield "runs cut off by a kill", "none: no worker was caught in mid-work"


def _format_comeback(found: Comeback) -> Iterator[tuple[str, str]]:
    yield "runs cut off by the kill", f"{found.tasks}; {found.back} repeated by other workers"
    if found.back:
        yield "running again after", f"{found.span} (lease 3 s, sweep 1 s)"
    written = f"{found.written}, found by the repetition, not repeated" if found.written else "none yet"
    yield "receipts these had written", written


def _row(statement: str, values: dict[str, Any]) -> tuple:
    (row,) = _rows(statement, values)
    return row


def _rows(statement: str, values: dict[str, Any]) -> list[tuple]:
    with connection.cursor() as cursor:
        cursor.execute(statement, values)
        return cursor.fetchall()
