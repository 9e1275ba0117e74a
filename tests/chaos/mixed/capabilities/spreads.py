"""Operators who retry tasks, or run them now, spread over a duration. The rules of flows and limits apply as usual."""

from django_dhara.operate.tasks import change
from tests.chaos.mixed.capabilities.operations import FAILED, WAITING, picking
from tests.chaos.mixed.catalog import action, occurrence, rule

SECONDS = 1.5


@action("operator", 3)
def spread_tasks(operator):
    """Change two batches, newest first, as a bulk change does. Its search could time out on a busy machine."""
    verb, states, most = operator.draw.choice([("revive", FAILED, 4), ("run_now", WAITING, 20)])
    with picking(operator, states, most) as ids:
        plan = {"seconds": SECONDS, "total": len(ids)}
        for batch in (sorted(ids)[most // 2 :], sorted(ids)[: most // 2]):
            change(verb, batch, database="default", spread=plan)


def _spread(e):
    return (version for version in e.versions if version.verb == "spread")


@rule("spread")
def a_spread_delays_no_task_too_long(e):
    for version in _spread(e):
        limits = [version.at + SECONDS]
        was_held_back = version.before.state == "HELD" and version.before.run_at <= version.at
        if not was_held_back and all(revival.xid != version.xid for revival in e.lives[version.id].revivals):
            limits.append(version.before.run_at)
        if version.expires_at and not version.started_at and version.expires_at > version.at:
            limits.append(version.expires_at)
        if version.run_at > min(limits):
            yield f"task {version.id} was spread beyond the duration, its own time or its expiry", e.lives[version.id]


@occurrence("spread", 2)
def spread(e):
    return sum(version.run_at > version.at for version in _spread(e))
