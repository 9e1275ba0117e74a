"""`check --deploy --tag celery` names the lines that would fail or differ after the switch, and no others."""

import ast
import logging
import re
import subprocess
import sys
from importlib import import_module, invalidate_caches
from io import StringIO
from pathlib import Path
from textwrap import indent

import pytest
from django.core.checks import run_checks
from django.core.management import call_command
from django.db import connections
from psycopg import IsolationLevel

from django_dhara.contrib import celery
from django_dhara.contrib.celery._audit.report import _summary, check_file, check_settings
from django_dhara.contrib.celery._checks import check_celery, check_source
from django_dhara.contrib.celery._missing import ATTRIBUTE_HINTS, MODULE_HINTS
from django_dhara.contrib.celery._relay import _warn_about_time_limits
from django_dhara.contrib.celery._sending import OPTIONS
from django_dhara.signals import child_started

pytestmark = pytest.mark.thorough

LAYER = celery.__name__
HEAD = f"""
import asyncio, dataclasses, datetime, os, pathlib, typing
from django.db import transaction
from django.utils.functional import SimpleLazyObject
from {LAYER} import Task, chain, chord, current_app as app, current_task, group
from {LAYER} import Celery, exceptions, schedules, shared_task, signals, states
from {LAYER}.result import AsyncResult, GroupResult, ResultSet
from tests.app.models import Parcel
from tests.app.typed import Color, Level
lazy = SimpleLazyObject(lambda: 1 / 0)
@shared_task
def add(x=0): ...
@shared_task(ignore_result=True)
def quiet(): ...
"""
IN_TASK = "@shared_task(bind=True)\ndef work(self, other):\n"

