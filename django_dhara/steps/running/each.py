"""Implements `Context.each`: works through a queryset in pages, and keeps its position in one step."""

# ruff: noqa: SLF001 - `_meta` is public, and Django has no public way to inspect a queryset

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from inspect import iscoroutine
from itertools import groupby, pairwise
from operator import attrgetter, contains, ne
from time import monotonic
from types import AsyncGeneratorType, GeneratorType, SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple
from zlib import crc32

from django.core.exceptions import EmptyResultSet, ObjectDoesNotExist
from django.db import Error, router
from django.db.models import Exists, Manager, Model, QuerySet
from django.db.models.lookups import In
from django.db.models.query import ModelIterable

from django_dhara.encoding.jsonb import compact
from django_dhara.errors import LeaseLost, Snooze, SoftTimeout, StepError, add_note
from django_dhara.states import StepKind, StepState
from django_dhara.steps.changes import Difference
from django_dhara.steps.records import Record
from django_dhara.tasks.limits import Rate

if TYPE_CHECKING:
    from django_dhara.steps.running.steps import Steps

#: A page is cut short after this many seconds, which bounds both the work that a crash repeats and the time for which
#: an atomic page holds its locks.
PAGE_SECONDS = 1.0
#: Rows are counted up to this number. For more rows, the progress has no total.
MAX_COUNTED = 5_000_000
_ONE_PER_KEY = "Their annotations differ, but only one would be processed. Use a queryset of the related model."


class EachOptions(NamedTuple):
    """See `Context.each`."""

    atomic: bool
    batch_size: int
    batches: bool
    rate: Rate | None
    rate_key: object


def each(steps: Steps, name: str, rows: object, function: Callable[[Any], object], options: EachOptions) -> int:
    """Call the function with each row or batch, and return the number of rows."""
    with steps.entered(StepKind.EACH, name) as record:
        if type(batch_size := options.batch_size) is not int or batch_size < 1:
            raise StepError(f"The batch_size of {name!r} must be a whole number of 1 or more, not {batch_size!r}.")
        limit_key = _check_rate(name, options.rate, options.rate_key)
        path, database = steps.failures.path, steps.run.options.database if options.atomic else None
        position = json.loads(record.value or "{}") if record else {}
        is_compared = record and "query" in position and path.predates_correction(record)
        if record and is_compared and position["query"] != _checksum(_check_queryset(name, rows, database)):
            path.note_difference(record, Difference.QUERY)  # a position is useless for other rows
        if record is not None and record.state is StepState.DONE:
            return int(position["done"])
        if problem := path.check(f"continues {name!r}", name):
            raise StepError(problem)
        queryset = _check_queryset(name, rows, database)
        begun = record or _begin(steps, name, queryset)
        return _Pager(steps, begun, queryset, function, options, json.loads(begun.value or "{}")).run(limit_key)


def _check_rate(name: str, rate: object, value: object) -> str:
    """Validate `rate` and `rate_key`, and return their limit key. Without a rate, the key is empty."""
    if rate is None and value is None:
        return ""
    if not isinstance(rate, Rate):
        raise StepError(f'The rate of {name!r} must be a Rate such as Rate(1000, name="backfill"), not {rate!r}.')
    try:
        return rate._make_key(value)
    except ValueError as error:
        raise StepError(f"The rate or rate_key of {name!r} is not valid. {error}") from None


def _check_queryset(name: str, rows: object, atomic_database: str | None) -> Any:
    """Return the queryset in order of its primary key. For atomic pages, it must write to `atomic_database`."""
    queryset: Any = rows.all() if isinstance(rows, Manager) else rows
    if not isinstance(queryset, QuerySet) or not issubclass(queryset._iterable_class, ModelIterable):
        raise StepError(
            f"{name!r} needs a queryset of model instances, such as Order.objects.filter(pk__in=ids). Use only() "
            "instead of values()."
        )
    query = queryset.query
    if query.is_sliced or query.combinator or query.distinct_fields or not _allows_key_order(queryset):
        raise StepError(
            f"{name!r} goes through its rows in order of their primary key, so the queryset cannot be sliced, "
            "combined, ordered in another way or use distinct(*fields). Remove the order, or store the keys in an "
            "earlier step and filter by them."
        )
    if query.where.contains_over_clause or any(value.contains_over_clause for value in query.annotations.values()):
        raise StepError(
            f"{name!r} loads its rows in batches, and a window function would start again in each batch. Compute it in "
            "an earlier step, or filter with pk__in= on a subquery."
        )
    queryset = queryset.order_by(*_key_names(queryset.model))
    if atomic_database is None:
        if query.select_for_update:
            raise StepError(f"{name!r} needs atomic=True, because its queryset uses select_for_update().")
        return queryset
    database = queryset._db or router.db_for_write(queryset.model)
    if database != atomic_database:
        raise StepError(
            f"{name!r} cannot be atomic, because its rows are in the database {database!r} and the task is in "
            f"{atomic_database!r}. Remove atomic=True, and make the function safe to repeat."
        )
    return queryset.using(database)  # never a replica, which could return rows that are out of date


