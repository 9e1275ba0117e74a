"""Checks and small adapters for libraries, with stand-ins. `test_libraries_peers` has the real ones."""

import sys
import weakref
from functools import partial
from importlib.util import module_from_spec
from types import SimpleNamespace
from unittest import mock

import pytest
import sentry_sdk
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.urls import include, path
from django.utils import translation
from django.views import View

from django_dhara import Snooze, Unique
from django_dhara.contrib import celery as ours
from django_dhara.contrib.celery import _relay, _stand_in, adopt_shared_tasks, bootsteps, shared_task, signals
from django_dhara.contrib.celery._audit import libraries as audited_libraries
from django_dhara.contrib.celery._checks import check_celery
from django_dhara.contrib.celery.app import app_or_default
from django_dhara.contrib.celery.app.control import _worker_queues
from django_dhara.contrib.celery.exceptions import Reject
from django_dhara.testing import run_all

pytestmark = pytest.mark.thorough

PING = "health_check.contrib.celery.Ping"


@pytest.fixture
def installed(monkeypatch):
    names, is_installed = set(), apps.is_installed
    monkeypatch.setattr(apps, "is_installed", lambda name: name in names or is_installed(name))
    return names


@pytest.fixture
def celery(monkeypatch):
    """Celery is imported beside this package."""
    theirs = SimpleNamespace(current_app=SimpleNamespace(main="default", tasks=[]), signals=SimpleNamespace())
    monkeypatch.setitem(sys.modules, "celery", theirs)
    monkeypatch.setitem(sys.modules, "celery.signals", theirs.signals)
    return theirs


def found():
    return [each.id.removeprefix("dhara.") for each in check_celery()]


def receiver(**named):
    pass


def test_a_check_reports_receivers_that_are_only_connected_to_celerys_own_signals(app, celery):
    internal = mock.Mock(__module__="celery.fixups.django")
    entries = [(1, weakref.ref(receiver)), (2, internal), (3, weakref.ref(lambda: "collected"))]
    celery.signals.task_prerun = SimpleNamespace(receivers=entries)
    celery.signals.Signal = SimpleNamespace(receivers=None)  # the class
    [message] = check_celery()
    assert message.id == "dhara.W111"
    assert message.msg.endswith(f": {__name__}.receiver (task_prerun).")
    signals.task_prerun.connect(receiver, retry=True)
    assert found() == []


def test_adopt_shared_tasks_patches_both_celery_and_celery_app(celery, monkeypatch):
    monkeypatch.setitem(sys.modules, "celery.app", SimpleNamespace(shared_task=None))
    adopt_shared_tasks()
    assert celery.shared_task is sys.modules["celery.app"].shared_task is shared_task


def test_shared_task_cannot_be_adopted_without_celery(monkeypatch):
    monkeypatch.delitem(sys.modules, "celery", raising=False)
    monkeypatch.setattr(_stand_in, "find_spec", lambda name: None)
    with pytest.raises(ImproperlyConfigured, match="Call stand_in_for_celery"):
        adopt_shared_tasks()


def test_a_check_reports_libraries_that_read_celerys_results(app, installed, monkeypatch):
    installed.update(["celery_progress", "django_celery_results"])
    assert found() == ["W112", "W113"]
    monkeypatch.setitem(sys.modules, "celery", ours)
    assert found() == ["W113"]


def test_a_check_reports_django_celery_beat(app, installed):
    installed.add("django_celery_beat")
    assert found() == ["W116"]


def test_the_stand_in_refuses_an_instrumentation_of_celery_with_a_remedy(tmp_path, monkeypatch):
    name, refusals = "opentelemetry.instrumentation.celery", _stand_in._ImportBlocker()
    (tmp_path / "celery.py").touch()
    assert refusals.find_spec(name, []) is None
    module = module_from_spec(refusals.find_spec(name, [str(tmp_path)]))
    monkeypatch.setitem(sys.modules, "opentelemetry.instrumentation", SimpleNamespace())
    with pytest.raises(ImportError, match=r"add 'django_dhara\.contrib\.otel'"):
        refusals.exec_module(module)


