"""How a sharded backend chooses a shard, and how the other features work with it."""

from contextlib import suppress
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from uuid import UUID, uuid4

import pytest
from asgiref.sync import async_to_sync
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError, connections, transaction
from django.test import TestCase
from django.test.utils import CaptureQueriesContext

import django_dhara as dhara
from django_dhara import limits, models, schedules, testing
from django_dhara.compat import InvalidTask, TaskResultDoesNotExist, task_backends
from django_dhara.errors import ArgumentsError, OtherTransaction, ShardError
from django_dhara.events import topics
from django_dhara.limits import rules
from django_dhara.progress.links import make_grant
from django_dhara.shards import current_database, shard_for
from django_dhara.tasks import registry
from tests.app import sharded
from tests.app.models import Effect, Note
from tests.app.sharded import work
from tests.support import mail
from tests.support.mail_settings import mail_settings
from tests.support.shards import SHARDS, shard_schemas, sharded_tasks, shards, stored, take_down  # noqa: F401

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("shards")]


@pytest.fixture
def subscriptions(monkeypatch):
    """`on()` has no effect on later tests."""
    monkeypatch.setattr(topics, "_subscribers", {})
    monkeypatch.setattr(topics, "_retained_topics", {})
    monkeypatch.setattr(registry, "followers", {})


@pytest.fixture(params=["django_dhara.backend.DharaBackend", "django_dhara.testing.ManualBackend"])
def each_backend(request, settings, shards):
    settings.TASKS = sharded_tasks(request.param)


def shards_with(model, **conditions):
    return [shard for shard, alias in SHARDS.items() if model.objects.using(alias).filter(**conditions).exists()]


def errors():
    return [(message.id, message.msg) for message in checks.run_checks() if message.id.startswith("dhara.")]


# ------------------------------------------------------------------------------------------------- choosing a shard


@pytest.mark.quick
def test_the_router_gets_the_arguments_by_name_however_they_are_passed():
    results = [work.enqueue("eu:a"), work.enqueue(tenant="us:b"), async_to_sync(work.aenqueue)("home:c")]
    assert [(result.backend, result.task.backend) for result in results] == [
        (shard, shard) for shard in ("eu", "us", "home")
    ]
    assert stored() == [("eu", "work"), ("us", "work"), ("home", "work")]


@pytest.mark.quick
def test_the_router_may_return_the_alias_of_a_database():
    assert work.enqueue("db_us:a").backend == shard_for(work.bind("db_us:a")) == "us"


@pytest.mark.quick
def test_a_task_commits_and_rolls_back_with_its_tenants_rows():
    with transaction.atomic(using="db_eu"):
        Note.objects.using("db_eu").create()
        work.enqueue("eu:a")
        transaction.set_rollback(True, using="db_eu")
    assert stored() == shards_with(Note) == []


@pytest.mark.quick
def test_an_open_transaction_chooses_the_shard_unless_there_are_several():
    with transaction.atomic(using="db_us"):
        assert work.enqueue().backend == "us"
        with transaction.atomic(using="db_eu"), pytest.raises(ShardError):
            work.enqueue()


@pytest.mark.quick
def test_the_transactions_of_a_test_case_do_not_choose_a_shard():
    class Case(TestCase):
        databases = frozenset(SHARDS.values())

    atomics = Case._enter_atomics()
    with transaction.atomic(using="db_us"):
        shard = shard_for(work.bind())
    Case._rollback_atomics(atomics)
    assert shard == "us"


@pytest.mark.quick
def test_a_call_cannot_join_calls_in_a_shard_that_its_backend_lacks(settings):
    tasks = sharded_tasks()
    settings.TASKS = {**tasks, "europe": {**tasks["default"], "OPTIONS": {"SHARDS": ["eu"]}}}
    with pytest.raises(ShardError, match="cannot join calls in 'us'"):
        dhara.enqueue_many([work.bind("us:a"), work.using(backend="europe").bind()])


