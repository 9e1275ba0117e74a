"""What a run notices becomes a warning of its task, with the database and in memory."""

import pytest
from django.db import connection, transaction
from django.db.backends.sqlite3.base import DatabaseWrapper

from django_dhara import Discard, Retry, Snooze, revive
from django_dhara.run.connections import isolation
from django_dhara.telemetry.task_warnings import MAX_MESSAGE_BYTES
from django_dhara.testing import run_all
from tests.agreement.cases.open_transactions import leave_open
from tests.app import warned
from tests.app.models import Note
from tests.app.tasks import add
from tests.support.durable_runs import enqueue

pytestmark = pytest.mark.thorough

INSERT = "INSERT INTO app_note (text) VALUES ('lost')"


@pytest.fixture(params=["database", "memory"])
def either(request, db):
    if request.param == "memory":
        request.getfixturevalue("dhara_manual")


def kinds(result):
    run_all(skip_sleeps=True, raise_errors=False)
    result.refresh()
    return [warning.kind for warning in result.warnings]


def loses_writes(result):
    """Whether the task is DEAD because it has left a transaction open. That error takes the place of a warning."""
    assert kinds(result) == []
    return result.state == "DEAD" and "left a transaction open" in result.errors[-1].traceback


@pytest.mark.quick
def test_a_failed_callback_leaves_its_traceback_and_is_not_retried(either):
    result = warned.pay.enqueue()
    assert (kinds(result), result.state) == (["failed_after_commit"], "COMPLETED")
    assert "in notify_warehouse" in result.warnings[0].message
    assert Note.objects.get().text == "paid"


@pytest.mark.quick
def test_a_replay_on_another_path_is_an_error_and_not_a_warning(either):
    assert (kinds(result := warned.ship.enqueue()), result.state) == ([], "DEAD")
    assert "returns on another path" in result.errors[-1].traceback


@pytest.mark.quick
def test_a_result_that_is_lost(either):
    results = map(warned.give.enqueue, ("object", "nan", "none"))
    assert list(map(kinds, results)) == [["result_lost"], [], []]


def test_only_subtasks_that_an_earlier_run_has_added_count_as_repeated(either):
    assert kinds(warned.fan_out.enqueue()) == ["subtasks_repeated"]
    assert kinds(warned.fan_out.enqueue(key="once")) == []
    assert kinds(warned.fan_out.enqueue(continues=True)) == []
    assert kinds(warned.fan_out.enqueue(has_tenants=True)) == []
    assert kinds(result := warned.remind.enqueue()) == []
    assert result.state == "COMPLETED"


def test_warnings_are_limited_in_number_and_size(either):
    kinds(result := warned.complain.enqueue(*"aabcdefg", "x" * 50_000))
    *first, last = (warning.message for warning in result.warnings)
    assert first == [*"abcd"]
    assert 1000 < len(last) <= MAX_MESSAGE_BYTES


def test_warnings_are_scrubbed(db, settings):
    settings.DHARA = {"SCRUB": "tests.app.warned.hide_password"}
    for result in warned.pay.enqueue(), warned.complain.enqueue("hunter2"):
        assert kinds(result)
        assert "hunter2" not in result.warnings[0].message


def test_erasing_leaves_only_the_kind(either):
    result = warned.pay.using(erase=True).enqueue()
    assert (kinds(result), result.warnings[0].message) == (["failed_after_commit"], "")


def test_an_open_block_is_noticed_inside_the_transaction_of_a_test(either):
    assert [loses_writes(leave_open.enqueue(writes)) for writes in (True, False)] == [True, False]


@pytest.mark.parametrize(
    ("statements", "loses"),
    [
        ([INSERT], True),
        ([INSERT, "SELECT 1 / 0"], True),
        (["SELECT FROM app_note FOR UPDATE"], False),
        (["DELETE FROM app_note WHERE false"], False),
    ],
)
def test_only_writes_count_as_lost(commits, statements, loses):
    Note.objects.create()
    assert loses_writes(warned.send_sql.enqueue("BEGIN", *statements)) is loses


def test_a_dropped_callback_counts_as_a_lost_write(commits):
    assert loses_writes(warned.leave_callback.enqueue())


def test_a_rollback_is_expected_after_a_failure_but_not_after_a_snooze(commits):
    assert not loses_writes(warned.send_sql.enqueue("BEGIN", INSERT, fails=True))
    assert loses_writes(warned.send_sql.enqueue("BEGIN", INSERT, snoozes=True))


@pytest.mark.parametrize("loses", [True, False])
def test_a_manual_transaction_on_sqlite(db, monkeypatch, tmp_path, loses):
    other = DatabaseWrapper({**connection.settings_dict, "NAME": tmp_path / "db", "OPTIONS": {}}, "lite")
    other.set_autocommit(False)
    other.cursor().execute("CREATE TABLE note (text)").execute("INSERT INTO note VALUES (1)")
    if not loses:
        other.commit()
    with monkeypatch.context() as patch:
        patch.setattr(isolation.connections, "all", lambda initialized_only: [other])
        assert isolation.release_all("function", reuse=False) == ["lite"] * loses


def test_a_manual_commit_loses_no_writes_although_callbacks_remain(commits):
    def body(context):
        transaction.set_autocommit(False)
        with transaction.atomic():
            transaction.on_commit(Note.objects.create().delete)
        transaction.commit()

    assert (loses_writes(enqueue(body)), Note.objects.count()) == (False, 1)


@pytest.mark.parametrize("atomic", [True, False])
def test_an_atomic_step_never_repeats_subtasks(either, atomic):
    def body(context):
        for name in "ab":
            context.step(name, lambda: len(context.add(add.bind(1))), atomic=atomic)
            if context.attempt == 1:
                raise Retry(0)

    assert kinds(enqueue(body)) == ["subtasks_repeated"] * (not atomic)


def test_a_poller_may_add_equal_subtasks_but_a_replay_may_not(either):
    def poll(context):
        context.add(add.bind(1))
        if endings:
            raise endings.pop()

    def replay(context):
        context.add(add.bind(1))
        context.sleep("nap", 60)

    endings = [Snooze(0)]
    result = enqueue(poll)
    assert (kinds(result), result.state) == ([], "COMPLETED")
    assert kinds(enqueue(replay)) == ["subtasks_repeated"]


def test_a_revived_task_is_not_a_poller(db):
    def body(context):
        context.add(add.bind(1))
        raise Discard("no")

    result = enqueue(body)
    assert kinds(result) == []
    revive(result.id)
    assert kinds(result) == ["subtasks_repeated"]


def test_the_options_of_a_subtask_are_not_compared(either):
    def body(context):
        context.add(add.using(keep=3600 * context.attempt).bind(1))
        if context.attempt == 1:
            raise Retry(0)

    assert kinds(enqueue(body)) == ["subtasks_repeated"]
