"""Mail through the queue. The server in `smtp.py` accepts one recipient, defers one, and refuses the third."""

from django.core.mail import send_mail

from tests.chaos.mixed import catalog
from tests.chaos.mixed.catalog import action, occurrence, rule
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
    subject = user.name()
    with user.transaction():
        send_mail(subject, body_of(subject), "shop@example.com", recipients_of(subject, ("ann", "busy", "gone")))
        note("mailed", subject=subject)


@rule("mail")
def each_committed_message_has_one_task(e):
    committed = {each["subject"] for each in e.noted("mailed")}
    tasks = grouped(e.lives_of(SEND), lambda life: life.kwargs["subject"])
    for subject in {*committed, *tasks, *(each["subject"] for each in e.of("mail"))}:
        if subject not in committed:
            yield (f"the message {subject} was rolled back, but has a task or was delivered",)
        elif len(tasks.get(subject, ())) != 1:
            yield (f"the message {subject} has {len(tasks.get(subject, ()))} tasks",)


@rule("mail")
def each_recipient_gets_the_message_once(e):
    """Each run that was cut off, and each revival, may add a copy. A retry for another recipient may not."""
    delivered = grouped(e.of("mail"), lambda each: each["subject"])
    for life in e.lives_of(SEND):
        subject, is_sent = life.kwargs["subject"], life[-1].state == "COMPLETED"
        copies = delivered.get(subject, [])
        runs = [(life.id, claim.lease) for claim in life.claims if (life.id, claim.lease) in e.start_of]
        cut_off = sum(e.end_of.get(run, {}).get("error") != DEFERRED for run in runs) - is_sent
        for address in recipients_of(subject):
            count = sum(address in each["to"] for each in copies)
            if not is_sent <= count <= 1 + cut_off + len(life.revivals):
                yield f"task {life.id} is {life[-1].state}, and {address} has {count} copies", life, *copies


@rule("mail")
def every_copy_has_the_same_id_and_text(e):
    for subject, copies in grouped(e.of("mail"), lambda each: each["subject"]).items():
        if {(each["message_id"], each["body"]) for each in copies} != {(copies[0]["message_id"], body_of(subject))}:
            yield f"the message {subject} has changed on its way", *copies


@occurrence("mails delivered to a deferred recipient", 1)
def delivered_later(e):
    return sum(any(address.startswith("busy") for address in each["to"]) for each in e.of("mail"))
