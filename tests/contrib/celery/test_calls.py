"""How a call is stored, and which arguments and request its function receives."""

import asyncio
import multiprocessing
import pickle
import re
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from unittest import mock
from uuid import UUID

import pytest
from django.db import OperationalError, close_old_connections, connection, transaction

from django_dhara import Unique
from django_dhara.contrib.celery import Celery, Task, current_task, group, shared_task, signals
from django_dhara.contrib.celery.exceptions import EncodeError, NotSupported
from django_dhara.contrib.celery.result import AsyncResult
from django_dhara.errors import WaitTimeout
from django_dhara.models import Task as Row
from django_dhara.tasks import registry
from django_dhara.testing import run_all
from tests.support.polling import TIMEOUT

pytestmark = [pytest.mark.thorough, pytest.mark.django_db]


def row(result):
    return Row.objects.get(id=result.native.id)


@pytest.mark.quick
def test_a_plain_task_is_a_plain_row_that_runs_at_most_once(add):
    stored = row(add.delay(1, y=2))
    assert (stored.function, stored.queue, stored.max_attempts) == ("add", "default", 1)
    assert (stored.payload["args"], stored.payload["kwargs"], add.native.max_lost) == ([1], {"y": 2}, 1)


@pytest.mark.quick
def test_a_call_vanishes_with_its_transaction(add):
    with transaction.atomic():
        result = add.delay(1, 2)
        transaction.set_rollback(True)
    assert (result.state, Row.objects.count()) == ("PENDING", 0)


@pytest.mark.quick
def test_arguments_and_results_keep_their_types(app):
    values = [
        datetime(2030, 1, 2, 3, tzinfo=UTC),
        date(2030, 1, 2),
        time(3, 4),
        Decimal("1.10"),
        UUID(int=7),
        b"\0\xff",
    ]
    values += [{"__type__": kind, "__value__": "1"} for kind in ("decimal", "dict", "replaced", ["x"])]
    task = app.task(lambda first, context: (repr(first), context))
    result = task.delay(values, context={"nested": values})
    run_all()
    assert result.get() == [repr(values), {"nested": values}]
    assert (result.args, result.kwargs) == ([values], {"context": {"nested": values}})


@pytest.mark.quick
def test_invalid_arguments_raise_an_error_that_identifies_them(add):
    loop = []
    loop.append(loop)
    with pytest.raises(EncodeError, match=r"add: args\[1\]\['a'\] is a complex.*pass its id"):
        add.delay(1, {"a": 1j})
    with pytest.raises(EncodeError, match="contains itself"):
        add.delay(1, loop)
    with pytest.raises(TypeError, match="'y'"):
        add.delay(1)
    with pytest.raises(TypeError, match="args must be a list"):
        add.apply_async("12")
    with pytest.raises(TypeError, match="countdown must be a number"):
        add.apply_async((1, 2), countdown="soon")


@pytest.mark.quick
def test_options_become_columns(echo):
    stored = row(echo.apply_async(countdown=10, expires=20, queue="mail", priority=3, time_limit=7))
    assert (stored.queue, stored.priority, stored.timeout) == ("mail", 3, 7)
    assert [(each - stored.enqueued_at).seconds for each in (stored.run_at, stored.expires_at)] == [10, 20]


@pytest.mark.quick
def test_a_naive_eta_is_in_utc(echo, settings):
    settings.TIME_ZONE = "Asia/Tokyo"
    assert row(echo.apply_async(eta=datetime(2040, 1, 1))).run_at == datetime(2040, 1, 1, tzinfo=UTC)


@pytest.mark.quick
def test_a_negative_countdown_or_expiry_is_accepted(echo):
    results = [echo.apply_async(countdown=-1), echo.apply_async(expires=-1)]
    run_all()
    assert [each.state for each in results] == ["SUCCESS", "REVOKED"]


@pytest.mark.quick
def test_a_priority_may_be_given_as_text(echo):
    assert [row(echo.apply_async(priority=text)).priority for text in ("3", "-1")] == [3, -1]


def test_low_priority_numbers_run_first_if_the_broker_was_redis(echo, settings):
    settings.CELERY_BROKER_URL = "redis://"
    assert row(echo.apply_async(priority=9)).priority == -9
    settings.CELERY_DHARA_LOW_PRIORITY_FIRST = False
    assert row(echo.apply_async(priority=9)).priority == 9


@pytest.mark.parametrize(
    ("name", "value"),
    [("URL", ["redis://a", "redis://b"]), ("READ_URL", "redis://"), ("WRITE_URL", "redis://"), ("TRANSPORT", "redis")],
)
def test_every_way_to_name_redis_makes_low_numbers_run_first(echo, settings, name, value):
    setattr(settings, f"CELERY_BROKER_{name}", value)
    assert row(echo.apply_async(priority=9)).priority == -9