def _checksum(queryset: Any) -> int:
    """Return a number that changes with the query, its prefetches or its database."""
    parts = [queryset._db] if queryset._db else []
    for lookup in queryset._prefetch_related_lookups:
        inner = getattr(lookup, "queryset", None)
        parts += [getattr(lookup, "prefetch_to", lookup), "" if inner is None else str(_checksum(inner))]
    try:
        return crc32(" ".join([str(_without_lock(queryset).query), *parts]).encode(errors="replace"))
    except EmptyResultSet:
        return 0


def _is_in_slice(condition: Any, *, is_negated: bool = False) -> bool:
    """Whether a filter, or one in its subqueries, selects the rows of a sliced subquery."""
    if hasattr(condition, "children"):
        return any(_is_in_slice(child, is_negated=is_negated != condition.negated) for child in condition.children)
    if isinstance(getattr(condition, "lhs", None), Exists):
        return _is_in_slice(condition.lhs.query.where, is_negated=is_negated)
    if not (isinstance(condition, In) and hasattr(query := getattr(condition.rhs, "query", condition.rhs), "where")):
        return False
    parts = query, *query.combined_queries[: 1 if query.combinator == "difference" else None]
    return any((part.is_sliced and not is_negated) or _is_in_slice(part.where, is_negated=is_negated) for part in parts)


def _without_lock(queryset: QuerySet[Any]) -> QuerySet[Any]:
    plain = queryset.all().prefetch_related(None)
    plain.query.select_for_update = False
    return plain


def _allows_key_order(queryset: Any) -> bool:
    """Whether the queryset asks for no order, or for that of its primary key in any spelling."""
    meta, order = queryset.model._meta, queryset.query.order_by
    own_names = [{field.name, field.attname} for field in meta.pk_fields]
    inherited_names = {field.name for field in meta.concrete_fields if field.primary_key}
    is_key = len(order) == 1 and order[0] in {"pk", *inherited_names}
    is_prefix = len(order) <= len(own_names) and all(map(contains, own_names, order))
    return bool(queryset.query.standard_ordering) and (is_key or is_prefix)


def _key_names(model: type[Model]) -> list[str]:
    """Return the attribute names of the key. Ordering by a relation's name would use the related model's ordering."""
    return [field.attname for field in model._meta.pk_fields]


def _key_as_text(model: type[Model], key: Any) -> list[str]:
    """Convert a key without creating an instance, whose `__init__` or signals might need the other fields."""
    names = _key_names(model)
    row: Any = SimpleNamespace(**dict(zip(names, key if len(names) > 1 else [key], strict=True)))
    return [field.value_to_string(row) for field in model._meta.pk_fields]


def _key_from_text(model: type[Model], texts: list[str]) -> Any:
    values = tuple(field.to_python(text) for field, text in zip(model._meta.pk_fields, texts, strict=True))
    return values if len(values) > 1 else values[0]


def _begin(steps: Steps, name: str, queryset: QuerySet[Any]) -> Record:
    """Store the largest key, at which the step ends. Otherwise it might never catch up with new rows."""
    steps.stop_if_needed()
    last_row, count = _without_lock(queryset).last(), _without_lock(queryset).order_by()[: MAX_COUNTED + 1].count()
    position: dict[str, Any] = {"done": 0, "of": count if count <= MAX_COUNTED else None, "after": None}
    position["last"] = None if last_row is None else _key_as_text(queryset.model, last_row.pk)
    position["query"] = _checksum(queryset)
    record = Record(StepKind.EACH, name, StepState.OPEN, compact(position))
    steps.insert(record)
    steps.committed(record, may_interrupt=False)
    return record


