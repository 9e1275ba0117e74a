"""Events: `publish()` enqueues a task for each subscriber of a topic.

topics.py  topics and subscriptions; `lifecycle/followers.py` inserts the tasks that `@on(task)` triggers
"""

from django_dhara.events.topics import Topic, names, on, publish, replay, subscribers

__all__ = ["Topic", "names", "on", "publish", "replay", "subscribers"]
