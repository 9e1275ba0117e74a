"""The options `keep` and `erase`."""

from dataclasses import replace
from datetime import timedelta
from io import StringIO
from uuid import UUID, uuid4

import pytest
from django.core.management import call_command
from django.db import connection, transaction
from django.db.models import F
from django.urls import reverse

from django_dhara import Discard, Unique, cancel, revive, run_now, task
from django_dhara.compat import InvalidTask, task_backends
from django_dhara.encoding.seals import SEAL_BYTES
from django_dhara.errors import ResultErased
from django_dhara.maintenance.pruner import Pruner, TaskPruningJob
from django_dhara.maintenance.retention import Eraser
from django_dhara.models import Attempt, PruneCursor, Task, UniqueStart
from django_dhara.operate.transitions import copy_all
from django_dhara.pruning import prune_cursor, retention
from django_dhara.states import FINAL, State
from django_dhara.tasks import registry
from django_dhara.testing import run_all, run_one
from tests.support.api import Api, a_secret
from tests.support.flows import here
from tests.support.rows import a_task, ago

pytestmark = [pytest.mark.postgresql, pytest.mark.oldest, pytest.mark.django_db]

DAY = 86_400
BACKENDS = ["django_dhara.backend.DharaBackend", "django_dhara.testing.ManualBackend"]
SECRET = "hunter2"


@task(erase=True)
def repeat(value=None):
    return value


@task
def use(value):
    return f"used {value}"


@task
def follow(result):
    return [result.args, result.return_value]


@task(erase=True)
def give_up(value):
    raise Discard("no")


@task(erase=True, takes_context=True, backoff=0)
def log_in(context, word: str, user: UUID) -> UUID:
    context.progress(word)
    context.save_checkpoint(word)
    if context.attempt == 1:
        raise ValueError(word)
    return user


@task(takes_context=True)
def split(context, depth):
    context.add(split.bind(depth - 1) if depth else use.bind(1))
    return "split"


@pytest.fixture(params=BACKENDS)
def any_backend(request, settings):
    settings.TASKS = {"default": {"BACKEND": request.param}}


def loaded(result):
    return task_backends["default"].get_result(result.id)


def a_finished(state=State.COMPLETED, days=0.0, options=None, **columns):
    return a_task(state, finished_at=ago(days * DAY + 10), metadata=options and {"dhara.options": options}, **columns)


def prune(*flags):
    call_command("dhara_prune", *flags, stdout=(out := StringIO()))
    return out.getvalue()


def settings_with(**changes):
    return replace(task_backends["default"].settings, **changes)


@pytest.mark.parametrize("value", [-1, "1h", True, float("nan"), timedelta(days=40_000)])
def test_an_invalid_keep_is_refused(value):
    with pytest.raises(InvalidTask, match="keep must be a number of seconds or a timedelta"):
        use.using(keep=value)


def test_erase_must_be_a_boolean():
    with pytest.raises(InvalidTask, match="erase must be True or False, not 'no'"):
        use.using(erase="no")


@pytest.mark.parametrize(
    ("state", "keep_days", "key", "kept_days"),
    [
        ("COMPLETED", 1, None, 1),
        ("COMPLETED", 400, None, 400),
        ("COMPLETED", 0, "k", 7),
        ("COMPLETED", 400, "k", 400),
        ("CANCELED", 0, None, 7),
        ("DEAD", 0, None, 90),
        ("DEAD", 0, "k", 90),
        ("DEAD", 400, None, 400),
    ],
)
def test_a_task_is_deleted_when_its_time_has_passed(state, keep_days, key, kept_days):
    a_finished(state, kept_days - 0.01, {"keep": keep_days * DAY}, idempotency_key=key)
    assert f"{state}: 0 would be" in prune("--dry-run")
    assert f"{state}: 0 deleted" in prune()
    Task.objects.update(finished_at=F("finished_at") - timedelta(hours=1))
    assert f"{state}: 1 would be" in prune("--dry-run")
    assert f"{state}: 1 deleted" in prune()


