"""Tasks for flows, and the steps that a worker would take with them."""

from uuid import UUID

from django_dhara import lifecycle
from django_dhara.database import sql
from django_dhara.flows.advance import Advance
from django_dhara.lifecycle import ClaimSettings
from django_dhara.operate.tasks import change
from django_dhara.states import FINAL
from tests.support.pruning import prune_old
from tests.support.rows import WORKER, an_ending

here = sql.on("default")


def now(result):
    result.refresh()
    return result


def states(*results):
    return [now(each).state for each in results]


def claim(limit=100):
    wanted = lifecycle.QueueSelection("default")
    return lifecycle.claim(here, "default", wanted, ClaimSettings(WORKER, 60), limit=limit).claims


def settle(claims, verb="complete", execute=here):
    """Settle the claims without releasing dependent tasks, like a worker that dies right after settling."""
    lifecycle.settle(execute, WORKER, [an_ending(each, verb) for each in claims], max_interrupted=9)


def end(claims, verb="complete"):
    settle(claims, verb)
    Advance(each.id for each in claims).run(here)


def do(verb, *results):
    return change(verb, [UUID(each.id) for each in results], database="default")


def prune():
    return sum(prune_old(here, "default", "default", state, older_than=0, keyed_older_than=0) for state in FINAL)
