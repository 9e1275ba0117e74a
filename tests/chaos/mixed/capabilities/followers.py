"""Followers: they are enqueued once each time a task ends, whichever statement ends it, and can read its result."""

from django_dhara import Limit
from tests.chaos.mixed.catalog import function, occurrence, on, rule
from tests.chaos.mixed.evidence import grouped
from tests.chaos.mixed.records import event, run_of
from tests.chaos.mixed.steps import perform, step


@step(2)
def watched(context, **call):
    return perform(context, call)


@step(1, backend="tenants", atomic=True, limits=Limit(2, name="watched"))
def watched_atomic(context, **call):
    return perform(context, call)


@on(watched, "ended")
@on(watched_atomic, "ended")
@function(limits=Limit(1, name="reports", fifo=True))
def report(context, result):
    event("followed", of=result.id, **run_of(context))


@on(watched, "dead")
@on(watched_atomic, "dead")
@function(backend="tenants", atomic=True)
def alert(context, result):
    event("followed", of=result.id, **run_of(context))


#: Each follower, and the states that it follows.
FOLLOWS = ((report, {"COMPLETED", "DEAD", "CANCELED"}), (alert, {"DEAD"}))


@rule("follower")
def each_end_is_followed_once(e):
    for follower, states in FOLLOWS:
        added = grouped(e.lives_of(follower), lambda life: life[0].parent_id)
        for life in e.lives_of(watched) + e.lives_of(watched_atomic):
            ends, followers = [end.xid for end in life.ends if end.state in states], added.pop(life.id, [])
            if [each[0].xid for each in followers] != ends:
                text = f"task {life.id} has {len(followers)} of {follower.__name__} for {len(ends)} ends"
                yield text, life, *followers
        for strays in added.values():
            yield f"task {strays[0].id} follows nothing", *strays


@rule("follower")
def a_follower_gets_the_result_of_its_task(e):
    for each in e.of("followed"):
        if each["of"] != e.lives[each["id"]][0].parent_id:
            yield f"task {each['id']} got the result of another task", each


@occurrence("followers run", 10)
def followed(e):
    return len(e.of("followed"))
