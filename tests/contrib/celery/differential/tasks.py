"""The tasks of the cases. Each records its runs under its `tag`, which has the name of the case and a label."""

import builtins
from datetime import UTC, date, datetime, time
from decimal import Decimal
from functools import reduce
from pathlib import Path
from time import sleep
from uuid import UUID

from tests.contrib.celery.differential.project import app, append, celery, exceptions, signals, watch_messages

VALUES = {
    "ordered": lambda: {"zebra": 1, "b": {"yy": 1e22, "x": 10**22}, "apple": [{"long": 1.0, "k": None}]},
    "typed": lambda: [datetime(2030, 1, 2, tzinfo=UTC), date(2030, 1, 2), time(3), Decimal("1.10"), UUID(int=1), b"x"],
    "converted": lambda: [(1, 2), {3: "é\N{SNOWMAN}", None: True}],
    "large": lambda: "x" * 1_100_000,
    "complex": lambda: {"number": 1j},
}


def record(tag, value):
    task = celery.current_task
    append("runs", [tag, task.request.id if task else None, value])


def task(**options):
    return lambda function: app.task(name=function.__name__, **options)(function)


@task()
def step(*args, tag, **kwargs):
    """Return a string that traces the steps that its arguments passed through."""
    record(tag, [*args, kwargs] if kwargs else args)
    return f"{tag[1]}({', '.join(map(repr, args))})".replace("'", "")


@task()
def fail(*args, tag):
    record(tag, args)
    raise ValueError(tag[1])


@task()
def tell(value="nothing", *, tag):
    """As an errback, it gets an id."""
    record(tag, value)


@task()
def report(request, error, traceback, *, tag):
    """An errback that gets the exception."""
    append("runs", [tag, None, [request.id, error]])


@task(bind=True)
def swap(self, *args, tag, to):
    record(tag, args)
    return self.replace(celery.signature(to))


@task(bind=True, default_retry_delay=0, max_retries=2)
def flaky(self, *args, tag, failures=1, **options):
    record(tag, [*args, self.request.retries])
    if self.request.retries < failures:
        raise self.retry(exc=OSError(tag[1]), **options)
    return tag[1]


@task(bind=True, default_retry_delay=0)
def pages(self, page, *, tag, failing):
    """Call itself directly for the next page, and retry once at one of the pages."""
    if page == failing and not self.request.retries:
        raise self.retry()
    record(tag, page)
    if page < 3:
        pages(page + 1, tag=tag, failing=failing)


@task()
def give(*args, tag, kind):
    """Return a value that is not worth sending, or cannot be sent."""
    record(tag, args)
    return VALUES[kind]()


@task()
def measure(value, *, tag):
    record(tag, None if value is None else len(value))


@task()
def echo(value, *, tag):
    record(tag, value)
    return value


@task()
def double(number, factor=2):
    """The function of maps, which pass no tag."""
    return factor * number // (number != 13)


class Declined(Exception):
    pass


@task()
def throw(*args, tag, kind, arguments=()):
    record(tag, args)
    raise (globals().get(kind) or getattr(builtins, kind, None) or getattr(exceptions, kind))(*arguments)


@task(bind=True, default_retry_delay=0)
def look(self, *args, tag, at, retry=None):
    """Record attributes of the request. For times and followers, record only whether they are set."""
    for name in at.split():
        value = reduce(lambda whole, part: (whole or {}).get(part), name.split("."), self.request)
        is_vague = name in ("eta", "expires", "chain", "callbacks", "errbacks")
        record(tag, [self.request.retries, name, bool(value) if is_vague else value])
    if retry is not None and not self.request.retries:
        raise self.retry(**retry)


@task(bind=True)
def drop(self, *args, tag, name):
    record(tag, args)
    setattr(self.request, name, None)
    return tag[1]


@task()
def send(*args, tag, calls):
    record(tag, args)
    return [celery.signature(each).delay() for each in calls][-1]


@task()
def direct(*, tag, call):
    return celery.signature(call)()


@task(bind=True)
def park(self, *args, tag, state):
    record(tag, args)
    self.update_state(state=state, meta={"since": 1, "by": "me"})
    raise exceptions.Ignore