@pytest.mark.quick
def test_a_model_instance_chooses_the_shard_and_is_loaded_from_it():
    notes = [Note.objects.using(alias).create(pk=1, text=shard) for shard, alias in SHARDS.items()]
    assert [sharded.read_note.enqueue(note).backend for note in notes] == list(SHARDS)
    assert [result.return_value for result in testing.run_all()] == list(SHARDS)


class CurrentTenantRouter:
    database = None

    def db_for_write(self, model, **hints):
        return self.database


def test_an_instance_is_loaded_from_its_own_database_although_the_worker_has_no_current_tenant(settings):
    settings.DATABASE_ROUTERS = [router := CurrentTenantRouter()]
    Note.objects.create(pk=1, text="of another tenant")
    router.database = "db_us"
    sharded.read_note.enqueue(Note.objects.create(pk=1, text="own"))
    router.database = None
    assert [result.return_value for result in testing.run_all()] == ["own"]


def test_a_router_for_the_current_tenant_does_not_move_an_instance_to_another_shard(settings):
    eu, us = (Note.objects.using(alias).create(pk=1, text=alias) for alias in ("db_eu", "db_us"))
    settings.DATABASE_ROUTERS = [router := CurrentTenantRouter()]
    router.database = "db_eu"
    assert [sharded.read_note.enqueue(note).backend for note in (eu, us)] == ["eu", "us"]
    assert [result.return_value for result in testing.run_all()] == ["db_eu", "db_us"]


@pytest.mark.parametrize(
    "enqueue",
    [
        lambda own, other: dhara.enqueue_many([sharded.read_note.bind(own), sharded.read_note.bind(other)]),
        lambda own, other: sharded.read_note.using(backend="eu").enqueue(other),
        lambda own, other: schedules.set("read", 60, sharded.read_note.using(backend="eu").bind(other)),
    ],
    ids=["bulk", "plain", "schedule"],
)
def test_a_task_gets_no_row_of_another_shard_unless_the_model_is_not_sharded(settings, enqueue):
    notes = [Note.objects.using(alias).create(pk=1) for alias in ("db_eu", "db_us")]
    with pytest.raises(ShardError, match="shard 'eu', but its Note is from the database 'db_us'"):
        enqueue(*notes)
    assert stored() == shards_with(models.Schedule) == []
    settings.DATABASE_ROUTERS = [SimpleNamespace(allow_migrate=lambda db, app_label, **hints: db == "db_us")]
    assert enqueue(*notes)


def test_using_names_a_shard_without_asking_the_router():
    assert work.using(backend="us").enqueue("eu:a").backend == "us"


def test_a_call_that_nothing_assigns_to_a_shard_is_refused_or_goes_to_the_default_shard(settings):
    with pytest.raises(ShardError, match=r"which shard of TASKS\['default'\] is meant for tests.app.sharded.work\."):
        work.enqueue()
    settings.TASKS = sharded_tasks(DEFAULT_SHARD="us", ROUTER=None)
    work.enqueue("eu:a")
    assert stored() == [("us", "work")]


def test_bad_calls_and_answers_are_refused():
    with pytest.raises(ShardError, match=r"by_tenant returned 'asia' for tests.app.sharded.work.*\(home, eu, us\)"):
        work.enqueue("asia:a")
    with pytest.raises(ArgumentsError):  # the router does not see arguments that the function would not accept
        work.enqueue(7, tenant=7)
    with pytest.raises(TypeError, match=r"task\.bind"):
        shard_for(work)
    assert stored() == []


@pytest.mark.parametrize(
    "enqueue",
    [dhara.enqueue_many, lambda calls: dhara.chain(*calls), lambda calls: dhara.batch(calls[:-1], then=calls[-1])],
)
def test_calls_that_commit_together_share_one_shard(each_backend, enqueue):
    for other in (work.bind("us:b"), work.using(backend="us").bind()):
        with pytest.raises(ShardError, match="different shards: eu, us"):
            enqueue([work.bind("eu:a"), other])
    assert testing.enqueued() == []
    enqueue([work.bind(), work.bind("us:b"), work.bind()])
    assert [result.return_value for result in testing.run_all()] == ["db_us"] * 3


