"""Events: each subscriber gets one task per event, even a subscriber that one of the publishers does not know."""

import os
from collections import Counter
from datetime import timedelta

from django_dhara import Topic, publish
from django_dhara.events.topics import replay
from tests.chaos.mixed.capabilities.limits import POOL
from tests.chaos.mixed.catalog import action, function, hook, occurrence, on, rule
from tests.chaos.mixed.records import note

PLACED = Topic("chaos.placed", keep=timedelta(days=1))


@on(PLACED)
@function(atomic=True)
def book(context, event):
    pass


@on(PLACED)
@function(limits=POOL)
def mail(context, event):
    pass


@function()
def count(context, event):
    pass


if os.environ.get("CHAOS_ROLE") != "enqueuer 0":  # that user runs an older release without this subscriber
    on(PLACED)(count)


@action("user", 3)
def publish_event(user):
    event = user.name()
    with user.transaction():
        publish(PLACED, event=event)
        note("published", event=event)


@action("operator", 1)
def replay_events(operator):
    replay(PLACED, count, since=timedelta(minutes=1))


@hook("close")
def replay_the_rest(operator):
    replay(PLACED, count, since=timedelta(days=1))


@rule("event")
def each_subscriber_gets_each_event_once(e):
    published = {each["event"] for each in e.noted("published")}
    for subscriber in (book, mail, count):
        tasks = Counter(life.kwargs["event"] for life in e.lives_of(subscriber))
        for event in published | set(tasks):
            if tasks[event] != (event in published):
                what = "committed" if event in published else "rolled back"
                yield (f"{subscriber.__name__} has {tasks[event]} tasks for the event {event}, which was {what}",)


@occurrence("events published", 6)
def published(e):
    return len(e.noted("published"))


@occurrence("events replayed", 2)
def replayed(e):
    publishers = {each.xid for each in e.noted("published")}
    return sum(life[0].xid not in publishers for life in e.lives_of(count))
