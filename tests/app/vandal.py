"""An app that breaks one part of a worker on demand. BREAK is the path of a file that names the part."""

import os
from pathlib import Path

from django.apps import AppConfig

#: For each part, the methods that it calls either continuously or for the next task.
PLACES = {
    "control loop": ("django_dhara.worker.runs", "ClaimedRuns", "check"),
    "settling": ("django_dhara.worker.settling", "Settler", "settle"),
    "ears": ("django_dhara.worker.claim.listening", "ListeningSession", "read_notified_queues"),
    "herald": ("django_dhara.run.threads.signal_thread", "SignalThread", "_call"),
    "run thread": ("django_dhara.run.threads.executors", "ThreadExecutor", "_work"),
    "event loop": ("asyncio.base_events", "BaseEventLoop", "_run_once"),
    "child's thread": ("django_dhara.run.processes.process_executor", "ProcessExecutor", "_serve_one", "_serve_batch"),
    "child's ear": ("django_dhara.run.processes.child_main", "Child", "_dispatch_message"),
}


class Broken(Exception):
    pass


def broken(function, part):
    def maybe(*args, **kwargs):
        path = Path(os.environ["BREAK"])
        if path.exists() and path.read_text() == part:
            raise Broken(part)
        return function(*args, **kwargs)

    return maybe


class Vandal(AppConfig):
    name = "tests.app"
    label = "app"

    def ready(self):
        from importlib import import_module

        for part, (module, class_, *names) in PLACES.items():
            owner = getattr(import_module(module), class_)
            for name in names:
                setattr(owner, name, broken(getattr(owner, name), part))