#: Each source marks the lines that are reported. A name with a dot is that of the function that refuses at run time.
SOURCES = {
    "imports": """
    import celery.exceptions  # W140
    import os, celery as c  # W140
    from celery.signals import task_prerun  # W140
    from celery import Task  # dhara: checked
    from .celery import app
    import celery_once
    from kombu import Queue, Exchange
    from kombu.utils.json import register_type  # W140
    from billiard.exceptions import SoftTimeLimitExceeded  # W140
    formatter = "celery.app.log.TaskFormatter"  # W141
    file = "celery.log"
    if typing.TYPE_CHECKING:
        from celery import Celery
""",
    "errbacks that older versions cannot call": """
    add.s().on_error(refund.s(order=1))  # W143
    add.apply_async(link_error=[add.s(), refund.s(1)])  # W143
    add.s().link_error(add.s() | add.s())  # W143
    add.s().link_error(refund.s(1).set(queue="a"))  # W143
    add.s().link_error(chain([add.s(), add.s()]))  # W143
    add.s().link_error(chain(add.si(), add.s()))
    add.apply_async(link_error=[refund.s(), refund.si(1, 2), report.s(order=1), work.s(), other], link=refund.s(1))
    add.s().on_error(refund.si(1, 2).set(expires=other))  # W143
    add.s().on_error(release.si(1, 2))  # W143
    add.s().on_error(refund.si(1, 2) | add.si()), add.s().on_error(refund.s(1).set(immutable=True))
    add.s().on_error(chain(add.si(each) for each in other)), add.s().on_error(refund.si(1, 2).clone())
    add.apply_async(link_error=[Parcel]), other.on_error(Parcel)
    add.s().on_error(add.si(1).set(countdown=5)), add.s().on_error(release.s())
@shared_task(rate_limit="1/h")
def release(order, amount): ...
@shared_task
def refund(task_id, order=None): ...
@shared_task
def report(request, exc, traceback, order): ...
""",
    "task.retry": """
    self.retry(link_error=add.s())  # W143
""",
    "lasting setup": """
    import decimal, locale
    from django.utils import translation
    decimal.getcontext().rounding = decimal.ROUND_HALF_UP  # W143
    print(decimal.getcontext().prec)
    from django.urls import set_script_prefix
    set_script_prefix("/shop/")  # W143
    locale.setlocale(locale.LC_ALL, "C")  # W143
    translation.activate("fr")
    def ready(self):
        add.time_limit = 30
        translation.activate("fr")  # W147
        decimal.getcontext().prec = 10
    locale.setlocale(locale.LC_ALL)
""",
    "the worker's command": """
    import sys
    from sys import argv
    sys.argv[0].endswith("celery")  # W143
    "worker" in argv  # W143
    program = os.path.basename(sys.argv[0])
    program == "celery"  # W143
    any("celery" in each for each in sys.argv)  # W143
    "dhara_worker" in sys.argv, "test" in sys.argv, other == "celery", argv[1] in ("celery", "dhara_worker")
    "celery" in sys.argv[0] or "dhara_worker" in sys.argv, sys.argv[1] == "purge_celery_results"
    __import__("re").match(".*celery", sys.argv[0])  # W143
    {"worker", "beat"} & set(sys.argv)  # W143
    print(["docker", "logs", "celery", *sys.argv[1:]])
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.production")  # W143
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
    Celery("shop")
""",
    # The empty functions are the stubs that the check must report.
    "other services": """
    app.send_task(f"billing.{other}")  # W146
    app.send_task(add.name)
    app.signature("billing.refund"), app.signature(other)  # W146
    Celery("billing", broker=other)  # W146
@shared_task(name="billing.charge", queue="billing")
def charge(n):  # W146
    "The billing service implements it."
@app.task(name="billing.pay")
def pay(n): raise NotImplementedError("billing")  # W146
@app.task(name="billing.void")
def void(n): raise RuntimeError("implemented elsewhere")  # W146
@app.task(name="ping")
def ping(): return "pong"
""",
    "chords in older Celery": """
    header = group(add.s(), add.s())
    body = add.s()
    chord(header)(body, countdown=6)  # W143
    chord(header, body).apply_async(countdown=6)  # W143
    (header | body).set(countdown=6)  # W143
    chain(header, body).apply_async(countdown=6)  # W143
    (body | header).apply_async(countdown=6), header.apply_async(countdown=6), chord(header, body.set(countdown=6))
    flow = header | body.on_error(add.s()) | add.s()  # W143
    chord(header, header).on_error(add.s()).delay()  # W143
    chord(header, body).on_error(add.s()).delay()
    (body | body.on_error(add.s()) | header).delay()
    (header | body | body).delay()
    loop = loop | add.s()
""",
    "calls in older Celery": """
    app.send_task("slow")  # W143
    app.send_task(slow.name)  # W143
    app.send_task("slow", expires=None), slow.delay(), app.send_task(add.name)
    add.starmap([]).set(countdown=4)  # W143
    add.chunks([], 2).on_error(add.s())  # W143
    add.map([]).apply_async(countdown=4)
    raise exceptions.Reject  # W143
    raise exceptions.Reject("no", requeue=False)  # W143
    raise exceptions.Reject("later", requeue=True)
@shared_task(name="slow", expires=2)
def slow(): return 1
""",
    "hooks": """
    AsyncResult(self.request.id), add.delay(self.request.id)
    self.request.chord = None  # W143
    getattr(self.request, "periodic_task_name", None)  # W143
    self.request.delivery_info["priority"] = 0  # W143
    self.request.delivery_info.update(priority=0)  # W143
    self.request.chain = self.request.headers["a"] = self.request.mine = None
    print(self.request.delivery_info["priority"])
class Reporting(Task):
    def after_return(self, status, value, task_id, *rest):
        self.AsyncResult(task_id).forget()  # W143
        add.delay(task_id)  # W143
        add.delay(value)
        self.request.chain = None  # W143
    def on_retry(self, exc, task_id, *rest):
        self.update_state(task_id, state="WAITING")  # W143
    def apply_async(self, *args, **options):  # W142
        return super().apply_async(*args, **options)
def flag(sender, task_id, **named):
    sender.update_state(task_id, state="NEEDS_REVIEW")  # W143
    named["job"].update_state("failed")
signals.task_failure.connect(flag)
@signals.task_success.connect
def announce(sender, **named):
    add.delay(sender.request.id)  # W143
def finalize(**named):
    all(AsyncResult(each).ready() for each in "ab")  # W143
signals.task_postrun.connect(finalize)
@signals.task_prerun.connect
def begin(task_id, **named):
    add.delay(task_id, None)
""",
    "savepoints": """
    with transaction.atomic():
        savepoint = transaction.savepoint()
        add.delay()
        transaction.savepoint_rollback(savepoint)  # W144
    with transaction.atomic():
        try:
            other.save()
        except IntegrityError:  # W144
            add.delay()
        try:
            with transaction.atomic():
                other.save()
        except IntegrityError:
            add.delay()
        try: other.save(atomic=True)
        except Exception: add.delay()  # W144
        try: other.get_or_create()
        except IntegrityError: add.delay()
        try: other.get_or_create(), other.create()
        except  IntegrityError: add.delay()  # W144
        try: other.parse()
        except (InvalidDataError, other.kombu.exceptions.OperationalError): add.delay()
        except Exception: add.delay()
""",
    "listeners": """
    add.delay().get(on_message=print)  # W143
    add.delay().get(callback=print)
    GroupResult("id", []).get(callback=print)  # W143
    print(self.request.argsrepr)  # W141
""",
    "own info": """
    print(self.AsyncResult(self.request.id).info)  # W143
    own = AsyncResult(self.request.id)
    print(own.traceback)  # W143
    print(AsyncResult(other).info)
    self.update_state(state="HALF", meta={})
    print(own.info)
""",
    "late receivers": """
    app.on_after_configure.connect(print)  # W143
    app.on_after_finalize.connect(print)
    own = Celery("shop")
    own.on_after_configure.connect(print)
""",
    "late changes": """
    from django_dhara.contrib.celery import chain, chord, group
    body, steps, jobs, sent = add.s(), [add.s(), add.s()], [], add.s()
    body.set(countdown=1)
    flow = chord([add.s(), add.s()], body)
    body.on_error(add.si())  # W143
    body.kwargs["dry_run"] = True  # W143
    flow.link_error(add.si())
    flow = chain(*steps)
    for step in steps:
        step.link(add.s())  # W143
    flow = group(jobs)
    jobs.append(add.s())  # W143
    result = group(sent, sent).delay()
    sent.set(countdown=1)
    body = add.s()
    body.set(countdown=1)
    flow = body | add.s()
    body.set(countdown=1)  # W143
    flow = chain(
        flow,
        add.s(),
    )
    flow.link_error(add.si())
    ids = []
    call = add.s(ids + [1])
    ids.append(2)
""",
    "connections": """
    transaction.set_autocommit(False)  # W144
    transaction.set_autocommit(True)
    from django.db import connection
    connection.execute_wrappers.append(print)  # W144
    with connection.execute_wrapper(print):  # W144
        add.delay()
    with transaction.atomic(using="replica"):
        add.delay()  # W144
        with transaction.atomic():
            add.delay()
    with transaction.atomic("default"):
        add.delay()
""",
    "variables": """
    result = add.delay()
    result.backend  # W141
    result._cache  # W141
    result.parent, result.id, self.request.log, app.conf.result_expires, app.steps, lazy.backend, other.backend
    result = result.get()
    result.backend
    current_task.request.chord  # W141
    find(1).backend  # W141
    app.tasks["a"].backend  # W141
    return lambda app: app.backend
made = (lambda: Celery[Task]("made"))()
@made.task(bind=True)
def of_made(self):
    self.backend  # W141
    made.amqp  # W141
    Celery[Task]().amqp  # W141
def find(id) -> typing.Optional[AsyncResult]: ...
@signals.worker_ready.connect
def ready(sender, **named):
    sender.hostname
    sender.controller  # W141
    sender.app.connection()  # W141
@signals.task_prerun.connect
def before(task, **named):
    task.backend  # W141
""",
    "overrides": """
    pass
class Guarded(AsyncResult):
    def _maybe_set_cache(self, meta):  # W142
        return super()._maybe_set_cache(meta)
    def get(self):
        return self._helper(super().get())
    def _helper(self): ...
class Named(app.Task):
    def shadow_name(self): ...  # W142
    def annotate(cls): ...  # W142
    def start(self): ...
    def __init__(self):
        self._client = None
    def __call__(self):
        self._client = self._client or 1  # W147
""",
    "other forms of calls": """
    transaction.on_commit(partial(add.apply_async, routing_key="a"))  # W143
    group(other, routing_key="a")  # W143
    group(other) | add.s(), add.s() | group(other) | add.si()
    chord(other)(add.s()).parent.save()  # W141
    chord(other)(brief.s())  # W143
    chord(brief.s(), add.s())
    add.apply_async(link=brief.s())  # W143
    add.apply_async(connection=other)  # W143
    app.tasks.get("a").backend  # W141
    app.control.inspect().reserved()  # W143
    app.control.inspect().active()  # W143
    lazy().backend
@shared_task(expires=5, autoretry_for=[OSError])
def flaky(): ...  # W143
@shared_task(expires=5, autoretry_for=[OSError], priority=9)
def urgent(): ...
@shared_task(expires=5)
def brief(a: AsyncResult | None, b: "typing.Optional[AsyncResult]", c: list[AsyncResult]):
    a.backend  # W141
    b.backend  # W141
    c.backend
    brief.apply_async(countdown=1)  # W143
    brief.retry()  # W143
    brief.s().apply_async(countdown=1)  # W143
    brief.apply_async(countdown=1, expires=None), brief.apply_async(), brief.delay(countdown=1)
    with transaction.atomic():
        add.delay()
        transaction.set_rollback(True)  # W144
class Base(Task):
    def on_failure(self, error, task_id):
        self.update_state(task_id, "SAD"), self.log  # W143
        super().update_state(state="FAILURE")  # W141
        os.chdir("/")  # W147
shared_task(base=Base, log=None)(lambda: 1)
""",
    "control": """
    app.control.revoke(other, terminate=True, signal="SIGINT")  # W143
    AsyncResult(other).revoke()  # W143
    other.revoke(terminate=True)  # W147
    app.send_task("elsewhere")  # W146
    app.send_task("audited.add")
    minute = str(random.randint(0, 59))
    schedules.crontab(minute)  # W143
    schedules.crontab(hour=randrange(24))  # W143
    schedules.crontab(minute=int(other), nowfun=lambda: datetime.datetime.now())
    os.chdir("/")  # W147
    self.retry(throw=False)  # W143
    try: self.retry(countdown=1)  # W143
    except Exception: self.retry(countdown=2)
    try: self.retry(countdown=3)
    except exceptions.Retry: raise
    except Exception: ...
    try: self.retry(countdown=4)
    except OSError: ...
    asyncio.get_event_loop()  # W147
    try: ...
    except (OSError, exceptions.SoftTimeLimitExceeded): ...  # W143
    except KeyError: ...
    except: ...
    AsyncResult(other).state == states.PENDING  # W143
    app.control.terminate(other)  # W147
def poll(id):
    AsyncResult(id).state == "PENDING"
    AsyncResult(id).state == "STARTED"
""",
    "retries and errbacks": """
    self.retry(max_retries=20)
    AsyncResult(self.request.id).state == "REVOKED"  # W143
@shared_task(bind=True, autoretry_for=[OSError])
def poll(self):
    self.retry(countdown=1)
    self.retry(max_retries=20)  # W143
    print(self.override_max_retries)  # W143
    print(self.request.hostname.split("@"))  # W143
    open(f"export_{self.request.id[:8]}.csv")  # W143
    own = str(current_task.request.id)
    print(own.split("-")[0])  # W143
    print(own.partition("-")[0])  # W143
    print(f"{own:.8}")  # W143
    print(own[:36], own.split("/")[0], f"{own:.>40}", other.pull_request.id[:8])
    print(own.replace("-", "")[0:12])  # W143
    print(add.delay().id[:8])  # W143
    print(other.celery_task_id[:8])  # W143
    print(own[-8:], own.split("-")[-1], other.id[:8], self.request.args[:8], own[24:36], own[-12:-4])
    print(Parcel.objects.filter(task_id=own)[:10], f"Task {own} has failed"[:200], own[:-4])
    loop = loop or loop.replace("a", "")[:3]
@shared_task
def refund(request, exc, traceback):
    print(request.id, exc.args)
    print(request.args[0])  # W143
@shared_task
def failed(request, exc, traceback):
    print(request.id, exc.args, traceback.upper())
    print(exc.retryable)  # W143
@signals.before_task_publish.connect
def hold(headers, **named):
    headers["tenant"] = headers["eta"]
    headers["eta"] = None  # W143
@signals.before_task_publish.connect
def add_user(body, **named):
    body[1]["_user"] = 7  # W143
    kwargs = body[1]
    kwargs["_user"] = kwargs["user"]  # W143
    args, named, embed = body
    named["_user"] = args[0] = 7  # W143
    body[1].update(_user=7)  # W143
def render(body):
    from os import environ
    body[1]["title"] = environ["TITLE"] = "Hello"
""",
    "processes": """
    try: other.wait()
    except (OSError, SystemExit): other.kill()  # W143
@signals.worker_init.connect  # W143
def load(**named): ...
signals.celeryd_init.connect(load)  # W143
signals.worker_process_init.connect(load)
import multiprocessing, tempfile, threading
from multiprocessing import Value, current_process
LOCK = multiprocessing.Lock()  # W143
OWN_LOCK = threading.Lock()
class Pool:
    used = Value("i")  # W143
    folder = tempfile.mkdtemp()  # W143
    def __hash__(self): return hash(self.folder)
    def open(self, url):
        lock, folder = multiprocessing.Lock(), tempfile.mkdtemp()
        process = current_process()
        name = process.name  # W143
        process._config["daemon"], pid = False, current_process().pid
        hash(url), hash(self) == hash(url)
        return f"lock-{hash(url)}"  # W143
    def digest(self, hash): return str(hash(self))
with tempfile.NamedTemporaryFile() as file: ...
if __name__ == "__main__": queue = multiprocessing.Queue()
else: queue = multiprocessing.Queue()  # W143
def shard(url): return hash(url)  # W143
import atexit
atexit.register(print)  # W143
@atexit.register
def clean_up(): ...  # W143
if __name__ == "__main__": atexit.register(print)
else: atexit.register(print)  # W143
import os, random
os.register_at_fork(before=int)  # W143
random.seed()
@shared_task
def draw():
    random.seed(7)  # W147
    random.Random().seed(7)
""",
    "locks and shutdown": """
    pass
def debounce(cache, redis, seen):
    if cache.add("pending", 1):  # W143
        add.delay(1, 2)
    redis.set("pending", 1, nx=True)  # W143
    redis.set("count", 1), seen.add(1)
def exclusive(cache):
    try:
        cache.add("running", 1) and add.delay(1, 2)
    finally:
        cache.delete("running")
def remember(cache): cache.add("key", 1)
def late(cache, cached_ids):
    def go(): cache.add("key", 1) and add.delay(1, 2)
    transaction.on_commit(go)
    transaction.on_commit(lambda: cache.add("key", 1) and add.delay(1, 2))
    cached_ids.add(1)
@signals.worker_shutting_down.connect  # W147
def stop(**named): ...
""",
    "weak receivers": """
    @signals.task_failure.connect  # W143
    def tell(**named): ...
    @signals.task_failure.connect(sender=add)  # W143
    def tell_again(**named): ...
    @signals.task_failure.connect(weak=False)
    def kept(**named): ...
    signals.task_failure.connect(kept)  # W143
    signals.task_failure.connect(kept, retry=True)
    signals.task_failure.connect(lambda **named: 0)  # W143
    signals.task_failure.connect(Hook().notify)  # W143
    class Local: ...
    signals.task_failure.connect(Local().notify)  # W143
    hook = Hook()
    signals.task_failure.connect(hook.notify)  # W143
    signals.task_failure.connect(self.notify), signals.task_failure.connect(other)
    signals.task_failure.connect(SHARED.notify), signals.task_failure.connect(count)
    other.connect(lambda: 0), signals.task_failure.connect(other.find("notify"))
class Hook:
    def notify(self, **named): ...
SHARED = Hook()
@signals.task_failure.connect
def count(**named): ...
""",
    "startup": """
    add.delay(), other.delete()
if False:
    add.delay()  # W143
    if __name__ == "__main__": add.delay()
    class Shop(apps.AppConfig):
        def ready(self):
            cache.delete("lock")  # W143
            Thread(target=lambda: add.delay()).start()  # W143
            add.s().delay()  # W143
            add.delay_on_commit()  # W143
            os.remove("lock")  # W143
            tracemalloc.start(), handlers.remove(first)
            def later(): cache.delete("lock")
        def other(self): cache.delete("lock")
    class Upload:
        def ready(self): add.delay()
    @app.on_after_finalize.connect
    def warm(sender, **named):
        add.delay()  # W143
""",
    "getattr": """
    result = AsyncResult(other)
    getattr(result, "retries", 0)  # W141
    hasattr(result, "queue")  # W141
    getattr(self.request, "argsrepr", "")  # W141
    getattr(self.request, "origin", "")  # W141
    self.request.get("children", [])  # W141
    self.request.get("chord")  # W141
    self.request.get("chain")[0]  # W141
    hasattr(self.request, "chord"), bool(self.request.get("chain"))
    vars(self.request)["kwargsrepr"]  # W141
    self.request.__dict__.get("origin")  # W141
    self.request.get("tenant"), vars(self.request)["eta"], other.get("children"), self.request.headers.get("origin")
    getattr(result, "state"), getattr(self.request, "tenant", None), getattr(other, "retries"), getattr(result, other)
""",
    "caught classes": """
    import socket
    from django_dhara.contrib.celery.exceptions import TimeoutError as Late
    try: AsyncResult(other).get(timeout=1)
    except OSError: ...  # W143
    except (KeyError, TimeoutError): ...  # W143
    except exceptions.CeleryError: ...  # W143
    except exceptions.Terminated: ...  # W143
    except socket.timeout: ...  # W143
    except (other.TaskError, other.TimeoutError): ...
    try: AsyncResult(other).wait()
    except Late: ...
    except exceptions.TaskError: ...  # W143
    except IOError: ...  # W143
    except (exceptions.TimeLimitExceeded, exceptions.TaskRevokedError, exceptions.Terminated): ...
    except (OSError, exceptions.CeleryError): ...
    except: ...
    try: other.get()
    except OSError: ...
""",
    "transactions": """
    with transaction.atomic():
        result = add.delay()
        result.get()  # W144
        group(add.s(), add.s())().join(timeout=1)  # W144
        add.apply().get(), AsyncResult(other).get()
        transaction.on_commit(lambda: add.delay().get())
    result.get()
    add.delay()
    raise ValueError
@transaction.atomic
def refund(id):
    AsyncResult(id).revoke()  # W143
    raise OSError  # W144
@shared_task(bind=True)
def hand_over(self):
    with transaction.atomic():
        add.delay()
        return self.replace(add.s())  # W144
    with transaction.atomic():
        add.delay()
        self.retry(countdown=1)  # W144
    with transaction.atomic():
        return add.delay()
    add.s() | group(add.s(), add.s()).set(countdown=900) | add.s()  # W143
    self.replace(chain(add.s(), add.s()).set(queue="default"))  # W143
    group(chain(add.s(), add.s()).set(priority=1) for _ in "ab")  # W143
    print(group(add.s(), add.s()).set(countdown=900)), group(add.s(), add.s()).set(countdown=900).delay()
    raise exceptions.Retry("not ready")  # W143
@transaction.atomic
def log_out(token):
    token.revoke()
    raise OSError
class Atomic(Task):
    def __call__(self, *args):
        with transaction.atomic():
            return super().__call__(*args)  # W144
        return self.run(*args)
class View:
    @transaction.atomic
    def post(self):
        add.run()
class Reporting(Task):
    def on_failure(self, exc, *rest):
        self.update_state(state="ERROR")  # W143
def rolled_back():
    with transaction.atomic():
        yield
        raise LookupError  # W144
@transaction.atomic
def pay():
    try:
        add.delay()
    except OSError:
        add.delay()
        raise  # W144
    except ValueError:
        raise
""",
    "_unmapped.raise_unsupported": """
    app.control.purge()  # W141
    GroupResult.restore(other)  # W141
    group(add.s(), add.s()).delay().save()  # W141
    schedules.solar("sunset", 1, 2)  # W141
    AsyncResult(other, task_name="a")  # W141
    AsyncResult(task_id=other)
""",
    "task.update_state": """
    self.update_state(state=states.FAILURE)  # W141
    self.update_state(other, "HALF")  # W141
    self.update_state(self.request.id, "HALF", {})
    self.update_state(state="HALF")
""",
    "_request.get": """
    self.request.chain[0]  # W141
    if self.request.chain and len(self.request.callbacks): ...
""",
    "_request.raise_read_only": """
    self.request.chain.append(add.s())  # W141
    self.request.chain = [add.s()]  # W141
    self.request.chain = self.request.callbacks = None
    self.request.chain[:] = []
""",
    "_sending._warn_about_options": """
    add.apply_async(routing_key="a")  # W143
    add.s().set(delay=5)  # W143
    add.apply_async(serializer="pickle")  # W145
    add.apply_async(args=[1], countdown=1, serializer="json"), add.delay(exchange=1), self.retry(exc=other)
    add.s() | add.s().set(expires=5)  # W143
    add.s().set(expires=5) | add.s()
    add.apply_async(countdown=1, expires=5)  # W143
    add.s().set(eta=other, expires=other)  # W143
    add.apply_async(expires=5), add.apply_async(countdown=1, expires=None), add.apply_async(countdown=0.0, expires=5)
    add.s().set(countdown=5).set(expires=60).delay()  # W143
    add.s().set(expires=60).apply_async(countdown=5, queue="default"), self.retry(countdown=0, expires=60)
    add.s() | quiet.s()  # W141
    add.apply_async(link=add.s(x=1))  # W141
    chain(quiet.s(), quiet.si(), add.s(*other), add.s(removed_by_an_override=1))
    frozen = quiet.s()
    frozen.set(immutable=True)
    add.s() | frozen
""",
    "_batch.warn_if_duplicate": """
    add.apply_async(task_id=f"order-{other}")  # W143
""",
    "_sending.send": """
    app.send_task("audited.add", task_id=other)  # W143
    fresh = other.uuid4()
    add.apply_async(task_id=None), self.retry(task_id=self.request.id)
    add.apply_async(task_id=str(fresh)), self.update_state(task_id=self.request.id, state="BUSY")
""",
    "_flows._steps_to_run": """
    chain(add.s(), group(add.s() for _ in other), add.s())  # W143
    chain(group([add.s(), add.s()]), add.s()), group(other) | add.si()
""",
    "result.get": """
    quiet.delay().get()  # W143
    add.delay().get()
""",
    "_signature.enqueue": """
    pass
class Dropping(Task):
    def apply_async(self, args, kwargs, **options):  # W142
        return super().apply_async(args, kwargs)
class Buffering(Task):
    def apply_async(self, *args, **options):  # W142
        self.buffer.append(lambda: transaction.on_commit(lambda: Task.apply_async(self, *args, **options)))
""",
    "result.native_result_of": """
    pass
class Late(Task):
    def apply_async(self, *args, **options):
        transaction.on_commit(lambda: Task.apply_async(self, *args, **options))
class Notifying(Task):
    def apply_async(self, *args, **options):  # W142
        transaction.on_commit(print)
        transaction.on_commit(lambda: Task.apply_async(self, *args, **options))
""",
}
#: The refusals that the check cannot foresee, with the words in which the manual says so.
IN_THE_MANUAL = {
    "_running._send_retry": "an override drops a retry",
}


