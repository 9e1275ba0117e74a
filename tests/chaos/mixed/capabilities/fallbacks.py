"""Durable tasks that act on a failed step, and operators who skip their sleeps, correct them and retry them."""

from contextlib import suppress
from functools import partial
from itertools import takewhile
from time import sleep

from django.db import transaction

from django_dhara import Discard, revive, skip_sleep
from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.states import REVIVABLE
from tests.chaos.mixed import catalog
from tests.chaos.mixed.capabilities.basics import Planned
from tests.chaos.mixed.catalog import action, function, occurrence, path_of, rule
from tests.chaos.mixed.evidence import grouped
from tests.chaos.mixed.records import note

#: The length of the sleep in seconds, unless it is skipped.
PAUSE = 4.0
#: How the error of a corrected task begins if nobody knows what its last run did.
CUT_OFF = "An earlier run was cut off"


def _step(context, name, error=None, **fields):
    """Run an atomic step. If there is an error, only early runs raise it, so the step would succeed if asked again."""

    def work():
        note("deed", id=context.task_result.id, name=name, **fields)
        if error and context.lease <= (3 if error is Discard else 1):  # faults take many first runs
            raise error

    context.step(name, work, atomic=True)


@function()
def purchase(context, uid):
    try:
        _step(context, "card", Planned)
    except Planned:
        with context.fallback():
            _step(context, "wallet")
    context.sleep("pause", PAUSE)


@function()
def wavering_purchase(context, uid):
    """Its replay takes the other branch, which must make the task DEAD."""
    _step(context, "card" if context.lease % 2 else "cash")
    context.sleep("pause", 0.1)


@function()
def rental(context, uid, is_fatal, item="first"):
    _step(context, "rent")
    try:
        _step(context, "use", Discard if is_fatal else Planned, item=item)
    finally:
        with context.cleanup():
            _step(context, "release")


catalog.RAISES[path_of(rental)] = {"StepError"}  # a rule below says when
catalog.RAISES[path_of(wavering_purchase)] = {"StepError"}


@action("user", 1)
def buy_and_skip(user):
    """The sleep is skipped before it begins, while its run is ending, or afterward."""
    user.made.append(user.name())
    result = purchase.enqueue(uid=user.made[0])
    user.made.clear()  # the rollback below does not undo the task
    for _ in range(10):
        sleep(user.draw.uniform(0, 0.05))
        if _skip(result.id):
            return


@action("user", 1)
def waver(user):
    user.made.append(user.name())
    wavering_purchase.enqueue(uid=user.made[0])


@action("operator", 2)
def skip_the_rest(operator):
    """Under a backlog, most purchases start after their user has given up."""
    for id_ in operator.tasks.filter(function=path_of(purchase), finished_at=None).values_list("id", flat=True)[:5]:
        _skip(str(id_))


def _skip(id_):
    with suppress(TaskResultDoesNotExist), transaction.atomic():
        if skip_sleep(id_, "pause"):
            note("skipped", id=id_)
            return True
    return False


@action("user", 2)
def rent(user):
    user.made.append(user.name())
    rental.enqueue(uid=user.made[0], is_fatal=user.draw.random() < 0.7)


@action("operator", 3)
def retry_from_a_failure(operator):
    """A task that has no stored failure is refused with a ValueError."""
    for id_ in operator.tasks.filter(function=path_of(rental), state__in=REVIVABLE).values_list("id", flat=True)[:2]:
        with suppress(TaskResultDoesNotExist, ValueError), transaction.atomic():
            arguments = operator.draw.choice([None, {"item": operator.name()}])
            if revive(id_, from_step="use", arguments=arguments):
                note("deed", id=str(id_), name="forget", arguments=arguments)


@action("operator", 1)
def accept_a_run_that_was_cut_off(operator):
    refused = operator.tasks.filter(function=path_of(rental), state="DEAD", error_class__endswith=".StepError")
    for id_ in refused.values_list("id", flat=True)[:2]:
        with suppress(TaskResultDoesNotExist):
            revive(id_, arguments={})


def _deeds(e, function):
    """Yield each task of the function, with the names of its committed steps in order."""
    deeds = grouped(e.noted("deed"), lambda each: each["id"])
    for life in e.lives_of(function):
        yield life, [each["name"] for each in deeds.get(life.id, ())]