def test_a_check_reports_a_health_check_that_does_not_use_our_app(app, installed, settings):
    def route(*checks):
        view = type("HealthCheckView", (View,), {"__module__": "health_check.views", "checks": ()})
        patterns = [path("", include([path("health", view.as_view(checks=checks))]))]
        settings.ROOT_URLCONF = type("Urls", (), {"urlpatterns": patterns})

    installed.add("health_check")
    route("health_check.Cache", PING)
    assert found() == ["W112"]
    route("health_check.Cache", (PING, {"app": app}))
    assert found() == []


def test_a_worker_lists_the_queues_under_the_names_of_the_settings(app):
    def listed(*queues):
        worker = SimpleNamespace(queues=queues, exclude_queues=["slow"], backend="none")
        return [each["name"] for each in _worker_queues(worker)]

    app.conf.task_queues = [SimpleNamespace(name="mail"), SimpleNamespace(name="slow")]
    assert app_or_default() is app
    assert (listed(), listed("mail")) == (["celery", "default", "mail"], ["mail"])


def test_a_check_reports_tables_and_beat_entries_that_would_miss_their_tenant(app, installed, settings, monkeypatch):
    installed.add("django_tenants")
    monkeypatch.setitem(sys.modules, "tenant_schemas_celery", SimpleNamespace())
    app.task(name="aware", tenant_databases=None)(lambda: None)
    app.conf.beat_schedule = {"nightly": {"task": "aware", "schedule": 60, "tenant_schemas": ["acme"]}}
    settings.TENANT_APPS = ["django_dhara"]
    tables, entry = check_celery()
    assert {tables.id, entry.id} == {"dhara.W115"}
    assert ("SHARED_APPS" in tables.hint, "'nightly'" in entry.msg) == (True, True)


@pytest.mark.parametrize("go_on", [lambda self: self.replace(self.si(False)), lambda self: self.retry([False])])
def test_a_run_enqueues_its_successor_before_receivers_leave_its_tenant(app, db, go_on):
    task = app.task(name="twice", bind=True)(lambda self, is_first: is_first and go_on(self))
    task.delay(True)
    heard = []
    for signal in (signals.before_task_publish, signals.task_postrun):
        signal.connect(lambda signal, **named: heard.append(signal.name))
    run_all()
    assert heard[:2] == ["before_task_publish", "task_postrun"]


@pytest.mark.parametrize("is_retry", [False, True])
def test_a_successor_is_sent_with_the_context_and_the_tenant_of_its_call(app, db, monkeypatch, is_retry):
    connection = connections["default"]
    monkeypatch.setattr(connection, "tenant", "public", raising=False)
    monkeypatch.setattr(connection, "set_tenant", lambda tenant: setattr(connection, "tenant", tenant), raising=False)
    signals.before_task_publish.connect(
        lambda headers, **named: headers.update(language=translation.get_language(), tenant=connection.tenant)
    )

    @app.task(name="dispatch", bind=True)
    def dispatch(self, is_first=True):
        if not is_first:
            return self.request.headers
        with translation.override("de"), mock.patch.object(connection, "tenant", "acme"):
            return self.retry([False], countdown=0) if is_retry else self.replace(self.si(False))

    result = dispatch.delay()
    run_all()
    assert (result.get(), connection.tenant) == ({"tenant": "acme", "language": "de"}, "public")


def test_later_tasks_inherit_the_schema_of_the_task_before_them(app, db):
    look = app.task(name="look", bind=True)(lambda self: self.request.headers)
    result = (look.si() | look.si().set(headers={"own": 1})).apply_async(headers={"_schema_name": "acme"})
    run_all()
    assert result.get() == {"_schema_name": "acme", "own": 1}


@pytest.fixture
def schemas(app, either_backend, monkeypatch):
    """Enters the schema of each task's header, as the library does. `look` records where it runs."""
    connection, seen = connections["default"], []
    monkeypatch.setattr(connection, "schema_name", "public", raising=False)
    signals.task_prerun.connect(lambda task, **named: setattr(connection, "schema_name", task.request._schema_name))
    look = app.task(name="look")(lambda: seen.append(connection.schema_name)).si()
    return SimpleNamespace(look=look, seen=seen, enter=partial(setattr, connection, "schema_name"))


def run_in_acme(flow):
    flow.apply_async(headers={"_schema_name": "acme"})
    run_all(include_scheduled=True, raise_errors=False)


