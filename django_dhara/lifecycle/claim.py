"""The statement with which a worker claims ready tasks.

A "lane" is a (queue, priority) pair that has pending tasks. The claim scans each lane separately.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, fields
from datetime import datetime
from functools import cache
from typing import Any, NamedTuple
from uuid import UUID

from django_dhara.database.fragments import compile_queryset, condition, number, text
from django_dhara.database.sql import Execute, FrequentStatement, array
from django_dhara.encoding.stored_options import is_last_loss, is_last_loss_by_default, sets_max_lost
from django_dhara.lifecycle.contents import CONTENTS
from django_dhara.lifecycle.held import ClaimNotes
from django_dhara.lifecycle.lanes import ALL_QUEUE_LANES, IN_READY_INDEX, NAMED_QUEUE_LANES
from django_dhara.lifecycle.suspicion import (
    CLEARED,
    REPEATED,
    at_most_one_repeated_sql,
    get_suspicion_level,
    is_acceptable_sql,
    suspicion_level_sql,
)
from django_dhara.models import MIN_PRIORITY, PAUSED, Task
from django_dhara.tasks import registry


@dataclass(slots=True)
class Claim:
    """A claimed task, with the columns that its run needs. The payload is not decoded yet."""

    id: UUID
    lease: int
    function: str
    queue: str
    priority: int
    payload: str = field(repr=False)  # may contain private data, which must not appear in error reports
    failures: int
    lost: int
    interrupted: int
    snoozed: int
    max_attempts: int
    timeout: float | None
    idempotency_key: str | None
    metadata: str | None
    checkpoint: str | None
    cancel_requested: bool
    enqueued_at: datetime
    run_at: datetime
    started_at: datetime
    attempted_at: datetime
    #: How long the task was due before it was claimed, in seconds.
    waited: float
    #: Earlier failed and lost runs, as JSON: [[error class, traceback, worker], ...], or None if there are none. Older
    #: tracebacks are left empty if the total size exceeds `TRACEBACK_BYTES`.
    history: str | None
    #: Whether the worker must call `running.decide_starts` before it calls the task function. This is required when
    #: one more lost run would make the task DEAD, because that last loss counts only if the function had started.
    tells_start: bool = False
    #: The limit keys under which the task was claimed, or None if it was PENDING rather than HELD.
    line: str | None = None
    #: Whether the task has expired, and whether its function is paused. In either case, the task must not start.
    is_expired: bool = False
    is_paused: bool = False
    #: Whether the database must confirm that the task has not expired or been canceled since its claim. This applies to
    #: a task that has an expiry and has never started, and to a task that sets its own `max_lost`.
    confirms_start: bool = False
    #: The seconds from the claim to the task's expiry, if it has one.
    expires_in: float | None = None
    #: Whether earlier runs have stored steps. This is not looked up for a first run.
    has_steps: bool | None = None
    #: If the run is a probe: the open keys of its breakers, each with the seconds between probes. It is not a column.
    probes: dict[str, float] | None = None

    @property
    def must_record_start(self) -> bool:
        return self.tells_start or self.confirms_start

    @property
    def attempt(self) -> int:
        return self.failures + self.lost + 1

    @property
    def suspicion(self) -> int:
        return get_suspicion_level(self.lost, self.metadata, is_last_loss=self.tells_start)

    @property
    def is_suspect(self) -> bool:
        return self.lost > 0 and self.suspicion != CLEARED


#: SQL for the columns of a claim, in a row that has other information. `probes` is the only field without one.
NO_CLAIM = ", ".join(["NULL"] * (len(fields(Claim)) - 1))


class WorkerCommand(NamedTuple):
    """A command addressed to this worker, read from the table `dhara_command`."""

    id: int
    verb: str
    argument: Any


class ClaimView(NamedTuple):
    """The index positions at which a claim starts scanning each lane. The default is a full scan.

    Args:
        since: the scan of a lane that is not in `places` starts at this `run_at`. With "-infinity", all lanes are
            scanned from their beginning.
        places: the first pending task of each known lane in the last scan, as JSON.
        skips_idle_lanes: only the lanes with a task in the next `NEAR_SECONDS` are looked for.
        finds_lanes: if False, other lanes are only looked for if one in `places` has a due task.
        skipped: paths of functions whose due tasks the new positions may pass.
    """

    since: str = "-infinity"
    places: str = "[]"
    skips_idle_lanes: bool = False
    finds_lanes: bool = True
    skipped: Sequence[str] = ()

    @property
    def is_full_scan(self) -> bool:
        return self.since == "-infinity"

    def with_lanes(self, lanes: Iterable[tuple[str, int]]) -> ClaimView:
        """Return a view that finds the same tasks, but has a place in these lanes for another `EMPTY_SECONDS`."""
        places = {(place["queue"], place["priority"]): place for place in json.loads(self.places)}
        for queue, priority in lanes:
            start = {"queue": queue, "priority": priority, "run_at": self.since, "id": str(UUID(int=0))}
            places.setdefault((queue, priority), start)["seen_at"] = self.since
        fits = not self.is_full_scan and len(places) <= MAX_LANES // 2
        return self._replace(places=json.dumps(list(places.values()))) if fits else self


FULL_SCAN = ClaimView()


class ClaimResult(NamedTuple):
    """The result of a claim.

    `claims` are the claimed tasks, in the order in which to start them. `commands` are addressed to this worker.
    `due_in` is the number of seconds until the next task is due. `view` should be passed to the worker's next claim, so
    that this claim can skip the part of the index that had no pending tasks.
    """

    claims: list[Claim]
    commands: list[WorkerCommand]
    due_in: float | None
    view: ClaimView


@dataclass(frozen=True, slots=True)
class QueueSelection:
    """The backend and queues that a worker serves: `queues` (all if empty), except those in `exclude`."""

    backend: str
    queues: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()

    def includes(self, queue: str) -> bool:
        return (not self.queues or queue in self.queues) and queue not in self.exclude


class ClaimSettings(NamedTuple):
    """The worker that claims, and the terms that apply to all of its claim statements."""

    worker: UUID
    lease_seconds: float
    #: The maximum number of suspects (tasks that may have crashed a worker) to claim.
    suspects: int = 1
    #: The number of lost runs that makes a task DEAD. It must be None unless the worker calls `decide_starts` for the
    #: claims whose `must_record_start` is true.
    max_lost: int | None = None
    #: The highest suspicion level to accept; see `suspicion.py`. At most one claimed task is REPEATED.
    suspicion: int = REPEATED
    #: The functions whose suspects are accepted in any case if they may share a child process, as an SQL array.
    sharing: str = "{}"


def claim(
    execute: Execute,
    alias: str,
    wanted: QueueSelection,
    terms: ClaimSettings,
    *,
    limit: int,
    unknown: Collection[str] = (),
    view: ClaimView = FULL_SCAN,
    with_contents: bool = True,
    notes: ClaimNotes | None = None,
    durable: bool = True,
) -> ClaimResult:
    """Claim at most `limit` ready tasks for a worker, mark them as running, and read the worker's commands.

    Args:
        limit: if 0, only the commands are read.
        unknown: paths of functions that this process does not have. Their tasks are left for other workers.
        view: the `view` of an earlier claim. It keeps the scan cheap while PostgreSQL cannot remove the index entries
            of claimed tasks. `worker/claim/claim_scope.py` decides when a full scan is due.
        with_contents: False omits the columns that `read_contents` reads. If the server cannot convert such a value to
            text, the whole statement fails.
        notes: passes information about held tasks in and out, and is updated in place.
        durable: if False, the commit does not wait for the flush to disk; see `reclaim.py`.
    """
    statement = _build_claim_statement(alias, has_queue_list=bool(wanted.queues), with_contents=with_contents)
    parameters = _build_parameters(wanted, terms, unknown, view, limit) | {"durable": durable}
    if notes:
        parameters["lowest"] = notes.lowest_priority
    result = _parse_claim_rows(execute(statement, parameters), notes)
    return result if limit else result._replace(view=view)


def get_due_tasks(
    execute: Execute, alias: str, wanted: QueueSelection, *, limit: int, unknown: Collection[str] = ()
) -> Sequence[tuple[UUID, str, str]]:
    """Return the id, function and queue of the tasks that a claim would select if none were locked. It locks none."""
    statement = _build_due_statement(alias, has_queue_list=bool(wanted.queues))
    terms = ClaimSettings(UUID(int=0), 0.0, suspects=limit)  # nothing is assigned to this worker
    return execute(statement, _build_parameters(wanted, terms, unknown, FULL_SCAN, limit))


def _build_parameters(
    selection: QueueSelection, terms: ClaimSettings, unknown: Collection[str], view: ClaimView, limit: int
) -> dict[str, Any]:
    return {
        **terms._asdict(),
        "lease": terms.lease_seconds,
        "backend": selection.backend,
        "queues": array(list(dict.fromkeys(selection.queues))),  # a queue listed twice would get a double share
        "exclude": array(selection.exclude),
        "unknown": array(list(unknown)),
        "renames": registry.renames_as_json(),
        "limit": limit,
        "lowest": MIN_PRIORITY,
        "suspects": min(terms.suspects, limit),
        "since": view.since,
        "places": view.places,
        "horizon": NEAR_SECONDS if view.skips_idle_lanes else None,
        "finds_lanes": view.finds_lanes,
        "skipped": array(view.skipped),
    }


def _parse_claim_rows(rows: Sequence[tuple[Any, ...]], notes: ClaimNotes | None) -> ClaimResult:
    """Parse the rows of a claim: one for each claimed task, plus a summary row with commands and scan positions."""
    [(summary_json, since, places, now)] = [row[:4] for row in rows if row[0] is not None]
    claims: list[Any] = [Claim(*row[4:]) for row in rows if row[0] is None]
    for task in claims:
        task.run_at, task.started_at, task.attempted_at = task.run_at or task.enqueued_at, task.started_at or now, now
    claims.sort(key=lambda claim: (-claim.priority, claim.run_at, claim.id.int))
    summary = json.loads(summary_json)
    if notes:
        notes.has_lower, notes.has_links = summary["has_lower"], bool(summary["has_links"])
    view = FULL_SCAN if places is None else ClaimView(since, places, summary["skips_idle_lanes"])
    return ClaimResult(
        claims, [_parse_command(*command) for command in summary["commands"] or ()], summary["due_in"], view
    )


def _parse_command(id_: int, verb: str, argument: str | None) -> WorkerCommand:
    """Parse a command. Other programs may write commands too, so an argument that cannot be decoded becomes None."""
    try:
        return WorkerCommand(id_, verb, None if argument is None else json.loads(argument))
    except (ValueError, RecursionError):
        return WorkerCommand(id_, verb, None)


#: SQL condition: this worker may claim from the queue, because it is neither excluded nor paused.
IS_OPEN = """{queue} <> ALL (%(exclude)s::text[]) AND {queue} NOT IN (
    SELECT name FROM dhara_queue WHERE backend = %(backend)s AND paused_at IS NOT NULL)"""

#: Selecting this expression turns off `synchronous_commit` for the transaction, unless the claim is durable.
FLUSH = "CASE WHEN NOT %(durable)s THEN set_config('synchronous_commit', 'off', true) END"

#: SQL condition: the run must record its start. Recording costs an extra write, but is required when losing the run
#: would make the task DEAD.
_IS_LAST_LOSS = f"(%(max_lost)s::int IS NOT NULL AND {is_last_loss('task')})"
#: All Celery tasks set `max_lost`. Their `revoke()` and `inspect()` need to tell a prefetched task from a running one.
CONFIRMS_START = f"""(%(max_lost)s::int IS NOT NULL AND (task.expires_at IS NOT NULL AND task.started_at IS NULL
    OR {sets_max_lost("task")}))"""
#: The same as `_IS_LAST_LOSS OR CONFIRMS_START`, but it reads the metadata only once. Nearly every task has some.
_MUST_RECORD_START = f"({CONFIRMS_START} OR %(max_lost)s::int IS NOT NULL AND {is_last_loss_by_default('task')})"

#: A safety margin, in seconds. A saved scan position (`ClaimView`) is at least this far behind the time of the scan.
#: This lets the next claim find tasks that had been enqueued, but not yet committed, when the scan ran.
LATE_SECONDS = 0.25
#: A `ClaimView` drops lanes that have been empty for `EMPTY_SECONDS`. If there are more than `MAX_LANES` lanes, the
#: view drops all of them, and the next claim is a full scan.
EMPTY_SECONDS, MAX_LANES = 600, 1000
#: A lane is idle if its first task is more than `NEAR_SECONDS` away. With more than `MAX_IDLE_LANES` of them, a view
#: skips them. It then keeps only the lanes that were in use within `NEAR_SECONDS`, and those with more than `LONG_LANE`
#: tasks, which would take longer to pass than to look up.
NEAR_SECONDS, MAX_IDLE_LANES, LONG_LANE = 10.0, 50, 200

#: Chooses and locks the tasks:
#:
#: - `place`: the known lanes, and where to start scanning each.
#: - `first_pending`: each lane with its first pending task, which is where the next claim starts scanning.
#: - `due`: the lanes whose first task is due. The highest priority comes first; lanes of equal priority come in random
#:   order and get equal shares of `limit`.
#: - `trusted`: each lane's tasks that have no lost run, up to the lane's share, until `limit` tasks are locked.
#: - `full_share`: the lanes that used their whole share, if others of the same priority did not and the claim is not
#:   full yet (`room`). If the highest priority has filled the claim, this step is skipped, which saves a sort.
#: - `rest`: more tasks from the `full_share` lanes. They take precedence over tasks of a lower priority.
#: - `suspect`: tasks with a lost run, which have an index of their own.
#: - `chosen`: the first `limit` of all these.
#:
#: Concurrent claims: rows that another transaction has locked are skipped. If another worker claimed a row after this
#: statement began, PostgreSQL checks the condition again when it locks the row, and the row no longer matches.
#:
#: The UPDATE gets the ids as an array. The planner expects every such array to be short, so it finds each row by its
#: primary key, whatever its statistics say.
_CHOSEN = """WITH RECURSIVE place AS MATERIALIZED (
    SELECT queue, priority, least(run_at, %(since)s::timestamptz) AS run_at, id, seen_at
    FROM jsonb_to_recordset(%(places)s::jsonb)
         AS place(queue text, priority smallint, run_at timestamptz, id uuid, seen_at timestamptz)
),
{lanes},
first_pending AS MATERIALIZED (
    SELECT lane.*, {lane_is_open} AS is_open
    FROM (SELECT queue, priority, run_at, id, NULL::timestamptz AS seen_at FROM lane WHERE run_at IS NOT NULL
          UNION ALL
          SELECT place.queue, place.priority, first.run_at, first.id, place.seen_at
          FROM place LEFT JOIN LATERAL (
              SELECT run_at, id FROM dhara_task
              WHERE {in_ready_index} AND queue = place.queue AND priority = place.priority
                    AND (run_at, id) >= (place.run_at, place.id)
                    AND coalesce(function <> ALL (%(skipped)s::text[]) OR run_at > statement_timestamp(), true)
              ORDER BY run_at, id LIMIT 1) AS first ON true) AS lane
    WHERE %(limit)s > 0
),
due AS MATERIALIZED (
    SELECT queue, priority, run_at, id,
           ceil(%(limit)s::numeric / count(*) OVER (PARTITION BY priority))::bigint AS share
    FROM first_pending WHERE is_open AND run_at <= statement_timestamp() AND priority >= %(lowest)s::int
    ORDER BY priority DESC, random()
),
trusted AS MATERIALIZED (
    SELECT task.*, due.share FROM due CROSS JOIN LATERAL ({tasks_of_due}) AS task LIMIT %(limit)s
),
full_share AS MATERIALIZED (
    SELECT queue, priority, run_at, id, room FROM (
        SELECT DISTINCT ON (queue, priority) *,
               count(*) OVER (PARTITION BY queue, priority) AS taken,
               %(limit)s - count(*) OVER (ORDER BY priority DESC) AS room
        FROM trusted WHERE EXISTS (SELECT FROM due WHERE share < %(limit)s)
            AND (SELECT count(*) FROM trusted WHERE priority = (SELECT max(priority) FROM due)) < %(limit)s
        ORDER BY queue, priority, run_at DESC, id DESC) AS last
    WHERE taken = share AND room > 0 ORDER BY priority DESC
),
rest AS MATERIALIZED (
    SELECT task.* FROM full_share CROSS JOIN LATERAL ({tasks_of_full_share}) AS task LIMIT %(limit)s
),
suspect AS MATERIALIZED ({suspect}),
chosen AS MATERIALIZED (
    SELECT id FROM (SELECT id, priority, run_at, false AS is_rest FROM trusted
                    UNION ALL SELECT id, priority, run_at, true FROM rest
                    UNION ALL {suspects}) AS candidate
    ORDER BY priority DESC, is_rest, run_at, id LIMIT %(limit)s
)"""
_START_RUN = """
    UPDATE dhara_task AS task
    SET state = 'RUNNING', lease = task.lease + 1, worker_id = %(worker)s,
        lease_until = statement_timestamp() + make_interval(secs => %(lease)s),
        attempted_at = CASE WHEN {must_record_start} THEN NULL ELSE statement_timestamp() END,
        started_at = CASE WHEN task.started_at IS NULL AND NOT {must_record_start} THEN statement_timestamp()
                          ELSE task.started_at END
    WHERE id = ANY (ARRAY(SELECT id FROM chosen))
    RETURNING task.id, task.lease, task.function, task.queue, task.priority, {payload}, task.failures,
              task.lost, task.interrupted, task.snoozed, task.max_attempts, task.timeout, task.idempotency_key,
              {metadata}, {checkpoint}, task.cancel_requested_at IS NOT NULL, task.enqueued_at, {times},
              date_part('epoch', statement_timestamp() - greatest(task.run_at, task.enqueued_at)),
              {history},
              {is_last_loss}, {line}, {is_expired}, {is_paused}, {confirms_start},
              date_part('epoch', task.expires_at - statement_timestamp()),
              CASE WHEN task.lease > 1 THEN EXISTS (SELECT FROM dhara_step WHERE task_id = task.id OFFSET 0) END