def test_the_broker_url_in_the_environment_overrides_the_setting(echo, settings, monkeypatch):
    settings.CELERY_BROKER_URL = "amqp://"
    monkeypatch.setenv("CELERY_BROKER_URL", "redis://")
    assert row(echo.apply_async(priority=9)).priority == -9


@pytest.mark.parametrize(
    "routes",
    [
        {"*": "other", "echo": {"queue": "routed"}},
        ([("x*", "other"), (re.compile(r"ec"), "routed")],),
        [lambda name, args, kwargs, options, task: None, {"ec*": "routed"}],
        lambda name, args, kwargs, options, task: {"queue": args[0]},
    ],
)
def test_the_queue_of_a_call_overrides_the_task_which_overrides_the_route(app, echo, routes):
    app.conf.task_routes = routes
    assert row(echo.delay("routed")).queue == "routed"
    echo.queue = "own"
    assert row(echo.delay("routed")).queue == "own"
    assert row(echo.apply_async(["routed"], queue="celery")).queue == "default"


@pytest.mark.parametrize(("key", "queue"), [("a?c", "default"), ("a[b]c", "default"), ("a?*", "routed")])
def test_a_route_is_a_pattern_only_if_it_has_a_star(app, key, queue):
    app.conf.task_routes = {key: "routed"}
    assert row(app.task(name="abc")(lambda: None).delay()).queue == queue


def test_none_clears_the_tasks_own_option(app, echo):
    echo.queue, echo.priority, echo.expires = "own", 5, 60
    stored = row(echo.apply_async([1]))
    assert (stored.queue, stored.priority, bool(stored.expires_at)) == ("own", 5, True)
    cleared = {"queue": None, "priority": None, "expires": None}
    for result in (echo.apply_async([1], **cleared), echo.s(1).set(**cleared).delay()):
        assert (row(result).queue, row(result).priority, row(result).expires_at) == ("default", 0, None)
    app.conf.task_routes = {echo.name: {"queue": "routed", "priority": 2}}
    stored = row(echo.apply_async([1], **cleared))
    assert (stored.queue, stored.priority) == ("routed", 2)


@pytest.mark.parametrize("cleared_by", ["call", "retry"])
def test_a_retry_does_not_get_an_expiry_that_was_cleared(app, cleared_by):
    @app.task(bind=True, expires=60)
    def remind(self, is_retry=False):
        if not is_retry:
            raise self.retry([True], countdown=3600, **{"expires": None} if cleared_by == "retry" else {})

    first = row(remind.apply_async(**{"expires": None} if cleared_by == "call" else {}))
    run_all()
    retry = Row.objects.exclude(pk=first.pk).get()
    assert (retry.expires_at, retry.state in ("PENDING", "COMPLETED")) == (None, True)


def test_a_retry_without_a_queue_stays_in_its_queue(app):
    @app.task(bind=True, queue="mail")
    def deliver(self):
        raise self.retry(queue=None, countdown=3600)

    deliver.delay()
    run_all()
    assert {stored.queue for stored in Row.objects.all()} == {"mail"}


@pytest.mark.parametrize("is_function", [False, True])
def test_a_route_gives_its_options_to_calls_that_do_not_set_them(app, is_function):
    @app.task(bind=True, name="tenant")
    def tenant(self):
        return self.request.headers

    route = {"queue": "celery", "headers": {"tenant": "acme"}}
    app.conf.task_routes = [lambda *args, **kwargs: route] if is_function else {"tenant": route}
    results = tenant.delay(), (tenant.si() | tenant.si()).delay(), tenant.apply_async(headers={"own": 1})
    run_all()
    assert [result.get() for result in results] == [{"tenant": "acme"}, {"tenant": "acme"}, {"own": 1}]
    route["expiration"] = 5
    with pytest.warns(UserWarning, match="'expiration' in the route of tenant has no effect"):
        tenant.delay()


def test_limits_come_from_the_settings_even_for_the_tasks_of_a_second_app(app, settings):
    task = Celery().task(lambda: None)
    settings.CELERY_TASK_SOFT_TIME_LIMIT, settings.CELERY_TASK_ACKS_LATE = 7200, True
    assert (task.native.soft_timeout, task.native.timeout, task.native.max_lost) == (7200, 7260, 20)
    task.time_limit = 5
    assert (task.native.soft_timeout, task.native.timeout) == (5, 5)


def test_a_short_limit_of_a_call_beats_the_soft_limit_of_its_task(echo):
    echo.soft_time_limit = 60
    assert row(echo.apply_async(time_limit=5)).timeout == 5