@pytest.mark.parametrize("options", [{}, {"atomic": True}, {"erase": True}])
def test_later_tasks_follow_a_task_that_ends_in_another_schema(app, schemas, options):
    switch = app.task(name="switch", dhara=options)(lambda: schemas.enter("beta"))
    run_in_acme(switch.si() | schemas.look | schemas.look | schemas.look.clone().set(headers={"_schema_name": "own"}))
    assert schemas.seen == ["beta", "beta", "own"]


def test_later_tasks_do_not_follow_a_hook_or_an_earlier_run(app, schemas):
    steps = iter([("beta", Snooze(0)), ("acme", None)])

    @app.task(name="tidy", after_return=lambda *args: schemas.enter("public"))
    def tidy():
        schema, error = next(steps)
        schemas.enter(schema)
        if error:
            raise error

    run_in_acme(tidy.si() | schemas.look)
    assert schemas.seen == ["acme"]


def test_an_errback_runs_in_the_schema_in_which_its_task_has_failed(app, schemas):
    switch, fail = app.task(name="switch")(lambda: schemas.enter("beta")), app.task(name="fail")(lambda: 1 / 0)
    errback = app.task(name="errback")(lambda request, error, traceback: schemas.look())
    run_in_acme(switch.si() | fail.si().on_error(errback.s()))
    assert schemas.seen == ["beta"]


def test_the_errback_of_an_atomic_task_runs_in_the_schema_in_which_that_task_started(app, schemas):
    switch = app.task(name="switch")(lambda: schemas.enter("beta"))
    fail = app.task(name="fail", dhara={"atomic": True})(lambda: 1 / 0)
    errback = app.task(name="errback")(lambda request, error, traceback: schemas.look())
    run_in_acme(switch.si() | fail.si().on_error(errback.s()))
    assert schemas.seen == ["beta"]


def test_an_errback_does_not_keep_the_schema_of_an_earlier_run(app, schemas):
    steps = iter([("beta", Reject(requeue=True)), ("acme", ValueError())])

    @app.task(name="twice", acks_late=True)
    def twice():
        schema, error = next(steps)
        schemas.enter(schema)
        raise error

    run_in_acme(twice.si().on_error(app.task(name="errback")(lambda request, error, traceback: schemas.look()).s()))
    assert schemas.seen == ["acme"]


def test_a_flow_that_stays_in_its_schema_does_not_look_for_followers(app, schemas):
    @app.task(name="page", bind=True)
    def page(self, number):
        return number and self.replace(self.si(number - 1).set(headers={"_schema_name": "acme"}))

    with mock.patch("django_dhara.contrib.celery._graph.find_followers") as find_followers:
        run_in_acme(page.si(3) | schemas.look)
    assert (schemas.seen, find_followers.called) == (["acme"], False)


def test_an_errback_follows_the_replacement_of_its_task(app, schemas):
    fail = app.task(name="fail")(lambda: 1 / 0).si().set(headers={"_schema_name": "beta"})
    swap = app.task(name="swap", bind=True)(lambda self: self.replace(fail))
    run_in_acme(swap.si().on_error(app.task(name="errback")(lambda request, error, traceback: schemas.look()).s()))
    assert schemas.seen == ["beta"]


def test_a_later_task_does_not_inherit_the_schema_of_another_tenants_equal_task(app, db):
    shared = app.task(name="shared", dhara={"unique": Unique(compare="none")})(lambda: None)
    look = app.task(name="look", bind=True)(lambda self: self.request.headers["_schema_name"])
    results = [(shared.si() | look.si()).apply_async(headers={"_schema_name": name}) for name in ("acme", "beta")]
    assert len(run_all()) == 3
    assert [each.get() for each in results] == ["acme", "beta"]


def test_each_run_has_its_own_schema_to_go_back_to(echo):
    echo.push_request()
    assert not hasattr(echo, "_old_schema")
    echo._old_schema = "acme"
    echo.push_request()
    echo._old_schema = "public"
    echo.pop_request()
    assert echo._old_schema == "acme"
    echo.pop_request()


