"""Erases finished tasks that have the `erase` option, and deletes finished tasks that have the `keep` option.

The index `dhara_task_retention` contains only these tasks, ordered by the end of their `keep` period, so a scan reads
only the tasks that are due. Like deleting, erasing uses one statement to lock the rows and another to change them;
`remove.py` explains why.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Any, NamedTuple

from django_dhara.database.link_sql import IS_NEEDED, OPEN, has_link
from django_dhara.database.sql import Execute
from django_dhara.encoding import private, stored_options
from django_dhara.encoding.payload import OPTIONS_KEY
from django_dhara.encoding.seals import SEAL_BYTES
from django_dhara.models.logs import IS_WARNING
from django_dhara.models.retention import HAS_OWN_RETENTION, KEEP_SECONDS, KEPT_UNTIL, SECTION
from django_dhara.pruning.cleanup import delete_steps_and_logs
from django_dhara.pruning.pins import IS_PINNED
from django_dhara.pruning.remove import AMONG, IS_REMOVABLE, LOCK_IF_UNCHANGED, RemovalResult, lock, remove_tasks
from django_dhara.states import ERASED, State

#: Workers wait this many seconds after a task finishes before they erase or delete it, so that a caller in `wait()` can
#: still read the result.
GRACE_SECONDS = 2.0

#: SQL condition: the task has no `keep` option, or its `keep` period has ended.
IS_PAST_KEEP = f"({KEEP_SECONDS} IS NULL OR {KEPT_UNTIL} < timezone('UTC', statement_timestamp()))"
#: SQL condition: the task has no unfinished subtasks. `wait()` waits for them before it reads the task's result, and
#: `IS_NEEDED` considers them only if another task waits too.
_PARTS_HAVE_ENDED = f"NOT {has_link('dhara_task.id', 'PART', OPEN)}"


class Section(NamedTuple):
    """Selects the tasks in one section of the retention index (see `SECTION`) that finished within a time range.

    Attributes:
        older_than, newer_than: the minimum and maximum number of seconds since the task finished.
        retained_for: the backend's retention. After it, a task is deleted even if its line of subtasks has not ended.
    """

    backend: str
    state: State
    name: str
    older_than: float = 0.0
    newer_than: float = inf
    retained_for: float | None = None

    @property
    def condition(self) -> str:
        """The SQL condition for the tasks in this index section that are due to be erased or deleted.

        The state and the section name are inlined, so that the planner can use the index.
        """
        is_due = "true" if self.name == "erase" else f"{KEPT_UNTIL} < timezone('UTC', statement_timestamp())"
        return f"{self.membership} AND {is_due} AND finished_at < statement_timestamp() - {_seconds('older_than')}"

    @property
    def membership(self) -> str:
        """Like `condition`, but also matches tasks that are not due to be erased or deleted yet."""
        age_condition = (
            "true" if self.newer_than == inf else f"finished_at > statement_timestamp() - {_seconds('newer_than')}"
        )
        section_condition = f"backend = %(backend)s AND state = '{self.state}' AND {SECTION} = '{self.name}'"
        return f"{HAS_OWN_RETENTION} AND {section_condition} AND {age_condition}"

    @property
    def parameters(self) -> Mapping[str, Any]:
        return {"backend": self.backend, "older_than": self.older_than, "newer_than": self.newer_than}


def _seconds(parameter: str) -> str:
    return f"make_interval(secs => %({parameter})s)"


def keep_sections(backend: str, state: State, *, older_than: float, keyed_older_than: float) -> list[Section]:
    """Return the index sections for tasks with the `keep` option, given the backend's retention periods.

    Only a COMPLETED task without an idempotency key may be deleted before the backend's retention period ends. Dead and
    canceled tasks must remain available for a retry, and an idempotency key must continue to prevent duplicates.
    """
    minimum = 0.0 if state is State.COMPLETED else older_than
    ages = {"keep": minimum, "keyed": max(minimum, keyed_older_than)}
    return [Section(backend, state, name, age, retained_for=older_than) for name, age in ages.items()]


def has_tasks(execute: Execute, section: Section) -> bool:
    """Return whether the section contains any tasks. This check is much cheaper than trying to delete or erase them."""
    statement = f"/* dhara:own_retention */ SELECT true FROM dhara_task WHERE {section.membership}"
    return bool(execute(f"{statement} ORDER BY {KEPT_UNTIL} LIMIT 1", section.parameters))


def count_unneeded(execute: Execute, section: Section) -> int:
    """Count the tasks that `prune_batch` or `erase_batch` would change without a limit."""
    unneeded_condition = f"{_PARTS_HAVE_ENDED} AND NOT {IS_NEEDED}"
    statement = f"SELECT count(*) FROM dhara_task WHERE {section.condition} AND {unneeded_condition}"
    return int(execute(statement, section.parameters)[0][0])


def _lock_sql(section: Section, condition: str, *, by_id: bool = False) -> str:
    is_due = f"{KEPT_UNTIL} >= timezone('UTC', to_timestamp(%(since)s::float8)) AND {section.condition} AND {condition}"
    return f"""SELECT id, timezone('UTC', {KEPT_UNTIL}) FROM dhara_task
