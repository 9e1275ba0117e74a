"""Runs durable tasks with a worker's statements, one stage at a time, so that a test can act between the stages."""

from contextlib import contextmanager
from contextvars import copy_context
from math import inf
from time import monotonic
from types import SimpleNamespace
from uuid import UUID, uuid4

from asgiref.sync import async_to_sync
from django.db import connection

from django_dhara import lifecycle, task
from django_dhara.compat import task_backends
from django_dhara.database import sql
from django_dhara.flows.advance import Advance
from django_dhara.lifecycle import ClaimSettings
from django_dhara.models import Step, Task
from django_dhara.run import execution
from django_dhara.run.state import Run
from django_dhara.states import Snoozed
from tests.app.models import Note
from tests.support.rows import WORKER, ago

here = sql.on("default")
_bodies = {}


@task(takes_context=True, backoff=0)
def scripted(context, key):
    return _bodies[key](context)


@task(takes_context=True)
async def ascripted(context, key):
    return await _bodies[key](context)


def bind(body, function=scripted, **options):
    """A call of a task whose function is `body(context)`."""
    _bodies[key := str(uuid4())] = body
    return function.using(**options).bind(key)


def enqueue(body, function=scripted, **options):
    call = bind(body, function, **options)
    return call.task.enqueue(*call.args)


def deploy(result, body):
    """Replace the function of a task that `enqueue` has added."""
    _bodies[result.args[0]] = body


def claim(execute=here, worker=WORKER, queues=()):
    """Claim the next task, and return its run, or None."""
    backend, wanted = task_backends["default"], lifecycle.QueueSelection("default", queues)
    for claimed in lifecycle.claim(execute, "default", wanted, ClaimSettings(worker, 60), limit=1).claims:
        reporter = SimpleNamespace(reports=[], warn=lambda run, warning: None)
        reporter.progress = lambda run, text: run.reporter.reports.append(text)
        return Run(claimed, worker, type(backend), "default", backend.settings, reporter, lease_ends=inf)
    return None


def call(run):
    """Call the function of a run, and return the run with its outcome."""
    assert execution.prepare(run) is None
    run.started = monotonic()
    run.outcome = copy_context().run(async_to_sync(execution.aexecute) if run.is_async else execution.execute, run)
    return run


def settle(run, *, follows_up=True):
    """Store the outcome. Without `follows_up`, act like a worker that dies right afterward."""
    ending = lifecycle.Ending(*run.key, run.outcome, run.seconds)
    lifecycle.settle(here, run.worker, [ending], max_interrupted=9)
    advance = Advance([run.claim.id])
    if isinstance(run.outcome, Snoozed):
        advance.suspended.add(run.claim.id)
    if follows_up:
        advance.run(here)
    return run


def run_next(**options):
    """Run the next task once."""
    return settle(call(claim(**options)))


def work(**options):
    """Run tasks until none is due, and return the runs."""
    runs = []
    while run := claim(**options):
        runs.append(settle(call(run)))
        assert len(runs) < 100, "a task runs again and again"
    return runs


def outcome(result):
    """The task's return value if it has completed, the last line of its error if it is dead, or else its state."""
    result.refresh()
    if result.state == "DEAD":
        return result.errors[-1].traceback.strip().rpartition("\n")[2]
    return result.return_value if result.state == "COMPLETED" else result.state


def finish(body, function=scripted, **options):
    """Enqueue a task, run all tasks, and return the task's `outcome`."""
    result = enqueue(body, function, **options)
    work()
    return outcome(result)


def row(result):
    return Task.objects.get(id=result.id)


def steps(result):
    """The state of each of the task's steps, by name."""
    return dict(Step.objects.filter(task_id=result.id).values_list("name", "state"))


def pass_deadlines():
    """Act as if all deadlines and retry delays had passed."""
    Step.objects.filter(deadline__isnull=False).update(deadline=ago(1))
    Task.objects.filter(finished_at=None).update(run_at=ago(1))


def rescue(execute, run):
    """Let the lease of a run expire, and rescue its task."""
    expire = "UPDATE dhara_task SET lease_until = now() - interval '1 hour' WHERE id = %(id)s RETURNING id"
    execute(expire, {"id": run.claim.id})
    return lifecycle.rescue(execute, "default", "default", max_lost=9, grace_seconds=0)


def note(text):
    """Return a function for a step, which writes a row and returns `text`."""
    return lambda: Note.objects.create(text=text).text


def notes():
    return list(Note.objects.order_by("pk").values_list("text", flat=True))


def fail(*args):
    raise ValueError("it broke")


def id_of(result):
    return UUID(result.id)


@contextmanager
def after_statement(name, action):
    """Call `action` once, as soon as this thread's connection has run the statement with this name."""
    actions = [action]

    def wrapper(execute, statement, *arguments):
        value = execute(statement, *arguments)
        if f"dhara:{name} " in statement and actions:
            actions.pop()()
        return value

    with connection.execute_wrapper(wrapper):
        yield
    assert not actions, f"{name} was not run"