@pytest.mark.parametrize(
    ("source", "path"),
    [
        ("from celery import shared_task, states\nfrom celery.utils.log import get_task_logger", None),
        ("from .celery import chain\npattern = '\\d'", None),
        ("import celery.exceptions", "celery.exceptions"),
        ("import celery\ndef work(): return celery.current_task", "celery.current_task"),
        ("def work():\n    from billiard.exceptions import Terminated", "billiard.exceptions.Terminated"),
    ],
)
@pytest.mark.usefixtures("celery")
def test_a_check_reports_a_library_with_adopted_tasks_that_uses_more_of_celery(
    app, monkeypatch, tmp_path, source, path
):
    (file := tmp_path / "site-packages" / "helpers.py").parent.mkdir()
    file.write_text(source)
    monkeypatch.setitem(sys.modules, "tests.helpers", SimpleNamespace(__file__=str(file)))
    app.task(name="work")(lambda: None)
    expected = f"tests.helpers uses parts of Celery that do not work with adopted tasks: {path}."
    assert [(each.id, each.msg) for each in check_celery()] == [("dhara.W109", expected)] * bool(path)


@pytest.fixture
def library(monkeypatch, tmp_path):
    """Install a library that has no tasks."""

    def install(source):
        (file := tmp_path / "site-packages" / "helpers.py").parent.mkdir()
        file.write_text(source)
        monkeypatch.setitem(sys.modules, "helpers", SimpleNamespace(__file__=str(file)))

    return install


def about_the_library():
    return [each.msg for each in audited_libraries.find_differences() if each.msg.startswith("helpers ")]


def test_the_source_check_reports_a_library_without_tasks_that_would_send_to_the_broker(library):
    library("def call(name):\n    from celery import current_app\n    current_app.send_task(name)")
    assert about_the_library() == [
        "helpers uses the real Celery, which knows nothing of django_dhara's tasks: celery.current_app."
    ]


@pytest.mark.parametrize(
    ("statement", "path"),
    [
        ("from celery import shared_task, current_app", None),
        ("from celery.result import AsyncResult", None),
        ("import celery", None),
        ("from celery.app.log import TaskFormatter", "celery.app.log.TaskFormatter"),
        ("import celery.bin", "celery.bin"),
        ("from celery.task import task", None),
        ("\n    if True: import celery.bin", "celery.bin"),
    ],
)
def test_the_source_check_reports_an_optional_import_that_fails_when_standing_in(library, monkeypatch, statement, path):
    monkeypatch.setitem(sys.modules, "celery", sys.modules["django_dhara.contrib.celery"])
    library(f"try: {statement}\nexcept ImportError: pass")
    expected = f"helpers tries to import parts of Celery that django_dhara does not have: {path}."
    assert about_the_library() == [expected] * bool(path)


@pytest.mark.parametrize(
    ("source", "is_reported"),
    [
        ("from kombu.utils.json import register_type", True),
        ("from kombu.utils import json\njson.register_type(Money, 'money', str, Money)", True),
        ("from kombu.utils.json import dumps", False),
        ("from celery import shared_task\nSignature.register_type()", False),
    ],
)
def test_the_source_check_reports_a_library_that_adds_a_type_to_kombu(library, source, is_reported):
    library(source)
    expected = "helpers registers a type with kombu's JSON, which django_dhara does not use."
    assert about_the_library() == [expected] * is_reported


def test_the_source_check_accepts_a_library_that_has_changed_its_import(library):
    library("from django_dhara.contrib import celery\ncelery.exceptions.TimeoutError")
    assert about_the_library() == []


@pytest.mark.parametrize("source", ["celery (", "if TYPE_CHECKING: from celery import current_app"])
def test_the_source_check_skips_imports_for_type_checkers_and_modules_that_it_cannot_read(library, monkeypatch, source):
    library(source)
    monkeypatch.setitem(sys.modules, "lazy", type("Lazy", (), {"__file__": property(lambda self: 1 / 0)})())
    assert about_the_library() == []


@pytest.mark.parametrize(("key", "count"), [("chord", 1), ("id", 0)])
def test_the_source_check_reports_a_library_that_reads_flows_from_messages(library, monkeypatch, key, count):
    monkeypatch.setitem(sys.modules, "celery", sys.modules["django_dhara.contrib.celery"])
    library(source := f"def track(body, **named): return body[2][{key!r}]  # a receiver for celery")
    exec(source, names := {"__name__": "helpers"})
    signals.before_task_publish.connect(names["track"])
    assert len(about_the_library()) == count