@pytest.fixture
def audit(app, tmp_path, monkeypatch):
    """Check a module, and return the messages by the text of their lines."""
    monkeypatch.syspath_prepend(tmp_path)

    def audit(source, *, is_imported=True):
        (path := tmp_path / "audited.py").write_text(HEAD + source)
        if is_imported:
            import_module("audited")
        lines = ["", *path.read_text().splitlines()]
        return {lines[int(each.obj.rpartition(":")[2])].strip(): each for each in check_file("audited", path)}

    yield audit
    for name in [name for name in sys.modules if name.startswith("audited")]:
        del sys.modules[name]


def assert_marked_lines_are_reported(audit, source, **options):
    marked = {line.strip(): f"dhara.{line[-4:]}" for line in source.splitlines() if re.search(r"# W\d+$", line)}
    assert {line: message.id for line, message in audit(source, **options).items()} == marked


@pytest.mark.parametrize("name", SOURCES)
def test_a_difference_is_reported_with_its_line(audit, name):
    assert_marked_lines_are_reported(audit, IN_TASK + SOURCES[name])


@pytest.mark.parametrize("variable", ["", "DHARA_PROCESSES=2", "DHARA_CAPACITY=video:drain-timeout=9,processes=2"])
def test_warnings_about_threads_stop_when_the_project_uses_processes(audit, monkeypatch, settings, caplog, variable):
    if variable:
        monkeypatch.setenv(*variable.split("=", 1))
    settings.TASKS = {**settings.TASKS}  # the backend reads its options again
    source = (
        '    os.chdir("/")\n    app.control.revoke(other, signal="SIGINT")\n@shared_task(time_limit=1)\ndef slow(): ...'
    )
    found = audit(IN_TASK + source).values()
    _warn_about_time_limits()
    advice = ["--processes" in text for text in (*(each.hint for each in found), _summary({}).msg, caplog.text)]
    assert advice == ([False] * 3 if variable else [True] * 4)


