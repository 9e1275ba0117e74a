"""Settings of workers, with an app and tasks that are made while these settings load."""

import os
import signal
from multiprocessing import current_process
from pathlib import Path
from threading import Event

from django.db import OperationalError, connection

from django_dhara import Limit, Unique
from django_dhara.contrib.celery import Celery, chord, signals
from django_dhara.contrib.celery.exceptions import SoftTimeLimitExceeded
from tests.settings import *  # noqa: F403

CELERY_BEAT_SCHEDULE = {"tick": {"task": "total", "schedule": 1, "args": [[40, 2]], "options": {"queue": "beat"}}}

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
prepared = []


@signals.worker_process_init.connect
def prepare(**named):
    prepared.append(os.getpid())
    print(f"process {os.getpid()} is called {current_process().name}.", flush=True)


@signals.worker_ready.connect
@signals.worker_process_init.connect
@signals.worker_shutting_down.connect
@signals.worker_process_shutdown.connect
@signals.worker_shutdown.connect
def say(signal, **named):
    print(f"heard {signal.name}.", flush=True)


@signals.before_task_publish.connect
def announce(body, **named):
    print(f"published {body[0]}.", flush=True)


@signals.task_failure.connect
def report(sender, exception, **named):
    print(f"failure of {sender.name}: {type(exception).__name__}.", flush=True)


@app.task(name="total", time_limit=60)
def total(numbers):
    assert prepared == [os.getpid()]
    return sum(numbers)


@app.task(name="spread", bind=True)
def spread(self, numbers):
    if not self.request.retries:
        raise self.retry(countdown=0)
    return self.replace(chord([total.s([each, each]) for each in numbers], total.s()))


@app.task(name="linger", bind=True)
def linger(self):
    try:
        self.update_state(state="WAITING", meta={"for": "you"})
        while not self.request.dhara.canceled:
            Event().wait(0.01)
    except SoftTimeLimitExceeded:
        return "saved"
    raise OSError("stopped")


def note(path, until=None):
    Path(path).touch()
    while until and not Path(until).exists():
        Event().wait(0.01)


def die_once(self):
    if self.request.dhara.attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    return "again" if self.request.delivery_info["redelivered"] and not self.request.retries else "not redelivered"


@app.task(name="resume", bind=True, acks_late=True, reject_on_worker_lost=True)
def resume(self):
    own = self.AsyncResult(self.request.id)
    if self.request.delivery_info["redelivered"]:
        return own.state, own.info
    self.update_state(state="PROGRESS", meta={"done": 4})
    while not own.native.progress:
        Event().wait(0.05)
    return os.kill(os.getpid(), signal.SIGKILL)


early = app.task(die_once, name="early", bind=True)
late = app.task(die_once, name="late", bind=True, acks_late=True)
stubborn = app.task(die_once, name="stubborn", bind=True, acks_late=True, reject_on_worker_lost=True)
note_early, note_late = app.task(note, name="note_early"), app.task(note, name="note_late", acks_late=True)
note_limited = app.task(note, name="note_limited", dhara={"limits": Limit(2)})
note_unique = app.task(note, name="note_unique", dhara={"unique": Unique(compare="none")})


@app.task(name="reconnect", bind=True)
def reconnect(self, is_retry=False):
    try:
        if not is_retry:
            connection.cursor().execute("SELECT pg_terminate_backend(pg_backend_pid())")
    except OperationalError as error:
        raise self.retry(exc=error, kwargs={"is_retry": True}, countdown=0) from error
    return is_retry