def test_a_flow_that_names_two_shards_is_refused_before_anything_is_enqueued():
    with pytest.raises(ShardError, match="different shards: eu, us"):
        dhara.batch([work.using(backend="eu").bind()], then=work.using(backend="us").bind())
    assert stored() == []


def test_a_task_joins_the_shard_of_the_task_that_it_waits_for(each_backend):
    first = work.enqueue("us:a")
    for later in (work.using(after=first), work.using(after=first.id)):
        assert later.enqueue().backend == "us"
    assert work.enqueue(value=first).backend == "us"


def test_a_task_cannot_wait_for_a_task_in_another_shard():
    first = work.enqueue("eu:a")
    with pytest.raises(TaskResultDoesNotExist):
        work.enqueue("us:b", first)
    with pytest.raises(TaskResultDoesNotExist):
        work.using(after=first).enqueue("us:b")
    assert stored() == [("eu", "work")]


def test_tasks_that_a_task_starts_stay_in_its_shard(each_backend):
    result, asynchronous = sharded.delegate.enqueue("us:a"), sharded.work_async.enqueue("eu:a")
    testing.run_all()
    result.refresh()
    asynchronous.refresh()
    assert (result.return_value, asynchronous.return_value) == (["db_us", "us", "us"], "eu")
    assert current_database() is None


def test_a_durable_task_cannot_call_a_task_of_another_shard():
    sharded.delegate.enqueue("us:a", "eu:b")
    [result] = testing.run_all(raise_errors=False)
    assert result.state == "DEAD"
    assert "can only call tasks of the backend 'us', not 'eu'" in result.errors[0].traceback


def test_mail_is_enqueued_in_the_shard_of_the_transaction(settings):
    for name, value in mail_settings(1).items():
        setattr(settings, name, value)
    with transaction.atomic(using="db_eu"):
        mail.send()
    assert stored() == [("eu", "send_email")]


# -------------------------------------------------------------------------------------------------- finding a task


def test_a_result_is_found_by_its_id_with_one_query():
    for shard in SHARDS:
        id_ = work.enqueue(f"{shard}:a").id
        with CaptureQueriesContext(connections["default"]) as first_shard:
            assert work.get_result(id_.upper()).backend == async_to_sync(work.aget_result)(id_).backend == shard
        assert len(first_shard) == (2 if shard == "home" else 0)
        assert UUID(id_).version == 7


def test_an_id_without_a_hint_is_found_too():
    id_ = UUID(int=1)
    models.Task.objects.using("db_us").create(
        id=id_, backend="us", queue="default", function=work.module_path, payload={"args": [], "kwargs": {}}
    )
    assert work.get_result(str(id_)).backend == "us"
    for missing in (str(uuid4()), "nonsense", ""):
        with pytest.raises(TaskResultDoesNotExist):
            work.get_result(missing)
    take_down("eu")
    assert work.get_result(str(id_)).backend == "us"


def test_a_task_is_not_reported_as_missing_while_a_shard_is_down(caplog):
    id_ = work.enqueue("eu:a").id
    take_down("eu")
    with pytest.raises(OperationalError):
        work.get_result(id_)
    assert "skipped the database 'db_eu'" in caplog.text


def test_a_lookup_does_not_hide_that_the_callers_transaction_has_ended():
    work.enqueue("us:a")
    models.Task.objects.using("db_us").update(id=UUID(int=1))
    with suppress(OperationalError), transaction.atomic(using="db_eu"):  # Django reconnects at the end of the block
        take_down("eu")
        found = []
        with suppress(OperationalError):
            found.append(task_backends["default"].get_result(str(UUID(int=1))))
    assert found == []