def test_each_refusal_and_warning_of_the_layer_is_found_early_or_listed_in_the_manual():
    places = {
        f"{path.stem}.{function.name}"
        for path in Path(celery.__file__).parent.rglob("*.py")
        for function in ast.walk(ast.parse(path.read_text()))
        if isinstance(function, ast.FunctionDef)
        for call in ast.walk(function)
        if isinstance(call, ast.Call) and getattr(call.func, "id", "") in ("NotSupported", "warn")
    }
    assert places == {name for name in SOURCES if "." in name} | IN_THE_MANUAL.keys()
    manual = (Path(__file__).parents[3] / "docs/moving/celery.md").read_text()
    assert all(words in manual for words in IN_THE_MANUAL.values())


def test_each_missing_module_and_attribute_is_reported_with_its_remedy(audit):
    owners = {
        "Celery": "app", "Settings": "app.conf", "Task": "self", "Context": "self.request", "Signature": "add.s()",
        "AsyncResult": "add.delay()", "ResultSet": "ResultSet([])", "Signal": "signals.task_prerun",
        "Control": "app.control", "Inspect": "app.control.inspect()", "crontab": "schedules.crontab()",
        "BaseSchedule": "schedules.schedule(1)",
    }  # fmt: skip
    expected = {f"import {LAYER}.{name}": remedy for name, remedy in MODULE_HINTS.items()}
    for owner, hints in ATTRIBUTE_HINTS.items():
        start = f"{owners[owner]}." if owner in owners else f"from django_dhara.contrib.{owner} import "
        module = sys.modules.get(f"django_dhara.contrib.{owner}")
        expected |= {start + name: remedy for name, remedy in hints.items() if not hasattr(module, name)}
    found = audit(IN_TASK + "".join(f"    {line}\n" for line in expected))
    assert {line: message.hint for line, message in found.items()} == expected


