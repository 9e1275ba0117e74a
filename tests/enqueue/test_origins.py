"""Every origin of a task, crossed with every option: the option takes effect, or the user is told that it does not.

The options are read from `@task`, `using()`, `ROUTES` and `HOOKS`, and the origins from the source code. A new one
fails a test here until it is added to `OPTIONS` or `ORIGINS`. Each option is then expected to work with each origin,
unless `EXCEPTIONS` says otherwise.
"""

import json
import re
import sys
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from inspect import signature
from pathlib import Path
from types import FunctionType, SimpleNamespace
from unittest import mock
from uuid import UUID, uuid4

import pytest
from django.contrib import admin
from django.contrib.auth.models import User
from django.core.exceptions import ImproperlyConfigured
from django.test import Client, RequestFactory, override_settings
from django.urls import reverse
from django.utils import timezone

import django_dhara
from django_dhara import Collect, Limit, Topic, Unique, cancel, chain, enqueue_many, every, on, publish, schedules, task
from django_dhara.admin import task_action
from django_dhara.checks import declarations
from django_dhara.compat import InvalidTask, task_backends
from django_dhara.conf.routes import Route
from django_dhara.database import sql
from django_dhara.encoding.payload import OPTIONS_KEY
from django_dhara.errors import Discard, ScheduleError
from django_dhara.events import topics
from django_dhara.hooks import Hook
from django_dhara.management.importers.move import Importer
from django_dhara.management.importers.report import Report
from django_dhara.management.importers.translation import Translation
from django_dhara.models import Task as Row
from django_dhara.operate.tasks import change
from django_dhara.schedules import tick
from django_dhara.tasks import Task, registry
from django_dhara.testing import run_one
from django_dhara.testing.collected import insert_tasks
from django_dhara.testing.slots import fireable_schedules
from tests.app.tasks import add
from tests.support.api import Api, a_secret

pytestmark = pytest.mark.thorough

PACKAGE = Path(django_dhara.__file__).parent
HOUR = timedelta(hours=1)
LATER = datetime.now(UTC) + timedelta(days=30)
REAL, MANUAL = "django_dhara.backend.DharaBackend", "django_dhara.testing.ManualBackend"
THOROUGH = pytest.mark.thorough


class Tenant(Hook):
    def metadata(self, task):
        return {"tenant": 7}


class NewTenant(Hook):
    key_scope, current = "tenant", None

    def metadata(self, task):
        return {"tenant": self.current}


def backoff(error, result):
    return 1


# ------------------------------------------------------------------------------------------------------------- options


@dataclass
class Option:
    """How to set an option, and how to tell from the new tasks that it has taken effect."""

    holds: Callable
    task: dict = field(default_factory=dict)
    #: A function, since some values are other tasks.
    using: Callable = dict
    settings: dict = field(default_factory=dict)
    #: How many times the origin creates a task.
    calls: int = 1
    #: Returns the context manager in which it does so.
    context: Callable = nullcontext


def newest(check):
    return lambda rows: check(rows[-1])


def of_function(check):
    """For options that are not stored, but read from the function that the row names."""
    return newest(lambda row: check(registry.resolve(row.function)))


def rare(name, value):
    return newest(lambda row: (row.metadata or {}).get(OPTIONS_KEY, {}).get(name) == value)


def upstream():
    return add.using(run_after=HOUR).enqueue(1)


