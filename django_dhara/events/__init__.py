"""Events: `publish()` enqueues a task for each subscriber of a topic.

topics.py  topics and subscriptions; `lifecycle/followers.py` inserts the tasks that `@on(task)` triggers
"""

from typing import TYPE_CHECKING

from django_dhara import _moved
from django_dhara.events.topics import Topic, names, on, publish, replay, subscribers

__all__ = ["Topic", "names", "on", "publish", "replay", "subscribers"]

if not TYPE_CHECKING:
    __getattr__ = _moved.earlier_names(__name__)