def test_a_module_that_nothing_imports_is_read_but_not_run(audit):
    source = '@app.task(name="a", bind=True)  # W146\ndef named(self):\n    self.backend  # W141\n1 / 0'
    assert_marked_lines_are_reported(audit, source, is_imported=False)


def test_atomic_requests_and_the_list_of_queues_count(audit, monkeypatch, settings):
    monkeypatch.setitem(connections.settings["default"], "ATOMIC_REQUESTS", True)
    settings.TASKS = {"default": {"BACKEND": "django_dhara.backend.DharaBackend"}}
    source = """
def view(request):
    add.delay().get()  # W144
    add.apply_async(queue="mail")  # W143
@transaction.non_atomic_requests
def other_view(request):
    add.apply_async(queue="celery").get()
"""
    assert_marked_lines_are_reported(audit, source)


def test_each_parameter_that_needs_pickle_is_reported(audit, app):
    app.conf.task_serializer = app.conf.result_serializer = "pickle"
    expected = {
        "typing.Any": "no precise", "str | dict": "no precise", "dict[int, str]": "keys become",
        "list[tuple[int, ...]]": "a tuple", "Level": "plain value", "'list[Parcel]'": "loaded again",
        "Exception": "cannot be stored", "'Undefined'": "cannot be read", "Checked": "__post_init__", "Row": "a tuple",
        "datetime.datetime": "fixed offset", "typing.Counter[str]": "plain value", "ContentFile": "a file",
    }  # fmt: skip
    fine = ["list[int] | None", "dict[str, datetime.date]", "Color", "typing.Literal['a']", "Scan"]
    source = """
from django.core.files.base import ContentFile
class Row(typing.TypedDict):
    size: tuple[int, int]
@dataclasses.dataclass
class Scan:
    file: pathlib.Path
    pages: dict[int, tuple[Level, "Scan"]]
class Checked(Scan):
    def __post_init__(self): ...
@app.register_task
class Ship(Task):
    @staticmethod
    def run(scan: Scan): print(scan)  # class
@shared_task
def count() -> dict[int, int]: return {}  # result
"""
    for number, hint in enumerate([*expected, *fine]):
        source += f"@shared_task(bind=True)\ndef task{number}(self, a: {hint}, *unused): print(self, a)  # {hint}\n"
    found = {line.partition("# ")[2]: message.msg for line, message in audit(source).items()}
    expected |= {"class": "cannot use its annotation", "result": "keys become"}
    assert found.keys() == expected.keys()
    assert [hint for hint, words in expected.items() if words not in found[hint]] == []