#: The options that both `@task` and `using()` accept.
SHARED = {
    "priority": (7, newest(lambda row: row.priority == 7)),
    "queue_name": ("mail", newest(lambda row: row.queue == "mail")),
    "backend": ("other", newest(lambda row: row.backend == "other")),
    "max_attempts": (9, newest(lambda row: row.max_attempts == 9)),
    "timeout": (30, newest(lambda row: row.timeout == 30)),
    "soft_timeout": (20, rare("soft_timeout", 20)),
    "max_lost": (3, rare("max_lost", 3)),
    "keep": (0, rare("keep", 0)),
    "erase": (True, rare("erase", True)),
}
OPTIONS = {
    **{f"@task {name}": Option(holds, task={name: value}) for name, (value, holds) in SHARED.items()},
    **{f"using {name}": Option(holds, using={name: value}.copy) for name, (value, holds) in SHARED.items()},
    "@task unique": Option(lambda rows: len(rows) == 1, task={"unique": Unique(compare="none")}, calls=2),
    "@task limits": Option(
        newest(lambda row: (row.state, row.line) == ("HELD", "pdf\n")), task={"limits": Limit(1, name="pdf")}
    ),
    "@task collect": Option(of_function(lambda f: f.collection), task={"collect": Collect("ids")}),
    "@task name": Option(newest(lambda row: row.function == "shop.subject"), task={"name": "shop.subject"}),
    "@task aliases": Option(
        of_function(lambda f: registry.known("shop.old").func is f.func), task={"aliases": ["shop.old"]}
    ),
    "@task atomic": Option(of_function(lambda f: f.atomic), task={"atomic": True}),
    "@task also_writes_to": Option(of_function(lambda f: f.also_writes_to), task={"also_writes_to": ["audit"]}),
    "@task backoff": Option(of_function(lambda f: f.backoff is backoff), task={"backoff": backoff}),
    "@task takes_context": Option(of_function(lambda f: f.takes_context), task={"takes_context": True}),
    "@task schedule": Option(of_function(lambda f: f.schedule), task={"schedule": every(hours=1, overlap="allow")}),
    "using unique": Option(lambda rows: len(rows) == 1, using={"unique": Unique(compare="none")}.copy, calls=2),
    "using idempotency_key": Option(lambda rows: len(rows) == 1, using={"idempotency_key": "k"}.copy, calls=2),
    "using metadata": Option(newest(lambda row: (row.metadata or {}).get("a") == 1), using={"metadata": {"a": 1}}.copy),
    "using run_after": Option(newest(lambda row: row.run_at - row.enqueued_at == HOUR), using={"run_after": HOUR}.copy),
    "using run_after, a time": Option(newest(lambda row: row.run_at == LATER), using={"run_after": LATER}.copy),
    "using expires": Option(newest(lambda row: row.expires_at == row.enqueued_at + HOUR), using={"expires": HOUR}.copy),
    "using expires, a time": Option(newest(lambda row: row.expires_at == LATER), using={"expires": LATER}.copy),
    "using after": Option(newest(lambda row: row.awaits == "succeeded"), using=lambda: {"after": upstream()}),
    "using when": Option(newest(lambda row: row.awaits == "dead"), using=lambda: {"after": upstream(), "when": "dead"}),
    "ROUTES queue_name": Option(SHARED["queue_name"][1], settings={"ROUTES": {"*.subject": "mail"}}),
    "ROUTES priority": Option(SHARED["priority"][1], settings={"ROUTES": {"*.subject": {"priority": 7}}}),
    "HOOKS metadata": Option(
        newest(lambda row: (row.metadata or {}).get("tenant") == 7), settings={"HOOKS": [f"{__name__}.Tenant"]}
    ),
    "HOOKS metadata, of the locale": Option(
        newest(lambda row: (row.metadata or {}).get("dhara.locale") == {"time_zone": "Pacific/Auckland"}),
        context=lambda: timezone.override("Pacific/Auckland"),
    ),
    **dict.fromkeys(
        ("HOOKS key_scope", "HOOKS scope_of"),
        Option(
            lambda rows: len({(row.metadata or {}).get("tenant") for row in rows}) == 2,
            task={"unique": Unique(compare="none")},
            settings={"HOOKS": [f"{__name__}.NewTenant"]},
            context=lambda: mock.patch.object(NewTenant, "current", str(uuid4())),
            calls=2,
        ),
    ),
}


