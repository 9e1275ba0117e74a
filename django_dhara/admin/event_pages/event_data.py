"""Data for the event pages: topics, their subscribers, and the tasks that each event started."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models.functions import Left, Length

from django_dhara.access import redaction
from django_dhara.access.columns import displayed_text
from django_dhara.admin import databases
from django_dhara.admin.queue_pages.queue_data import Location, configured_queues, make_key
from django_dhara.admin.schedule_pages.schedule_data import fetch_tasks_by_id
from django_dhara.conf.shards import all_shards
from django_dhara.database import sql
from django_dhara.database.fragments import skip_scan
from django_dhara.events import topics
from django_dhara.models import Event, Task
from django_dhara.tasks.backends import database_aliases
from django_dhara.tasks.shards import database_of, expand

#: The maximum number of topics to list, and the cap on each topic's event count for the last 24 hours.
MAX_TOPICS, MAX_COUNTED = 1000, 10_000
#: The maximum number of tasks to show for an event, and the maximum number of characters to load from its arguments.
MAX_TASKS_SHOWN, MAX_ARGUMENTS_LENGTH = 20, 100_000


@dataclass(frozen=True, kw_only=True)
class TopicRow:
    """A topic that has events or subscribers."""

    backend: str
    name: str
    last_at: datetime | None = None
    #: The number of events in the last day, capped at `MAX_COUNTED`.
    day: int = 0
    subscribers: Sequence[str] = ()

    @property
    def key(self) -> str:
        return make_key(self.backend, self.name)


class Subscriptions(NamedTuple):
    """The subscriptions that are declared in this project's code."""

    #: Maps each topic's name to the import paths of its subscribers.
    of: dict[str, list[str]]
    #: The error message if a module failed to import while subscribers were being discovered.
    problem: str = ""


def load_subscriptions() -> Subscriptions:
    try:
        return Subscriptions(
            {name: [subscriber.module_path for subscriber in topics.subscribers(name)] for name in topics.names()}
        )
    except Exception as error:  # noqa: BLE001 - importing a project module can raise anything
        return Subscriptions({}, f"{type(error).__name__}: {error}")


# There can be millions of events, so this query finds the distinct topics by jumping from one to the next in the index
# (a skip scan). The ORM cannot express that.
_TOPICS = f"""/* dhara:topics */
WITH RECURSIVE {skip_scan("topic", "dhara_event", "backend, topic")}
SELECT backend, topic,
       (SELECT max(published_at) FROM dhara_event AS event
        WHERE event.backend = topic.backend AND event.topic = topic.topic),
       (SELECT count(*) FROM (SELECT FROM dhara_event AS event
                              WHERE event.backend = topic.backend AND event.topic = topic.topic
                              AND published_at > statement_timestamp() - interval '1 day'
                                  LIMIT {MAX_COUNTED}) AS counted)
FROM topic LIMIT {MAX_TOPICS}
"""


def topic_rows(alias: str, known: Subscriptions) -> list[TopicRow]:
    """Return the topics that have events in this database or have subscribers, sorted by name."""
    rows = [
        TopicRow(backend=backend, name=name, last_at=last_at, day=last_day_count, subscribers=known.of.get(name, ()))
        for backend, name, last_at, last_day_count in sql.on(alias)(_TOPICS, {})
    ]
    # Subscriptions do not specify a backend. If a topic has no events yet, assume that it uses the default backend.
    topics_without_events = known.of.keys() - {row.name for row in rows}
    for backend in configured_queues(alias).keys() & expand("default"):
        rows += [TopicRow(backend=backend, name=name, subscribers=known.of[name]) for name in topics_without_events]
    return sorted(rows, key=lambda row: (row.name, row.backend))


def events(alias: str, backend: str, topic: str) -> Any:
    """Return a topic's events, newest first, annotated with their arguments as text. Long text is truncated."""
    text = displayed_text("payload")
    rows = Event.objects.using(alias).filter(backend=backend, topic=topic).order_by("-published_at", "-id")
    return rows.defer("payload").annotate(text=Left(text, MAX_ARGUMENTS_LENGTH), size=Length(text))


def load_started_tasks(alias: str, events: Iterable[Event]) -> dict[UUID, Task]:
    """Return the tasks that these events started, keyed by task id.

    All task databases are searched, because a subscriber's tasks may be stored in a different database from the event.
    """
    ids = {id_ for event in events for _, id_ in subscriber_task_ids(event)}
    tasks: dict[UUID, Task] = {}
    shard_databases = set(map(database_of, all_shards()))
    # An event and its sharded subscribers share a shard, so a shard that is down need not affect the others' pages.
    others = [other for other in database_aliases() if not {alias, other} <= shard_databases]
    for database in dict.fromkeys((alias, *others)):
        if missing_ids := ids - tasks.keys():
            tasks |= fetch_tasks_by_id(database, missing_ids)
    return tasks


def subscriber_task_ids(event: Event) -> list[tuple[str, UUID]]:
    """Return (subscriber path, task id) pairs for an event, up to `MAX_TASKS_SHOWN` of them."""
    return [(path, UUID(id_)) for path, id_ in sorted(event.tasks.items())[:MAX_TASKS_SHOWN]]


def redacted_arguments(event: Any, subscribers: Iterable[str]) -> redaction.DisplayedArguments:
    """Return the arguments of a stored event, with the redaction rules of all its subscribers applied.

    Redaction rules are defined per function. If redaction is enabled and the event has no subscribers, the arguments
    are hidden entirely.
    """
    functions = sorted({*event.tasks, *subscribers})
    if redaction.is_redacting() and (not functions or (event.size or 0) > MAX_ARGUMENTS_LENGTH):
        return redaction.DisplayedArguments("", is_hidden=True)
    return redaction.redact_event_arguments(functions, event.text or "")


def extract_kwargs(text: str) -> str:
    """Return only the kwargs as JSON, since events have no positional arguments. Invalid JSON is returned unchanged."""
    try:
        return json.dumps(json.loads(text)["kwargs"], ensure_ascii=False)
    except (ValueError, LookupError, TypeError, RecursionError):
        return text


def count_missing_events(location: Location, subscriber: str, since: timedelta, most: int) -> int:
    """Count the stored events that a subscriber has not received, up to a maximum of `most + 1`."""
    alias, backend, topic = location
    stored_events = Event.objects.using(alias).filter(backend=backend, topic=topic, payload__isnull=False)
    start = databases.now(alias) - since
    return stored_events.filter(published_at__gte=start).exclude(tasks__has_key=subscriber)[: most + 1].count()
