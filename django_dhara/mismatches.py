"""Compares the waiting tasks and the schedules of a backend with this code, for `dhara_doctor` and `check --database`.

There are three passes, each more expensive per task than the one before:

1. All tasks are counted by function. This finds unknown functions.
2. PostgreSQL groups the calls by their shape: the number of positional arguments, and the names of the others. Each
   shape is compared with the function's signature.
3. Typed arguments are restored, and their rows are looked up. The arguments of commands are parsed.

The second and the third pass have a budget, of which each function gets an equal share. So only the functions with the
most tasks are sampled, and a rare function is examined in full.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from math import ceil, log2
from typing import Any, Literal, NamedTuple, NoReturn

from django.db import Error, InterfaceError, connections
from django.utils.connection import ConnectionDoesNotExist
from psycopg.errors import QueryCanceled

from django_dhara.access.redaction import is_redacting
from django_dhara.compat import DjangoTask, signature
from django_dhara.conf import Options, read_with_fallbacks
from django_dhara.database import sql, tuning
from django_dhara.encoding import payload, private, stored_options
from django_dhara.encoding.annotations import annotations_of
from django_dhara.encoding.restore import BATCH, RowKey, restore
from django_dhara.errors import PayloadError
from django_dhara.flows import inputs
from django_dhara.models.tasks import AWAITING, IN_LINE, SUSPECTED, WAITING
from django_dhara.tasks import hooks, positions, registry
from django_dhara.tasks.arguments import value_checks
from django_dhara.tasks.backends import DatabaseBackend
from django_dhara.tasks.sensitive import find_secrets

#: The budgets of the second and the third pass. A call costs 1, and 1 more for each `BYTES_PER_COST` of its payload.
MAX_SHAPES, MAX_VALUES, BYTES_PER_COST = 100_000, 10_000, 250
#: Parsing the arguments of a command is about this many times slower than restoring typed arguments.
COMMAND_COST = 30
#: If a query takes longer than `QUERY_SECONDS`, it is repeated for only the first `FIRST_ROWS` rows.
QUERY_SECONDS, FIRST_ROWS = 2.0, 10_000

Kind = Literal["function", "signature", "type", "row", "backend", "payload"]

_UNTIL = "until the tasks have run and the schedules are updated. For a task that has died, use Correct and retry."
REMEDIES: dict[Kind, str] = {
    "function": "If the function was renamed or moved, add its old path to @task(aliases=[...]). Otherwise keep it "
    "until its tasks have run, or cancel them, and pause or remove its schedules. Pause those that are declared in the "
    "old code, which would add them again. If it belongs to another codebase, add it to the backend's option "
    "UNCHECKED_FUNCTIONS. A collected call can be canceled once it has become a task.",
    "signature": f"Add new parameters at the end, with a default, and keep old ones {_UNTIL}",
    "type": "Give new fields a default, and list fields that are no longer needed in dhara_dropped_fields. Keep old "
    f"classes, fields, types and the values of enum members {_UNTIL}",
    "row": "Restore the rows, or cancel the tasks and edit or remove the schedules. If a row may be deleted, pass its "
    "primary key instead of the instance.",
    "payload": "Correct the program that writes these rows, and cancel the tasks or remove the schedules.",
    "backend": "Keep that alias in TASKS, with a worker, until its tasks have run or are canceled, and its schedules "
    "are paused or removed. If it belongs to another codebase, add its functions to UNCHECKED_FUNCTIONS.",
}


@dataclass(slots=True)
class Mismatch:
    """The tasks, or the schedules, of one function that cannot run for the same kind of reason."""

    kind: Kind
    noun: str
    function: str
    #: The reason for one of them, and its id or name.
    reason: str
    example: str
    #: Whether only a sample was examined, so that there may be more.
    is_sampled: bool
    count: int = 0

    def __str__(self) -> str:
        number = f"{'at least ' * self.is_sampled}{self.count:,} {self.noun}{'s' * (self.count != 1)}"
        example = self.example and f" ({'such as ' * (self.count > 1)}{self.example})"
        return payload.plain(f"{number} of {self.function}{example}: {self.reason.rstrip('.'):.300}")


@dataclass(slots=True)
class Report:
    mismatches: dict[tuple[Kind, str, str], Mismatch] = field(default_factory=dict)
    #: Describes each part that was sampled or left out. The values are unused.
    gaps: dict[str, None] = field(default_factory=dict)


class _Source(NamedTuple):
    """A table of calls. The other fields are SQL."""

    table: str
    noun: str
    name: str
    hash: str
    condition: str
    #: Selects those of `names` that still need their rows. A task that has started may have deleted them itself.
    still_waits: str
    #: The parameters that the function had when it was called; see `tasks/positions.py`.
    layout: str = "NULL::text"


#: Running tasks are included, since a retry or a replay will use the new code. Each state has its own partial index.
_STATES = f"{WAITING} OR {SUSPECTED} OR state = 'RUNNING' OR {AWAITING} OR {IN_LINE}"
_TASKS = _Source(
    "dhara_task", "task", "id::text", "uuid_hash(id)", f"cancel_requested_at IS NULL AND ({_STATES})",
    "id = ANY (%(names)s::text[]::uuid[]) AND state IN ('PENDING', 'HELD')",
    f"metadata -> '{payload.OPTIONS_KEY}' ->> '{stored_options.LAYOUT}'",
)  # fmt: skip
#: A worker that has the function of a schedule in code replaces the stored arguments when it starts.
_SCHEDULES = _Source(
    "dhara_schedule", "schedule", "name", "hashint8(id)",
    "paused_at IS NULL AND next_slot IS NOT NULL AND NOT (source = 'CODE' AND function = ANY (%(declared)s::text[]))",
    "name = ANY (%(names)s::text[])",
)  # fmt: skip
#: A deleted row only takes its value out of a collected list.
_COLLECTED = _Source("dhara_collected", "collected call", "''::text", "hashint8(id)", "true", "false")
_HAS_TABLE = "/* dhara:compare_tables */ SELECT to_regclass(%(table)s) IS NOT NULL"


def compare(execute: sql.Execute, backend: str, options: Options, backends: Sequence[DatabaseBackend] = ()) -> Report:
    """Find the tasks and schedules that this code cannot run. `execute` must limit each query to `QUERY_SECONDS`.

    A deploy calls this before it migrates, so the queries use only the columns of table format 6.

    Args:
        backends: all of the project's backends, to also find the calls of other aliases. Do that once per database.
    """
    report = Report()
    for source in (_TASKS, _SCHEDULES, _COLLECTED):
        if not execute(_HAS_TABLE, {"table": source.table})[0][0]:  # the check runs before `migrate`
            continue
        registry.importable()  # so that a broken module is not blamed on the first function
        (comparison := _Comparison(execute, backend, options, source, report)).run()
        if backends:
            comparison.find_stranded(backends)
    return report


#: A large payload counts as typed, because it may be stored out of line, and would have to be fetched to find out.
_COUNTS = f"""/* dhara:compare_counts */
SELECT function, count(*), sum(cost), coalesce(sum(cost) FILTER (WHERE may_be_typed), 0) FROM (
    SELECT function, 1 + pg_column_size(payload) / {BYTES_PER_COST} AS cost,
           pg_column_size(payload) > 2000 OR payload ? 'types' AS may_be_typed
    FROM {{table}} WHERE backend = %(backend)s AND {{condition}} {{limit}}) AS call
