"""The `world` fixture, through which a test starts workers and lets time pass."""

import logging
import signal
from concurrent.futures import Future
from contextlib import contextmanager
from datetime import timedelta

import pytest
import time_machine
from django.db import connections

from django_dhara import models
from django_dhara.compat import task_backends
from django_dhara.durations import jitter
from django_dhara.management.commands.dhara_worker import Command
from django_dhara.tasks import task
from tests.support.polling import WaitExpired
from tests.support.stepped import package
from tests.support.stepped.database import START, Database
from tests.support.stepped.scheduler import SECOND, Process, Scheduler, Thread

MINUTE, HOUR, DAY = 60, 3600, 86_400
#: Notifications arrive in real time, and spare connections are reset in real time.
REQUIRED_OPTIONS = {"NOTIFY": False, "REUSE_CONNECTIONS": False, "PROCESSES": 0}


@pytest.fixture
def world(transactional_db, settings, caplog, lease_seconds):
    """A `World` without workers. The backend has the package's own options."""
    caplog.set_level(logging.INFO, "django_dhara")
    with open_world(settings) as world:
        world.configure(LEASE_SECONDS=lease_seconds)
        yield world


@contextmanager
def open_world(settings):
    scheduler = Scheduler()
    with (
        _seeded_jitter(),
        time_machine.travel(START.timestamp(), tick=False) as wall_clock,
        pytest.MonkeyPatch.context() as patch,
        Database(scheduler).installed(patch) as database,
    ):
        package.take_over(patch, scheduler)
        world = World(scheduler, database, settings)
        scheduler.on_move.append(lambda: wall_clock.move_to(world.time.timestamp()))
        patch.setattr(World, "current", world)
        try:
            yield world
        finally:
            world.close()


@contextmanager
def _seeded_jitter():
    """The pauses of polls and retries are random. With a fixed seed, a test is the same each time."""
    state = jitter.getstate()
    jitter.seed(0)
    try:
        yield
    finally:
        jitter.setstate(state)


class World:
    #: The world of the test that is running.
    current = None

    def __init__(self, scheduler, database, settings):
        self.scheduler, self.database, self._settings = scheduler, database, settings
        self.workers = []
        #: The runs of `by_hand` on all workers, oldest first.
        self.runs = []
        self._options = {}
        self.configure()

    def configure(self, **options):
        """Set options of the backend, for the tasks that are enqueued and the workers that are started from now on."""
        self._options |= options
        backend = self._settings.TASKS["default"] | {"OPTIONS": self._options | REQUIRED_OPTIONS}
        self._settings.TASKS = self._settings.TASKS | {"default": backend}

    @property
    def now(self):
        """The seconds since the test began."""
        return self.scheduler.now / SECOND

    @property
    def time(self):
        """The present, as `timezone.now()` and PostgreSQL see it."""
        return START + timedelta(microseconds=self.scheduler.now)

    def start(self, *flags, schedule=False):
        """Start a worker with these flags of `dhara_worker`. It claims the tasks that are ready, in no time.

        Args:
            schedule: whether it starts schedules, including those of the example project.
        """
        self.workers.append(worker := Worker(self, [*flags] if schedule else [*flags, "--no-schedule"]))
        self.run(0)
        return worker

    def run(self, seconds, *, step=0):
        """Let time pass.

        Args:
            step: move the clock by at least this many seconds at once, which makes hours cheap. Everything can then be
                that much late. With more than a third of a lease, the reapers assume outages, and rescue nothing,
                so that is refused while a worker is frozen.
        """
        self._check_step(step)
        self.scheduler.run(seconds, step=step)

    def run_until(self, condition, *, within=5 * MINUTE, step=0):
        """Let time pass until the condition holds, and return how many seconds that took."""
        self._check_step(step)
        before = self.scheduler.now
        if not self.scheduler.run(within, until=condition, step=step):
            raise WaitExpired(f"It has not happened within {within} s.")
        return (self.scheduler.now - before) / SECOND

    def _check_step(self, step):
        if any(worker.process.is_frozen for worker in self.workers):
            largest = task_backends["default"].settings.lease_seconds / 3
            assert step <= largest, f"With step={step}, no task of a frozen worker is rescued. Use at most {largest:g}."

    @contextmanager
    def outage(self):
        """In this block, no worker can reach the database."""
        self.database.is_down = True
        try:
            yield
        finally:
            self.database.is_down = False

    def close(self):
        """Have every thread end, so that none is left for the next test."""
        for worker in self.workers:
            worker.process.is_frozen = False
            worker.stop()
        for run in self.runs:
            run.orders.append(None)
        if not self.scheduler.run(MINUTE, until=lambda: not self.scheduler.threads, step=1):
            self.run_until(lambda: not self.scheduler.threads, within=7 * DAY, step=HOUR)


