"""Which task a key finds: across tenants, among keys that were stored without a scope, and after a cancellation."""

from unittest import mock

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.urls import reverse

from django_dhara import Topic, Unique, cancel, enqueue_many, on, publish, revive, schedules, send, task
from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.errors import ArgumentsError, Cancel, Discard, IdempotencyConflict, KeyCanceled
from django_dhara.events import topics
from django_dhara.models import Task
from django_dhara.tasks import hooks, registry
from django_dhara.testing import run_all
from tests.app.tenancy import HOOK, Tenant, current, tasks_with_hook, tenant
from tests.enqueue.slots import start_slot
from tests.support.api import Api, a_secret, problem

pytestmark = pytest.mark.django_db


@task
def export(number=0):
    return current.get()


@task(unique=Unique("number", replace=True))
def reindex(number=0, note=""):
    return current.get()


@task
def give_up(is_dead=False):
    raise Discard if is_dead else Cancel


@task(takes_context=True)
def fan_out(context):
    context.add(give_up.using(idempotency_key="part").bind())
    context.sleep("pause", 60)


keyed = export.using(idempotency_key="may")
either_kind = pytest.mark.parametrize("function", [keyed, reindex], ids=["key", "unique"])


@pytest.fixture(params=["database", "memory"])
def _either_backend(request, settings):
    if request.param == "memory":
        settings.TASKS = {"default": {"BACKEND": "django_dhara.testing.ManualBackend"}}
    settings.TASKS = tasks_with_hook()


either_backend = pytest.mark.usefixtures("_either_backend")


@pytest.fixture
def scoped(settings):
    settings.TASKS = tasks_with_hook()


def enqueue_as(name, function, *args):
    with tenant(name):
        return function.enqueue(*args)


def enqueue_without_scope(name, function, *args):
    """Enqueue a tenant's task as it was stored before the hook had a `key_scope`."""
    with mock.patch.object(Tenant, "key_scope", None):
        return enqueue_as(name, function, *args)


@either_backend
@either_kind
@pytest.mark.parametrize("owner", ["acme", None])
def test_a_key_without_a_scope_counts_only_for_its_tenant(function, owner):
    old = enqueue_without_scope(owner, function)
    ids = {name: {enqueue_as(name, function).id for _ in range(2)} for name in ("globex", "acme", None)}
    assert ids[owner] == {old.id}
    assert len(set.union(*ids.values())) == sum(map(len, ids.values())) == 3


def bind_as(name):
    with tenant(name):
        return keyed.bind()


@either_backend
def test_a_bound_call_keeps_the_tenant_of_the_projects_hook():
    results = enqueue_many([bind_as("acme"), bind_as("globex")])
    unbound = bind_as(None)
    with tenant("initech"):
        results = [*results, *enqueue_many([unbound])]
        with pytest.raises(ArgumentsError, match="bound as the tenant 'acme', but is enqueued as 'initech'"):
            enqueue_many([bind_as("acme")])
    run_all()
    assert [export.get_result(result.id).return_value for result in results] == ["acme", "globex", "initech"]


def test_a_bound_call_is_refused_if_its_tenant_is_unknown(scoped):
    with mock.patch.object(Tenant, "metadata", side_effect=OSError):
        call = bind_as("acme")
    with pytest.raises(ArgumentsError, match=r"Tenant.metadata\(\) failed in bind"):
        enqueue_many([call])
    with tenant("acme"):
        enqueue_many([call])
    assert Task.objects.get().metadata["tenant"] == "acme"


def test_a_bound_tenant_is_compared_in_its_stored_form(scoped):
    with tenant(("eu", 7)):
        assert not enqueue_many([keyed.bind()])[0].duplicate


def test_a_schedule_belongs_to_the_tenant_of_its_bound_call(scoped):
    with tenant("acme"):
        call = export.bind()
    schedule = schedules.set("daily", 86_400, call)
    with tenant("acme"):
        assert schedules.get("daily") == schedule


def use_as_library(monkeypatch):
    monkeypatch.setattr(hooks, "TENANT_HOOKS", (HOOK,))
    monkeypatch.setattr(hooks, "library_hooks", lambda: (HOOK,))


@pytest.mark.parametrize("function", [keyed, export.using(unique=Unique("number"))], ids=["key", "unique"])
def test_a_key_from_before_the_hook_of_a_library_counts_for_all_tenants(function, monkeypatch):
    old = function.enqueue(0)
    use_as_library(monkeypatch)
    assert {enqueue_as(name, function, 0).id for name in ("acme", "globex", None)} == {old.id}
    newer = export.using(idempotency_key="june") if function is keyed else function
    assert len({enqueue_as(name, newer, 1).id for name in (None, "acme", "globex")}) == 3