@pytest.mark.parametrize("keep", ["1", -1, 1e300, None, [], {}, True])
def test_an_invalid_keep_in_a_row_counts_as_missing(keep):
    young, _old = (a_finished(days=days, options={"keep": keep}) for days in (1, 8))
    prune()
    assert Task.objects.get() == young
    assert loaded(young).task.keep is None


@pytest.mark.parametrize(
    "metadata",
    [
        "keep",
        ["dhara.options"],
        {"dhara.options": "erase"},
        {"dhara.options": ["keep", "erase"]},
        {"dhara.options": {"keep": [1], "erase": "true"}},
    ],
)
def test_the_index_accepts_the_metadata_of_other_programs(metadata):
    young, _old = (a_task(State.COMPLETED, finished_at=ago(days * DAY), metadata=metadata, result=1) for days in (1, 8))
    prune()
    assert Task.objects.values_list("id", "result").get() == (young.id, 1)


def test_the_options_survive_every_change_of_a_task():
    unique = use.using(keep=DAY, erase=True, unique=Unique(compare="none", replace=True), run_after=timedelta(hours=1))
    unique.enqueue(1)
    result = unique.enqueue(1)
    run_now(result)
    run_now(result)  # the task is due by now, so this call sets a flag in the metadata
    cancel(result)
    copy_all(here, {UUID(result.id): uuid4()})
    revive(result)
    assert [(ran.erased, ran.task.keep) for ran in run_all()] == [(True, DAY)] * 2


def test_a_short_keep_waits_until_the_result_has_been_used():
    used = use.enqueue(use.using(keep=0).enqueue(1))
    run_one()
    assert "COMPLETED: 0 deleted" in prune()
    assert run_one().return_value == "used used 1"
    prune()
    assert str(Task.objects.get().id) == used.id


def test_a_worker_leaves_time_for_wait_except_when_it_exits():
    use.using(keep=0).enqueue(1)
    run_all()
    fresh = a_task(State.COMPLETED, metadata={"dhara.options": {"erase": True}})
    old = a_finished(options={"erase": True})
    Task.objects.exclude(id=old.id).update(finished_at=ago(0))
    services = Eraser("default", settings_with()), Pruner("default", "default", settings_with())
    for service in services:
        service.tick(here)
    assert (Task.objects.count(), loaded(old).erased, loaded(fresh).erased) == (3, True, False)
    for service in Eraser("default", settings_with()), Pruner("default", "default", settings_with()):
        service.finish(here)
    assert (Task.objects.count(), loaded(fresh).erased) == (2, True)


def test_a_worker_erases_once_in_each_sweep_interval(monkeypatch):
    now = 100.0
    monkeypatch.setattr("django_dhara.maintenance.retention.monotonic", lambda: now)
    eraser = Eraser("default", settings_with(sweep_seconds=7))
    for now in (107, 114, 121):
        assert eraser.due_at == now
        finished = a_finished(options={"erase": True})
        eraser.tick(here)
        assert loaded(finished).erased


def test_a_replaced_call_is_remembered_for_as_long_as_it_is_kept():
    use.using(keep=timedelta(days=400), unique=Unique(compare="none", replace=True)).enqueue(1)
    run_all()
    assert UniqueStart.objects.get().kept_until - Task.objects.get().enqueued_at > timedelta(days=399)


def rows_read():
    """How many entries this transaction has read from the task table and its indexes."""
    [[count]] = here(
        "SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE starts_with(relname, 'dhara_task')", {}
    )
    return count


def test_tasks_with_a_long_keep_are_not_read_again(monkeypatch):
    connection.cursor().execute("TRUNCATE dhara_task CASCADE")  # dead rows affect the plans and the count of reads
    monkeypatch.setattr(prune_cursor, "MAX_TASKS", 1000)
    needed = a_finished(days=30)
    follower = a_task(State.PENDING, parent_id=needed.id, payload={"ended": str(needed.id)})
    here(
        """INSERT INTO dhara_task (id, backend, function, queue, payload, state, finished_at, metadata)
           SELECT gen_random_uuid(), 'default', 'f', 'default', '{}', 'COMPLETED',
                  now() - interval '20 days' + n / 7 * interval '1 second', '{"dhara.options": {"keep": 31536000}}'
           FROM generate_series(1, 5000) AS n RETURNING 1""",
        {},
    )
    connection.cursor().execute("ANALYZE dhara_task; SET LOCAL enable_seqscan = off")
    monkeypatch.setattr(prune_cursor, "MIN_SKIPPED", 10)
    prune()
    assert PruneCursor.objects.get().left_behind == [str(needed.id)]

    follower.delete()
    a_finished(days=8)
    job, before = TaskPruningJob("default", "default", settings_with(), State.COMPLETED, 7 * DAY), rows_read()
    while job(here):
        pass
    assert rows_read() - before < 100
    assert job.deleted == 2

    Task.objects.update(finished_at=F("finished_at") - timedelta(days=365))
    assert "COMPLETED: 5000 deleted" in prune()