@pytest.mark.parametrize("given", [lambda result: result, lambda result: result.id], ids=["result", "id"])
def test_operations_find_the_shard_of_a_task(given):
    result = work.using(run_after=3600).enqueue("us:a")
    assert dhara.run_now(given(result))
    assert dhara.cancel(given(result)) == "canceled"
    assert dhara.Flow(given(result)).counts()["CANCELED"] == 1
    assert dhara.revive(given(result))
    assert make_grant(given(result))[0].backend == "us"
    assert dhara.send(given(result), "paid") == "sent"
    assert dhara.cancel([given(work.enqueue("eu:a")), given(result), uuid4()]) == ["canceled", "canceled", "finished"]
    assert dhara.revive([given(result), uuid4()]) == [True, False]


def test_a_message_finds_its_task_by_key_unless_several_shards_have_the_key():
    function = sharded.receive.using(idempotency_key="order-1")
    function.enqueue("us:a")
    dhara.send(function, "paid", "first", key="order-1")
    function.enqueue("eu:b")
    with pytest.raises(ShardError, match="in several shards: eu, us"):
        dhara.send(function, "paid", key="order-1")
    dhara.send(function.using(backend="eu"), "paid", "second", key="order-1")
    assert {result.backend: result.return_value for result in testing.run_all()} == {"us": "first", "eu": "second"}


# ------------------------------------------------------------------------------------------------- other features


def test_unique_tasks_and_idempotency_keys_count_within_a_shard():
    for function in (sharded.work_once, work.using(idempotency_key="once")):
        results = [function.using(backend=shard).enqueue() for shard in ("eu", "us", "eu")]
        assert [result.duplicate for result in results] == [False, False, True]


def test_each_shard_has_its_own_slots_and_tokens_of_a_limit():
    assert all("sharded" in rules.limits_in_code(shard) for shard in SHARDS)
    sharded.work_limited.enqueue("us:a")
    assert [result.return_value for result in testing.run_all()] == ["db_us"]
    with transaction.atomic(using="db_eu"):
        sharded.api_calls.take()
    with pytest.raises(ShardError, match="the rate 'sharded-api'"):
        sharded.api_calls.take()


@pytest.mark.parametrize(
    ("model", "change", "undo"),
    [
        (models.Queue, lambda: dhara.pause("other"), partial(dhara.resume, "other")),
        (models.Override, lambda: limits.pause(work), partial(limits.resume, work)),
        (models.Override, lambda: limits.set("sharded", 5), partial(limits.reset, "sharded")),
    ],
)
def test_an_operators_change_reaches_every_shard_that_is_up(model, change, undo):
    assert change()
    assert shards_with(model) == list(SHARDS)
    take_down("eu")
    with pytest.raises(OperationalError) as caught:
        undo()
    assert caught.value.__notes__ == ["These backends were not changed: eu."]
    assert not undo(backend="us")  # it has been undone there


def test_a_throttle_reaches_every_shard():
    sharded.api_calls.throttle(60)
    assert shards_with(models.LimitKey) == list(SHARDS)


def test_an_event_and_its_subscribers_share_a_shard(each_backend, subscriptions):
    dhara.on("signed.up")(work)
    assert [result.backend for result in dhara.publish("signed.up", tenant="us:a")] == ["us"]
    with transaction.atomic(using="db_eu"):
        assert [result.backend for result in dhara.publish("signed.up")] == ["eu"]
    assert testing.published("signed.up") == [{}, {"tenant": "us:a"}]
    with pytest.raises(ShardError, match=r"the event 'signed\.up'"):
        dhara.publish("signed.up")


def test_the_sharded_subscribers_of_a_topic_in_one_shard_are_routed(subscriptions):
    topic = dhara.Topic("signed.up", keep=60, backend="home")
    for tenant in ("us:a", "eu:a", None):
        dhara.publish(topic, tenant=tenant)
    assert topics.replay(topic, work, since=60) == 3
    dhara.on(topic)(work)
    dhara.publish(topic, tenant="us:b")
    assert [shard for shard, _ in stored()] == ["us", "eu", "home", "us"]
    assert shards_with(models.Event) == ["home"]