def test_the_task_of_a_schedule_without_a_tenant_does_not_count_for_tenants(monkeypatch):
    start_slot(reindex.bind())
    use_as_library(monkeypatch)
    assert [enqueue_as(name, reindex).duplicate for name in ("acme", None)] == [False, True]


def test_a_hook_with_a_scope_replaces_that_of_a_library(scoped, monkeypatch):
    monkeypatch.setattr(hooks, "library_hooks", lambda: (f"{__name__}.Misdeclared",))
    assert not enqueue_as("acme", keyed).duplicate


@either_backend
def test_a_bulk_enqueue_compares_keys_within_each_tenant():
    old = enqueue_without_scope("acme", keyed, "acme")
    names = "acme", "globex", None, "globex", None
    results = enqueue_many(keyed.using(metadata={"tenant": name}).bind(name) for name in names)
    assert [each.duplicate for each in results] == [True, False, False, True, True]
    assert results[0].id == old.id
    with tenant("initech"), pytest.raises(IdempotencyConflict, match=r"'may' .* appears twice"):
        enqueue_many([keyed.bind(1), keyed.bind(2)])


@either_backend
def test_a_message_reaches_the_task_of_the_senders_tenant():
    results = {"acme": enqueue_without_scope("acme", keyed)}
    results["globex"] = enqueue_as("globex", keyed)
    for name, result in results.items():
        with tenant(name):
            assert (send(export, "go", key="may"), send(result, "go")) == ("sent", "duplicate")
    for name in "initech", None:
        with tenant(name), pytest.raises(TaskResultDoesNotExist):
            send(export, "go", key="may")


@pytest.mark.parametrize(("owner", "started"), [("acme", 1), (None, 0)])
def test_a_slot_is_not_a_duplicate_of_a_tenants_earlier_task(owner, started, settings):
    settings.TASKS = tasks_with_hook()
    enqueue_without_scope(owner, reindex)
    assert len(start_slot(reindex.bind())) == started


def test_a_scoped_key_is_shown_and_searched_as_it_was_given(scoped, admin_client):
    result, other = enqueue_as("acme", keyed), enqueue_as("acme", export.using(idempotency_key="mayin x"))
    assert export.get_result(result.id).task.idempotency_key == "may"
    assert Api(a_secret()).get(f"/tasks/{result.id}").json()["idempotency_key"] == "may"
    assert "<code>may</code>" in admin_client.get(reverse("admin:dhara_task_change", args=[result.id])).text
    for query in "key:may", 'key:"may"', "key:*ay":
        page = admin_client.get(reverse("admin:dhara_task_changelist"), {"q": query}, follow=True).text
        assert (result.id in page, other.id in page) == (True, False)


def test_the_api_looks_keys_up_in_the_tenant_of_the_request(settings):
    settings.TASKS = tasks_with_hook()
    enqueue_without_scope("acme", keyed.using(queue_name="secret"))
    api, call = Api(a_secret(queues=["default"])), {"type": export.module_path, "idempotency_key": "may"}
    with tenant("globex"):
        id_ = api.post("/tasks", call | {"payload": {}}).json()["id"]
        assert api.post("/messages", call | {"name": "go"}).json()["id"] == id_
    stored_key = Task.objects.get(id=id_).idempotency_key
    assert api.post("/messages", call | {"name": "go", "idempotency_key": stored_key}).status_code in (400, 404)


def test_a_corrected_unique_task_stays_in_its_scope(scoped):
    cancel(result := enqueue_as("acme", reindex))
    revive(result, arguments={"note": "again"})
    assert enqueue_as("acme", reindex).id == result.id


def test_a_replayed_event_is_not_replaced_by_that_of_another_tenant(scoped, commits, monkeypatch):
    monkeypatch.setattr(topics, "_subscribers", {})
    monkeypatch.setattr(topics, "_retained_topics", {})
    topic = Topic("changed", keep=60)
    for name in "acme", "globex":
        with tenant(name):
            publish(topic, number=1)
        on(topic)(reindex)
    assert topics.replay(topic, reindex, since=60) == 1
    assert {each.return_value for each in run_all()} == {"acme", "globex"}


def test_a_follower_inherits_only_the_scope_whoever_ends_the_task(scoped, monkeypatch):
    monkeypatch.setattr(registry, "followers", {})
    on(reindex)(export)
    cancel(enqueue_as("acme", reindex.using(metadata={"user": 7})))
    assert [each.task.metadata for each in run_all()] == [{"tenant": "acme"}]