@rule("fallback")
def a_purchase_is_paid_once(e):
    for life, names in [*_deeds(e, purchase), *_deeds(e, wavering_purchase)]:
        if len(names) > 1 or (life[-1].state == "COMPLETED" and not names):
            yield f"task {life.id} is {life[-1].state} and was paid by {names}", life


@rule("fallback")
def nothing_is_used_after_its_release(e):
    """Only an operator's retry from the failure may change that order.

    A failure is stored before its cleanup starts. If the run is cut off in between, the failure can be forgotten early.
    """
    forgets = grouped([each for each in e.noted("deed") if each["name"] == "forget"], lambda each: each["id"])
    for life, names in _deeds(e, rental):
        pairs = zip(takewhile("forget".__eq__, names[1:]), forgets.get(life.id, ()), strict=False)
        early = [name for name, forget in pairs if _follows_a_cut_off_run(e, life, forget)]
        late = ["forget"] * max(names.count("forget") - len(early), 1)
        orders = [["rent", *early, "use", "release"], ["rent", *early, "release", *late, "use"]]
        if not any(names == (order if life[-1].state == "COMPLETED" else order[: len(names)]) for order in orders):
            yield f"task {life.id} is {life[-1].state} with the steps {names}", life


@rule("fallback")
def a_retry_gets_the_corrected_arguments(e):
    items = {}
    for each in e.noted("deed"):
        if each["name"] == "forget" and each["arguments"]:
            items[each["id"]] = each["arguments"]["item"]
        elif each["name"] == "use" and each["item"] != items.get(each["id"], "first"):
            yield f"task {each['id']} has used {each['item']}", each, e.lives[each["id"]]


@rule("fallback")
def a_rental_is_only_refused_if_it_was_cut_off_and_corrected(e):
    corrections = grouped([each for each in e.noted("deed") if each.fields.get("arguments")], lambda each: each["id"])
    for life in e.lives_of(rental):
        corrected = max((each.n for each in corrections.get(life.id, ())), default=0)
        ends = _ends(life)
        cut_off = [version.n for version in ends if _was_cut_off(e, version)]
        for version in ends:
            end = e.end_of.get((life.id, version.lease), {})
            is_right = end.get("message", "").startswith(CUT_OFF) and cut_off and cut_off[0] < corrected
            if end.get("error") == "StepError" and not is_right:
                yield f"task {life.id} was refused: {end['message']}", life


def _ends(life):
    return [version for version in life if version.was == "RUNNING" != version.state]


def _follows_a_cut_off_run(e, life, deed):
    """A run that was refused or never started does not count, because it could not reach its cleanup either."""
    ends = [version for version in _ends(life) if version.n < deed.n and (life.id, version.lease) in e.start_of]
    ends = [version for version in ends if _error_of(e, version) != "StepError"]
    return bool(ends) and _was_cut_off(e, ends[-1])


def _was_cut_off(e, version):
    """Was the run ended by a fault, a cancel or a shutdown, and not by its function?"""
    return (
        version.verb != "settle"
        or bool(version.cancel_requested_at)
        or (version.error_class or "").endswith(".ChildDied")  # the function may have ended just before
        or _error_of(e, version) not in {"Planned", "Discard", "StepError"}
    )


def _error_of(e, version):
    return e.end_of.get((version.id, version.lease), {}).get("error")


@rule("wake")
def a_skipped_sleep_is_over(e):
    for each in e.noted("skipped"):
        life = e.lives[each["id"]]
        for version in life:
            is_snooze = (
                version.was == "RUNNING" and e.end_of.get((life.id, version.lease), {}).get("error") == "Suspended"
            )
            if version.n > each.n and is_snooze and version.verb == "settle" and version.run_at > version.at + 0.5:
                yield f"task {life.id} sleeps although its sleep was skipped", each, life


@occurrence("replays stopped on another path", 1)
def stopped_replays(e):
    return sum(any(version.state == "DEAD" for version in life) for life in e.lives_of(wavering_purchase))


def _count(name, e):
    return sum(each["name"] == name for each in e.noted("deed"))


occurrence("fallbacks paid", 2)(partial(_count, "wallet"))
occurrence("cleanups", 2)(partial(_count, "release"))
occurrence("failures forgotten", 1)(partial(_count, "forget"))
occurrence("sleeps skipped", 1)(lambda e: len(e.noted("skipped")))
