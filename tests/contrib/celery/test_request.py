"""What a function and its hooks read from their request, and what happens when they change it."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace
from decimal import Decimal
from functools import partial

import pytest
from django.core.checks import run_checks
from django.db import transaction

from django_dhara import Unique
from django_dhara.compat import TaskError
from django_dhara.contrib.celery import Task, _lookup, _state, _status, chord, signals
from django_dhara.contrib.celery.exceptions import Ignore, NotSupported, Retry
from django_dhara.contrib.celery.result import EagerResult
from django_dhara.testing import run_all, run_one

pytestmark = pytest.mark.thorough

ORDER = {"zebra": Decimal("9.90"), "a": 1}


@pytest.fixture
def seen_by_errback(app):
    seen = []
    app.task(name="errback")(lambda request, error, traceback: seen.append(request.args))
    return seen


@pytest.mark.parametrize("is_group", [False, True])
def test_a_failed_step_shows_the_result_that_it_got(app, either_backend, echo, fail, seen_by_errback, is_group):
    flow = chord([echo.s(ORDER)], fail.s("own")) if is_group else echo.s(ORDER) | fail.s("own")
    result = flow.on_error(app.signature("errback")).delay()
    assert result.args == ["own"]
    run_all(raise_errors=False)
    assert repr(seen_by_errback) == repr([result.args]) == repr([[[ORDER] if is_group else ORDER, "own"]])


def test_a_step_that_never_got_a_result_shows_only_its_own_arguments(app, either_backend, echo, fail, seen_by_errback):
    result = chord([echo.s(1), fail.s()], fail.s(ORDER)).on_error(app.signature("errback")).delay()
    run_all(raise_errors=False)
    assert seen_by_errback == [result.args] == [[ORDER]]


def test_a_revoked_step_shows_only_its_own_arguments(transactional_db, add, echo):
    seen = []
    signals.task_revoked.connect(lambda request, **named: seen.append(request.args))
    (echo.s(1) | add.s(Decimal(2))).delay().revoke()
    assert seen == [[Decimal(2)]]


def test_a_deleted_result_keeps_its_place_among_the_arguments(db, add, echo):
    result = (echo.s(1) | add.s(2)).delay()
    run_all()
    result.parent.forget()
    assert result.args == [None, 2]


def test_a_function_reads_back_the_state_that_it_has_just_reported(app, either_backend):
    @app.task(bind=True)
    def count(self):
        for _ in range(5):
            info = self.AsyncResult(self.request.id).info or {}
            self.update_state(state="PROGRESS", meta={"done": info.get("done", 0) + 1})
        return self.AsyncResult(self.request.id).info

    result = count.apply_async(task_id="import-7")
    run_all()
    assert (result.get(), _state.running) == ({"done": 5}, {})


def test_a_thread_of_the_function_can_report_its_state(app, either_backend):
    @app.task(bind=True)
    def upload(self):
        with ThreadPoolExecutor() as pool:
            pool.submit(self.update_state, self.request.id, "PROGRESS", {"sent": 1}).result()
            with pytest.raises(NotSupported):
                pool.submit(self.update_state, "another", "PROGRESS").result()
        return self.AsyncResult(self.request.id).state

    result = upload.delay()
    run_all()
    assert result.get() == "PROGRESS"


@pytest.mark.parametrize("way", ["apply", "apply_async"])
@pytest.mark.parametrize("dhara", [{}, {"unique": Unique(compare="none")}])
def test_a_retry_that_the_function_does_not_count_uses_up_none(app, either_backend, way, dhara):
    runs = []

    @app.task(bind=True, max_retries=2, dhara=dhara)
    def send(self):
        runs.append(self.request.retries)
        if len(runs) < 6:
            self.request.retries -= 1
            raise self.retry(countdown=0)
        return "sent"

    result = getattr(send, way)()
    run_all()
    assert (result.get(), runs) == ("sent", [0] * 6)


def test_a_retry_gets_the_headers_as_the_function_has_left_them(app, either_backend):
    @app.task(bind=True)
    def count(self):
        self.request.headers["seen"].append(self.request.retries)
        return self.request.headers if self.request.retries == 2 else self.retry(countdown=0)

    result = count.apply_async(headers={"seen": []})
    run_all()
    assert result.get() == {"seen": [0, 1, 2]}


def test_a_hook_cannot_change_the_result(app, either_backend, echo):
    class Changing(Task):
        def on_success(self, retval, *rest):
            retval["extra"] = 1

    result = (app.task(base=Changing)(lambda: {"a": 1}).s() | echo.s()).delay()
    run_all()
    assert result.get() == result.parent.get() == {"a": 1}


@pytest.mark.parametrize(("text", "args"), [("busy", ("busy",)), ("x" * 5000, ()), ("\0", ())])
def test_a_retry_in_a_new_row_shows_its_cause(app, either_backend, text, args):
    result = app.task(bind=True)(lambda self, page: self.retry([page + 1], exc=OSError(text))).delay(1)
    run_one()
    assert (result.state, type(result.info), result.info.args) == ("RETRY", OSError, args)


def test_a_retry_in_a_new_row_keeps_no_arguments_of_its_cause_with_redaction(app, db, settings):
    settings.DHARA = {"REDACT": "tests.contrib.celery.test_request.hide"}
    result = app.task(bind=True)(lambda self, page: self.retry([page + 1], exc=OSError("secret"))).delay(1)
    run_one()
    assert (result.state, repr(result.info)) == ("RETRY", "OSError()")


def hide(function, payload):
    return {}


@pytest.fixture
def revoked(transactional_db):
    revoked = []
    signals.task_revoked.connect(lambda request, terminated, **named: revoked.append((request.id, terminated)))
    return revoked


@pytest.mark.parametrize("way", ["ignore", "drop", "revoke"])
def test_the_steps_that_a_flow_skips_are_not_announced_as_revoked(app, revoked, echo, way):
    @app.task(bind=True)
    def stop(self):
        if way == "ignore":
            raise Ignore
        self.request.chain = None

    result = (stop.s() | echo.si() | echo.si()).delay()
    if way == "revoke":
        result.parent.parent.revoke()
    run_all()
    assert (result.state, revoked) == ("REVOKED", [(result.parent.parent.id, False)] * (way == "revoke"))


def test_only_a_running_task_is_terminated(app, revoked):
    waiting = app.task(bind=True, name="waiting")(lambda self: self.retry()).delay()
    run_one(raise_errors=False)
    waiting.revoke()

    @app.task(bind=True)
    def running(self):
        self.AsyncResult(self.request.id).revoke(terminate=True)
        raise OSError

    stopped = running.delay()
    run_all()
    assert revoked == [(waiting.id, False), (stopped.id, True)]


@pytest.mark.parametrize("is_deferred", [False, True])
def test_a_retry_keeps_the_tenant_that_apply_async_adds_and_a_hook_takes_out(app, transactional_db, echo, is_deferred):
    current, seen = {"tenant": "acme"}, []

    class WithTenant(Task):
        def apply_async(self, args=None, kwargs=None, **options):
            send = partial(super().apply_async, args, {**(kwargs or {}), **current}, **options)
            return transaction.on_commit(send) if is_deferred else send()

        def before_start(self, task_id, args, kwargs):
            current["tenant"] = kwargs.pop("tenant", "public")

    @app.task(base=WithTenant, bind=True)
    def work(self, **kwargs):
        seen.append((current["tenant"], self.request.retries, self.request.id))
        return "done" if self.request.retries else self.retry(countdown=0)

    result = (work.s() | echo.s()).delay()
    run_all()
    assert (result.get(), seen) == ("done", [("acme", 0, result.parent.id), ("acme", 1, result.parent.id)])


@pytest.mark.parametrize("way", ["retry", "replace"])
def test_a_new_row_of_a_task_is_published_under_the_id_of_that_task(app, db, way):
    returned, published = [], []

    class Recording(Task):
        def apply_async(self, args=None, kwargs=None, **options):
            returned.append(super().apply_async(args, kwargs, **options))
            return returned[-1]

    def record(headers, **named):
        published.append(headers["id"])

    @app.task(base=Recording, bind=True)
    def export(self, page):
        if page == 2:
            return page
        return self.retry([2], countdown=0) if way == "retry" else self.replace(self.s(2))

    signals.after_task_publish.connect(record)
    try:
        result = export.delay(1)
        run_all()
    finally:
        signals.after_task_publish.disconnect(record)
    assert published == [each.id for each in returned] == [result.id] * 2
    assert returned[-1].get() == 2


@pytest.mark.parametrize("option", ["link", "link_error"])
@pytest.mark.parametrize("is_buffered", [False, True])
def test_a_link_that_apply_async_adds_runs_once_despite_retries(app, db, option, is_buffered):
    seen, buffer = [], []
    notify = app.task(name="notify")(lambda value: seen.append(value))

    class Linking(Task):
        def apply_async(self, args=None, kwargs=None, **options):
            send = partial(super().apply_async, args, kwargs, **{option: notify.s()} | options)
            return buffer.append(send) if is_buffered and options.get("retries") else send()

    @app.task(base=Linking, bind=True)
    def export(self, page):
        if page == 1:
            self.retry([2], countdown=0)
        return 1 / (option == "link")

    result = export.delay(1)
    with pytest.warns(UserWarning, match="did not enqueue a retry") if is_buffered else nullcontext():
        run_one()
    for send in buffer:
        send()
    run_all(raise_errors=False)
    assert seen == [1 if option == "link" else result.id]


def test_apply_async_can_add_the_first_errback_to_a_retry(app, db):
    seen = []
    notify, ignored = app.task(name="notify")(lambda id_: seen.append(id_)), app.task(name="no")(lambda id_: 1 / 0)

    class Linking(Task):
        def apply_async(self, args=None, kwargs=None, **options):
            return super().apply_async(args, kwargs, **{"link_error": notify.s()} | options)

    @app.task(base=Linking, bind=True)
    def export(self, page):
        return self.retry([2], countdown=0, link_error=ignored.s()) if page == 1 else 1 / 0

    result = app.send_task(export.name, [1])
    with pytest.warns(UserWarning, match="ignores `link`"):
        run_all(raise_errors=False)
    assert seen == [result.id]


BYPASSED = ["drops it", "rejects it", "puts it off twice", "buffers it"]


@pytest.mark.parametrize("way", ["sets an id", "returns another result", "runs it", *BYPASSED])
def test_a_retry_runs_once_under_its_id_whatever_apply_async_does(app, transactional_db, way):
    seen, buffer, unrelated = [], [], []

    class Overriding(Task):
        def apply_async(self, args=None, kwargs=None, **options):
            options["task_id"] = str(options.get("task_id", f"id{len(seen)}"))
            send = partial(super().apply_async, args, kwargs, **options)
            if not seen or way == "sets an id":
                return send()
            if way == "rejects it":
                return EagerResult(None, None, "REJECTED")
            if way == "runs it":
                return self.apply(args, kwargs, **options)
            if way == "puts it off twice":
                transaction.on_commit(lambda: unrelated.append(way))
                transaction.on_commit(send)
            buffer.extend([send] * (way == "buffers it"))
            return self.AsyncResult(send().id) if way == "returns another result" else None

    @app.task(base=Overriding, bind=True)
    def work(self, page):
        seen.append(self.request.id)
        return page if page == 2 else self.retry([2], countdown=0)

    result = work.delay(1)
    with pytest.warns(UserWarning, match="did not enqueue a retry") if way in BYPASSED else nullcontext():
        run_one()
    for send in buffer:
        send()
    run_all()
    assert (result.get(), seen, len(unrelated)) == (2, ["id0", "id0"], way == "puts it off twice")


@pytest.mark.parametrize(
    "send", [lambda first, last: (first | last).delay(), lambda first, last: first.apply_async(link=last)]
)
@pytest.mark.parametrize("has_result", [False, True])
def test_a_later_task_that_apply_async_holds_back_gives_a_warning(app, echo, db, send, has_result):
    class Buffering(Task):
        def apply_async(self, args=None, kwargs=None, **options):
            return self.AsyncResult("later") if has_result else None

    with pytest.warns(UserWarning, match="did not enqueue it with the rest of its flow"):
        send(echo.s(1), app.task(base=Buffering)(lambda value: value).s())


def test_a_flow_waits_for_the_task_to_which_apply_async_forwards_a_later_call(app, echo, db):
    class Forwarding(Task):
        def apply_async(self, args=None, kwargs=None, **options):
            echo.apply_async(args, kwargs, **options)

    result = (echo.s(1) | app.task(base=Forwarding)(lambda value: 0).s() | echo.s()).delay()
    assert (len(run_all()), result.get()) == (3, 1)


@pytest.mark.parametrize("way", ["sends a copy", "returns another result"])
def test_a_flow_follows_the_own_call_of_an_override(app, echo, db, way):
    other = app.task(name="other")(lambda value: "other")

    class Overriding(Task):
        def apply_async(self, args=None, kwargs=None, **options):
            result = super().apply_async(args, kwargs, **options)
            if way == "returns another result":
                return self.AsyncResult(result.id)
            other.apply_async(args, kwargs, **options)
            return None

    result = (echo.s(1) | app.task(base=Overriding)(lambda value: value * 10).s()).delay()
    run_all()
    assert result.get() == 10


def test_a_task_can_keep_its_result_although_the_app_ignores_results(app, db):
    app.conf.task_ignore_result = True
    plain, own = app.task(name="plain")(lambda: None), app.task(name="own", ignore_result=False)(lambda: None)
    assert (plain.delay().ignored, own.delay().ignored) == (True, False)


@pytest.mark.parametrize("key", ["enabled", "last_run_at", "one_off", "relative", "kwarg"])
def test_a_check_names_each_key_of_an_entry_that_is_not_read(app, echo, key):
    app.add_periodic_task(60, echo.s(1), name="plain")
    app.conf.beat_schedule["own"] = {"task": echo.name, "schedule": 60, "args": [1], "description": "", key: True}
    [warning] = [each for each in run_checks(tags=["celery"]) if "has the key" in each.msg]
    assert f"'own' has the key {key!r}" in warning.msg
    assert ("Did you mean" in warning.hint) == (key == "kwarg")


def test_a_check_names_an_async_task_and_a_flow_in_beat(app, echo):
    @app.task(name="fetch", autoretry_for=[OSError])
    async def fetch(): ...

    app.add_periodic_task(60, echo.s(1) | echo.s(), name="flow")
    messages = str(run_checks(tags=["celery"]))
    assert "fetch cannot run" in messages
    assert "'flow' never runs: an entry cannot be a chain" in messages


@pytest.mark.parametrize(
    ("option", "setting", "default", "value"),
    [
        ("acks_late", "task_acks_late", False, True),
        ("ignore_result", "task_ignore_result", False, True),
        ("priority", "task_default_priority", None, 3),
        ("rate_limit", "task_default_rate_limit", None, "5/s"),
        ("reject_on_worker_lost", "task_reject_on_worker_lost", None, True),
        ("serializer", "task_serializer", "json", "pickle"),
        ("soft_time_limit", "task_soft_time_limit", None, 5),
        ("time_limit", "task_time_limit", None, 9),
        ("track_started", "task_track_started", False, True),
    ],
)
def test_the_attribute_of_an_option_shows_the_setting_unless_the_task_has_its_own(app, option, setting, default, value):
    plain, own = app.task(name="plain")(lambda: None), app.task(name="own", **{option: False})(lambda: None)
    assert getattr(plain, option) == default
    app.conf[setting] = value
    assert (getattr(plain, option), getattr(own, option)) == (value, False)


def test_the_time_zone_of_the_settings_is_djangos_by_default(app, settings):
    settings.TIME_ZONE = "Europe/Berlin"
    app.config_from_object("django.conf:settings", namespace="CELERY")
    assert app.conf.timezone == "Europe/Berlin"
    app.conf.timezone = "Asia/Tokyo"
    assert app.conf.timezone == "Asia/Tokyo"


def test_a_task_that_keeps_a_state_of_its_own_has_no_date_done(app, db):
    @app.task(bind=True)
    def leave(self):
        self.update_state(state="PROGRESS")
        raise Ignore

    result = leave.delay()
    run_all()
    assert (result.state, result.date_done) == ("PROGRESS", None)


def test_a_retry_that_apply_async_forwards_to_another_task_runs_only_there(app, echo, db):
    class Forwarding(Task):
        def apply_async(self, args=None, kwargs=None, **options):
            return echo.delay(*args) if options.get("retries") else super().apply_async(args, kwargs, **options)

    result = app.task(base=Forwarding, bind=True)(lambda self, page: self.retry([2], countdown=0)).delay(1)
    assert (len(run_all()), result.get()) == (2, 2)


def test_the_retry_of_a_task_that_is_erased_keeps_no_arguments_of_its_cause(app, db):
    work = app.task(bind=True, dhara={"erase": True})(lambda self, page: self.retry([2], exc=OSError("secret")))
    result = work.delay(1)
    run_one()
    assert (result.state, repr(result.info)) == ("RETRY", "OSError()")


@pytest.mark.parametrize("ending", [Ignore, OSError, None])
def test_a_task_that_enqueues_itself_under_its_own_id_has_the_result_of_the_last_run(app, either_backend, ending):
    @app.task(bind=True)
    def poll(self, left):
        if left:
            self.apply_async([left - 1], task_id=self.request.id)
            if ending:
                raise ending
        return f"{left} left"

    result = poll.delay(2)
    run_one(raise_errors=False)
    assert result.state == "PENDING"
    run_all(raise_errors=False)
    assert result.get() == "0 left"


def test_a_retry_that_is_raised_directly_obeys_the_limit_and_the_delay(app, db):
    @app.task(max_retries=1)
    def hook(when):
        raise Retry("not ready", when=when)

    limited, delayed = hook.delay(0), hook.delay(None)
    assert len(run_all(raise_errors=False)) == 3
    assert (type(limited.result), delayed.state) == (hook.MaxRetriesExceededError, "RETRY")


@pytest.mark.parametrize("options", [{}, {"autoretry_for": [Exception]}])
def test_a_retry_in_a_task_that_is_called_as_a_function_does_not_repeat_its_caller(app, db, options):
    push = app.task(bind=True, name="push")(lambda self: self.retry(countdown=0))
    result = app.task(name="checkout", default_retry_delay=0, **options)(lambda: push()).delay()
    assert (len(run_all(include_scheduled=True, raise_errors=False)), result.state) == (1, "FAILURE")
    assert "push was called directly" in str(result.result)


def test_a_retry_that_is_raised_before_the_start_obeys_the_limit(app, db):
    class Waiting(Task):
        def before_start(self, *arguments):
            raise Retry("not ready", when=0)

    result = app.task(base=Waiting, max_retries=1)(lambda: None).delay()
    assert (len(run_all(raise_errors=False)), result.state) == (2, "FAILURE")


def test_an_ignored_retry_that_apply_async_runs_itself_ends_the_chain(app, echo, db):
    class Running(Task):
        def apply_async(self, args=None, kwargs=None, **options):
            return (self.apply if options.get("retries") else super().apply_async)(args, kwargs, **options)

    @app.task(base=Running, bind=True)
    def work(self, page):
        raise Ignore if page == 2 else self.retry([2], countdown=0)

    result = (work.s(1) | echo.s()).delay()
    run_all()
    assert result.state == "REVOKED"


def test_a_call_that_fails_to_take_over_an_id_leaves_it_to_the_earlier_call(echo, transactional_db, monkeypatch):
    result = echo.apply_async([1], task_id="sync")
    run_all()
    monkeypatch.setattr(_lookup.get_backend(), "enqueue_many", lambda calls: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        echo.apply_async([2], task_id="sync")
    assert result.result == 1


@pytest.mark.parametrize(("reported_in", "state"), [(1, "RETRY"), (2, "PROGRESS")])
def test_a_lost_task_waits_in_the_state_that_it_has_reported_since_its_last_retry(echo, db, reported_in, state):
    errors = [
        TaskError(exception_class_path=path, traceback="")
        for path in ("builtins.OSError", "django_dhara.errors.WorkerLost")
    ]
    progress = {"state": "PROGRESS", "attempt": reported_in}
    lost = replace(echo.delay(1).native, errors=errors, counted=2, progress=progress)
    assert _status.get_status(lost).state == state


@pytest.mark.parametrize("is_atomic", [False, True])
@pytest.mark.parametrize("countdown", [0, 100])
def test_a_later_task_has_an_eta_only_if_it_has_a_countdown(app, db, echo, countdown, is_atomic):
    read = app.task(name="read", bind=True, dhara={"atomic": is_atomic})(lambda self, _: vars(self.request)["eta"])
    result = (echo.s(1) | read.s().set(countdown=countdown)).delay()
    run_all(include_scheduled=True)
    assert bool(result.get(timeout=5)) == bool(countdown)


def test_a_task_that_is_called_as_a_function_does_not_hide_the_running_task(app, either_backend):
    leaf = app.task(name="leaf", bind=True)(lambda self: [self.request.parent_id, self.request.root_id])

    @app.task(name="inner")
    def inner():
        leaf.delay()
        return [app.current_task.name, getattr(app.current_worker_task, "name", None)]

    @app.task(name="outer")
    def outer():
        return inner()

    result = outer.delay()
    run_all()
    assert [value for _, value in result.collect()] == [["inner", "outer"], [result.id, result.id]]
    assert inner() == ["inner", None]


def test_a_result_shows_the_call_of_its_last_retry_or_replacement(app, either_backend, add):
    @app.task(bind=True, name="again")
    def again(self, is_replaced, number=0):
        if is_replaced:
            raise self.replace(add.s(1, 2))
        if not number:
            raise self.retry(kwargs={"number": 1}, countdown=0)

    results = again.delay(False), again.delay(True)
    run_all()
    shown = [(result.name, result.args, result.kwargs) for result in results]
    assert shown == [("again", [False], {"number": 1}), (add.name, [1, 2], {})]


@pytest.mark.parametrize("trail", [True, False])
def test_the_children_of_a_replaced_task_are_those_of_its_replacement(app, either_backend, echo, trail):
    @app.task(name="second", trail=trail)
    def second():
        echo.delay(1)

    @app.task(name="first", bind=True, trail=not trail)
    def first(self):
        raise self.replace(second.s())

    result = first.delay()
    run_all()
    assert [child.get() for child in result.children] == [1] * trail


def test_a_task_that_a_thread_calls_as_a_function_can_report_for_the_running_task(app, either_backend):
    @app.task(name="report")
    def report(task_id):
        outer.update_state(task_id, "HALF")

    @app.task(name="outer", bind=True)
    def outer(self):
        with ThreadPoolExecutor() as pool:
            pool.submit(report, self.request.id).result()
        return self.AsyncResult(self.request.id).state

    result = outer.delay()
    run_all()
    assert result.get(timeout=5) == "HALF"
