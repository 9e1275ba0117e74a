"""A failed run that has enqueued tasks without keys leaves a warning, with the database and in memory."""

from contextlib import suppress

import pytest
from django.db import transaction

from django_dhara import Discard, Retry, Snooze, Unique, batch, chain, enqueue_many, on, publish, task
from django_dhara.testing import run_one
from tests.app.models import Note
from tests.app.tasks import add
from tests.support.durable_runs import enqueue
from tests.support.mail import configure, send, smtp_server  # noqa: F401


@pytest.fixture(params=["database", "memory"], autouse=True)
def _either(request, db):
    if request.param == "memory":
        request.getfixturevalue("dhara_manual")


@task(unique=Unique(compare="none"))
def refresh():
    pass


@task(atomic=True)
def enqueue_atomically():
    add_and_fail()


@on("effects.published")
@task
def subscriber():
    pass


def fail():
    raise ValueError("failed on purpose")


def add_one(*args):
    add.enqueue(1)


def add_and_fail(*args):
    add_one()
    fail()


def warnings_after(body, error=ValueError, **options):
    """Return the messages of the warnings after one run that calls `body`, and then raises `error`."""

    def function(context):
        body(context)
        raise error

    result = enqueue(function, **options)
    assert run_one(raise_errors=False).id == result.id
    result.refresh()
    assert {warning.kind for warning in result.warnings} <= {"enqueued_before_failure"}
    return [warning.message for warning in result.warnings]


def in_transaction(context):
    with transaction.atomic():
        add_one()


def rolled_back(context):
    with transaction.atomic(), suppress(ValueError), transaction.atomic():
        add_and_fail()


def before_a_step(context):
    add_one()
    context.step("stored", dict)


def before_a_fallback(context):
    try:
        context.step("failed", add_and_fail)
    except ValueError:
        with context.fallback():
            context.step("fallback", dict)


def rows(function, **options):
    def body(context):
        Note.objects.bulk_create(Note(text=text) for text in "ab")
        context.each("rows", Note.objects.all(), function, **options)

    return body


def before_a_checkpoint(context):
    add_one()
    context.save_checkpoint(1)


def after_a_checkpoint(context):
    context.save_checkpoint(1)
    add_one()


def with_a_checkpoint(context):
    with transaction.atomic():
        after_a_checkpoint(context)


REPEATED = {
    "enqueue": add_one,
    "options": lambda context: add.using(metadata={"a": 1}).enqueue(1),
    "bulk": lambda context: enqueue_many([add.using(idempotency_key="key").bind(1), add.bind(2)]),
    "chain": lambda context: chain(add.bind(1), add.bind(2)),
    "batch": lambda context: batch([add.bind(1)], then=add.bind(2)),
    "transaction": in_transaction,
    "before a step": before_a_step,
    "failed step": lambda context: context.step("failed", add_and_fail),
    "failed row": rows(lambda note: add_one() if note.text == "a" else add_and_fail()),
    "after a checkpoint": after_a_checkpoint,
}
NOT_REPEATED = {
    "nothing": lambda context: None,
    "key": lambda context: add.using(idempotency_key="key").enqueue(1),
    "unique": lambda context: refresh.enqueue(),
    "no subscribers": lambda context: publish("nobody.listens"),
    "rollback": rolled_back,
    "subtasks": lambda context: context.add(add.bind(1)),
    "stored step": lambda context: context.step("stored", add_one),
    "atomic step": lambda context: context.step("stored", add_one, atomic=True),
    "failed atomic step": lambda context: context.step("failed", add_and_fail, atomic=True),
    "stored failure": before_a_fallback,
    "rows": rows(add_one),
    "atomic rows": rows(add_one, atomic=True),
    "earlier row": rows(lambda note: add_one() if note.text == "a" else fail()),
    "before a checkpoint": before_a_checkpoint,
    "with a checkpoint": with_a_checkpoint,
}


@pytest.mark.parametrize("name", REPEATED)
def test_work_that_a_retry_repeats(name):
    [message] = warnings_after(REPEATED[name])
    assert message == (
        "Run 1 failed after it had enqueued tests.app.tasks.add, so a retry may enqueue it again. To prevent "
        "duplicates, use an idempotency key, atomic=True, context.step() or context.each()."
    )


@pytest.mark.parametrize("name", NOT_REPEATED)
def test_work_that_cannot_repeat(name):
    assert warnings_after(NOT_REPEATED[name]) == []


@pytest.mark.parametrize(
    ("error", "options", "count"),
    [
        (Retry(5), {}, 1),
        (Snooze(5), {}, 0),
        (Discard("no"), {}, 0),
        (ValueError, {"max_attempts": 1}, 0),
    ],
)
def test_only_a_failure_with_a_retry_counts(error, options, count):
    assert len(warnings_after(add_one, error, **options)) == count


def test_a_published_event():
    [message] = warnings_after(lambda context: publish("effects.published"))
    assert f"enqueued {subscriber.module_path}," in message


def test_an_atomic_task_commits_nothing_when_it_fails():
    result = enqueue_atomically.enqueue()
    run_one(raise_errors=False)
    result.refresh()
    assert (len(result.errors), result.warnings) == (1, ())


def test_email_leaves_no_warning_because_it_is_not_repeated(configure):
    configure()
    assert warnings_after(lambda context: send()) == []