def test_options_and_routes_without_an_effect_are_reported(app):
    app.conf.task_routes = {"a": {"routing_key": "mail"}, "b": {"routing_key": "mail", "queue": "mail"}}
    app.conf.task_routes["b"] |= {"headers": {"tenant": "acme"}, "expiration": 5}
    app.task(name="a", trail=False)(lambda: 1)
    app.task(name="b", acks_on_failure_or_timeout=False)(lambda: 1)
    assert [message.msg for message in check_celery()] == [
        "The route of a has no effect.",
        "The option 'acks_on_failure_or_timeout' of b has no effect.",
        "The option 'expiration' in the route of b has no effect.",
    ]


@pytest.fixture
def installed_site(audit, tmp_path, monkeypatch, settings):
    (package := tmp_path / "site-packages/audited_site").mkdir(parents=True)
    for name, source in {"__init__": "", "urls": "urlpatterns = []", "late": "\nimport celery", "bad": "("}.items():
        (package / f"{name}.py").write_text(source)
    monkeypatch.syspath_prepend(package.parent)
    monkeypatch.setattr("django_dhara.tasks.sources.project_files", list)
    monkeypatch.chdir(package.parent)
    settings.ROOT_URLCONF = "audited_site.urls"


@pytest.mark.parametrize("deploy", [False, True])
def test_the_source_is_read_only_with_deploy_and_even_if_the_site_is_installed(installed_site, deploy):
    call_command("check", tags=["celery"], deploy=deploy, stdout=(output := StringIO()), stderr=output)
    for text in "\naudited_site/late.py:2: (dhara.W140)", "Read 4 files (audited_site)":
        assert (text in output.getvalue()) == deploy


