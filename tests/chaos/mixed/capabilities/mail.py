"""Mail through the queue. The server in `smtp.py` accepts one recipient, defers one, and refuses the third."""

import time
from itertools import pairwise

from django.core.mail import send_mail
from django.db import transaction

from django_dhara import shards
from tests.chaos.mixed import catalog
from tests.chaos.mixed.capabilities.basics import Planned
from tests.chaos.mixed.catalog import action, function, occurrence, rule
from tests.chaos.mixed.evidence import grouped
from tests.chaos.mixed.records import note, recorded

SEND, DEFERRED = "django_dhara.mail.tasks.send_email", "MessageDeferred"
catalog.OPTIONS[SEND], catalog.RAISES[SEND] = {"erase": True}, {DEFERRED}
if catalog.IS_IN_A_RUN:
    from django_dhara.mail import delivery

    delivery.deliver = recorded(delivery.deliver, is_atomic=False)


def body_of(subject):
    return f"Grüße zur Bestellung {subject}"


def recipients_of(subject, names=("ann", "busy")):
    return [f"{name}-{subject}@example.com" for name in names]


@action("user", 1)
def send_receipt(user):
    with user.transaction():
        _send(user.name())


def _send(subject):
    send_mail(subject, body_of(subject), "shop@example.com", recipients_of(subject, ("ann", "busy", "gone")))
    note("mailed", subject=subject)


@function()
def remind(context, uid):
    """The first run fails between two messages. Each run pauses there, so that a kill is likely to meet some."""
    for subject in subjects_of(context.task_result.id):
        with transaction.atomic(using=shards.current_database()):
            _send(subject)
        time.sleep(0.3)
        if context.lease == 1:
            raise Planned


def subjects_of(sender):
    return [f"{sender}-first", f"{sender}-second"]


@action("user", 1)
def enqueue_reminders(user):
    user.made.append(user.name())
    remind.enqueue(uid=user.made[-1])


@rule("mail")
def each_committed_message_has_one_task(e):
    committed = {each["subject"] for each in e.noted("mailed")}
    tasks = _tasks_by_subject(e)
    for subject in {*committed, *tasks, *(each["subject"] for each in e.of("mail"))}:
        if subject not in committed:
            yield (f"the message {subject} was rolled back, but has a task or was delivered",)
        elif subject not in tasks or not all(_has_lost_its_key(*pair) for pair in pairwise(tasks[subject])):
            yield (f"the message {subject} has {len(tasks.get(subject, ()))} tasks",)


def _tasks_by_subject(e):
    return grouped(e.lives_of(SEND), lambda life: life.kwargs["subject"])


def _has_lost_its_key(earlier, later):
    """A retry sends a message again if its task has died, or if an operator has deleted it."""
    return any((version.is_deleted or version.state == "DEAD") and version.n < later[0].n for version in earlier)


@rule("mail")
def a_completed_sender_has_enqueued_each_message(e):
    tasks = _tasks_by_subject(e)
    for life in e.lives_of(remind):
        if life[-1].state == "COMPLETED" and not tasks.keys() >= {*subjects_of(life.id)}:
            yield f"task {life.id} is COMPLETED, but one of its messages has no task", life


@rule("mail")
def each_recipient_gets_the_message_once(e):
    """Each run that was cut off, and each revival, may add a copy. A retry for another recipient may not."""
    delivered = grouped(e.of("mail"), lambda each: each["subject"])
    for subject, lives in _tasks_by_subject(e).items():
        copies, is_sent = delivered.get(subject, []), any(life[-1].state == "COMPLETED" for life in lives)
        for address in recipients_of(subject):
            count = sum(address in each["to"] for each in copies)
            if not is_sent <= count <= sum(_max_copies(e, life) for life in lives):
                yield f"{address} has {count} copies", *lives, *copies


def _max_copies(e, life):
    runs = [(life.id, claim.lease) for claim in life.claims if (life.id, claim.lease) in e.start_of]
    cut_off = sum(e.end_of.get(run, {}).get("error") != DEFERRED for run in runs) - (life[-1].state == "COMPLETED")
    return 1 + cut_off + len(life.revivals)


@rule("mail")
def every_copy_has_the_same_id_and_text(e):
    tasks = _tasks_by_subject(e)
    for subject, copies in grouped(e.of("mail"), lambda each: each["subject"]).items():
        has_new_id = len({each["message_id"] for each in copies}) > max(len(tasks.get(subject, ())), 1)
        if has_new_id or {each["body"] for each in copies} != {body_of(subject)}:
            yield f"the message {subject} has changed on its way", *copies


@occurrence("mails that a retry has not repeated", 1)
def suppressed(e):
    return len(e.noted("mailed")) - len(e.lives_of(SEND))


@occurrence("mails delivered to a deferred recipient", 1)
def delivered_later(e):
    return sum(any(address.startswith("busy") for address in each["to"]) for each in e.of("mail"))