def test_every_option_is_listed():
    found = {f"@task {name}" for name in signature(task).parameters if name != "function"}
    found |= {f"using {name}" for name in signature(Task.using).parameters if name != "self"}
    found |= {f"ROUTES {name}" for name in Route._fields if name != "pattern"}
    found |= {f"HOOKS {name}" for name in dir(Hook) if not name.startswith(("_", "around_"))}
    assert found == {name.partition(",")[0] for name in OPTIONS}


# ------------------------------------------------------------------------------------------------------------- origins

#: Values shared between the test and the tasks below.
RUN = {}


@task(takes_context=True, queue_name="own")
def adds_a_part(context):
    try:
        context.add(RUN["call"])
    except Exception as error:
        RUN["error"] = error


@task(queue_name="own")
def dies():
    raise Discard("to be followed")


@task(takes_context=True, queue_name="own")
def calls_a_task(context):
    try:
        context.run("call", RUN["call"])
    except Exception as error:
        RUN["error"] = error


def by_shard(subject, given):
    options = {"SHARDS": [subject.backend], "DEFAULT_SHARD": subject.backend}
    sharded = {"BACKEND": "django_dhara.shards.ShardedBackend", "OPTIONS": options}
    with override_settings(TASKS={**task_backends.settings, "tenants": sharded}):
        by_enqueue(subject.using(backend="tenants"), given)


def by_part(subject, given, caller=adds_a_part):
    RUN.clear()
    RUN["call"] = subject.bind()
    caller.using(backend=subject.backend).enqueue()
    run_one(queues=["own"], backend=subject.backend)
    if "error" in RUN:
        raise RUN["error"]


def by_step(subject, given):
    by_part(subject, given, calls_a_task)


def a_schedule(subject):
    return schedules.set("hourly", every(hours=1, overlap="allow"), subject.bind())


def by_slot(subject, given):
    at, execute = a_schedule(subject).next_slot, sql.on("default")
    due = tick.due_schedules(execute, subject.backend, at, limit=10)
    tick.tick(execute, subject.backend, subject.get_backend().settings, at, due)


def by_run_now(subject, given):
    schedules.run_now(a_schedule(subject).name, backend=subject.backend)


def by_admin(subject, given):
    client = Client()
    client.force_login(User.objects.create_superuser(uuid4().hex))
    data = {"action": "run", "confirmed": "1", "_selected_action": [a_schedule(subject).pk]}
    assert client.post(reverse("admin:dhara_schedule_changelist"), data).status_code == 302


def by_action(subject, given):
    for name in ("first", "second"):
        User.objects.get_or_create(username=name)
    (request := RequestFactory().get("/")).user = User.objects.first()
    model_admin = SimpleNamespace(admin_site=admin.site, opts=User._meta, message_user=lambda *args: None)
    task_action(subject)(model_admin, request, User.objects.all())
    # The options expect one task for each call of an origin.
    Row.objects.filter(function=subject.module_path, payload__args__0=User.objects.last().pk).delete()


def by_event(subject, given):
    on("origins")(subject)
    publish("origins")


def by_replay(subject, given):
    topic = Topic(f"origins {uuid4()}", keep=HOUR)
    publish(topic)
    with pytest.MonkeyPatch.context() as patch:  # a replay refuses to run in a transaction, and waits for others
        patch.setattr(topics, "connections", {"default": SimpleNamespace(in_atomic_block=False)})
        patch.setattr(topics, "_wait_for_open_transactions", lambda *args: None)
        assert topics.replay(topic, subject, since=HOUR) == 1


def by_follower(subject, given):
    on(dies, "dead")(subject)
    dies.enqueue()
    assert run_one(queues=["own"], raise_errors=False).state == "DEAD"


def by_copy(subject, given):
    original = subject.enqueue()
    cancel(original, backend=subject.backend)
    change("copy", [UUID(original.id)], database="default")
    Row.objects.filter(id=original.id).delete()