def test_a_cursor_in_the_future_is_dropped():
    a_finished(options={"keep": DAY})
    a_finished(days=8)
    PruneCursor.objects.create(backend="default", state="COMPLETED", passed_until=ago(-DAY), left_behind=[])
    assert "COMPLETED: 1 deleted" in prune()
    assert not PruneCursor.objects.exists()


def test_erasing_leaves_no_data_in_the_row_or_its_attempts():
    user = uuid4()
    result = log_in.using(idempotency_key="k", keep=DAY, metadata={"mine": 1}).enqueue(SECRET, user)
    run_all()
    [row], [attempt] = Task.objects.values(), Attempt.objects.values()
    assert not [word for word in (SECRET, str(user), "uuid") if word in f"{row} {attempt}"]
    assert row["metadata"] == {"mine": 1, "dhara.options": {"keep": DAY, "erased": True}}
    assert (len(row["payload_hash"]), attempt["error_class"]) == (SEAL_BYTES, "builtins.ValueError")
    assert (loaded(result).task.keep, loaded(result).task.erase) == (DAY, True)


def test_erasing_removes_the_limit_keys_and_the_unique_key():
    a_finished(options={"erase": True, "replace_key": "ab"}, line=f"logins:{SECRET}\n")
    prune()
    assert Task.objects.values_list("line", "metadata").get() == (None, {"dhara.options": {"erased": True}})


def test_an_erased_value_raises_an_error(any_backend):
    result = repeat.enqueue(SECRET)
    run_all()
    with pytest.raises(ResultErased, match="Its result was erased, because the task has erase=True"):
        result.wait()
    assert (result.erased, loaded(result).args) == (True, [])


def test_none_can_be_read_after_erasing(any_backend):
    result = repeat.enqueue()
    run_all()
    assert (result.wait(), result.erased) == (None, True)


def test_erase_can_be_turned_off_for_a_call(any_backend):
    repeat.using(erase=False).enqueue(1)
    assert run_one().return_value == 1


def test_a_dead_task_keeps_its_arguments(any_backend):
    result = give_up.enqueue(SECRET)
    run_all(raise_errors=False)
    assert (loaded(result).state, loaded(result).args, loaded(result).erased) == ("DEAD", [SECRET], False)


def test_a_canceled_task_is_erased_once_it_has_been_revived_and_has_completed():
    cancel(result := repeat.enqueue(SECRET))
    prune()
    assert loaded(result).args == [SECRET]
    revive(result)
    assert run_one().erased


def test_erasing_waits_for_the_task_that_gets_the_result(any_backend):
    use.enqueue(result := repeat.enqueue(SECRET))
    assert not run_one().erased
    assert run_one().return_value == f"used {SECRET}"
    assert loaded(result).erased


def test_erasing_waits_for_the_parts_because_wait_does(any_backend):
    step = split.using(erase=True).enqueue(1)
    for _ in range(2):
        run_one()
        assert loaded(step).return_value == "split"
    run_one()
    assert loaded(step).erased


def test_a_short_keep_waits_for_the_parts_because_wait_does():
    split.using(keep=0).enqueue(1)
    for _ in range(2):
        run_one()
        assert "COMPLETED: 0 would be" in prune("--dry-run")
        assert "COMPLETED: 0 deleted" in prune()
    run_one()
    assert "COMPLETED: 1 deleted" in prune()