def test_the_check_imports_the_views_the_middleware_and_the_template_tags(installed_site, settings):
    Path("audited_site/stamp.py").write_text("class Stamp: ...")
    Path("audited_site/menu.py").write_text("from django.template import Library\nregister = Library()")
    invalidate_caches()
    settings.MIDDLEWARE = ["only_on_the_site.Middleware", "audited_site.stamp.Stamp"]
    settings.TEMPLATES = [settings.TEMPLATES[0] | {"OPTIONS": {"libraries": {"menu": "audited_site.menu"}}}]
    call_command("check", tags=["celery"], deploy=True, stdout=(output := StringIO()), stderr=output)
    assert sys.modules.keys() >= {"audited_site.urls", "audited_site.stamp", "audited_site.menu"}


def test_a_line_that_cannot_be_checked_does_not_hide_the_others(audit):
    source = "odd = shared_task(ignore_result=lazy)(lambda: 1)\n"
    source += "def wait():\n    odd.delay().get()  # W148\n    app.amqp  # W141"
    assert_marked_lines_are_reported(audit, source)


def test_the_source_is_not_read_in_a_view(installed_site, monkeypatch):
    monkeypatch.delitem(sys.modules, "django.core.management.commands.check", raising=False)
    assert check_source() == []


def test_the_tag_includes_the_checks_of_the_settings(app, settings):
    settings.DHARA = {"REDUCT": "a.b"}
    assert "REDUCT" in str(run_checks(tags=["celery"]))


def test_the_project_has_to_decide_on_sizes_the_drain_and_loggers(app, settings, monkeypatch):
    backend = {"BACKEND": "django_dhara.backend.DharaBackend"}
    settings.TASKS = {"default": backend}
    loggers = "celery", "celery.app.trace", "celery.task", "celery_once", None
    monkeypatch.setitem(settings.LOGGING, "loggers", {name: {"handlers": ["file"]} for name in loggers})
    assert [message.id for message in check_settings()] == ["dhara.W149"] * 5
    options = {"MAX_PAYLOAD_BYTES": 10**7, "MAX_RESULT_BYTES": 1000}
    monkeypatch.setenv("DHARA_DRAIN_SECONDS", "600")
    settings.TASKS = {"default": backend | {"OPTIONS": options}}
    settings.LOGGING["loggers"]["django_dhara"] = {}
    assert [*check_settings()] == []
    monkeypatch.setattr("django.conf.settings.LOGGING", None)
    assert [*check_settings()] == []


def test_eager_mode_is_announced(app):
    def mentions(text):
        return any(text in message.msg for message in check_settings())

    assert not mentions("eager")
    app.conf.task_always_eager = True
    assert mentions("eager")


@pytest.mark.parametrize(
    ("line", "expected"),
    [("", ["no Celery app", "W102", "I101"]), ("1 / 0", ["E101", "by zero (in shop.tasks, line 4)"])],
)
def test_the_checks_run_if_only_a_module_with_tasks_imports_the_layer(tmp_path, line, expected):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/tasks.py").write_text(
        f"from {LAYER} import shared_task\n@shared_task(pydantic=True)\ndef a(): ...\n{line}"
    )
    settings = "TASKS = {'default': {'BACKEND': 'django_dhara.backend.DharaBackend'}}\n"
    settings += "INSTALLED_APPS = ['django_dhara', 'shop']"
    (tmp_path / "shop_settings.py").write_text(settings)
    words = ["check", "--deploy", "--tag=celery", "--settings=shop_settings", f"--pythonpath={tmp_path}"]
    output = subprocess.run(
        [sys.executable, "-m", "django", *words], capture_output=True, text=True, check=False
    ).stderr
    assert [text for text in expected if text not in output] == [], output


def test_celerys_null_handlers_do_not_hide_a_tasks_errors(app, monkeypatch):
    logger, configured = logging.getLogger("celery.task"), logging.NullHandler()
    configured.name = "null"
    monkeypatch.setattr(logger, "handlers", [logging.NullHandler(), configured])
    child_started.send(None)
    assert logger.handlers == [configured]


@pytest.mark.parametrize(("url", "first"), [("redis://", "low"), ("amqp://", "high")])
def test_the_summary_says_which_priorities_run_first(app, settings, url, first):
    settings.CELERY_BROKER_URL = url
    assert f"Tasks with {first} priority numbers run first" in _summary({}).msg


def test_reports_a_method_that_is_connected_for_several_objects(monkeypatch):
    class Hook:
        def notify(self, **named): ...

    def reported():
        return [each.msg for each in check_settings() if each.id == "dhara.W143"]

    signal = celery.signals.task_failure
    monkeypatch.setattr(signal, "receivers", {})
    signal.connect(Hook().notify)
    signal.connect(Hook().notify, dispatch_uid="pager")
    signal.connect(Hook().notify, sender="other")
    assert reported() == []
    signal.connect(Hook().notify)
    [message] = reported()
    assert "Hook.notify() for several objects" in message