@task(bind=True)
def hold(self, *, tag, state=None):
    """Run until the case creates a file that has its name."""
    if state:
        self.update_state(state=state, meta={"total": 2, "done": 1})
    record(tag, [])
    while not Path(tag[0]).exists():
        sleep(0.02)


@task(bind=True, acks_late=True)
def bounce(self, *, tag):
    record(tag, is_again := bool(self.request.delivery_info.get("redelivered")))
    if not is_again:
        raise exceptions.Reject(requeue=True)


@task()
def outlast(*args, tag, catch=False):
    try:
        sleep(600)
    except exceptions.SoftTimeLimitExceeded:
        if not catch:
            raise
    return "cleaned up"


@task(time_limit=600, soft_time_limit=700)
def too_soft(*, tag):
    record(tag, [])


# -------------------------------------------------------------------------------------------------------------- retries


@task(bind=True, default_retry_delay=0)
def mail(self, addresses, *, tag):
    """Retry each failing address separately. Addresses with a question mark fail once."""
    for address in addresses:
        if "?" in address and not self.request.retries:
            self.retry([[address]], throw=False)
        else:
            record(tag, address)


@task(bind=True, default_retry_delay=0)
def change(self, first, second=0, *, tag, to):
    record(tag, [first, second])
    if not self.request.retries:
        raise self.retry(**to | ({"kwargs": {**to["kwargs"], "tag": tag, "to": {}}} if "kwargs" in to else {}))


@task(bind=True, default_retry_delay=0, max_retries=1)
def insist(self, *, tag):
    record(tag, self.request.retries)
    raise self.retry()


@task(bind=True, default_retry_delay=0)
def retry_twice(self, *, tag):
    record(tag, self.request.retries)
    try:
        if not self.request.retries:
            raise self.retry()
    except Exception as error:
        raise self.retry(exc=error) from None


@task(bind=True, autoretry_for=(Exception,), dont_autoretry_for=(KeyError,), max_retries=2, default_retry_delay=0)
def automatic(self, *, tag, kind="OSError"):
    record(tag, self.request.retries)
    raise getattr(builtins, kind)(tag[1])


@task(bind=True, autoretry_for=(Exception,), max_retries=2, default_retry_delay=0)
def give_up(self, *, tag):
    """A separate task, because Celery stores this limit on the task, where it would affect other cases."""
    record(tag, self.request.retries)
    raise self.retry(exc=OSError(tag[1]), max_retries=0)


# ---------------------------------------------------------------------------------------------------- hooks and signals


class Hooked(celery.Task):
    """Keeps the order of the hooks and signals of a run, and records them at its end."""

    def before_start(self, task_id, args, kwargs):
        hear("before_start", args)

    def __call__(self, *args, **kwargs):
        hear("__call__")
        return self.run(*args, **kwargs)

    def on_success(self, retval, task_id, args, kwargs):
        hear("on_success", retval)

    def on_retry(self, exc, task_id, args, kwargs, einfo):
        hear("on_retry", exc)

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        hear("on_failure", exc, einfo.type.__name__)

    def after_return(self, status, retval, task_id, args, kwargs, einfo):
        hear("after_return", status, retval)


def hear(*event):
    vars(hooked.request).setdefault("heard", []).append(event)


@task(bind=True, base=Hooked, default_retry_delay=0)
def hooked(self, end, *, tag):
    if end == "retry" and not self.request.retries:
        raise self.retry(exc=OSError("busy"))
    if end == "replace":
        return self.replace(step.s(tag=[tag[0], "replacement"]))
    if end in ("failure", "ignore"):
        raise ValueError("no stock") if end == "failure" else exceptions.Ignore()
    return end


def on_signal(signal, sender, **named):
    if sender.name == "hooked":
        hear(signal.name, *(named[name] for name in ("result", "exception", "state") if name in named))
        if signal is signals.task_postrun:
            record(named["kwargs"]["tag"], hooked.request.heard)


@signals.task_revoked.connect
def on_revoked(request, terminated, expired, **named):
    if (tag := request.kwargs.get("tag")) and tag[1] == "watched":
        append("runs", [[tag[0], "task_revoked"], None, {"terminated": terminated, "expired": expired}])


for name in ("task_prerun", "task_success", "task_retry", "task_failure", "task_postrun"):
    getattr(signals, name).connect(on_signal)
watch_messages()