def by_edit(subject, given):
    original = subject.enqueue()
    cancel(original, backend=subject.backend)
    client, url = Client(), reverse("admin:dhara_task_edit", args=[original.id])
    client.force_login(User.objects.get_or_create(username="support", is_staff=True, is_superuser=True)[0])
    assert client.post(url, client.get(url).context["form"].initial).status_code == 302
    Row.objects.filter(id=original.id).delete()


def by_import(subject, given):
    report = Report(RUN.setdefault("report", []).append, names_all=True)
    table = SimpleNamespace(name="theirs", translate=lambda row: Translation(subject, (), {}))
    Importer(subject.get_backend(), report, applies=True, owner="PROGRAM")._import_batch(table, [SimpleNamespace(id=1)])
    report.flush()


class Refused(Exception):
    """The API has answered 400."""


def by_api(subject, given):
    names = {"queue_name": "queue", "run_after": "run_at"}
    body = {names.get(name, name): as_json(name, value) for name, value in given.items()}
    response = Api(a_secret()).post("/tasks", {"type": subject.module_path, **body})
    if response.status_code == 400:
        raise Refused(response.content)
    assert response.status_code < 300, response.content


def as_json(name, value):
    if isinstance(value, datetime | timedelta):
        return value.isoformat() if isinstance(value, datetime) else value.total_seconds()
    return {"after": lambda: [value.id], "unique": lambda: True}.get(name, lambda: value)()


def by_slot_in_memory(subject, given):
    registry.known(subject.module_path).schedule[0].using.update(given)
    [schedule] = [each for each in fireable_schedules(subject.backend) if each.function == subject.module_path]
    schedule.take([schedule.next_slot()])


@dataclass
class Origin:
    make: Callable
    #: The modules in which this origin inserts a row or passes calls on.
    modules: tuple = ()
    backend: str = REAL


def by_enqueue(subject, given):
    subject.enqueue()


def by_collect(subject, given):
    subject.collect(ids=[1])
    backend = subject.get_backend()
    backend.take_collected() if hasattr(backend, "memory") else insert_tasks(backend, None, HOUR)


ORIGINS = {
    "enqueue": Origin(by_enqueue, ("backend", "enqueue/plain", "enqueue/general", "enqueue/rows", "lifecycle/insert")),
    "bulk": Origin(
        lambda subject, given: enqueue_many([subject.bind(), add.using(backend=subject.backend).bind(1)]),
        ("tasks/calls",),
    ),
    "chain": Origin(
        lambda subject, given: chain(subject.bind(), add.using(backend=subject.backend).bind(1)), ("flows/operations",)
    ),
    "shard": Origin(by_shard, ("shards",)),
    "part": Origin(by_part, ("run/subtasks",)),
    "step": Origin(by_step, ("steps/calls",)),
    "slot": Origin(by_slot, ("schedules/tick",)),
    "run_now": Origin(by_run_now, ("schedules/change",)),
    "admin": Origin(by_admin),
    "action": Origin(by_action, ("admin/model_actions/selection",)),
    "event": Origin(by_event, ("events/topics",)),
    "replay": Origin(by_replay),
    "follower": Origin(by_follower, ("lifecycle/followers",)),
    "copy": Origin(by_copy, ("operate/transitions",)),
    "edit": Origin(by_edit, ("admin/run_pages/views", "admin/run_pages/arguments_form")),
    "import": Origin(by_import, ("management/importers/move",)),
    "API": Origin(by_api, ("api/enqueue",)),
    "collect": Origin(by_collect, ("collected/calls", "collected/store")),
    "collect in memory": Origin(by_collect, ("testing/collected",), MANUAL),
    "enqueue in memory": Origin(by_enqueue, ("testing/backends",), MANUAL),
    "part in memory": Origin(by_part, (), MANUAL),
    "event in memory": Origin(by_event, (), MANUAL),
    "follower in memory": Origin(by_follower, (), MANUAL),
    "slot in memory": Origin(by_slot_in_memory, ("testing/slots",), MANUAL),
}

