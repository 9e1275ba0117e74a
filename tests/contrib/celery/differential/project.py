"""The Celery app, built on the package that the settings name, and helpers for observing the worker."""

import json
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from django.conf import settings
from django.db import OperationalError, connection, transaction

IS_CELERY = settings.PACKAGE == "celery"
celery, exceptions, results, schedules, signals = (
    import_module(settings.PACKAGE + name) for name in ("", ".exceptions", ".result", ".schedules", ".signals")
)
app = celery.Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")


def plain(value):
    """Convert a value to JSON types. Other objects become their `repr`, which shows an exception's class and args."""
    return json.loads(json.dumps(value, default=lambda each: name_in_celery(each) or repr(each)))


def name_in_celery(error):
    """The name of the Celery exception class that catches this error. Messages differ between the two sides."""
    names = ("ChordError", "SoftTimeLimitExceeded", "TaskRevokedError", "TimeLimitExceeded")
    return next((name for name in names if isinstance(error, getattr(exceptions, name))), None)


def append(name, entry):
    """Add a line to a file that all processes of this side share."""
    with Path(f"{name}.jsonl").open("ab", buffering=0) as file:
        file.write(f"{json.dumps(plain(entry))}\n".encode())


def read(name):
    with suppress(FileNotFoundError):
        return [json.loads(line) for line in Path(f"{name}.jsonl").read_text().split("\n")[:-1]]
    return []


def is_idle():
    """Whether nothing is left to run. Celery sends a task's followers before the task counts as finished."""
    return sum(read("messages")) == 0 if IS_CELERY else not dhara_has_work()


def dhara_has_work():
    """A worker releases the followers of a task after its end. To see whether any are due, try it and roll back."""
    from django_dhara.database import sql
    from django_dhara.flows.advance import Advance
    from django_dhara.models import Link, Task

    active, held = Task.objects.filter(state__in=["PENDING", "RUNNING"]), Task.objects.filter(state="HELD")
    if active.exists():
        return True
    with transaction.atomic():
        try:
            connection.cursor().execute("LOCK dhara_task, dhara_link IN EXCLUSIVE MODE NOWAIT")
        except OperationalError:  # the worker is writing
            found = True
        else:
            advance = Advance(Link.objects.values_list("upstream_id", flat=True), held.values_list("id", flat=True))
            found = active.exists() or bool(advance.run(sql.on("default")))
        transaction.set_rollback(True)
    return found


def watch_messages():
    """Count the messages that are sent and finished, because Celery has no list of its unfinished tasks.

    Call it after all other receivers are connected, so that a task ends after them.
    """
    if not IS_CELERY:
        return

    class Request(import_module("celery.worker.request").Request):
        def on_failure(self, *args, return_ok=False, **named):
            super().on_failure(*args, return_ok=return_ok, **named)
            if not return_ok:  # its process was killed, and has sent no `task_postrun`
                append("messages", -1)

    def ended(retval=None, terminated=False, **named):
        if not (terminated or (isinstance(retval, exceptions.Reject) and retval.requeue)):
            append("messages", -1)

    celery.Task.Request = Request
    # Celery stores RETRY after it has sent the retry, so on a busy machine that can overwrite the final state.
    type(app.backend).mark_as_retry = lambda *args, **named: None
    signals.before_task_publish.connect(lambda **named: append("messages", 1), weak=False)
    signals.task_postrun.connect(ended, weak=False)
    signals.task_revoked.connect(ended, weak=False)