def test_an_enqueue_in_another_shard_is_refused_after_a_write(each_backend, subscriptions):
    dhara.on(topic := dhara.Topic("signed.up", backend="eu"))(work)
    with transaction.atomic(using="db_eu"):
        Note.objects.using("db_eu").create(text="order")
        work.enqueue("eu:a")
        for call in partial(work.enqueue, "us:a"), partial(dhara.publish, topic, tenant="us:a"):
            with pytest.raises(OtherTransaction, match=r"'db_eu'.*'db_us'"):
                call()
    assert [result.backend for result in testing.run_all()] == ["eu"]


def test_an_event_and_its_replay_reach_several_shards(subscriptions):
    topic = dhara.Topic("signed.up", keep=60, backend="home")
    dhara.on(topic)(sharded.work_once.using(backend="home"))
    dhara.on(topic)(sharded.work_atomically)
    for tenant in ("home:a", "us:a"):
        dhara.publish(topic, tenant=tenant)
    assert topics.replay(topic, work, since=60) == 2
    assert sorted(shard for shard, _ in stored()) == ["home"] * 4 + ["us"] * 2


def test_a_replay_delivers_each_event_in_its_own_shard(subscriptions):
    topic = dhara.Topic("signed.up", keep=timedelta(days=1))
    for shard in ("eu", "us"):
        with transaction.atomic(using=SHARDS[shard]):
            dhara.publish(topic)
    assert topics.replay(topic, work, since=60) == 2
    assert stored() == [("eu", "work"), ("us", "work")]


def test_a_follower_stays_in_the_shard_of_the_task_that_has_ended(each_backend, subscriptions):
    dhara.on(sharded.fail, "dead")(work)
    assert [id_ for id_, _ in errors() if id_ == "dhara.E013"] == []
    sharded.fail.enqueue("us:a")
    assert [(result.backend, result.state) for result in testing.run_all(raise_errors=False)] == [
        ("us", "DEAD"),
        ("us", "COMPLETED"),
    ]


def test_a_follower_in_a_single_shard_is_reported(subscriptions):
    dhara.on(sharded.fail, "dead")(work.using(backend="eu"))
    assert "dhara.E013" in dict(errors())


def test_a_schedule_in_code_runs_once_in_each_shard(each_backend, monkeypatch):
    function = dhara.task(schedule=dhara.every(hours=1))(work.func)
    monkeypatch.setitem(registry._tasks, work.module_path, function)
    monkeypatch.setattr(sharded, "work", function)
    fired = testing.fire_all(function, until=3600)
    assert [result.task.backend for _, result in fired] == list(SHARDS)
    assert [result.return_value for result in testing.run_all()] == list(SHARDS.values())
    with pytest.raises(dhara.errors.ScheduleError, match="several shards have the schedule"):
        testing.fire(function)
    if shards_with(models.Schedule):
        assert schedules.pause(work.module_path)
        assert shards_with(models.Schedule, name=work.module_path, paused_at=None) == []


def test_a_schedule_from_a_program_is_stored_in_the_shard_of_its_call():
    assert schedules.set("report", "0 3 * * *", work.bind("us:a")).backend == schedules.get("report").backend == "us"
    assert work.get_result(schedules.run_now("report")).backend == "us"
    assert [schedules.pause("report"), schedules.resume("report"), schedules.remove("report")] == [True] * 3
    with pytest.raises(models.Schedule.DoesNotExist):
        schedules.get("report")


def test_removing_a_schedule_that_no_shard_has_warns_about_a_row_that_is_not_imported(caplog):
    connections["db_us"].cursor().execute("CREATE TABLE django_q_schedule AS SELECT 7 id, 'news' name, -1 repeats")
    try:
        assert not schedules.remove("news")
    finally:
        connections["db_us"].cursor().execute("DROP TABLE django_q_schedule")
    assert "Disable row 7 there" in caplog.text


