"""The rules and figures that drills add to those of the mixed profile."""

from tests.chaos.checker.evidence import Violation
from tests.chaos.mixed import verdict as mixed
from tests.chaos.mixed.capabilities.probes import probe
from tests.chaos.mixed.evidence import grouped
from tests.chaos.profiles import PROBES

#: These rules hold even if the cluster loses commits, because they compare the remaining rows only with each other.
DESPITE_LOSS = {"atomic", "slot", "limit", "rate", "fifo", "left"}


def check(e, floors, drill):
    """Like `checker.check`."""
    verdict = mixed.check(e, floors, only=None if drill.is_synchronous else DESPITE_LOSS)
    verdict.violations += [*slow_resumptions(e, drill.resume_seconds), *rescues(e)]
    [drilled] = e.of("drilled")
    verdict.figures |= {"minutes": round(drilled["seconds"] / 60, 1), "drill": list(_figures(e))}
    return verdict


def resumptions(e, probed):
    """For the queue of each worker, the seconds from the promotion until a probe had committed, or None."""
    lives = [life for life in e.lives_of(probe) if life.kwargs["fault"] == probed["fault"]]
    ends = grouped((end for life in lives for end in life.ends if end.state == "COMPLETED"), lambda end: end.queue)
    first = {queue: min(end.committed for end in found) - probed["since"] for queue, found in ends.items()}
    return {queue: first.get(queue) for queue in PROBES}


def slow_resumptions(e, allowed):
    """resume: soon after a promotion, every worker has completed a task that uses the database."""
    for probed in e.of("probed"):
        for queue, seconds in resumptions(e, probed).items():
            if seconds is None or seconds > allowed:
                when = "never" if seconds is None else f"only after {seconds:.1f} s"
                yield Violation("resume", f"{probed['fault']}: the worker of {queue} resumed {when}", (probed,))


def rescues(e):
    """I8: no drill harms a worker, so no task may be taken from one."""
    for version in e.versions:
        if version.verb == "rescue" and version.was == "RUNNING":
            yield Violation("I8", f"task {version.id} was taken from a live worker", (e.lives[version.id],))


def _figures(e):
    """The figures of each fault. Losses belong to the first fault whose probes came after them."""
    since = 0.0
    for probed in e.of("probed"):
        times = [seconds for seconds in resumptions(e, probed).values() if seconds is not None]
        yield {
            "fault": probed["fault"],
            "promoted": round(probed["since"] - probed["began"], 1),
            "writable": round(probed["writable"] - probed["since"], 1),
            "resumed": round(max(times), 1) if times else None,
            **losses(e, since, probed["t"]),
        }
        since = probed["t"]


def losses(e, since, until):
    """Count what the processes did in this period, but the database no longer knows.

    `beat` leaves no slot out, so a slot whose task has run and is lost gets a second task.
    """
    made = [uid for event in e.of("done") if since < event["t"] <= until for uid in event["made"]]
    starts = [start for start in e.of("start") if since < start["t"] <= until]
    claims = {(claim.id, claim.lease) for claim in e.runs}
    undone = [s for s in starts if (s["id"], s["lease"]) not in claims or e.start_of[s["id"], s["lease"]] is not s]
    return {
        "tasks lost": sum(uid not in e.named for uid in made),
        "runs undone": len(undone),
        "slots repeated": len({b["id"] for b in e.of("beat") if since < b["t"] <= until and b["id"] not in e.lives}),
    }
