"""A virtual clock, and threads that take turns.

A thread runs until it waits for something. The test's thread then gives the turn to the next thread that can go on. If
there is none, the clock jumps to the earliest deadline. Computing takes no time.
"""

import threading
import time
from dataclasses import dataclass, field
from math import ceil, inf

from tests.support.polling import TIMEOUT, WaitExpired

#: The clock counts microseconds, as PostgreSQL does.
SECOND = 1_000_000
#: Even the shortest wait takes this long, so that a loop that polls the clock makes progress.
SHORTEST_WAIT = 100


@dataclass(eq=False)
class Process:
    """A group of threads. A thread belongs to the process of the thread that has started it."""

    is_frozen: bool = False
    has_database: bool = True
    signal_handlers: dict = field(default_factory=dict)


class Scheduler:
    def __init__(self):
        #: The microseconds since the start.
        self.now = 0
        #: Functions that are called whenever `now` has changed.
        self.on_move = []
        self.threads = []
        self._problems = []
        self._owner = threading.current_thread()
        self._older_threads = set(threading.enumerate()) - {self._owner}
        self._turn = threading.Semaphore(0)

    @property
    def process(self):
        """The process of the calling thread, or None on the test's own thread."""
        return getattr(threading.current_thread(), "process", None)

    def monotonic(self):
        if threading.current_thread() in self._older_threads:  # an earlier test has left it behind
            return time.monotonic()
        return 1000 + self.now / SECOND

    def sleep(self, seconds):
        if threading.current_thread() in self._older_threads:
            time.sleep(seconds)
        else:
            self.wait(lambda: False, seconds)

    def wait(self, condition, seconds=None):
        """Let other threads run until the condition holds or the time is up. Return whether it holds."""
        thread, seconds = threading.current_thread(), inf if seconds is None else seconds
        if thread is self._owner:
            return self.run(seconds, until=condition)
        if thread not in self.threads:
            self.refuse(f"The thread {thread.name!r} does not take turns, so it cannot wait for the virtual clock.")
        if not condition():
            thread.pause(condition, self.now + max(_microseconds(seconds), SHORTEST_WAIT))
        return bool(condition())

    def run(self, seconds, *, until=lambda: False, step=0):
        """Let time pass, and return whether `until` has ended that early. Only the test's thread calls this."""
        end, step = self.now + _microseconds(seconds), _microseconds(step)
        while True:
            self._give_turns()
            if until():
                return True
            if self.now >= end:
                return False
            due_at = min([thread.due_at for thread in self.threads if not thread.process.is_frozen], default=inf)
            self._move_to(min(max(due_at, self.now + step), end))

    def _give_turns(self):
        while thread := next((thread for thread in self.threads if thread.can_go_on()), None):
            thread.turn.release()
            if not self._turn.acquire(timeout=TIMEOUT):
                thread.give_up()
                raise WaitExpired(f"The thread {thread.name!r} is blocked by something other than the virtual clock.")
            if not thread.is_alive():
                threading.Thread.join(thread)  # its last steps may close connections
        self.raise_problems()

    def _move_to(self, moment):
        assert moment < inf, "The test waits for something that cannot happen."
        self.now = moment
        for callback in self.on_move:
            callback()

    def end_turn(self):
        self._turn.release()

    def refuse(self, message):
        """Raise an error, and fail the test even if the worker catches that error."""
        error = AssertionError(message)
        self.report(error)
        raise error

    def report(self, error):
        self._problems.append(error)

    def raise_problems(self):
        problems, self._problems = self._problems, []
        if problems:
            raise problems[0]


def _microseconds(seconds):
    return inf if seconds == inf else ceil(round(seconds * SECOND, 3))


class Thread(threading.Thread):
    """A thread that runs only when the scheduler gives it the turn."""

    def __init__(self, scheduler, *, process=None, **arguments):
        super().__init__(**arguments | {"daemon": True})
        self.process = process or scheduler.process or Process()
        self.turn, self.due_at = threading.Semaphore(0), inf
        self._scheduler, self._condition, self._interruption = scheduler, lambda: True, None

    def start(self):
        super().start()
        self._scheduler.threads.append(self)

    def run(self):
        self.turn.acquire()
        try:
            super().run()
        except BaseException as error:
            self._scheduler.report(error)
        finally:
            self._scheduler.threads.remove(self)
            self._scheduler.end_turn()

    def is_alive(self):
        return self in self._scheduler.threads

    def join(self, timeout=None):
        self._scheduler.wait(lambda: not self.is_alive(), timeout)

    def can_go_on(self):
        if self.process.is_frozen:
            return False
        return self.due_at <= self._scheduler.now or self._interruption or self._condition()

    def pause(self, condition, due_at):
        self._condition, self.due_at = condition, due_at
        self._scheduler.end_turn()
        self.turn.acquire()
        error, self._interruption = self._interruption, None
        if error:
            raise error

    def give_up(self):
        """Never give this thread the turn again."""
        self.can_go_on, self.due_at = lambda: False, inf

    def interrupt(self, error):
        """Have the thread's current wait raise this exception."""
        self._interruption = error