class Verbatim(Tenant):
    def metadata(self, task):
        return current.get()


class OwnEntry(Verbatim):
    def scope_of(self, metadata):
        return metadata.get("tenant_id")


@pytest.mark.parametrize(
    ("hook", "entries", "own", "warnings"),
    [
        ("Verbatim", {"tenant_id": 1}, None, 1),
        ("Verbatim", {"tenant_id": 1}, {"tenant": 1}, 0),
        ("Verbatim", {"tenant": None, "user": 7}, None, 0),
        ("Verbatim", {}, {"user": 7}, 0),
        ("OwnEntry", {"tenant_id": 1}, None, 0),
    ],
)
def test_a_hook_that_lacks_its_key_scope_is_reported_once(scoped, settings, caplog, hook, entries, own, warnings):
    paths, default = [f"{__name__}.{hook}", "django_dhara.hooks.Locale"], settings.TASKS["default"]
    settings.TASKS = {"default": default | {"OPTIONS": default["OPTIONS"] | {"HOOKS": paths}}}
    for key in "one", "two":
        assert not enqueue_as(entries, export.using(idempotency_key=key, metadata=own)).duplicate
    assert caplog.text.count(f"{paths[0]}.metadata() did not return the entry 'tenant'") == warnings
    assert caplog.text.count("did not return") == warnings


class Misdeclared(Tenant):
    key_scope = ("tenant",)


def test_a_broken_hook_does_not_keep_a_followed_task_from_ending(scoped, settings, monkeypatch):
    monkeypatch.setattr(registry, "followers", {})
    on(reindex)(export)
    result, path = reindex.enqueue(), f"{__name__}.Misdeclared"
    with pytest.raises(ImproperlyConfigured, match="key_scope must be the name of a metadata entry"):
        hooks.load(path)
    settings.TASKS = {"default": settings.TASKS["default"] | {"OPTIONS": {"HOOKS": [path]}}}
    assert cancel(result) == "canceled"


@pytest.mark.parametrize(("key", "metadata"), [("by hand 1", None), ("celery:1", {"celery": {"id": "1"}})])
def test_internal_keys_are_never_refused_and_only_celery_ids_have_no_scope(scoped, key, metadata):
    function = export.using(idempotency_key=key, metadata=metadata)
    cancel(first := enqueue_as("acme", function))
    assert enqueue_as("acme", function).id == first.id
    assert enqueue_as("globex", function).duplicate == key.startswith("celery")


@either_backend
def test_the_caller_is_warned_of_a_task_that_will_not_run(caplog):
    function = give_up.using(idempotency_key="once")
    first = function.enqueue(True)
    run_all(raise_errors=False)
    assert function.enqueue(True).id == first.id
    assert f"task {first.id} has its idempotency key and is DEAD" in caplog.text


def test_a_canceled_key_enqueues_nothing_and_leaves_the_transaction_usable():
    cancel(first := keyed.enqueue())
    with transaction.atomic():
        for calls in [keyed.bind()], [export.bind(), keyed.bind()], [reindex.bind(), keyed.bind()]:
            with pytest.raises(KeyCanceled) as raised:
                enqueue_many(calls)
        assert Task.objects.count() == 1
        revive(raised.value.task_id)
        assert keyed.enqueue().id == first.id


def test_the_api_answers_a_canceled_key_with_409():
    cancel(first := keyed.enqueue())
    api, call = Api(a_secret()), {"type": export.module_path, "payload": {}, "idempotency_key": "may"}
    problem(response := api.post("/tasks", call), 409, "idempotency_key")
    assert f"POST /tasks/{first.id}/retry" in response.json()["detail"]
    problem(
        api.post("/tasks/bulk", {"tasks": [call | {"idempotency_key": "x"}, call]}), 409, "tasks[1].idempotency_key"
    )


@pytest.mark.thorough
@either_backend
def test_only_a_replay_may_repeat_a_canceled_call():
    replayed, other = fan_out.enqueue(), fan_out.using(run_after=180, max_attempts=1).enqueue()
    with pytest.raises(KeyCanceled):
        run_all(include_scheduled=True)
    replayed.refresh(), other.refresh()
    assert (replayed.state, other.state) == ("COMPLETED", "DEAD")
    assert other.errors[0].exception_class is KeyCanceled


def test_a_flow_whose_failure_handler_was_not_needed_can_be_enqueued_again(commits):
    def enqueue_flow():
        return export.using(idempotency_key="handler", after=keyed.enqueue(), when="dead").enqueue()

    enqueue_flow()
    run_all()
    assert enqueue_flow().state == "CANCELED"