def test_the_request_has_the_callers_id_and_headers(app, either_backend):
    @signals.before_task_publish.connect(sender="look")
    def add_tenant(headers, **named):
        headers["tenant"] = headers["id"].upper()

    @shared_task(bind=True, name="look")
    def look(self):
        return current_task.request.id, self.request.headers, self.request.tenant

    look.apply_async(task_id="mine", headers={"user": UUID(int=1)})
    run_all()
    assert AsyncResult("mine").get() == ["mine", {"user": UUID(int=1), "tenant": "MINE"}, "MINE"]
    assert not current_task


def test_an_id_can_be_used_again(echo, either_backend):
    for value in (1, 1, 2):
        echo.apply_async([value], task_id="sync")
        assert len(run_all()) == 1
    assert AsyncResult("sync").get() == 2


def test_a_call_with_the_id_of_a_waiting_task_warns_that_it_adds_none(echo, either_backend):
    echo.apply_async([1], task_id="sync", countdown=500)
    with pytest.warns(UserWarning, match="'sync' is already waiting.*keeps its time"):
        echo.apply_async([1], task_id="sync")
    assert (run_all(), AsyncResult("sync").state) == ([], "PENDING")


def test_the_id_of_another_projects_task_can_be_revoked_and_used_again(app, either_backend):
    app.send_task("other.job", task_id="job").revoke()
    assert AsyncResult("job").state == "REVOKED"
    app.send_task("other.job", task_id="job")
    assert AsyncResult("job").state == "PENDING"


def test_a_task_can_be_patched_and_pickled(add):
    with mock.patch.object(add, "apply_async") as patched:
        add.delay(1, y=2)
        group(add.s(3, 4)).delay()
    assert patched.mock_calls == [mock.call((1,), {"y": 2}), mock.call((3, 4), {})]
    with mock.patch.object(Task, "request"):
        assert add(1, 2) == 3
    assert not current_task
    assert pickle.loads(pickle.dumps(add)) is add


def test_options_of_django_dhara_pass_through(app):
    task = app.task(dhara={"unique": Unique("product")})(lambda product: None)
    assert task.delay(1) == task.delay(1) != task.delay(2)


def test_send_task_with_an_unknown_name_waits_for_a_worker_that_has_the_task(app, add):
    result = app.send_task("sum up", (1, 2), queue="far", countdown=5)
    assert (row(result).queue, registry.known("sum up")) == ("far", None)
    app.tasks["sum up"] = add
    assert run_all() == []
    run_all(at=timedelta(seconds=6))
    assert result.get() == 3


@pytest.mark.parametrize(
    ("use", "remedy"),
    [
        (lambda task: task.app.control.broadcast("x"), "its own queue"),
        (lambda task: task.app.control.rate_limit("echo", "1/s"), "change the rate"),
        (lambda task: task.update_state(state="FAILURE"), "raise an exception"),
        (lambda task: task.app.worker_main(), "dhara_worker"),
    ],
)
def test_an_unsupported_feature_raises_with_an_alternative(echo, use, remedy):
    with pytest.raises((NotSupported, AttributeError), match=remedy):
        use(echo)
    assert not Row.objects.exists()


def test_an_unknown_option_of_a_call_warns_at_the_call(echo):
    with pytest.warns(UserWarning, match="'count_down' in a call to echo has no effect") as caught:
        echo.apply_async(count_down=1)
    assert caught[0].filename == __file__


@pytest.mark.django_db(transaction=True)
def test_calls_work_in_async_functions(app, echo):
    async def view():
        single, steps = echo.delay(), (echo.s(1) | echo.s()).delay()
        single.revoke()
        assert (single.state, app.control.ping()) == ("REVOKED", [])
        return steps

    steps = asyncio.run(view())
    run_all()
    assert steps.get() == 1


def test_an_id_may_be_bytes(app, echo):
    done, revoked = echo.delay(1), echo.apply_async(task_id=b"own")
    app.control.revoke(b"own")
    run_all()
    assert (AsyncResult(done.id.encode()).get(), revoked.id, revoked.state) == (1, "own", "REVOKED")


@pytest.mark.parametrize("task_id", [None, "own"])
def test_a_state_is_read_in_one_query(echo, task_id, django_assert_num_queries):
    result = echo.apply_async(task_id=task_id)
    for state in "PENDING", "SUCCESS":
        with django_assert_num_queries(1):
            assert result.state == state
        run_all()


@pytest.mark.parametrize(("caught", "runs"), [(OSError, 1), (TimeoutError, 1), (Exception, 2), (WaitTimeout, 2)])
def test_a_timeout_of_get_is_not_retried_as_an_os_error(app, caught, runs):
    calls = []

    @app.task(autoretry_for=[caught], max_retries=1, default_retry_delay=0)
    def wait():
        calls.append(1)
        AsyncResult("unknown").get(timeout=0)

    assert wait.apply().failed()
    assert len(calls) == runs