MAKES_A_TASK = re.compile(
    r"INSERT INTO dhara_task\b|lifecycle\.insert import|\b(RowBuilder|build_slot_row|follower_row|enqueue_many)\(|"
    r"\badd_parts\(|\benqueue\.rows import|\benqueue_rows\b[ .]"
)
#: Modules that match the pattern, but only mention these names or delegate to the origins above.
NO_ORIGINS = (
    "contrib/",
    "flows/link_tasks",
    "mail/backend",
    "mail/repeats",
    "unique/keys",
    "operate/correct",
    "run/announcements",
    "testing/context",
    "tasks/rows",
    "tasks/celery_hints",
    "tasks/after",
    "tasks/backends",
    "tasks/__init__",
    "lifecycle/__init__",
    "testing/limits",
    "testing/memory_steps",
)


def test_every_origin_is_listed():
    modules = {path.relative_to(PACKAGE).with_suffix("").as_posix(): path.read_text() for path in PACKAGE.rglob("*.py")}
    found = {name for name, text in modules.items() if MAKES_A_TASK.search(text) and not name.startswith(NO_ORIGINS)}
    assert found == {module for origin in ORIGINS.values() for module in origin.modules}


# ----------------------------------------------------------------------------------------------------------- decisions


def refused(error):
    def check(make, option):
        with pytest.raises(error):
            make()

    return check


def ignored(is_told):
    def check(make, option):
        assert not option.holds(make())
        assert is_told()

    return check


def has_no_effect(make, option):
    """For the exceptions that only the manual mentions."""
    assert not option.holds(make())


def takes_effect(make, option):
    assert option.holds(make())


warned = ignored(lambda: "dhara.E034" in [message.id for message in declarations._check_follower_options()])
ONE_CALL = ("idempotency_key", "unique", "run_after, a time", "expires, a time", "after", "when")

OF_SCHEDULES = {f"using {name}": refused(ScheduleError) for name in (*ONE_CALL, "run_after")}
WITHOUT_HOOKS = {name: has_no_effect for name in OPTIONS if name.startswith("HOOKS")}
# These have their own tests, because `set()` and the later lookup of the name must have the same tenant.
OF_SCHEDULES |= {"HOOKS key_scope": None, "HOOKS scope_of": None}
OF_FOLLOWERS = {f"using {name}": warned for name in ONE_CALL} | {
    "@task unique": warned,
    "HOOKS metadata": has_no_effect,
}
NOT_COPIED = ("idempotency_key", "unique", "run_after", "run_after, a time", "expires", "expires, a time")
NOT_IN_THE_API = ("backend", "timeout", "soft_timeout", "max_lost", "keep", "erase", "unique", "metadata", "run_after")

# A hook's other entries would not hold for all calls. The scopes have their own tests, as these use `unique`.
OF_COLLECTED = {f"using {name}": refused(InvalidTask) for name in (*ONE_CALL, "run_after", "expires")} | {
    "HOOKS metadata": has_no_effect,
    **dict.fromkeys(("@task unique", "using unique", "HOOKS key_scope", "HOOKS scope_of"), None),
}

