"""A bulk call needs as many statements for 60 tasks as for 20, and the server compiles none of them."""

from contextlib import closing
from functools import partial
from io import StringIO

import pytest
from django.core.management import call_command
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_dhara import Flow, Limit, Unique, batch, cancel, chain, enqueue_many, revive, search, task
from django_dhara.models import Task
from django_dhara.operate import bulk
from django_dhara.testing import run_all
from tests.app.models import Parcel
from tests.app.tasks import add


@task
def ship(parcel: Parcel):
    pass


@task(unique=Unique("number"))
def index(number):
    pass


@task(limits=Limit(1, per="number"))
def call_out(number):
    pass


def calls(count):
    return [add.bind(number, count) for number in range(count)]


def keyed(count):
    return partial(enqueue_many, [add.using(idempotency_key=f"{count} {i}").bind(1, 2) for i in range(count)])


def duplicates(count):
    keyed(count)()
    return keyed(count)


def canceled(count):
    cancel(results := enqueue_many(calls(count)))
    return results


def flow(count, *, is_canceled=False):
    created = Flow(batch(calls(count), then=add.bind(0, 0)))
    if is_canceled:
        created.cancel()
    return created


CASES = {
    "keys": keyed,
    "duplicates": duplicates,
    "delays": lambda count: partial(enqueue_many, [add.using(run_after=i + 1).bind(1, 2) for i in range(count)]),
    "instances": lambda count: partial(enqueue_many, [ship.bind(Parcel.objects.create()) for _ in range(count)]),
    "unique": lambda count: partial(enqueue_many, [index.bind([count, i]) for i in range(count)]),
    "limits": lambda count: partial(enqueue_many, map(call_out.bind, range(count))),
    "chain": lambda count: partial(chain, *calls(count)),
    "batch": lambda count: partial(batch, calls(count), then=add.bind(0, 0)),
    "cancel": lambda count: partial(cancel, enqueue_many(calls(count))),
    "revive": lambda count: partial(revive, canceled(count)),
    "Flow.counts": lambda count: flow(count).counts,
    "Flow.cancel": lambda count: flow(count).cancel,
    "Flow.revive": lambda count: flow(count, is_canceled=True).revive,
    "Flow.delete": lambda count: flow(count, is_canceled=True).delete,
}


def count_statements(call):
    with CaptureQueriesContext(connection) as queries:
        call()
    return len(queries)


@pytest.mark.parametrize("name", CASES)
def test_the_statements_do_not_grow_with_the_tasks(db, name):
    _, few, many = (count_statements(CASES[name](count)) for count in (15, 20, 60))
    assert few == many > 0
    assert name == "Flow.delete" or Task.objects.count() >= 95


def retry_in_bulk(count):
    canceled(count)
    return partial(bulk.step, "default", bulk.create("default", "revive", search.parse("state:canceled")).id)


def revive_batch(count):
    cancel(result := batch(calls(count), then=add.bind(0, 0)))
    return partial(revive, result)


def prune(count):
    canceled(count)
    Task.objects.update(finished_at="2020-01-01T00:00Z")
    return partial(call_command, "dhara_prune", stdout=StringIO())


@pytest.mark.parametrize(
    ("case", "tag"),
    [
        (CASES["revive"], "release"),
        (CASES["Flow.revive"], "wait_again"),
        (CASES["Flow.delete"], "unlink"),
        (retry_in_bulk, "wait_for_earlier"),
        (revive_batch, "revive"),
        (lambda count: partial(cancel, batch(calls(count), then=add.bind(0, 0))), "job_members"),
        (prune, "remove"),
        (lambda count: enqueue_many(calls(2)) and run_all, "claim"),
    ],
    ids=[
        "revive",
        "Flow.revive",
        "Flow.delete",
        "a bulk retry",
        "reviving a batch",
        "canceling a batch",
        "dhara_prune",
        "run_all",
    ],
)
def test_a_statement_about_many_tasks_is_not_compiled(commits, case, tag):
    """The server overestimates these statements, and would spend a second on compiling each."""
    call, settings = case(20), set()

    def note_setting(execute, statement, *arguments):
        if f"dhara:{tag} " in statement:
            settings.add(connection.connection.execute("SHOW jit").fetchone()[0])
        return execute(statement, *arguments)

    connection.connection.execute("SET jit = on")
    with closing(connection), connection.execute_wrapper(note_setting):
        call()
    assert settings == {"off"}
