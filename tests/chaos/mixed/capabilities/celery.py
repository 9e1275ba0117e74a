"""The Celery layer: chains with an errback, whose steps pass on dicts, retry, fail or stop the chain, and revokes."""

from itertools import pairwise
from pathlib import Path
from time import sleep

from django.db import transaction

from django_dhara.contrib.celery import Celery, Task, chain, group, signals
from django_dhara.states import NOT_NEEDED
from tests.chaos.checker.evidence import FINAL
from tests.chaos.mixed import catalog
from tests.chaos.mixed.capabilities.basics import Planned
from tests.chaos.mixed.catalog import action, cause, occurrence, rule
from tests.chaos.mixed.records import event, note, recorded, run_of
from tests.chaos.profiles import BURSTS

RELAY = "celery.errback"
#: The keys of a step's result. PostgreSQL stores them in another order.
KEYS = ["zebra", "b", "apple"]


class Recorded(Task):
    """The base class of all tasks of the app, including the one that calls errbacks."""

    acks_late = reject_on_worker_lost = True

    def run_in_worker(self, context, args, kwargs):
        return recorded(super().run_in_worker, is_atomic=False)(context, args, kwargs)


class AfterCommit(Recorded):
    def apply_async(self, *args, **options):
        transaction.on_commit(lambda: Task.apply_async(self, *args, **options))


def celery_step(self, before=None, *, uid, does, file: Path, **waits):
    if before is not None:
        event(
            "celery input",
            keys=list(before),
            is_typed=isinstance(file, Path),
            got=before["b"],
            **run_of(self.request.dhara),
        )
    if does == "retries" and not self.request.retries:
        self.retry(countdown=0)
    if does == "dies" and self.request.dhara.lease == 1:
        raise Planned
    if does == "stops" and self.request.chain:
        self.request.chain = None
        event("stopped", **run_of(self.request.dhara))
    return dict.fromkeys(KEYS, uid)


def errback(request, error, traceback):
    note("errback", id=request.id)


STEP, ERRBACK = catalog.path_of(celery_step), catalog.path_of(errback)
catalog.OPTIONS.update({STEP: {}, RELAY: {}})
if catalog.IS_IN_A_RUN:
    app = Celery("chaos", task_cls=Recorded)
    app.task(celery_step, bind=True, base=AfterCommit, throws=(Planned,))
    app.task(errback)
    signals.after_task_publish.connect(lambda headers, **named: event("celery published", id=headers["id"]))
    signals.task_failure.connect(lambda task_id, **named: event("celery failure", id=task_id))


@action("user", 3)
def enqueue_celery_chain(user):
    user.made = [user.name() for _ in range(3)]
    behaviors = user.draw.choices(["succeeds", "retries", "dies", "stops"], [2, 1, 3, 2], k=3)
    waits = [{}, *({"after": [uid], "when": "succeeded"} for uid in user.made[:-1])]
    steps = [
        app.tasks[STEP].s(uid=uid, does=does, file=Path(uid), **own)
        for uid, does, own in zip(user.made, behaviors, waits, strict=True)
    ]
    with user.maybe_transaction():
        chain(steps).on_error(app.tasks[ERRBACK].s()).delay()


@action("user", 1)
def revoke_celery_group(user):
    """The worker of the bursts prefetches, so the revoke often finds members that are claimed but have not started."""
    user.made = [user.name() for _ in range(8)]
    members = group(app.tasks[STEP].s(uid=uid, does="succeeds", file=Path(uid)) for uid in user.made)
    result = members.apply_async(queue=BURSTS)
    sleep(user.draw.uniform(0, 0.02))
    result.revoke()


@cause
def has_no_failure_to_report(e, version):
    if version.function != RELAY or version.reason != NOT_NEEDED:
        return False
    seen = e.lives[version.payload["args"][1]].seen_by(version)
    return seen is not None and seen.state in FINAL and (seen.state != "DEAD" or seen.is_deleted)


@rule("celery")
def an_errback_hears_of_a_task_that_has_died(e):
    for each in e.noted("errback"):
        life = e.lives.get(each["id"])
        if life is None or not any(end.state == "DEAD" and end.n < each.n for end in life.ends):
            yield f"an errback was called for task {each['id']}, which has not died", each, life


@rule("celery")
def a_completed_relay_has_called_its_errback(e):
    called = {each["id"] for each in e.noted("errback")}
    for life in e.lives.values():
        if (life[0].function, life[-1].state) == (RELAY, "COMPLETED") and life[0].payload["args"][1] not in called:
            yield f"task {life.id} has completed without a call of its errback", life


@rule("celery")
def a_step_gets_the_dict_of_the_step_before_it(e):
    for each in e.of("celery input"):
        if not each["is_typed"] or (each["keys"], [each["got"]]) != (KEYS, e.lives[each["id"]].kwargs["after"]):
            yield f"task {each['id']} got another result, its keys in another order, or a path as text", each


@rule("celery")
def a_stopped_chain_does_not_go_on(e):
    """The next step is canceled before the run that stops the chain ends. An operator may revive it."""
    following = {life.kwargs["after"][0]: life for life in e.lives_of(celery_step) if "after" in life.kwargs}
    for each in e.of("stopped"):
        life = e.lives[each["id"]]
        for running, end in pairwise(life):
            is_success = (running.state, end.state, end.lease) == ("RUNNING", "COMPLETED", each["lease"])
            if is_success and not any(version.n < end.n for version in following[life.kwargs["uid"]].ends):
                yield f"task {life.id} has stopped its chain, and the next step still waits", life


@rule("celery")
def a_later_step_is_published_before_its_first_run(e):
    published = {each["id"] for each in e.of("celery published")}
    for each in e.of("celery input"):
        if each["lease"] == 1 and each["id"] not in published:
            yield f"task {each['id']} ran without after_task_publish", each


@rule("celery")
def a_step_that_raises_sends_task_failure(e):
    reported = {each["id"] for each in e.of("celery failure")}
    steps = {life.id for life in e.lives_of(celery_step)}
    for each in e.of("end"):
        if each.get("error") == Planned.__name__ and each["id"] in steps and each["id"] not in reported:
            yield f"task {each['id']} has raised an exception without task_failure", each


def _revoked_while_prefetched(e):
    """The runs of Celery tasks that were canceled after their claim, and before their start was recorded."""
    versions = (version for life in e.lives_of(celery_step) for version in life if version.state == "RUNNING")
    return {(each.id, each.lease) for each in versions if each.cancel_requested_at and each.attempted_at is None}


@rule("celery")
def a_revoked_task_does_not_start(e):
    for id_, lease in _revoked_while_prefetched(e):
        if (id_, lease) in e.start_of:
            yield f"task {id_} was revoked while it was prefetched, and started", e.lives[id_]


@occurrence("Celery tasks revoked while prefetched", 0)
def revoked_while_prefetched(e):
    return len(_revoked_while_prefetched(e))


@occurrence("Celery errbacks called", 1)
def errbacks(e):
    return len(e.noted("errback"))


@occurrence("Celery chains stopped", 1)
def stops(e):
    return len(e.of("stopped"))
