"""Turns the selected rows of a project's model into tasks."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from itertools import chain
from typing import Any, NamedTuple, get_origin
from uuid import UUID

from django.db import models, router
from django.db.models import Model, QuerySet
from django.http import HttpRequest

from django_dhara.backend import DharaBackend, QueueBackend
from django_dhara.compat import DjangoTask, TaskResult, is_callable
from django_dhara.encoding.annotations import UnresolvedAnnotation, annotations_of
from django_dhara.enqueue import general
from django_dhara.flows.link_tasks import Waiter, link_new_tasks
from django_dhara.models.bounds import MAX_PRIORITY
from django_dhara.tasks import Call, routing, shards
from django_dhara.tasks.after import LINKED_LATER, to_after
from django_dhara.tasks.calls import enqueue_many

#: The number of rows that are read and enqueued at a time.
CHUNK_SIZE = 5000

_KEY_TYPES = ((models.IntegerField, int), (models.UUIDField, UUID), (models.CharField, str), (models.TextField, str))


class Enqueued(NamedTuple):
    """What an action has enqueued."""

    #: The only task, or the task that closes the batch. It is None if the backend has no batches.
    result: TaskResult | None
    rows: int
    tasks: int
    #: The number of tasks that `unique` has merged with existing tasks.
    duplicates: int = 0


class RowTask(NamedTuple):
    """A task whose first parameter receives a row or, with `together`, a list of rows."""

    task: DjangoTask
    together: bool
    kwargs: Mapping[str, Any]

    def atomic(self) -> AbstractContextManager[object]:
        backend = self.task.get_backend()
        return backend.atomic() if isinstance(backend, QueueBackend) else nullcontext()

    def enqueue(self, request: HttpRequest, queryset: QuerySet[Any]) -> Enqueued:
        """Enqueue the tasks for the rows of a queryset. Call this inside `atomic()`."""
        kwargs = {name: value(request) if is_callable(value) else value for name, value in self.kwargs.items()}
        chunks = (self._to_arguments(queryset, keys) for keys in _read_keys(queryset))
        if self.together:
            rows = [row for chunk in chunks for row in chunk]
            return self._enqueue_one(rows, kwargs, len(rows)) if rows else Enqueued(None, 0, 0)
        first_chunk = next(chunks, [])
        if len(first_chunk) == 1:
            return self._enqueue_one(first_chunk[0], kwargs, 1)
        calls = ([Call(self.task, (row,), kwargs) for row in chunk] for chunk in chain([first_chunk], chunks))
        return self._enqueue_batch(calls) if first_chunk else Enqueued(None, 0, 0)

    def _enqueue_one(self, argument: object, kwargs: Mapping[str, Any], rows: int) -> Enqueued:
        result = self.task.enqueue(argument, **kwargs)
        return Enqueued(result, rows, 1, int(getattr(result, "duplicate", False)))

    def _enqueue_batch(self, chunks: Iterator[list[Call]]) -> Enqueued:
        backend = self.task.get_backend()
        if isinstance(backend, DharaBackend):
            return self._enqueue_in_chunks(backend.settings.database, chunks)
        calls = [call for chunk in chunks for call in chunk]
        if shards.is_sharded(self.task.backend):
            return self._enqueue_in_shards(calls)
        if not isinstance(backend, QueueBackend):
            results = [call.task.enqueue(*call.args, **call.kwargs) for call in calls]
            return Enqueued(None, len(results), len(results))
        members = enqueue_many(calls)
        return Enqueued(self._enqueue_closing_task(members), len(calls), len(calls), self._count_duplicates(members))

    def _enqueue_in_shards(self, calls: list[Call]) -> Enqueued:
        """Enqueue one batch in each shard. A progress page shows one batch, so several batches get none."""
        calls_by_shard: dict[str, list[Call]] = {}
        for call in calls:
            calls_by_shard.setdefault(routing.route([call])[0].task.backend, []).append(call)
        row_tasks = {shard: self._replace(task=routing.on_shard(self.task, shard)) for shard in calls_by_shard}
        with ExitStack() as stack:  # commit only when every shard has accepted its tasks
            for row_task in row_tasks.values():  # before the first write, after which another shard would be refused
                stack.enter_context(row_task.atomic())
            batches = [
                row_tasks[shard]._enqueue_batch(iter([routing.assign(own_calls, shard)]))  # noqa: SLF001
                for shard, own_calls in calls_by_shard.items()
            ]
        result = batches[0].result if len(batches) == 1 else None
        return Enqueued(result, len(calls), len(calls), sum(batch.duplicates for batch in batches))

    def _enqueue_in_chunks(self, database: str, chunks: Iterator[list[Call]]) -> Enqueued:
        """Do the same as `batch()`, without holding all calls in memory."""
        closing_task, count, duplicates = self._enqueue_closing_task(LINKED_LATER), 0, 0
        for calls in chunks:
            results = enqueue_many(calls)
            link_new_tasks(database, [Waiter(closing_task.id, to_after(results))])
            count, duplicates = count + len(results), duplicates + self._count_duplicates(results)
            if isinstance(results, general.Enqueued):
                results.forget()
        return Enqueued(closing_task, count, count, duplicates)

    def _enqueue_closing_task(self, after: object) -> TaskResult:
        from django_dhara.progress.tasks import close_batch  # declaring a task needs a valid TASKS setting

        # The high priority keeps a backlog from delaying the end of the progress bar.
        options: dict[str, Any] = {"backend": self.task.backend, "queue_name": self.task.queue_name}
        return close_batch.using(after=after, when="ended", priority=MAX_PRIORITY, **options).enqueue()

    def _count_duplicates(self, results: Sequence[Any]) -> int:
        return sum(result.duplicate for result in results) if getattr(self.task, "unique", None) else 0

    def _to_arguments(self, queryset: QuerySet[Any], keys: list[Any]) -> list[Any]:
        """Convert primary keys to what the annotation asks for. Only an instance's key is stored, so none is loaded."""
        model, classes = queryset.model, self._annotated_classes()
        if any(issubclass(cls, Model) and issubclass(model, cls) for cls in classes):
            database = queryset._db or router.db_for_write(model)  # type: ignore[attr-defined]  # noqa: SLF001
            return [model.from_db(database, [model._meta.pk.attname], [key]) for key in keys]  # noqa: SLF001
        return [key if type(key) in classes or str not in classes else str(key) for key in keys]

    def _annotated_classes(self) -> tuple[type, ...]:
        try:
            return annotations_of(self.task)[0].classes
        except UnresolvedAnnotation:  # `find_misfit()` reports this
            return ()

    def find_misfit(self, model: type[Model]) -> str:
        """Return a message if the annotation of the first parameter does not fit the model's rows, or else ""."""
        annotation, subject = annotations_of(self.task)[0], f"task_action({self.task.module_path})"
        try:
            outer, classes = get_origin(annotation.value) or annotation.value, set(annotation.classes)
        except UnresolvedAnnotation as error:
            return f"{subject}: {error}."
        is_list = isinstance(outer, type) and issubclass(outer, Collection) and not issubclass(outer, str | Mapping)
        row_types = {cls for cls in classes if cls in (int, str, UUID) or issubclass(cls, Model)}
        if is_list and not self.together:
            return f"{subject}: {annotation.label} is annotated as a list. Pass together=True."
        if self.together and outer in row_types:
            return f"{subject}: {annotation.label} receives a list. Annotate it as one, or remove together=True."
        key_type = _key_type(model)
        fits = any(cls is str or cls is key_type or issubclass(model, cls) for cls in row_types)
        if row_types and not fits and (key_type or not row_types & {int, UUID}):
            return f"{subject}: annotate {annotation.label} with {model.__name__}, or with the type of its primary key."
        return ""


def _key_type(model: type[Model]) -> type | None:
    field: Any = model._meta.pk  # noqa: SLF001
    while field.is_relation:
        field = field.target_field
    return next((cls for kind, cls in _KEY_TYPES if isinstance(field, kind)), None)


def _read_keys(queryset: QuerySet[Any]) -> Iterator[list[Any]]:
    """Yield the primary keys in chunks. Each key appears once, even if a filter of the list joins other tables."""
    rows = queryset.model._base_manager.using(queryset.db).filter(pk__in=queryset.values("pk"))  # noqa: SLF001
    all_keys = rows.order_by("pk").values_list("pk", flat=True)
    keys = list(all_keys[:CHUNK_SIZE])
    while keys:
        yield keys
        keys = list(all_keys.filter(pk__gt=keys[-1])[:CHUNK_SIZE]) if len(keys) == CHUNK_SIZE else []
