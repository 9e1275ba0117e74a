"""Events: `publish()` enqueues a task for each subscriber of a topic.

topics.py   topics and subscriptions; `lifecycle/followers.py` inserts the tasks that `@on(task)` triggers
details.py  what an event stores for a replay, beside its arguments
"""

from django_dhara.events.topics import Topic, names, on, publish, replay, subscribers

__all__ = ["Topic", "names", "on", "publish", "replay", "subscribers"]
