"""Rules for sessions, memory and the statistics that workers write."""

from bisect import bisect_left
from collections import Counter, defaultdict

from tests.chaos.checker.evidence import Violation

#: If the second half of a run lasts at least LONG seconds, memory may grow by SLOPE megabytes per hour. Caches are
#: still filling in a shorter run, so it may grow by SHORT_GROWTH megabytes in total.
SLOPE, LONG, SHORT_GROWTH = 5.0, 900.0, 30.0
#: Memory is not checked over periods shorter than this many seconds, because the process may have just started.
START = 45.0
#: How often workers write their statistics, in seconds, plus a margin.
WRITTEN_EVERY = 10.0 + 2.0


def sessions(e):
    """I18: the number of sessions stays within the limit."""
    for sample in e.of("sample"):
        if sample["sessions"] > e.limits.sessions:
            yield Violation("I18", f"{sample['sessions']} sessions, more than {e.limits.sessions}", (sample,))


def memory(e):
    """I18: the memory of a worker that lived through the last half of the load does not grow."""
    for pid, growth in growths(e).items():
        if growth["seconds"] >= LONG and growth["an_hour"] > SLOPE:
            yield Violation("I18", f"worker {pid} grows by {growth['an_hour']:.1f} MB an hour")
        elif growth["megabytes"] > SHORT_GROWTH:
            yield Violation("I18", f"worker {pid} grew by {growth['megabytes']:.1f} MB in {growth['seconds']:.0f} s")


def growths(e):
    """The memory growth of each worker in the second half of the load, by pid, estimated by linear regression."""
    begins, ends = e.load
    middle, found = (begins + ends) / 2, defaultdict(list)
    leaks_from = {str(leak["p"]): leak["t"] for leak in e.of("planned leak")}  # the mixed profile tests memory limits
    for sample in e.of("sample"):
        if middle <= sample["t"] <= ends:
            for pid, megabytes in sample.get("megabytes", {}).items():
                if sample["t"] <= leaks_from.get(pid, ends):
                    found[pid].append((sample["t"], megabytes))
    whole = {pid: at for pid, at in found.items() if at[-1][0] - at[0][0] > 0.9 * (ends - middle) > START}
    return {pid: _growth(at) for pid, at in whole.items()}


def _growth(points):
    slope, seconds = _slope(points), points[-1][0] - points[0][0]
    return {"an_hour": slope * 3600, "megabytes": slope * seconds, "seconds": seconds}


def _slope(points):
    """The slope of the least-squares line through the points."""
    x = sum(t for t, _ in points) / len(points)
    y = sum(value for _, value in points) / len(points)
    return sum((t - x) * (value - y) for t, value in points) / sum((t - x) ** 2 for t, _ in points)


def statistics(e):
    """I2: the per-minute statistics and the trigger log agree on the number of completed runs of each function.

    Counts that a killed worker had not yet written may be missing. Counts written on a session that broke may appear
    twice, because the worker cannot know whether they were committed.
    """
    if e.minutes is None:
        return
    done, missing, twice = Counter(), Counter(), Counter()
    for change in e.changes:
        if change.state == "COMPLETED":
            name = e.row[change.id].function
            done[name] += 1
            missing[name] += _was_lost(e, change)
            twice[name] += _comes_before(e, change.t)
    counted = Counter()
    for function, completed in e.minutes:
        counted[function] += completed
    for name in {*done, *counted}:
        if not done[name] - missing[name] <= counted[name] <= done[name] + twice[name]:
            text = f"the statistics count {counted[name]} completed runs of {name}, the log {done[name]}"
            yield Violation("I2", f"{text}, of which {missing[name]} may be missing and {twice[name]} there twice")


def _was_lost(e, change):
    """Was the worker killed before it had to write the statistics of this run? A database fault delays the write."""
    until = change.t + WRITTEN_EVERY * (2 if _comes_before(e, change.t) else 1)
    return any(change.t - 1 <= at <= until for at in e.deaths_of(change.id, change.lease))


def _comes_before(e, t):
    """Did a database fault begin between a settle at time `t` and the deadline for writing its statistics?"""
    begins = e.disturbed_since
    place = bisect_left(begins, t - 1)
    return place < len(begins) and begins[place] <= t + WRITTEN_EVERY


RULES = (sessions, memory, statistics)