@dataclass(eq=False, repr=False)
class _Pager:
    """Continues an `each` step from its stored position."""

    steps: Steps
    record: Record
    queryset: QuerySet[Any]
    function: Callable[[Any], object]
    options: EachOptions
    position: dict[str, Any]
    #: The key of the last row of the current page that has been processed, and the number of such rows.
    last_key: Any = None
    count: int = 0
    #: The keys of the rows for which the function has raised an exception.
    failed_keys: Sequence[Any] = ()

    def run(self, limit_key: str) -> int:
        size = batch_size = self.options.batch_size
        rate = self.options.rate if self.position["last"] else None
        while self.record.state is StepState.OPEN:
            self.steps.stop_if_needed()
            size = self.steps.pacing.take(rate, limit_key, size) if rate else size
            self.steps.check_unchanged(StepKind.EACH, self.record.name)
            page = partial(self._process_page, size)
            record = self.steps.atomically(self.record.name, page) if self.options.atomic else page()
            self.record, self.position = record, json.loads(record.value or "{}")
            self.steps.run.report_progress(compact({name: self.position[name] for name in ("done", "of")}))
            self.steps.committed(record)
            if rate and self.count < size:
                self.steps.store.return_tokens(limit_key, size - self.count)
            # A slow function would leave most of a full page unused.
            size = batch_size if self.options.batches else min(2 * self.count + 1, batch_size)
        return int(self.position["done"])

    def _process_page(self, size: int) -> Record:
        rows, self.count = self._load_page(size), 0
        try:
            is_complete = self._process_rows(rows)
        except BaseException as error:
            if self.count and not self.options.atomic:
                self._store_position_after(error)
            if self.failed_keys and not self.options.atomic:
                self._end_retries_if_skipped(error)
            raise
        # If a rate is slow, it could take long before an empty page shows that the step is done.
        is_last = self.options.rate and self.count and self._last_key_as_text() == self.position["last"]
        return self._store_position(is_done=is_complete and (len(rows) < size or bool(is_last)))

    def _load_page(self, size: int) -> list[Model]:
        model, position = self.queryset.model, self.position
        if position["last"] is None:
            return []
        rows = self.queryset.filter(pk__lte=_key_from_text(model, position["last"]))
        if position["after"] is not None:
            rows = rows.filter(pk__gt=_key_from_text(model, position["after"]))
        if _is_in_slice(rows.query.where) and position["done"] and position["of"] is not None:
            self._check_not_refilled(_without_lock(rows).count())
        names = [*rows.query.annotation_select, *rows.query.extra_select]
        page = list(rows[: size + bool(names)])  # one more, because a page may end between the rows of one key
        for pair in pairwise(page if names else ()):
            if pair[0].pk == pair[1].pk and ne(*map(attrgetter(*names), pair)):
                raise StepError(f"{self.record.name!r} has several rows with the key {pair[0].pk!r}. {_ONE_PER_KEY}")
        return page[:size]

    def _check_not_refilled(self, rows_left: int) -> None:
        """Each page evaluates the subquery again, so the rows that have left its slice make room for others."""
        if self.position["done"] + rows_left > self.position["of"]:
            remedy = "Store the keys in an earlier step, and filter by them."
            raise StepError(f"{self.record.name!r} has a sliced subquery, and more rows match it now. {remedy}")

    def _process_rows(self, rows: list[Model]) -> bool:
        """Call the function with the rows. Return False if the page was cut short."""
        steps, end_at = self.steps, monotonic() + min(PAGE_SECONDS, self.steps.seconds_left)
        # A filter across a relation can return a row more than once. Deleting a row clears its key.
        rows_by_key = {key: next(equal_rows) for key, equal_rows in groupby(rows, attrgetter("pk"))}
        if self.options.batches and rows:
            self._call(list(rows_by_key.values()), list(rows_by_key))
            return True
        for key, row in rows_by_key.items():
            if self.count and (monotonic() > end_at or steps.should_stop or steps.pacing.passed_pause):
                return False
            self._call(row, [key])
        return True

    def _call(self, argument: object, keys: list[Any]) -> None:
        name = self.record.name
        self.steps.row = name, keys[0]
        try:
            value = self.steps.call_function(name, self.function, argument)
        except StepError:
            raise
        except (Exception, SystemExit) as error:
            self.failed_keys = [] if isinstance(error, Snooze | SoftTimeout | ObjectDoesNotExist) else keys
            rows = f"the rows with the primary keys {keys[0]!r} to" if keys[1:] else "the row with the primary key"
            add_note(error, f"{name!r} was processing {rows} {keys[-1]!r}.")
            raise
        if value is not None and iscoroutine(value):
            value.close()
            remedy = "Use `await context.aeach(...)`, without atomic=True, and await every coroutine."
            raise StepError(f"The function of {name!r} is async, or returns a coroutine. {remedy}")
        if isinstance(value, GeneratorType | AsyncGeneratorType | map | filter):
            raise StepError(f"The function of {name!r} returns a generator, which nothing would run.")
        self.last_key, self.count = keys[-1], self.count + len(keys)

    def _last_key_as_text(self) -> list[str]:
        return _key_as_text(self.queryset.model, self.last_key)

    def _store_position(self, *, is_done: bool) -> Record:
        position = self.position | {"done": self.position["done"] + self.count}
        if self.count:
            position["after"] = self._last_key_as_text()
        if is_done:
            position["of"] = position["done"]
        record = replace(self.record, state=StepState.DONE if is_done else StepState.OPEN, value=compact(position))
        self.steps.update(self.record, record)
        return record

    def _end_retries_if_skipped(self, error: BaseException) -> None:
        """If a row that has failed has left the query, a retry would complete the step without it."""
        matching_rows = _without_lock(self.queryset).filter(pk__in=self.failed_keys).values_list("pk")
        try:
            if not self.steps.run.canceled and len(set(matching_rows)) < len(self.failed_keys):
                subject = "One of those rows" if self.options.batches else "That row"
                add_note(error, f"{subject} no longer matches the query, so a retry from this step would skip it.")
                self.steps.failures.make_final(self.record.name, error)
        except (Error, LeaseLost) as store_error:
            add_note(error, f"A retry will skip that row if it no longer matches the query: {store_error}")

    def _store_position_after(self, error: BaseException) -> None:
        """Keep the rows that were processed before an exception, without hiding that exception."""
        try:
            self.steps.committed(self._store_position(is_done=False), may_interrupt=False, has_failed_row=True)
        except (Error, LeaseLost) as store_error:
            add_note(error, f"The last {self.count} rows will be processed again: {store_error}")
