"""Jobs in two levels, with subtasks and called tasks, which operators cancel as a whole, and sometimes revive.

Some parts have a delay, so they would start late if a cancellation missed them.
"""

from contextlib import suppress
from time import sleep, time

from django_dhara import Limit, cancel, revive
from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.errors import TaskFailed
from django_dhara.states import WITH_JOB
from tests.chaos.checker.evidence import FINAL
from tests.chaos.mixed.capabilities.flows import descendants
from tests.chaos.mixed.catalog import action, function, occurrence, path_of, rule
from tests.chaos.mixed.records import event

#: No part may start later than this many seconds after its job was canceled.
BOUND = 2.0
#: A statement that takes this many seconds shows that the machine is overloaded.
STALL = 0.5


@function()
def part(context, job):
    sleep(0.02)


@function(limits=Limit(1, per="job", name="parts"))
def limited_part(context, job):
    sleep(0.02)


def _parts(job):
    return [limited_part.bind(job=job), part.bind(job=job), part.using(run_after=BOUND + 2).bind(job=job)]


@function(priority=2)
def splits(context, job):
    sleep(0.2)
    context.add(_parts(job))


@function(priority=2, atomic=True)
def splits_atomically(context, job):
    context.add(_parts(job))
    sleep(0.2)


@function(priority=2)
def calls_parts(context, job):
    with suppress(TaskFailed):  # an operator has canceled one
        context.run("parts", _parts(job))


SPLITTERS = (splits, splits_atomically, calls_parts)


@function(priority=2)
def adds(context):
    context.add(each.bind(job=context.task_result.id) for each in SPLITTERS)


@function(priority=2)
def calls(context):
    with suppress(TaskFailed):  # an operator has canceled one
        context.run("parts", [each.bind(job=context.task_result.id) for each in SPLITTERS])


@action("operator", 1)
def start_and_cancel_job(operator):
    """Cancel a job once it has its first parts."""
    id_ = operator.draw.choice([adds, calls]).enqueue().id
    parts = operator.tasks.filter(function=path_of(part), payload__kwargs__job=id_)
    _try_for_a_second(parts.exists)
    with suppress(TaskResultDoesNotExist):
        began = time()
        with operator.maybe_transaction():
            answer = cancel(id_)
        if answer != "finished":
            event("job canceled", id=id_, began=began, ended=time())
        if operator.draw.random() < 0.4:  # this is refused while a part is running
            event("job revived", id=id_, answer=_try_for_a_second(lambda: revive(id_)))


def _try_for_a_second(call):
    for _ in range(10):
        if call():
            return True
        sleep(0.1)
    return False


def _stopped_parts(e):
    """Yield each cancellation with its parts, except those that an operator has since revived."""
    for canceled in e.of("job canceled"):
        if canceled["id"] not in e.lives:  # an asynchronous standby can lose the whole job
            continue
        for life in descendants(e, e.lives[canceled["id"]]):
            if not any(_was_revived(each, canceled["began"] - STALL) for each in (life, *_ancestors(e, life))):
                yield canceled, life


def _ancestors(e, life):
    while life := e.lives.get(life[0].parent_id):
        yield life


def _was_revived(life, since):
    """A COMPLETED task keeps its state when its job is revived."""
    cleared = (each for each in life[1:] if each.before.cancel_requested_at and not each.cancel_requested_at)
    return any(each.committed >= since for each in (*life.revivals, *cleared))


def _is_excused(e, canceled, life, start):
    """Could a deletion, a fault or an overload have kept the cancellation from reaching this part in time?

    A part that was waiting is canceled before the call returns. Any other depends on the workers.
    """
    began, ended, ancestors = canceled["began"], canceled["ended"], list(_ancestors(e, life))
    claim = next(each for each in life.claims if each.lease == start["lease"])
    since, until = canceled["t"] - (ended - began), start["t"]
    if any(owner[-1].is_deleted and owner[-1].at < max(ended, life[0].committed) for owner in ancestors):
        return True
    if life[0].committed < began and claim.stated > ended:
        return _lost_sessions(e, since, canceled["t"])
    pids = {start["p"], *(each["p"] for owner in ancestors for each in e.starts_of.get(owner.id, ()))}
    return (
        _lost_sessions(e, since - BOUND, until)
        or any(e.was_harmed(pid, since - BOUND, until) for pid in pids)
        or any(each.at - each.stated > STALL and began <= each.at <= ended + until - since for each in e.versions)
    )


def _lost_sessions(e, since, until):
    kinds = [each["kind"] for each in e.of("fault", "heal") if since - STALL <= each["t"] <= until + STALL]
    return not e.was_up(since, until) or "end sessions" in kinds


@rule("job")
def no_part_starts_long_after_its_job_was_canceled(e):
    for canceled, life in _stopped_parts(e):
        for start in e.starts_of.get(life.id, ()):
            if (delay := start["t"] - canceled["t"]) > BOUND and not _is_excused(e, canceled, life, start):
                yield f"task {life.id} started {delay:.1f} s after its job was canceled", life, canceled


@rule("job")
def a_canceled_job_has_a_row(e):
    for canceled in e.of("job canceled"):
        if canceled["id"] not in e.lives:
            yield f"job {canceled['id']} was canceled, but has no row", canceled


@rule("left")
def every_part_of_a_canceled_job_ends(e):
    for canceled, life in _stopped_parts(e):
        if life[-1].state not in FINAL:
            yield f"task {life.id} is left {life[-1].state} after its job was canceled", life, canceled


@occurrence("parts canceled with their job", 6)
def canceled_parts(e):
    return sum(
        end.reason == WITH_JOB for each in (part, limited_part) for life in e.lives_of(each) for end in life.ends
    )


@occurrence("jobs revived", 0)
def revived_jobs(e):
    return sum(each["answer"] for each in e.of("job revived"))
