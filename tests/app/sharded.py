"""Functions for the tests of sharded backends. Each records the database that its task is stored in."""

from django_dhara import Limit, Rate, Unique, task
from django_dhara.shards import current_database
from tests.app.models import Effect, Note

one_at_a_time = Limit(1, name="sharded")
api_calls = Rate(100, seconds=1, name="sharded-api")


def by_tenant(subject, arguments):
    """Tenants are named like "eu:acme". Calls without a tenant are left to the other rules."""
    return arguments["tenant"].partition(":")[0] if arguments.get("tenant") else None


def record(name):
    Effect.objects.using(current_database()).create(task=name)
    return current_database()


@task
def work(tenant=None, value=None):
    return record("work")


@task(atomic=True)
def work_atomically(tenant):
    return record("work_atomically")


@task
async def work_async(tenant):
    await Effect.objects.using(current_database()).acreate(task="work_async")
    return (await work.aenqueue()).backend


@task(limits=one_at_a_time)
def work_limited(tenant):
    api_calls.take()
    return record("work_limited")


@task(unique=Unique("tenant"))
def work_once(tenant=None):
    return record("work_once")


@task(max_attempts=1)
def fail(tenant):
    raise RuntimeError(tenant)


@task
def read_note(note: Note):
    return note.text


@task(takes_context=True)
def delegate(context, tenant, other_tenant=None):
    """Use each way in which a task can start others."""
    called = context.run("call", work.bind(other_tenant))
    [part] = context.add(work.bind())
    return [called, part.backend, work.enqueue().backend]


@task(takes_context=True)
def receive(context, tenant):
    return context.receive("paid")