WHERE {AMONG.format(is_due) if by_id else is_due} ORDER BY {KEPT_UNTIL} LIMIT %(limit)s FOR UPDATE SKIP LOCKED"""


def prune_batch(
    execute: Execute, section: Section, *, limit: int, since: float = -inf, among: list[str] | None = None
) -> RemovalResult:
    """Delete tasks whose `keep` period has ended, unless other tasks need them.

    Args:
        since: the previous batch's `last_ended`, which is the time at which its last task's `keep` period ended.
        among: consider only the tasks with these ids.
    """
    may_go = f"({_PARTS_HAVE_ENDED} OR finished_at < statement_timestamp() - {_seconds('age')})"
    lock_query = _lock_sql(section, f"NOT {IS_PINNED} AND {may_go} AND {IS_REMOVABLE}", by_id=among is not None)
    parameters = {**section.parameters, "limit": limit, "since": since, "age": section.retained_for, "id": among}
    return remove_tasks(execute, "prune", lock_query, parameters)


#: The options that are removed when a task is erased. Removing `erase` also takes the task out of the index's "erase"
#: section.
_ERASED_OPTIONS = (
    f"{stored_options.ERASE},{stored_options.RESULT_TYPE},{stored_options.REPLACE_KEY},{stored_options.OBJECTS},"
    f"{stored_options.LAYOUT}"
)
_KEEPS_ARGUMENTS = f"""((
    starts_with(function, '{private.MAIL_TASKS}') AND metadata -> '{private.KEEPS_ARGUMENTS}' = 'true') IS TRUE)"""
#: Erases the data of tasks. This includes a plain payload hash, from which arguments could be guessed, and error
#: messages, which often quote the arguments. `reason` marks the result as erased, unless the task returned None: in
#: that case the result is still available.
_ERASE = f"""{LOCK_IF_UNCHANGED.format(verb="erase")},
erased AS (
    UPDATE dhara_task
    SET payload = CASE WHEN {_KEEPS_ARGUMENTS} THEN payload - '{private.KEY}'
                       ELSE '{stored_options.ERASED_PAYLOAD}' END,
        payload_hash = CASE WHEN length(payload_hash) = {SEAL_BYTES} THEN payload_hash END,
        line = NULL, result = NULL, progress = NULL, checkpoint = NULL,
        reason = CASE WHEN result <> 'null' OR reason IS NOT NULL THEN '{ERASED}' END,
        metadata = jsonb_set(metadata, ARRAY['{OPTIONS_KEY}'],
                             ((metadata -> '{OPTIONS_KEY}') - '{{{_ERASED_OPTIONS}}}'::text[])
                             || jsonb_build_object('{stored_options.IS_ERASED}', NOT {_KEEPS_ARGUMENTS}))
    WHERE id = ANY (ARRAY(SELECT id FROM held AS dhara_task WHERE NOT {IS_NEEDED})) AND {SECTION} = 'erase'
    RETURNING id, {_KEEPS_ARGUMENTS} AS keeps_arguments
),
warnings AS (
    UPDATE dhara_log SET lines = jsonb_set(lines, '{{0,4}}', '""')
    WHERE task_id = ANY (ARRAY(SELECT id FROM erased WHERE NOT keeps_arguments)) AND {IS_WARNING}
),
history AS (
    UPDATE dhara_attempt SET message = '', traceback = '' WHERE task_id = ANY (ARRAY(SELECT id FROM erased))
)
SELECT id FROM erased
"""


def erase_batch(execute: Execute, section: Section, *, limit: int, since: float = -inf) -> tuple[int, float | None]:
    """Erase the data of COMPLETED tasks that have `erase`, unless other tasks need them.

    Returns:
        The number of erased tasks, and the `since` value for the next batch (None if this was the last batch).
    """
    if not has_tasks(execute, section):
        return 0, None
    lock_query = _lock_sql(section, f"NOT {IS_PINNED} AND {_PARTS_HAVE_ENDED} AND NOT {IS_NEEDED}")
    lock_parameters, expiry_times = lock(
        execute, "erase", lock_query, {**section.parameters, "limit": limit, "since": since}
    )
    if not expiry_times:
        return 0, None
    erased_ids = [id_ for (id_,) in execute(_ERASE, lock_parameters)]
    delete_steps_and_logs(execute, erased_ids)
    count = len(erased_ids)
    return count, max(expiry_times) if len(expiry_times) >= limit and (count or max(expiry_times) > since) else None


def erase_all(execute: Execute, backend: str, *, limit: int = 1000) -> int:
    """Erase all tasks that can be erased now, in batches of `limit`, and return how many were erased."""
    section, total = Section(backend, State.COMPLETED, "erase"), 0
    since: float | None = -inf
    while since is not None:
        count, since = erase_batch(execute, section, limit=limit, since=since)
        total += count
    return total