GROUP BY function ORDER BY function"""
_STRANDED = """/* dhara:compare_backends */
SELECT function, backend, count(*) FROM (SELECT function, backend FROM {table} WHERE {condition} {limit}) AS call
WHERE backend <> ALL (%(aliases)s::text[]) GROUP BY 1, 2 ORDER BY 1, 2"""
#: The sample of a function consists of one in `shapes` calls. One in `values` is returned whole if the third pass needs
#: it. The hash makes the sample the same each time.
_SHAPES = f"""/* dhara:compare_shapes */
SELECT function, count(*), min(name), positional, keywords, follows, layout, text FROM (
    SELECT function, {{name}} COLLATE "C" AS name, {{layout}} AS layout,
           payload ? 'ended' AND NOT payload ? 'types' AS follows,  -- typed calls have both
           CASE WHEN is_valid THEN jsonb_array_length(payload -> 'args') END AS positional,
           CASE WHEN is_valid THEN jsonb_path_query_array(payload -> 'kwargs', '$.keyvalue().key')::text END
               AS keywords,
           CASE WHEN is_valid AND {{hash}} %% "values" = 0 AND (is_command OR payload ? 'types')
                THEN (payload - '{private.KEY}')::text END AS text
    FROM {{table}} JOIN unnest(%(functions)s::text[], %(shapes)s::int[], %(values)s::int[], %(commands)s::bool[])
                             AS share(function, shapes, "values", is_command) USING (function),
         LATERAL (SELECT jsonb_typeof(payload -> 'args') = 'array' AND jsonb_typeof(payload -> 'kwargs') = 'object'
                  AS is_valid) AS form
    WHERE backend = %(backend)s AND {{condition}} AND {{hash}} %% shapes = 0 {{limit}}
) AS call
GROUP BY function, positional, keywords, follows, layout, text, CASE WHEN text IS NOT NULL THEN name END
ORDER BY 1, 2 DESC"""


class _Comparison:
    """Compares the calls in one table, and adds what it finds to the report."""

    def __init__(self, execute: sql.Execute, backend: str, options: Options, source: _Source, report: Report) -> None:
        self._execute, self._options, self._source, self._report = execute, options, source, report
        self._parameters = {"backend": backend, "declared": registry.imported(backend) + registry.aliases(backend)}
        self._tasks: dict[str, DjangoTask] = {}
        #: For each function, the second and the third pass examine one in this many calls.
        self._shapes: dict[str, int] = {}
        self._values: dict[str, int] = {}
        self._is_cut = False
        #: For each model and database, the function and the name of the calls that refer to each primary key.
        self._rows: dict[tuple[Any, str], dict[Any, list[tuple[str, str]]]] = defaultdict(lambda: defaultdict(list))
        self._secret_keys: set[Any] = set()

    def run(self) -> None:
        shape_costs, value_costs = {}, {}
        for function, count, cost, typed_cost in self._read(_COUNTS):
            if task := self._resolve(function, count):
                self._tasks[function], shape_costs[function] = task, cost
                value_costs[function] = cost * COMMAND_COST if task.func in value_checks else typed_cost
        self._shapes = _intervals(shape_costs, MAX_SHAPES)
        for function, interval in sorted(_intervals(value_costs, MAX_VALUES).items()):
            self._values[function] = max(interval, self._shapes[function])
            if self._values[function] > 1:
                self._note(f"sampled 1 in {self._values[function]:,} {self._source.noun}s of {function}")
        if self._tasks:
            self._compare_calls()
            self._report_missing_rows()

    def find_stranded(self, backends: Sequence[DatabaseBackend]) -> None:
        options = [read_with_fallbacks(each.alias, each.options) for each in backends]
        # "*" leaves out only the backend that has it.
        patterns = {name for each in options for name in each.unchecked_functions} - {"*"}
        for function, alias, count in self._read(_STRANDED, aliases=[each.alias for each in backends], declared=[]):
            if not any(fnmatchcase(function, pattern) for pattern in patterns):
                self._add("backend", function, f"TASKS has no DharaBackend with the alias {alias!r}", "", count)

    def _read(self, statement: str, **parameters: Any) -> Sequence[tuple[Any, ...]]:
        parameters = self._parameters | parameters
        try:
            return self._execute(statement.format(**self._source._asdict(), limit=""), parameters)
        except (QueryCanceled, tuning.TooSlow):
            self._is_cut = True
            self._note(f"read only the first {FIRST_ROWS:,} {self._source.noun}s, because a query took too long")
            return self._execute(statement.format(**self._source._asdict(), limit=f"LIMIT {FIRST_ROWS}"), parameters)

    def _resolve(self, function: str, count: int) -> DjangoTask | None:
        if any(fnmatchcase(function, pattern) for pattern in self._options.unchecked_functions):
            return None
        try:
            return registry.resolve(function)
        except Exception as error:  # noqa: BLE001 - importing a module can raise anything
            self._add("function", function, " ".join(str(error).removeprefix(f"{function}: ").split()), "", count)
            return None

    def _compare_calls(self) -> None:
        functions = list(self._tasks)
        groups = self._read(
            _SHAPES, functions=functions,
            shapes=[self._shapes[function] for function in functions],
            values=[self._values[function] for function in functions],
            commands=[self._tasks[function].func in value_checks for function in functions],
        )  # fmt: skip
        with ExitStack() as stack:
            for connection in connections.all():
                stack.enter_context(connection.execute_wrapper(_refuse_query))
            for function, count, name, positional, keywords, follows, layout, text in groups:
                task = self._tasks[function]
                reason = _binding_error(task, positional, keywords, follows=bool(follows))
                if reason := reason or positions.describe_move(task, layout, positional):
                    self._add("payload" if positional is None else "signature", function, reason, name, count)
                elif text:
                    self._compare_values(function, name, text)

    def _compare_values(self, function: str, name: str, text: str) -> None:
        task, rows = self._tasks[function], list[RowKey]()
        secrets = find_secrets(task, text)
        try:
            args, kwargs = _restore_call(task, text, rows)
            # A command cannot parse the placeholder for the result of another task.
            if not inputs.form_of(text) and (reason := _command_error(task, args, kwargs)):
                self._add("signature", function, secrets.mask(reason), name)
        except PayloadError as error:
            self._add("type", function, secrets.mask(str(error)), name)
        except InterfaceError:
            self._note(f"skipped argument values of {function}, because checking them queries the database")
        for model, database, key in rows:
            self._rows[model, database][key].append((function, name))
            if secrets.mask(str(key)) != str(key):
                self._secret_keys.add(key)

    def _report_missing_rows(self) -> None:
        missing = dict(self._find_missing_rows())
        if missing:
            statement = "/* dhara:compare_again */ SELECT function, {name} FROM {table} "
            statement += "WHERE backend = %(backend)s AND {still_waits} ORDER BY 1, 2"
            for call in self._read(statement, names=[name for _, name in missing]):
                if call in missing:
                    self._add("row", call[0], missing[call], call[1])

    def _find_missing_rows(self) -> Iterator[tuple[tuple[str, ...], str]]:
        for (model, database), calls in self._rows.items():
            label = model._meta.label  # noqa: SLF001
            if hooks.library_hooks() or set(self._options.hooks) - {"django_dhara.hooks.Locale"}:
                self._note(f"did not look up the rows of {label}, because a hook may select a tenant for each task")
                continue
            try:
                existing = _existing_keys(model, database, list(calls))
            except (Error, ConnectionDoesNotExist, tuning.TooSlow) as error:  # a migration may be unapplied
                self._note(f"could not look up the rows of {label} ({type(error).__name__})")
                continue
            for key in (key for key in calls if key not in existing):
                detail = "" if is_redacting() or key in self._secret_keys else f" with the primary key {key}"
                yield from ((call, f"the {label}{detail} no longer exists") for call in calls[key])

    def _add(self, kind: Kind, function: str, reason: str, example: str, count: int = 1) -> None:
        is_shape = kind == "payload" or (kind == "signature" and self._tasks[function].func not in value_checks)
        is_sampled = self._is_cut or (self._shapes if is_shape else self._values).get(function, 1) > 1
        first = Mismatch(kind, self._source.noun, function, reason, example, is_sampled)
        self._report.mismatches.setdefault((kind, first.noun, function), first).count += count

    def _note(self, gap: str) -> None:
        self._report.gaps[payload.plain(gap)] = None


def _intervals(costs: Mapping[str, int], budget: float) -> dict[str, int]:
    """Share a budget equally, passing on what a function does not need. Return n for each sample of one in n calls.

    Each n is a power of two, so that the smaller of two samples is part of the larger one.
    """
    intervals = {}
    for position, function in enumerate(sorted(costs, key=costs.__getitem__)):
        share = budget / (len(costs) - position)
        intervals[function] = 2 ** ceil(log2(max(costs[function] / share, 1)))
        budget -= costs[function] / intervals[function]
    return intervals


def _binding_error(task: DjangoTask, positional: int | None, keywords: str, *, follows: bool) -> str | None:
    if positional is None:
        return 'the payload is not of the form {"args": [...], "kwargs": {...}}'
    # The worker passes the context, and to a function with `@on(task)` the result of that task.
    args = [None] * (bool(task.takes_context) + follows + positional)
    try:
        signature(task.func).bind(*args, **dict.fromkeys(json.loads(keywords)))
    except TypeError as error:
        return str(error)
    return None


def _restore_call(task: DjangoTask, text: str, rows: list[RowKey]) -> tuple[list[Any], dict[str, Any]]:
    """Restore the arguments without loading their rows. An error shows no value if `REDACT` is set."""
    call, annotations = payload.read(text), annotations_of(task)
    notes = dict([*enumerate(call.types.args), *call.types.kwargs.items()]) if call.types else {}

    def restore_argument(key: int | str, value: Any) -> Any:
        try:
            return restore(value, notes.get(key), annotations[key], load=False, rows=rows)
        except PayloadError:
            if is_redacting():
                raise PayloadError(f"The stored value does not fit {annotations[key].label}.") from None
            raise

    args = [restore_argument(position, value) for position, value in enumerate(call.args)]
    return args, {name: restore_argument(name, value) for name, value in call.kwargs.items()}


def _refuse_query(*args: object) -> NoReturn:
    """Keep constructors from the database, where the task's hooks are not active and migrations may be unapplied."""
    raise InterfaceError("Queries are not allowed while waiting tasks are compared with the code.")


def _command_error(task: DjangoTask, args: list[Any], kwargs: dict[str, Any]) -> str | None:
    try:
        if check := value_checks.get(task.func):
            check(tuple(args), kwargs)
    except InterfaceError:
        raise
    except Exception as error:  # noqa: BLE001 - importing a command can raise anything
        return "the command does not accept the arguments" if is_redacting() else str(error)
    return None


def _existing_keys(model: Any, database: str, keys: list[Any]) -> set[Any]:
    """Only the key is read, since the table may lack the model's newest columns."""
    rows = model._base_manager.using(database).order_by().values_list("pk", flat=True)  # noqa: SLF001
    with tuning.time_limit(database, QUERY_SECONDS) if connections[database].vendor == "postgresql" else nullcontext():
        return {key for start in range(0, len(keys), BATCH) for key in rows.filter(pk__in=keys[start : start + BATCH])}