class Worker:
    """A real worker, with the services that `dhara_worker` gives it."""

    def __init__(self, world, flags):
        self.process = Process()
        #: The exit code, and the value of `world.now` at the exit. Both are None until then.
        self.exit_code = self.exited_at = None
        self._world, self._worker = world, None
        Thread(world.scheduler, process=self.process, name="worker", target=self._main, args=[flags]).start()

    def _main(self, flags):
        command = Command()
        options = vars(command.create_parser("manage.py", "dhara_worker").parse_args(flags))
        self._worker = command._build_worker(options)
        try:
            self.exit_code, self.exited_at = self._worker.run(), self._world.now
        finally:
            connections.close_all()
            self.process.has_database = False  # a real process would take its remaining threads with it

    @property
    def id(self):
        return self._worker.id

    @property
    def runs(self):
        """The runs of `by_hand` on this worker, oldest first."""
        return [run for run in self._world.runs if run.process is self.process]

    def signal(self, number=signal.SIGTERM):
        """Call the handler that the worker has installed for this signal."""
        self.process.signal_handlers[number](number, None)
        self._world.run(0)

    def stop(self):
        """Begin a drain, without a signal."""
        if self._worker:
            self._worker.stop()

    def freeze(self):
        """Stop all threads, as SIGSTOP does. To the other workers, this looks the same as a crash."""
        self.process.is_frozen = True

    def resume(self):
        self.process.is_frozen = False
        self._world.run(0)


@task(takes_context=True)
def by_hand(context, *, is_stuck=False):
    """Run until the test ends the run; see `world.runs`.

    Args:
        is_stuck: ignore interruptions, like a function that waits in a C library.
    """
    return Run(World.current, context).serve(is_stuck=is_stuck)


class Run:
    """A call of `by_hand`."""

    def __init__(self, world, context):
        self.context, self.process, self.started_at = context, world.scheduler.process, world.now
        #: The exception that the worker has raised in the function, if any.
        self.interruption = None
        #: The functions that the run has yet to call. None makes it return.
        self.orders = []
        self._world, self._result = world, None
        world.runs.append(self)

    def serve(self, *, is_stuck):
        while True:
            try:
                self._world.scheduler.wait(lambda: self.orders)
            except BaseException as error:
                self.interruption = error
                if not is_stuck:
                    raise
            else:
                if (order := self.orders.pop(0)) is None:
                    return self._result
                order()

    def finish(self, result=None):
        """Have the function return."""
        self._result = result
        self._order(None)

    def fail(self, error=None):
        """Have the function raise an exception."""

        def throw():
            raise error or ValueError("failed by hand")

        self._order(throw)

    def call(self, function):
        """Call a function as a part of the run, which goes on. Return its result, or raise its exception."""
        answer = Future()

        def call():
            try:
                answer.set_result(function())
            except BaseException as error:
                answer.set_exception(error)

        self._order(call)
        self._world.run_until(answer.done)
        return answer.result()

    def _order(self, order):
        self.orders.append(order)
        self._world.run(0)


def row(result):
    """The current row of an enqueued task."""
    return models.Task.objects.get(id=result.id)


def history(result):
    """How the unsuccessful runs of an enqueued task have ended."""
    return list(models.Attempt.objects.filter(task_id=result.id).order_by("lease").values_list("ended", flat=True))