def test_removing_a_schedule_leaves_another_shards_schedule_with_that_name():
    for tenant in ("eu:a", "us:a"):
        schedules.set("statement-1", 60, work.bind(tenant))
    with pytest.raises(ShardError, match="eu, us each have a schedule 'statement-1'"):
        schedules.remove("statement-1")
    with transaction.atomic(using="db_eu"):
        assert [schedules.remove("statement-1"), schedules.remove("statement-1")] == [True, False]
    assert shards_with(models.Schedule) == ["us"]


def test_the_test_helpers_cover_all_shards(each_backend):
    for tenant in ("us:a", "eu:b", "us:c"):
        sharded.work_atomically.enqueue(tenant)
    assert [result.args for result in testing.enqueued()] == [["us:a"], ["eu:b"], ["us:c"]]
    testing.assert_enqueued(sharded.work_atomically, "eu:b", backend="eu")
    testing.assert_limited(sharded.work_limited.bind("eu:b"), sharded.one_at_a_time)
    assert testing.run_one().args == ["eu:b"]
    assert len(testing.run_all()) == 2
    assert shards_with(Effect) == ["eu", "us"]


def test_the_fixture_for_inline_tasks_keeps_the_routing(dhara_inline):
    assert work.enqueue("us:a").return_value == "db_us"
    assert stored() == []


# ------------------------------------------------------------------------------------------------------- settings


def test_valid_settings_pass_the_checks():
    assert errors() == []


def test_tasks_are_validated_and_routed_to_queues_by_the_first_shard(settings):
    tasks = sharded_tasks(shard_options={"ROUTES": {"tests.app.sharded.*": "mail"}})
    tasks["home"]["QUEUES"] = ["mail"]
    settings.TASKS = tasks
    function = dhara.task(work.func)
    assert function.queue_name == "mail"
    with pytest.raises(InvalidTask, match="Queue 'other' is not valid"):
        function.using(queue_name="other")
    assert dict(errors())["dhara.W022"] == "The shards 'home' and 'us' of TASKS['default'] differ in QUEUES."


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"SHARDS": []}, "must be a list of aliases in TASKS, not []"),
        ({"SHARDS": "eu"}, "must be a list of aliases in TASKS, not 'eu'"),
        ({"SHARDS": ["eu", "asia"]}, "names 'asia', which is not in TASKS"),
        ({"SHARDS": ["default"]}, "a shard must be a DharaBackend"),
        ({"DEFAULT_SHARD": "asia"}, "must be one of 'home', 'eu', 'us', not 'asia'"),
        ({"ROUTER": len}, "must be a dotted path"),
        ({"CONCURRENCY": 4}, "Set other options on each shard"),
    ],
)
def test_invalid_options_are_reported_by_the_checks_and_at_an_enqueue(settings, options, message):
    settings.TASKS = sharded_tasks(**options)
    assert message in dict(errors())["dhara.E023"]
    with pytest.raises(ImproperlyConfigured):
        work.enqueue("eu:a")
    with pytest.raises(ImproperlyConfigured):
        dhara.enqueue_many([work.bind("eu:a")])


@pytest.mark.parametrize("path", ["shop.missing", "tests.support.shards.SHARDS", "tests.app.models.Note"])
def test_an_unusable_router_is_reported(settings, path):
    settings.TASKS = sharded_tasks(ROUTER=path)
    assert "cannot be used" in dict(errors())["dhara.E023"]


def test_shards_in_one_database_and_atomic_requests_are_reported(settings):
    tasks = sharded_tasks()
    settings.TASKS = {**tasks, "us": tasks["home"]}
    connections.settings["db_eu"]["ATOMIC_REQUESTS"] = True
    assert sorted(message for id_, message in errors() if id_ == "dhara.W023") == [
        "DATABASES['db_eu'] is a shard with ATOMIC_REQUESTS, so every request fails while it is down.",
        "The shards 'home' and 'us' both use DATABASES['default'].",
    ]
