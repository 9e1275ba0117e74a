"""Replaces the clocks, threads and waits that the package's modules have imported with those of a `Scheduler`."""

import concurrent.futures
import queue
import signal
import sys
import threading
import time
from collections import deque
from functools import partial

from django_dhara.database import connection_state, notify
from django_dhara.limits import rate_tokens, token_waiter
from django_dhara.progress import reports
from django_dhara.run import interrupts
from django_dhara.run.connections import isolation
from django_dhara.run.threads.async_executor import AsyncExecutor
from django_dhara.telemetry import log_events
from django_dhara.worker.claim.suspects import Suspects
from django_dhara.worker.control import waker
from django_dhara.worker.lease.lease_backup import LeaseBackup
from tests.support import polling
from tests.support.stepped.scheduler import Thread

#: The package, and the tasks of the tests.
CONTROLLED = ("django_dhara.", "tests.app.")
#: The clocks that the package does not use so far. `time_machine` controls the wall clock, such as `time.time()`.
UNCONTROLLED = ("monotonic_ns", "perf_counter", "perf_counter_ns", "process_time_ns", "thread_time", "thread_time_ns")


def take_over(patch, scheduler):
    """Put the package under the control of the scheduler, until `patch` is undone."""
    _replace_imports(patch, _build_replacements(scheduler))
    _replace_remembered_times(patch)
    _replace_operating_system(patch, scheduler)
    _replace_other_sleeps(patch, scheduler)


def _build_replacements(scheduler):
    """Return the replacement of each object by its id."""

    def wait_for_futures(futures, timeout=None):
        scheduler.wait(lambda: all(future.done() for future in futures), timeout)
        return concurrent.futures.wait(futures, 0)

    def refuse(name, *_):
        scheduler.refuse(f"The package uses {name}, which the virtual clock does not control.")

    members = {
        time: {"monotonic": scheduler.monotonic, "sleep": scheduler.sleep, "process_time": lambda: 0.0}
        | {name: partial(refuse, f"time.{name}()") for name in UNCONTROLLED},
        threading: {
            "Thread": partial(Thread, scheduler),
            "Event": partial(Event, scheduler),
            "Timer": partial(refuse, "threading.Timer"),
        },
        queue: {"SimpleQueue": partial(SimpleQueue, scheduler)},
        concurrent.futures: {"wait": wait_for_futures},
    }
    functions = {id(getattr(module, name)): new for module in members for name, new in members[module].items()}
    return functions | {id(module): ChangedModule(module, **members[module]) for module in members}


def _replace_imports(patch, replacements):
    def replace_in(module):
        for name, value in list(vars(module).items()):
            if id(value) in replacements:
                patch.setattr(module, name, replacements[id(value)])

    loader_class = type(waker.__spec__.loader)  # pytest has its own for the packages of plugins

    def import_and_replace(loader, module, execute=loader_class.exec_module):
        execute(loader, module)
        if module.__name__.startswith(CONTROLLED):
            replace_in(module)

    for name, module in list(sys.modules.items()):
        if name.startswith(CONTROLLED):
            replace_in(module)
    patch.setattr(loader_class, "exec_module", import_and_replace)


def _replace_remembered_times(patch):
    """These variables outlive a worker. Real and virtual times must not meet in them."""
    for module, name, empty in (
        (interrupts, "_alarms", {}),
        (interrupts, "_watcher", None),
        (isolation, "_last_start", 0.0),
        (connection_state, "_stale_before", {}),
        (notify, "_last_sent_at", {}),
        (rate_tokens, "_declared_at", {}),
        (reports, "_cache", {}),
        (token_waiter, "_spare_tokens", []),
    ):
        patch.setattr(module, name, empty)
    patch.setattr(log_events, "_throttle", log_events.LogThrottle())


def _replace_operating_system(patch, scheduler):
    def select(self, seconds, socket):
        scheduler.wait(lambda: not self.is_asleep, seconds)

    def set_handler(number, handler):
        previous = scheduler.process.signal_handlers.get(number, signal.SIG_DFL)
        scheduler.process.signal_handlers[number] = handler
        return previous

    def raise_on_thread(ident, error):
        next(thread for thread in scheduler.threads if thread.ident == ident).interrupt(error)

    patch.setattr(waker.Waker, "_select", select)
    patch.setattr(waker, "threading", ChangedModule(threading, main_thread=threading.current_thread))
    patch.setattr(waker, "signal", ChangedModule(signal, signal=set_handler, set_wakeup_fd=lambda *_, **__: -1))
    patch.setattr(interrupts, "_raise_on_thread", raise_on_thread)
    patch.setattr(interrupts, "_patch_cursors", lambda: None)  # it runs once per process, and `Database` would undo it
    patch.setattr(LeaseBackup, "start", lambda self: None)
    patch.setattr(Suspects, "isolate", lambda self, run: False)  # a rescued task runs on a thread, not in a child
    patch.setattr(AsyncExecutor, "submit", lambda *_: scheduler.refuse("An `async def` function needs real time."))


def _replace_other_sleeps(patch, scheduler):
    """A real sleep would take no virtual time, so a test could pass although nothing has happened."""

    def sleep(seconds, really_sleep=time.sleep):
        scheduler.sleep(seconds) if scheduler.process else really_sleep(seconds)

    patch.setattr(time, "sleep", sleep)
    patch.setattr(polling, "sleep", lambda _: scheduler.refuse("This waits in real time. Use world.run_until()."))


class ChangedModule:
    def __init__(self, module, /, **changes):
        vars(self).update(changes, _module=module)

    def __getattr__(self, name):
        return getattr(self._module, name)


class Event(threading.Event):
    def __init__(self, scheduler):
        super().__init__()
        self._scheduler = scheduler

    def wait(self, timeout=None):
        return self._scheduler.wait(self.is_set, timeout)


class SimpleQueue:
    def __init__(self, scheduler):
        self._scheduler, self._items = scheduler, deque()
        self.put, self.qsize = self._items.append, self._items.__len__

    def empty(self):
        return not self._items

    def get(self, timeout=None):
        self._scheduler.wait(self.qsize, timeout)
        return self.get_nowait()

    def get_nowait(self):
        if not self._items:
            raise queue.Empty
        return self._items.popleft()