@pytest.mark.parametrize(("method", "count"), [("apply_async", 1), ("on_success", 0)])
def test_the_source_check_reports_a_library_whose_class_overrides_apply_async(app, library, method, count):
    library(source := f"from django_dhara.contrib.celery import Task\nclass Base(Task):\n    def {method}(self): ...")
    exec(source, names := {"__name__": "helpers"})
    app.task(base=names["Base"], name="based")(lambda: None)
    assert len(about_the_library()) == count


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ("def is_run(value): return (type(value).__module__, 1) == ('celery.app.task', 1)", 1),
        ("def is_run(record): return record.name in {'celery.worker.strategy'}", 1),
        ("def is_run(record): 'See celery.app.task.'; return record.name == 'celery.application_id'", 0),
    ],
)
def test_the_source_check_reports_a_library_that_knows_celery_by_its_names(library, source, count):
    library(source)
    assert len(about_the_library()) == count


@pytest.mark.parametrize(
    ("source", "stands_in"),
    [
        ("from billiard.exceptions import SoftTimeLimitExceeded", True),
        ("from celery import current_task", False),
        ("from celery._state import get_current_task", False),
        ("from celery.app import app_or_default", False),
    ],
)
@pytest.mark.usefixtures("celery")
def test_the_source_check_reads_modules_that_the_task_of_a_library_imports_late(
    app, monkeypatch, tmp_path, source, stands_in
):
    (folder := tmp_path / "site-packages" / "helpers").mkdir(parents=True)
    (folder / "late.py").write_text(source)
    monkeypatch.setitem(sys.modules, "helpers", SimpleNamespace(__path__=[str(folder)]))
    if stands_in:
        monkeypatch.setitem(sys.modules, "celery", sys.modules["django_dhara.contrib.celery"])
    exec("def work(): ...", names := {"__name__": "helpers"})
    app.task(names["work"])
    [message] = [each.msg for each in audited_libraries.find_differences() if each.msg.startswith("helpers.late ")]
    assert source.rpartition(" ")[2] in message


def test_celery_progress_finds_a_traceback_for_a_retry_in_a_new_row(app, db):
    task = app.task(name="again", bind=True)(lambda self, number: self.retry([2], exc=ValueError("busy"), countdown=99))
    result = task.delay(1)
    run_all()
    assert (result.state, result.traceback) == ("RETRY", "ValueError: busy\n")


def test_an_expired_task_has_celerys_reason(echo, db):
    result = echo.apply_async(expires=-1)
    run_all()
    assert result.info.args == ("expired",)


def test_get_of_a_finished_task_ignores_the_invalid_timeout_from_celery_progress(echo, db):
    result = echo.delay(1)
    run_all()
    assert result.get(result.id) == 1


def test_library_settings_are_not_reported_as_unused_and_have_no_default(app, settings):
    settings.CELERY_EMAIL_BACKEND = settings.CELERY_ONCE = settings.CELERY_SINGLETON_LOCK_EXPIRY = "set"
    assert found() == []
    assert not hasattr(app.conf, "task_tenant_databases")
    assert app.conf.task_protocol == 2


def test_the_boot_step_of_django_structlog_runs(app):
    started = mock.Mock(return_value=None)
    attributes = {"__module__": "django_structlog.celery.steps", "__init__": started}
    app.steps["worker"].add(type("InitStep", (bootsteps.Step,), attributes))
    assert found() == []
    app.steps["worker"].add(type("CelerysOwn", (), attributes))
    assert found() == ["W107"]
    _relay._on_process_started()
    started.assert_called_once()
    _relay._on_worker_started("one", processes=2)  # the worker sends the signals about killed and expired tasks
    assert started.call_count == 2


@pytest.mark.parametrize(("version", "reports"), [("3.1.0", True), ("2.20.0", True), ("2.9.0", False)])
def test_a_worker_reports_to_sentry_if_the_project_has_imported_it(app, version, reports):
    with (
        mock.patch("sentry_sdk.VERSION", version),
        mock.patch("django_dhara.contrib.sentry.listener.install") as install,
    ):
        _relay._on_worker_started("one")
    assert install.called == reports


def test_a_check_warns_if_sentry_is_only_set_up_in_child_processes(app):
    @signals.worker_process_init.connect
    def set_up(**named):
        sentry_sdk.init()

    assert found() == ["W114"]
    signals.celeryd_init.connect(set_up)
    assert found() == []
