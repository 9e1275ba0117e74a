"""Events: `publish()` enqueues a task for each subscriber of a topic.

topics.py  all of it, except for the followers of a task's end, which `lifecycle/followers.py` inserts
"""

from typing import TYPE_CHECKING

from django_dhara import _moved
from django_dhara.events.topics import Topic, names, on, publish, replay, subscribers

__all__ = ["Topic", "names", "on", "publish", "replay", "subscribers"]

if not TYPE_CHECKING:
    __getattr__ = _moved.earlier_names(__name__)
