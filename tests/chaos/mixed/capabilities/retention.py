"""Steps with `keep` and `erase`: nothing is erased or pruned while it is needed, and erasing leaves no data."""

from django_dhara.states import ERASED
from tests.chaos.mixed.catalog import cause, occurrence, rule


def _is_erasure(version):
    return version.verb == "erase"


def _readers(e):
    """The tasks that read each task's result, by the id of that task: followers, and steps that take the result."""
    readers = {}
    for life in e.lives.values():
        ids = [e.named[uid].id for uid in life.kwargs.get("takes", ())]
        for id_ in [*ids, life[0].payload.get("ended")]:
            readers.setdefault(id_, []).append(life)
    return readers


def _still_needs(reader, removal):
    """A reader that has committed counts, even if the statement could not see it."""
    if reader[0].committed >= removal.at or (reader[-1].is_deleted and reader[-1].xid == removal.xid):
        return False
    seen = reader.seen_by(removal)
    return seen is None or not (seen.is_deleted or seen.state == "COMPLETED")


@rule("retention")
def nothing_is_erased_or_pruned_while_it_is_needed(e):
    readers = _readers(e)
    for version in e.versions:
        if version.state == "COMPLETED" and (version.is_deleted or _is_erasure(version)):
            for reader in readers.get(version.id, ()):
                if _still_needs(reader, version):
                    what = "deleted" if version.is_deleted else "erased"
                    yield f"task {version.id} was {what} while task {reader.id} needed it", version, reader


@rule("retention")
def only_completed_tasks_that_ask_for_it_are_erased(e):
    for version in filter(_is_erasure, e.versions):
        life = e.lives[version.id]
        if version.state != "COMPLETED" or not (life.options | life.kwargs).get("erase") or version.kwargs:
            yield f"task {life.id} was erased wrongly", life, version


@cause
def takes_a_result_that_was_erased_earlier(e, version):
    """The first rule checks that the result was erased before this task was committed."""
    takes = version.kwargs.get("takes", ()) if version.kwargs.get("when") == "succeeded" else ()
    return version.was == "RUNNING" and any(each.reason == ERASED for uid in takes for each in e.named[uid])


@occurrence("erased", 10)
def erased(e):
    return sum(map(_is_erasure, e.versions))


@occurrence("erased after its result was read", 1)
def erased_after_use(e):
    readers = _readers(e)
    return sum(_is_erasure(version) and version.id in readers for version in e.versions)


@occurrence("pruned with its own keep", 10)
def pruned_with_keep(e):
    return sum(life[-1].is_deleted and "keep" in life.kwargs for life in e.lives.values())