"""
#: SQL for the `Claim` fields `run_at`, `started_at` and `attempted_at`.
_TIMES = "task.run_at, coalesce(task.started_at, statement_timestamp()), statement_timestamp()"
#: psycopg parses a timestamp twenty times more slowly than text. To save time, these columns are returned as NULL
#: whenever `_parse_claim_rows` can derive their values.
_TIMES_UNLESS_DERIVABLE = (
    "nullif(task.run_at, task.enqueued_at), nullif(task.started_at, statement_timestamp()), NULL::text"
)
_CLAIMED = """claimed AS ({start_of_run}),
latest AS (
    SELECT statement_timestamp() - make_interval(secs => {late_seconds}) AS start,
           %(horizon)s::float8 IS NOT NULL OR count(*) > {max_idle_lanes} AS skips_idle_lanes
    FROM first_pending WHERE run_at > statement_timestamp() + interval '{near_seconds} s'
),
next_place AS (
    SELECT queue, priority, least(run_at, start) AS run_at,
           CASE WHEN run_at < start THEN id ELSE '00000000-0000-0000-0000-000000000000' END AS id,
           used.at AS seen_at
    FROM first_pending AS lane, latest, LATERAL (SELECT CASE
        WHEN run_at IS NULL THEN least(seen_at, statement_timestamp())
        WHEN NOT skips_idle_lanes THEN statement_timestamp()
        WHEN %(horizon)s::float8 IS NULL AND EXISTS (
            SELECT FROM dhara_task WHERE {in_ready_index} AND queue = lane.queue AND priority = lane.priority
                                         AND run_at >= lane.run_at
            ORDER BY run_at OFFSET {long_lane}) THEN 'infinity'
        WHEN run_at <= statement_timestamp() + interval '{near_seconds} s' THEN greatest(seen_at, statement_timestamp())
        ELSE seen_at END AS at OFFSET 0) AS used
    WHERE used.at > statement_timestamp()
                    - make_interval(secs => CASE WHEN skips_idle_lanes THEN {near_seconds} ELSE {empty_seconds} END)
)
SELECT NULL::text, NULL::text, NULL::text, NULL::timestamptz, claimed.* FROM claimed
UNION ALL
SELECT jsonb_build_object(
    'commands', (SELECT jsonb_agg(jsonb_build_array(id, verb, argument::text) ORDER BY id) FROM dhara_command
                 WHERE worker_id = %(worker)s AND answered_at IS NULL),
    'has_lower', EXISTS (SELECT FROM first_pending
                         WHERE is_open AND run_at <= statement_timestamp() AND priority < %(lowest)s::int),
    'flush', {flush},
    'has_links', (SELECT true FROM dhara_link ORDER BY upstream_id DESC LIMIT 1),
    'skips_idle_lanes', (SELECT skips_idle_lanes FROM latest),
    'due_in', (SELECT least(date_part('epoch', min(run_at) - statement_timestamp()), %(horizon)s::float8)
               FROM first_pending WHERE is_open AND run_at > statement_timestamp()))::text,
    (SELECT start::text FROM latest),
    (SELECT CASE WHEN count(*) <= {max_lanes} THEN coalesce(jsonb_agg(to_jsonb(next_place)), '[]')::text END
     FROM next_place),
    statement_timestamp(), {nulls}
