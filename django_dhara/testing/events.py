"""Assertions about published events."""

from __future__ import annotations

from typing import Any

from django_dhara.backend import DharaBackend
from django_dhara.database.setup_errors import explain_setup_errors
from django_dhara.encoding.calls import encode_call
from django_dhara.events.topics import Topic
from django_dhara.models import Event, Task
from django_dhara.tasks.shards import expand
from django_dhara.testing.asserts import MAX_SHOWN, format_call, format_times
from django_dhara.testing.backends import MemoryBackend, get_backend


def published(topic: str | Topic, /) -> list[dict[str, Any]]:
    """Return the arguments of every event of this topic that is visible to the test, oldest first.

    The arguments are in their stored form, in which a UUID is text and a model instance is its primary key.
    """
    return [arguments for name, arguments in _all_events(topic) if name == _topic_name(topic)]


def assert_published(topic: str | Topic, /, *, times: int | None = None, **arguments: Any) -> None:
    """Assert that an event was published, with these arguments if any are given.

    If the event has an argument `times`, check `published(topic)` instead.

    Args:
        times: the exact number of events; by default at least one.

    Raises:
        AssertionError: the assertion fails. The message lists what was published.
    """
    __tracebackhide__ = True
    count = _count_published(topic, arguments, may_be_partial=times == 0)
    if not count if times is None else count != times:
        expected = "at least once" if times is None else format_times(times)
        raise AssertionError(
            f"{_format_event(topic, arguments)} should have been published {expected}, "
            f"but was published {format_times(count)}. "
            f"{_format_published(topic)}"
        )


def assert_not_published(topic: str | Topic, /, **arguments: Any) -> None:
    """Assert that no event of a topic was published. If arguments are given, only those are compared.

    Raises:
        AssertionError: the assertion fails. The message lists what was published.
    """
    __tracebackhide__ = True
    if count := _count_published(topic, arguments, may_be_partial=True):
        raise AssertionError(
            f"{_format_event(topic, arguments)} should not have been published, "
            f"but was published {format_times(count)}. "
            f"{_format_published(topic)}"
        )


def _topic_name(topic: str | Topic) -> str:
    return topic.name if isinstance(topic, Topic) else topic


def _count_published(topic: str | Topic, arguments: dict[str, Any], *, may_be_partial: bool) -> int:
    expected = encode_call(None, (), arguments, max_bytes=50_000_000).kwargs
    is_partial = may_be_partial or not arguments
    return sum(expected.items() <= actual.items() if is_partial else expected == actual for actual in published(topic))


def _all_events(topic: str | Topic) -> list[tuple[str, dict[str, Any]]]:
    """Return a (topic, arguments) pair for every event in the backend that this topic uses."""
    alias = topic.backend if isinstance(topic, Topic) else "default"
    events = []
    for backend in map(get_backend, expand(alias)):
        events += backend.events if isinstance(backend, MemoryBackend) else _database_events(backend)
    return events


def _database_events(backend: DharaBackend) -> list[tuple[str, dict[str, Any]]]:
    """Read the events from the database. If an event has no stored payload, use the payload of a subscriber's task."""
    database = backend.settings.database
    with explain_setup_errors(database):
        events = list(Event.objects.using(database).filter(backend=backend.alias).order_by("published_at", "id"))
    ids = [id_ for event in events if event.payload is None for id_ in event.tasks.values()]
    tasks = Task.objects.using(database).filter(id__in=ids).only("payload")
    payloads = {str(task.id): task.payload for task in tasks}
    return [(event.topic, _event_arguments(event, payloads)) for event in events]


def _event_arguments(event: Event, payloads: dict[str, Any]) -> dict[str, Any]:
    candidates = (event.payload, *(payloads.get(id_) for id_ in event.tasks.values()))
    # The result is empty if the event has no payload and the test has deleted the subscribers' tasks.
    return next((candidate["kwargs"] for candidate in candidates if candidate), {})


def _format_event(topic: str | Topic, arguments: dict[str, Any]) -> str:
    return format_call("publish", [_topic_name(topic)], arguments)


def _format_published(topic: str | Topic) -> str:
    events = _all_events(topic)
    if not events:
        return "Nothing was published."
    overflow_lines = [f"  ... and {len(events) - MAX_SHOWN} more"] if len(events) > MAX_SHOWN else []
    return "\n".join(["Published:", *(f"  {_format_event(*event)}" for event in events[:MAX_SHOWN]), *overflow_lines])