EXCEPTIONS = {
    "collect": OF_COLLECTED,
    "collect in memory": OF_COLLECTED,
    "slot": OF_SCHEDULES,
    "run_now": OF_SCHEDULES,
    "admin": OF_SCHEDULES,
    "slot in memory": OF_SCHEDULES | WITHOUT_HOOKS | {"using backend": None},  # in code, the function has the backend
    "follower": OF_FOLLOWERS,
    "follower in memory": OF_FOLLOWERS,
    "copy": {
        "@task unique": has_no_effect,
        **{f"using {name}": has_no_effect for name in NOT_COPIED},
    },
    "edit": {f"using {name}": has_no_effect for name in (*ONE_CALL, "run_after", "expires")},
    "import": {
        **dict.fromkeys(("@task unique", "using unique"), ignored(lambda: "not merged" in " ".join(RUN["report"]))),
        **WITHOUT_HOOKS,
        **dict.fromkeys(("using after", "using when"), None),  # no importer sets these options
    },
    "action": {"using idempotency_key": refused(ImproperlyConfigured)},
    "API": {f"using {name}": refused(Refused) for name in NOT_IN_THE_API},
}


def test_exceptions_name_only_existing_origins_and_options():
    assert set(EXCEPTIONS) <= set(ORIGINS)
    assert {name for each in EXCEPTIONS.values() for name in each} <= set(OPTIONS)


def template(context=None, result=None, ids=()):
    """Each test case uses a copy of this function as its task."""


@pytest.fixture
def declare(monkeypatch):
    """Makes a task called `subject`, which is forgotten after the test."""
    for name in ("_tasks", "_aliases", "limited", "followers", "plain_paths"):
        monkeypatch.setattr(registry, name, getattr(registry, name).copy())
    monkeypatch.setattr(topics, "_subscribers", {})
    monkeypatch.setattr(topics, "_retained_topics", {})
    RUN.clear()

    def make(**options):
        function = FunctionType(template.__code__, globals(), "subject", template.__defaults__)
        function.__qualname__ = "subject"
        monkeypatch.setattr(sys.modules[__name__], "subject", task(**options)(function), raising=False)
        return sys.modules[__name__].subject

    return make


def rows_of(subject):
    backend = subject.get_backend()
    if not hasattr(backend, "memory"):
        return list(Row.objects.filter(function=subject.module_path).order_by("id"))
    return [as_row(entry) for entry in backend.memory.entries if entry.claim.function == subject.module_path]


def as_row(entry):
    claim = {name: getattr(entry.claim, name) for name in entry.claim.__slots__}
    own = {name: getattr(entry, name) for name in ("backend", "state", "awaits", "expires_at", "run_at")}
    return SimpleNamespace(**claim | own | {"metadata": json.loads(entry.claim.metadata or "null")})


#: `pytest` tries every option with a plain enqueue, and every origin with one option. CI tries all pairs.
CASES = [
    pytest.param(origin, option, marks=() if origin == "enqueue" or option == "using priority" else THOROUGH)
    for origin in ORIGINS
    for option in OPTIONS
    if EXCEPTIONS.get(origin, {}).get(option, takes_effect) is not None
]


@pytest.mark.quick
@pytest.mark.parametrize(("origin_name", "option_name"), CASES)
def test_an_option_takes_effect_or_the_user_is_told(db, settings, declare, origin_name, option_name):
    origin, option = ORIGINS[origin_name], OPTIONS[option_name]
    configured = {"BACKEND": origin.backend, "QUEUES": [], "OPTIONS": option.settings}
    settings.TASKS = {"default": configured, "other": configured}
    in_code = {"schedule": every(hours=1)} if origin.make is by_slot_in_memory else {}
    in_code |= {"collect": Collect("ids")} if origin.make is by_collect else {}
    function, given = declare(**in_code | option.task), option.using()
    subject = function.using(**given) if given else function

    def make():
        for _ in range(option.calls):
            with option.context():
                origin.make(subject, given)
        return rows_of(subject)

    EXCEPTIONS.get(origin_name, {}).get(option_name, takes_effect)(make, option)


def test_invalid_follower_metadata_does_not_stop_the_upstream_task_from_finishing(db, declare):
    subject = declare().using(metadata={"not JSON": object()})
    by_follower(subject, {})
    assert [row.metadata for row in rows_of(subject)] == [None]
    assert [message.id for message in declarations._check_follower_options()] == ["dhara.E034"]