"""
_STATEMENT = f"/* dhara:claim */ {_CHOSEN},\n{_CLAIMED}"
_DUE = f"/* dhara:due */ {_CHOSEN} SELECT id, function, queue FROM dhara_task JOIN chosen USING (id)"

#: Expired and paused tasks are claimed like any others. If they were left in the queue, every later claim would have to
#: scan past them. Instead of starting such a task, the worker cancels it (if expired) or puts it on hold (if paused).
#: A pause applies to all names of a function.
MUST_NOT_START = {
    "confirms_start": CONFIRMS_START,
    "is_expired": """(task.expires_at <= statement_timestamp()
                      AND coalesce(task.started_at = statement_timestamp(), true)) IS TRUE""",
    "is_paused": f"""task.function = ANY (ARRAY(
        SELECT unnest(newest || ARRAY(SELECT key FROM jsonb_each_text(%(renames)s::jsonb) WHERE value = newest))
        FROM (SELECT coalesce(%(renames)s::jsonb ->> name, name) AS newest FROM dhara_override
              WHERE backend = %(backend)s AND is_function AND {PAUSED}) AS paused))""",
}


def start_run_sql(*, with_contents: bool, times: str = _TIMES, confirms_start: str = "false", **columns: str) -> str:
    """Return an UPDATE that assigns the tasks in the CTE `chosen` to a worker and returns the fields of `Claim`.

    Args:
        confirms_start: `CONFIRMS_START`, if the worker calls `decide_starts`.
        columns: SQL expressions that override `line`, `is_expired`, `is_paused` or any of the `CONTENTS` columns.
    """
    contents = CONTENTS if with_contents else dict.fromkeys(CONTENTS, "NULL::text")
    columns = {**contents, "line": "NULL::text", "is_expired": "false", "is_paused": "false", **columns}
    return _START_RUN.format(
        must_record_start=_MUST_RECORD_START if confirms_start == CONFIRMS_START else _IS_LAST_LOSS,
        is_last_loss=f"task.attempted_at IS NULL AND {_IS_LAST_LOSS}",
        confirms_start=f"task.attempted_at IS NULL AND {confirms_start}",
        times=times,
        **columns,
    )


@cache
def _build_claim_statement(alias: str, *, has_queue_list: bool, with_contents: bool = True) -> str:
    """Build the claim statement. It is based on `Task.objects.ready()`, like the admin and the metrics."""
    statement = _STATEMENT.format(
        **_build_sql_fragments(
            _ready_queryset().select_for_update(skip_locked=True), alias, has_queue_list=has_queue_list
        ),
        flush=FLUSH,
        late_seconds=LATE_SECONDS,
        empty_seconds=EMPTY_SECONDS,
        max_lanes=MAX_LANES,
        near_seconds=NEAR_SECONDS,
        max_idle_lanes=MAX_IDLE_LANES,
        long_lane=LONG_LANE,
        start_of_run=start_run_sql(with_contents=with_contents, times=_TIMES_UNLESS_DERIVABLE, **MUST_NOT_START),
        nulls=NO_CLAIM,
    )
    return FrequentStatement(statement)


@cache
def _build_due_statement(alias: str, *, has_queue_list: bool) -> str:
    return _DUE.format(**_build_sql_fragments(_ready_queryset(), alias, has_queue_list=has_queue_list))


def _ready_queryset() -> Any:
    ready_tasks = Task.objects.ready().filter(
        _opaque_exclude("function = ANY (%(unknown)s::text[])"), backend=text("%(backend)s")
    )
    return ready_tasks.values_list("id", "queue", "priority", "run_at")


def _build_sql_fragments(ready: Any, alias: str, *, has_queue_list: bool) -> dict[str, str]:
    suspect_tasks = ready.suspects().filter(condition(f"coalesce({IS_OPEN.format(queue='queue')}, true)"))
    suspicion = suspicion_level_sql("dhara_task")
    suspect_tasks = suspect_tasks.annotate(suspicion=number(suspicion)).filter(
        _opaque_exclude(f"NOT ({is_acceptable_sql('dhara_task')})")
    )
    if has_queue_list:
        suspect_tasks = suspect_tasks.filter(condition("queue = ANY (%(queues)s::text[])"))
    return {
        "lanes": NAMED_QUEUE_LANES if has_queue_list else ALL_QUEUE_LANES,
        "in_ready_index": IN_READY_INDEX,
        "lane_is_open": IS_OPEN.format(queue="lane.queue"),
        "tasks_of_due": _lane_tasks_sql(ready, alias, "due", "(run_at, id) >= (due.run_at, due.id)", limit="due.share"),
        "tasks_of_full_share": _lane_tasks_sql(
            ready, alias, "full_share", "(run_at, id) > (full_share.run_at, full_share.id)", limit="full_share.room"
        ),
        "suspect": compile_queryset(suspect_tasks, alias, limit="%(suspects)s"),
        "suspects": at_most_one_repeated_sql("suspect", "id, priority, run_at, false"),
    }


def _opaque_exclude(text_: str) -> Any:
    """Exclude rows with a condition that is wrapped in `coalesce`, which keeps the planner from estimating it.

    Without the wrapper, statistics or a generic plan could lead the planner to expect that nearly all rows are
    excluded. It would then read and sort all pending tasks of a queue and priority.
    """
    return condition(f"coalesce(NOT ({text_}), true)")


def _lane_tasks_sql(ready: Any, alias: str, lane: str, start_condition: str, *, limit: str) -> str:
    """Return SQL that selects the ready tasks of one queue and priority (a row of the CTE `lane`).

    `start_condition` sets where the scan starts.
    """
    tasks = ready.trusted().filter(
        condition(start_condition), queue=text(f"{lane}.queue"), priority=number(f"{lane}.priority")
    )
    return compile_queryset(tasks.order_by("run_at", "id"), alias, limit=limit)