def end_session():
    with connection.copy().temporary_connection() as cursor:
        cursor.execute("SELECT pg_terminate_backend(%s, 5000)", [connection.connection.info.backend_pid])


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("is_noticed", [False, True])
def test_calls_work_after_the_connection_was_lost(echo, is_noticed):
    connection.ensure_connection()
    end_session()
    if is_noticed:
        with pytest.raises(OperationalError):
            Row.objects.count()
    assert echo.delay().state == "PENDING"
    with pytest.raises(OperationalError):  # the project still learns that its session has ended
        Row.objects.count()
    connection.close()
    assert Row.objects.count() == 1


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("has_health_checks", [False, True])
def test_django_replaces_a_lost_connection_that_only_calls_have_used(echo, has_health_checks):
    connection.close()
    with mock.patch.dict(connection.settings_dict, CONN_MAX_AGE=None, CONN_HEALTH_CHECKS=has_health_checks):
        connection.ensure_connection()
        end_session()
        close_old_connections()
        echo.delay()
        if not has_health_checks:
            close_old_connections()
        assert connection.connection is None or not connection.connection.closed
    connection.close()


@pytest.mark.django_db(transaction=True)
def test_a_call_fails_if_its_transaction_was_lost(echo):
    @transaction.atomic
    def send():
        end_session()
        echo.delay()

    with pytest.raises(OperationalError):
        send()
    assert not Row.objects.exists()


def in_forks(function, count=3):
    processes = [multiprocessing.get_context("fork").Process(target=function, daemon=True) for _ in range(count)]
    for process in processes:
        process.start()
    for process in processes:
        process.join(TIMEOUT)
        process.kill()
    assert [process.exitcode for process in processes] == [0] * count


@pytest.mark.django_db(transaction=True)
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_forked_processes_do_not_enqueue_on_the_connection_of_their_parent(echo):
    def send():
        inherited = connection.connection
        assert [echo.delay().state for _ in range(5)] == ["PENDING"] * 5
        (echo.s() | echo.s()).delay()
        assert (connection.connection, connection.in_atomic_block) == (inherited, True)

    with transaction.atomic():
        echo.delay()
        in_forks(send)
        transaction.set_rollback(True)
    assert Row.objects.count() == 3 * 7


@pytest.mark.django_db(transaction=True)
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
@pytest.mark.parametrize("begin", ["atomic", "set_autocommit", "setting"])
def test_a_forked_process_can_roll_back_its_own_calls(echo, begin):
    def send():
        if begin == "atomic":
            transaction.atomic().__enter__()
        elif begin == "set_autocommit":
            transaction.set_autocommit(False)
        echo.delay()
        assert Row.objects.count() == 1
        connection.connection.rollback()

    connection.close()
    with mock.patch.dict(connection.settings_dict, AUTOCOMMIT=begin != "setting"):
        connection.ensure_connection()
        in_forks(send, 1)
    connection.close()
    assert not Row.objects.exists()


@pytest.mark.django_db(transaction=True)
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_forked_process_does_not_use_the_pool_of_its_parent(echo):
    def send():
        echo.delay()
        assert connection.connection.info.backend_pid != parents_session

    connection.close()
    with mock.patch.dict(connection.settings_dict, CONN_MAX_AGE=0, OPTIONS={"pool": {"min_size": 1}}):
        try:
            connection.ensure_connection()
            parents_session = connection.connection.info.backend_pid
            connection.close()
            in_forks(send, 1)
            assert Row.objects.count() == 1
        finally:
            connection.close()
            connection.close_pool()


def test_every_call_passes_through_send_task_of_the_app():
    class Tenants(Celery):
        def send_task(self, name, args=None, kwargs=None, **options):
            return super().send_task(name, args, kwargs, **options | {"headers": {"tenant": "acme"}})

    tenant = Tenants().task(bind=True)(lambda self: self.request.tenant)
    results = [tenant.delay(), (tenant.si() | tenant.si()).delay()]
    run_all()
    assert [each.get() for each in results] == ["acme", "acme"]


def test_a_task_class_knows_its_app(app, echo):
    Celery("other")
    assert type(echo).app is echo.app is type(echo)._get_app() is app


def test_the_error_of_a_pydantic_task_explains_why_it_got_a_dict(app):
    result = app.task(pydantic=True)(lambda order: order.total).delay({"total": 1})
    run_all(raise_errors=False)
    with pytest.raises(
        AttributeError, match=r"no attribute 'total'.*pydantic=True option is not supported.*validate it"
    ):
        result.get()


def test_an_empty_task_id_is_replaced_as_in_celery(echo, either_backend):
    assert echo.app.send_task(echo.name, task_id="").id
    result = echo.apply_async(task_id="")
    assert result.id == result.native.id