@pytest.mark.parametrize("library", ["cachalot", "cacheops"])
def test_reports_a_query_cache(monkeypatch, library):
    def reported():
        return [each.msg.split()[0] for each in check_settings() if "outdated rows" in each.msg]

    assert reported() == []
    monkeypatch.setattr("django.apps.apps.is_installed", lambda name: name == library)
    assert reported() == [library]


@pytest.mark.parametrize("level", IsolationLevel)
def test_reports_an_isolation_level_that_freezes_results(monkeypatch, level):
    monkeypatch.setitem(connections.settings["default"]["OPTIONS"], "isolation_level", level)
    is_reported = any("isolation level" in each.msg for each in check_settings())
    assert is_reported == (level > IsolationLevel.READ_COMMITTED)


@pytest.mark.parametrize("scheduler", [None, "django_celery_beat.schedulers:DatabaseScheduler"])
def test_options_of_an_entry_that_its_scheduler_has_ignored_are_reported(app, scheduler):
    options = dict.fromkeys([*OPTIONS, "expire_seconds"], 5)
    app.conf.update(beat_scheduler=scheduler, beat_schedule={"often": {"task": "a", "schedule": 5, "options": options}})
    reported = {each.msg.split("'")[1] for each in check_settings() if "entry 'often'" in each.msg}
    refused, copied_to_rows = {"eta", "task_id"}, {"expire_seconds", "headers", "priority", "queue"}
    assert reported == (options.keys() - refused - copied_to_rows if scheduler else {"expire_seconds"})


SEND = "super().apply_async(*args, **options)"


@pytest.mark.parametrize(
    ("body", "holds_back"),
    [
        ("with lock:\n    if in_request:\n        return buffer.append(args)\nreturn SEND", True),
        ("if is_enabled:\n    SEND", True),
        ("'Skip apply_async().'\ntry:\n    lock()\nexcept KeyError:\n    return None\nSEND", True),
        ("if skips:\n    print(self.debounce_delay)\n    return\nSEND", True),
        ("def send():\n    SEND\nbuffer.append(send)", True),
        ("transaction.on_commit(print)\nbuffer.append(lambda: SEND)", True),
        ("buffer.append(partial(super().apply_async, *args, **options))", True),
        (
            "def send():\n    SEND\nif waits:\n    return transaction.on_commit(send)\nif result := send():\n    pass",
            False,
        ),
        (
            "if not args:\n    raise TypeError\nif waits:\n    transaction.on_commit(lambda: SEND)\nelse:\n    SEND",
            False,
        ),
        ("return try_again(super().apply_async, *args, **options)", False),
        ("sent.append(SEND)", False),
        ("try:\n    prepare()\nfinally:\n    SEND", False),
        ("try:\n    if skips:\n        return\n    SEND\nfinally:\n    add.delay()", True),
        ("match SEND:\n    case 1:\n        return", False),
        ("match mode:\n    case 1:\n        return SEND", True),
        ("match mode:\n    case 1:\n        return\n    case _:\n        SEND", True),
        ("match mode:\n    case 1:\n        raise TypeError\n    case _:\n        SEND", False),
        ("if skips:\n    skipped.send(self)\n    return\nSEND", True),
        ("return self._delay(*args, **options)", False),
        ("transaction.on_commit(lambda: self._send(*args, **options))", False),
    ],
)
def test_an_override_is_reported_if_it_may_hold_a_call_back(audit, tmp_path, body, holds_back):
    audit(
        f"class Own(Task):\n    def apply_async(self, *args, **options):\n{indent(body, ' ' * 8)}".replace("SEND", SEND)
    )
    messages = [each.msg for each in check_file("audited", tmp_path / "audited.py")]
    assert any("holds a call back" in each for each in messages) == holds_back


@pytest.mark.parametrize(
    ("body", "words"),
    [
        ("args = ('acme', *args)", ["positional arguments"]),
        ("key = hash(args)", ["positional arguments"]),
        ("args = [1] + list(args)", ["positional arguments"]),
        ("options.setdefault('link_error', add.s())", ["adds a link"]),
        ("options.update(link=add.s())", ["adds a link"]),
        ("options = {'link': add.s(), **options}", ["adds a link"]),
        ("link_error = link_error or add.s()", ["adds a link"]),
        ("options |= {'link': add.s()}", ["adds a link"]),
        ("link = reverse('index')", []),
        ("key = make_key(*args, **kwargs)", ["positional arguments"]),
        ("if 'vip' in args:\n    pass", ["positional arguments"]),
        ("a, k = args, kwargs", ["positional arguments"]),
        ("if task_id is None:\n    debounce()", ["`task_id`"]),
        ("if 'group_id' in options:\n    pass", ["`group_id`"]),
        ("Parcel.objects.create(task_id=1, extra={'root_id': 2})", []),
        ("if args is None:\n    args = ()\nargs = tuple(() if not args else args)", []),
        ("args, kwargs = args or (), kwargs or {}\ntry_again(super().apply_async, args, kwargs, **options)", []),
        ("is_single = not (options.get('chord') or options['group_id'])", ["`chord`, `group_id`"]),
        ("print(task_id, args[0])", ["positional arguments", "`task_id`"]),
        ("args = args or ()\ntask_id = task_id or 'new'\nkwargs['tenant'] = options['queue'] = chord", []),
    ],
)
def test_an_override_is_reported_if_it_uses_what_differs_in_a_flow(audit, tmp_path, body, words):
    body += "\nreturn super().apply_async(args or (), kwargs, task_id=task_id, **options)"
    head = "class Own(Task):\n    def apply_async(self, args, kwargs, task_id, link_error, **options):\n"
    audit(head + indent(body, " " * 8))
    messages = [each.msg for each in check_file("audited", tmp_path / "audited.py") if each.id == "dhara.W142"]
    assert len(messages) == len(words) + 1  # each override is also skipped by beat
    assert all(any(word in each for each in messages) for word in words)