@pytest.mark.parametrize("backend", [*BACKENDS, "django_dhara.testing.InlineBackend"])
def test_erasing_waits_for_a_follower(settings, monkeypatch, backend):
    settings.TASKS = {"default": {"BACKEND": backend}}
    for state in FINAL:
        monkeypatch.setitem(registry.followers, (repeat.module_path, state), {follow.module_path: follow})
    result = repeat.enqueue(SECRET)
    ran = run_all() or task_backends["default"].calls
    assert ran[1].return_value == [[SECRET], SECRET]
    assert loaded(result).erased


def test_a_task_that_gets_an_erased_result_dies_with_the_reason(any_backend):
    result = repeat.enqueue(SECRET)
    run_all()
    use.enqueue(result)
    [late] = run_all(raise_errors=False)
    assert late.state == "DEAD"
    assert "Its result was erased" in late.errors[-1].traceback


def test_the_key_of_an_erased_task_still_prevents_a_duplicate(any_backend):
    first = repeat.using(idempotency_key="k").enqueue(SECRET)
    run_all()
    again = repeat.using(idempotency_key="k").enqueue(SECRET)
    assert (again.id, again.duplicate, again.erased) == (first.id, True, True)


@pytest.mark.quick
def test_an_open_transaction_that_uses_the_result_prevents_erasing(sessions):
    [other] = sessions(1)
    upstream = a_finished(options={"erase": True}, function=repeat.module_path, result=1)
    with transaction.atomic():
        use.enqueue(loaded(upstream))
        assert retention.erase_all(other.execute, "default") == 0
    assert retention.erase_all(other.execute, "default") == 0
    assert run_one().return_value == "used 1"


def test_an_enqueue_between_the_two_statements_prevents_erasing(sessions):
    [other] = sessions(1)
    upstream = a_finished(options={"erase": True}, function=repeat.module_path, result=1)

    def execute(statement, parameters):
        if "UPDATE dhara_attempt" in statement:
            use.enqueue(loaded(upstream))
        return other.execute(statement, parameters)

    assert retention.erase_all(execute, "default") == 0


def test_erasing_continues_past_a_full_batch_and_keeps_to_its_backend():
    for backend in ("default", "default", "default", "other"):
        a_finished(options={"erase": True}, backend=backend)
    assert "3 would be erased" in prune("--dry-run")
    assert retention.erase_all(here, "default", limit=1) == 3


def test_the_admin_and_the_api_show_both_options(admin_client):
    result = repeat.using(keep=timedelta(days=30)).enqueue(SECRET)
    api, url = Api(a_secret()), reverse("admin:dhara_task_change", args=[result.id])
    shown = api.get(f"/tasks/{result.id}").json()
    assert (shown["keep"], shown["erase"], shown["erased"]) == (30 * DAY, True, False)
    assert "Will be erased once the task completes" in admin_client.get(url).text
    run_all()
    shown, page = api.get(f"/tasks/{result.id}").json(), admin_client.get(url).text
    assert (shown["erased"], shown["payload"], shown["result"]) == (True, {"args": [], "kwargs": {}}, None)
    assert "arguments and result were erased" in page
    assert "Kept for" in page
    assert "<h2>Payload</h2>" not in page
    assert (shown["metadata"], "<h2>Metadata</h2>" in page) == (None, False)


def test_the_admin_says_that_a_failed_attempt_was_erased(admin_client):
    row = a_finished(options={"erase": True})
    Attempt.objects.create(task_id=row.id, lease=1, number=1, worker_id=uuid4(), started_at=ago(30), ended_at=ago(20))
    url = reverse("admin:dhara_task_change", args=[row.id])
    page = admin_client.get(url).text
    assert "Will be erased once no other task needs them" in page
    assert "No traceback." in page
    prune()
    assert "The error message and the traceback were erased." in admin_client.get(url).text


def test_a_result_with_several_lines_is_shown_as_escaped_text(admin_client):
    result = repeat.using(erase=False).enqueue("first\r\n<b>second</b>\x1b\n")
    run_all()
    page = admin_client.get(reverse("admin:dhara_task_change", args=[result.id])).text
    assert ">first\n&lt;b&gt;second&lt;/b&gt;\\x1b\n</pre>" in page
