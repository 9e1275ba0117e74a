"""Records a worker's events in the history: starts and ends of functions, results of settles, and lost leases."""

import os
from contextlib import contextmanager
from functools import wraps
from time import monotonic

from django.utils import translation

from django_dhara import lifecycle
from django_dhara.maintenance import surveyor
from django_dhara.signals import lease_lost
from django_dhara.stats import survey
from django_dhara.worker.claim import safe_claim
from django_dhara.worker.runs import ClaimedRuns
from django_dhara.worker.settle.settle_thread import SettleThread
from tests.chaos.history import Ledger
from tests.chaos.plan import Plan

ledger = None


@contextmanager
def recorded(context, uid):
    """Record the start and the end of a function."""
    run = {"id": context.task_result.id, "lease": context.lease}
    ledger.write("start", uid=uid, n=context.attempt, lang=translation.get_language(), **run)
    try:
        yield
    except BaseException as error:
        ledger.write("end", ok=False, error=type(error).__name__, **run)
        raise
    ledger.write("end", ok=True, **run)


def start():
    """Called once in every process of a run, when Django is set up."""
    global ledger
    if "CHAOS" not in os.environ:
        return
    os.environ.setdefault("CHAOS_WORKER", str(os.getpid()))  # for its children
    ledger = Ledger(Plan.here().folder, os.environ.get("CHAOS_ROLE", "tool"))
    lifecycle.claim = _claiming(lifecycle.claim)
    safe_claim.claim_one = _claiming_one(safe_claim.claim_one)
    lifecycle.settle = _settling(lifecycle.settle)
    lifecycle.settle_in_transaction = _settling_in_transaction(lifecycle.settle_in_transaction)
    SettleThread.start = _starting(SettleThread.start)
    ClaimedRuns.set_limit = _limiting(ClaimedRuns.set_limit)
    lease_lost.connect(_on_lease_lost, weak=False)
    if "CHAOS_SURVEYS" in os.environ:
        _survey_early()


def _survey_early():
    """Make a survey under any old snapshot, however quick the scans are, and record each use of one."""
    survey.MIN_DEAD_ROWS, survey.MIN_SNAPSHOT_AGE = 0, 50
    surveyor.SLOW_SECONDS, surveyor.IDLE_SECONDS, surveyor.MIN_PAUSE_SECONDS, surveyor.PAUSE_RATIO = 0, 1, 2, 10
    read = survey.read

    @wraps(read)
    def reads(execute):
        if found := read(execute):
            ledger.write("witness", code="survey used")
        return found

    survey.read = reads


def _claiming(claim):
    """Record non-durable claims, because a crash that undoes a claim also undoes its row in the trigger log."""

    @wraps(claim)
    def claims(execute, alias, wanted, terms, *, durable=True, **options):
        began = monotonic()
        found = claim(execute, alias, wanted, terms, durable=durable, **options)
        _note_claims(began, terms.worker, found.claims, durable)
        return found

    return claims


def _claiming_one(claim_one):
    @wraps(claim_one)
    def claims(execute, task, wanted, terms, *, durable=True, **options):
        began = monotonic()
        found = claim_one(execute, task, wanted, terms, durable=durable, **options)
        _note_claims(began, terms.worker, found, durable)
        return found

    return claims


def _note_claims(began, worker, claims, durable):
    if claims and not durable:
        ledger.write("claimed", began=began, worker=worker, runs=[[each.id, each.lease] for each in claims])


def _settling(settle):
    @wraps(settle)
    def settles(execute, worker, endings, **options):
        began = monotonic()
        answers = settle(execute, worker, endings, **options)
        runs = [_answered(ending, answer) for ending, answer in zip(endings, answers, strict=True)]
        ledger.write("settle", began=began, worker=worker, runs=runs)
        return answers

    return settles


def _answered(ending, answer):
    said = "refused" if answer.refused else answer.state and answer.state.value
    return [str(ending.id), ending.lease, ending.outcome.verb, said]


def _settling_in_transaction(settle):
    """Record the settle of an atomic run. Only the trigger log shows whether it was committed."""

    @wraps(settle)
    def settles(execute, worker, ending):
        state = settle(execute, worker, ending)
        ledger.write("settle in transaction", id=str(ending.id), lease=ending.lease, worker=worker)
        return state

    return settles


def _starting(start):
    """Record each job of the settle thread, which uses its own session."""

    @wraps(start)
    def starts(self, job):
        ledger.write("witness", code="clerk")
        start(self, job)

    return starts


def _limiting(set_limit):
    """Record that a worker has met a connection limit."""

    @wraps(set_limit)
    def limits(self, limit):
        if self.limit is None and limit is not None:
            ledger.write("witness", code="concurrency lowered")
        set_limit(self, limit)

    return limits


def _on_lease_lost(sender, task_id, lease, **named):
    ledger.write("lease lost", id=str(task_id), lease=lease)
