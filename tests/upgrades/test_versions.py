"""A deploy from 1.x: the site of the previous version keeps enqueueing, but old workers take no further tasks."""

from uuid import UUID

import pytest

from tests.support.polling import until
from tests.upgrades import versions

pytestmark = pytest.mark.thorough

REFUSAL = "The tables have been migrated to Dhara 2, so this worker takes no tasks"
with_each_old_worker = pytest.mark.parametrize(
    "release", [versions.FOURTH, versions.FIFTH, versions.SIXTH], ids=["1.0", "1.1", "1.2"]
)


@pytest.mark.quick
def test_the_site_keeps_enqueueing_and_only_new_workers_run_the_tasks(both, crews, database, make_tables):  # C15
    make_tables("present")
    old = crews["previous"].start()
    database.rows("DELETE FROM dhara_worker RETURNING 1")  # as after a day without heartbeats
    answers = {version.name: version.enqueue(version.name) for version in both}
    assert len({answer["shared"] for answer in answers.values()}) == 1, "both versions find the same key"
    old.says(REFUSAL)
    assert database.value("SELECT max(lease) FROM dhara_task") == 0
    crews["present"].start("--name", "new", DHARA_BACKOFF_BASE_SECONDS=0.1)
    for name, answer in answers.items():
        assert ends(database, answer["COMPLETED"]) == {("COMPLETED", "new")}
        assert ends(database, answer["DEAD"]) == {("DEAD", "new")}
        assert ends(database, answer["CANCELED"]) == {("CANCELED", None)}
        assert database.rows("SELECT 1 FROM dhara_task WHERE id = %s", answer["lost"]) == []
        assert database.value("SELECT count(*) FROM app_note WHERE text = %s", f"{name} note") == 1


def ends(database, ids):
    """Wait for these tasks to end, and return their final states and the names of their workers."""
    statement = """
        SELECT state, worker.name FROM dhara_task AS task LEFT JOIN dhara_worker AS worker ON worker.id = worker_id
        WHERE task.id::text = ANY(%s) AND finished_at IS NOT NULL
    """
    rows = until(lambda: len(found := database.rows(statement, ids)) == len(ids) and found)
    return set(rows)


@with_each_old_worker
@pytest.mark.lease(3)
def test_a_live_worker_finishes_its_task_and_claims_no_other(crews, database, make_tables, tmp_path):
    make_tables("previous")
    old = crews["previous"].start()
    running = database.add("hold", "running", str(tmp_path / "go"))
    until(lambda: database.effects("running"))
    assert crews["present"].run("dhara_migrate", "--allow-newer").ends() == 0
    limited = "from tests.app.limited import sync; print(sync.enqueue('ada').id)"
    shell = crews["present"].run("shell", "-v0", "-c", limited)
    assert shell.ends() == 0, shell.log
    waiting = [database.add("count", "plain"), database.add("count", "suspect", lost=1), UUID(shell.log.strip())]
    old.says(REFUSAL)
    renewed = database.task(running)["lease_until"]
    until(lambda: database.task(running)["lease_until"] > renewed)
    (tmp_path / "go").touch()
    until(lambda: database.states(running) == ["COMPLETED"])
    assert (old.stop(), database.history(running)) == (0, [])

    restarted = crews["previous"].run("dhara_worker")
    restarted.says(REFUSAL)
    assert restarted.stop() == 0
    assert [database.task(id_)["lease"] for id_ in waiting] == [0, 0, 0]
    crews["present"].start()
    until(lambda: database.states() == {"COMPLETED"})


@pytest.mark.lease(2)
def test_this_version_rescues_the_task_of_an_old_worker(both, crews, database, make_tables, tmp_path):
    make_tables("previous")
    old = crews["previous"].start()
    lost = database.add("hold", "lost", str(tmp_path / "go"))
    until(lambda: database.effects("lost"))
    old.kill()
    (tmp_path / "go").touch()
    both[1].migrate()
    crews["present"].start()
    until(lambda: database.states(lost) == ["COMPLETED"])
    assert (database.effects("lost"), database.history(lost)) == (2, ["LOST"])


ENQUEUE_IN_EVERY_WAY = """
from django.db import DatabaseError
from django_dhara import enqueue_many
from tests.app.tasks import add, count
keyed = add.using(idempotency_key="key")
for calls in (
    [add.bind(1)], [keyed.bind(1)], [add.using(expires=60).bind(1)], [add.bind(1), add.bind(2)],
    [add.bind(1), count.bind("a")], [keyed.bind(1), count.bind("a")],
):
    for enqueue in (lambda: enqueue_many(calls)), (lambda: calls[0].task.enqueue(1)):
        try:
            enqueue()
        except DatabaseError as error:
            print("advised" if "migrate" in str(error) else error)
"""


def test_this_version_adds_no_task_while_old_workers_could_claim_it(crews, database, make_tables):
    make_tables("previous")
    shell = crews["present"].run("shell", "-v0", "-c", ENQUEUE_IN_EVERY_WAY)
    assert (shell.ends(), shell.log.split(), database.states()) == (0, ["advised"] * 12, set())


def test_the_check_before_a_deploy_works_on_the_previous_tables(both, crews, database, make_tables):
    make_tables("previous")
    both[0].enqueue("default")
    assert crews["present"].run("check", "--database", "default").ends() == 0
    database.add("no_such_function")
    check = crews["present"].run("check", "--database", "default")
    assert (check.ends(), "no_such_function" in check.log) == (1, True)


def test_the_previous_version_can_restart_its_containers(crews, make_tables):
    make_tables("previous")
    for name in "previous", "present", "previous":
        migrate = crews[name].run("dhara_migrate", "--allow-newer")
        assert migrate.ends() == 0, migrate.log


def test_going_back_waits_for_the_tasks_of_this_version(both, crews, database, make_tables):
    make_tables("present")
    oldest = min(both[1].enqueue("new")["COMPLETED"])
    old = both[0].enqueue("old")
    refused = crews["present"].run("migrate", "dhara", "0029")
    assert (refused.ends(), f"or cancel and delete them. The oldest are: {oldest}" in refused.log) == (1, True)
    new = crews["present"].start("--queues", "new", DHARA_BACKOFF_BASE_SECONDS=0.1)
    until(lambda: not database.rows("SELECT 1 FROM dhara_task WHERE queue = 'new' AND finished_at IS NULL"))
    assert (new.stop(), crews["present"].run("migrate", "dhara", "0029").ends()) == (0, 1), "some could be revived"
    database.rows("DELETE FROM dhara_task WHERE queue = 'new' AND state <> 'COMPLETED' RETURNING 1")
    assert crews["present"].run("migrate", "dhara", "0029").ends() == 0
    crews["previous"].start("--name", "old", DHARA_BACKOFF_BASE_SECONDS=0.1)
    assert ends(database, old["COMPLETED"]) == {("COMPLETED", "old")}


ENQUEUE_READER = """
from tests.app import typed, upgraded
from tests.app.models import Parcel
print({}.id)
"""
READERS = {
    "step": "upgraded.keeps_types.enqueue(Parcel.objects.create(), typed.Color.BLUE)",
    "input": "typed.echo.using(queue_name='idle').enqueue(typed.echo.enqueue(typed.Color.RED))",
}
HAS_STORED_A_NOTE = """
    SELECT 1 FROM dhara_task WHERE metadata::text ~ 'result_type'
    OR (state = 'PENDING' AND id IN (SELECT task_id FROM dhara_step WHERE types IS NOT NULL))
"""


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize(("writer", "exit_code"), [("previous", 0), ("present", 1)])
def test_going_back_waits_for_old_tasks_that_read_values_of_this_version(
    both, crews, database, make_tables, reader, writer, exit_code
):
    make_tables("previous")
    shell = crews["previous"].run("shell", "-v0", "-c", ENQUEUE_READER.format(READERS[reader]))
    assert shell.ends() == 0, shell.log
    if writer == "present":
        both[1].migrate()
    worker = crews[writer].start("--queues", "default")
    until(lambda: database.rows(HAS_STORED_A_NOTE))
    assert worker.stop() == 0
    both[1].migrate()
    back = crews["present"].run("migrate", "dhara", "0029")
    assert (back.ends(), f"The oldest are: {shell.log.strip()}" in back.log) == (exit_code, bool(exit_code)), back.log


ENQUEUE_VALUES = """
from collections import Counter, OrderedDict, deque
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from uuid import uuid4
from django.http import QueryDict
from tests.app import typed, upgraded
from tests.app.models import Parcel
when = datetime(2030, 1, 1, tzinfo=UTC)
known = [uuid4(), when, (1, 2), b"a", float("nan"), {"a": Decimal(1), "b[1,": 2}, {1: 2}, Parcel.objects.create()]
new = [
    {"b": 1, "a": 2}, [{"bb": when, "a": 2}], -0.0, typed.Color.RED, typed.Line(Decimal(1)), when.replace(fold=1),
    when.astimezone(timezone(timedelta(hours=1), "one")), Counter("a"), OrderedDict(a=1), deque([1]), QueryDict("a=1"),
    bytearray(b"a"),
]
for value in known:
    typed.echo.enqueue(value)
print(*(typed.echo.enqueue(value).id for value in new), sep=", ")
upgraded.sleeps.enqueue()
"""


def test_going_back_waits_only_for_values_that_the_previous_version_cannot_read(crews, database, make_tables):
    make_tables("present")
    shell = crews["present"].run("shell", "-v0", "-c", ENQUEUE_VALUES)
    assert shell.ends() == 0, shell.log
    new = shell.log.strip()
    database.rows("UPDATE dhara_task SET queue = 'steps' WHERE function ~ 'sleeps' RETURNING 1")
    worker = crews["present"].start("--queues", "steps")
    until(lambda: database.rows("SELECT 1 FROM dhara_step WHERE kind = 'SLEEP'"))
    assert worker.stop() == 0
    database.rows("UPDATE dhara_step SET state = 'DONE', ended_at = now() RETURNING 1")
    database.rows("UPDATE dhara_task SET table_format = NULL, run_at = now() RETURNING 1")  # as in old, corrected tasks
    refused = crews["present"].run("migrate", "dhara", "0029")
    assert (refused.ends(), refused.log.partition("The oldest are: ")[2].strip()) == (1, new)
    database.rows("DELETE FROM dhara_task WHERE id::text = ANY(%s) RETURNING 1", new.split(", "))
    assert crews["present"].run("migrate", "dhara", "0029").ends() == 0
    crews["previous"].start()
    until(lambda: database.states() == {"COMPLETED"})


ENQUEUE_TYPED = """
from decimal import Decimal
from django_dhara import cancel
from tests.app.typed import echo
cancel(echo.enqueue(Decimal("9.90")))
"""
REVIVE_TYPED = """
from django_dhara import revive
from django_dhara.models import Task
from tests.app.typed import echo
print(revive(id_ := str(Task.objects.get().id), arguments={}), echo.get_result(id_).args)
"""


def test_the_previous_version_keeps_the_types_of_a_call_that_it_changes(crews, make_tables):
    make_tables("present")
    assert crews["present"].run("shell", "-v0", "-c", ENQUEUE_TYPED).ends() == 0
    shell = crews["previous"].run("shell", "-v0", "-c", REVIVE_TYPED)
    assert (shell.ends(), shell.log.strip()) == (0, "True [Decimal('9.90')]")


def test_a_migration_that_gets_no_lock_leaves_the_old_workers_at_work(crews, database, make_tables):
    make_tables("previous")
    crews["previous"].start()
    with database.connection.transaction():
        database.rows("SELECT count(*) FROM dhara_task")
        assert crews["present"].run("dhara_migrate", "--allow-newer").ends() == 1
    task = database.add("count", "after")
    until(lambda: database.states(task) == ["COMPLETED"])


def test_removing_dhara_does_not_wait_for_tasks(crews, database, make_tables):
    make_tables("present")
    database.add("count", table_format=7)
    assert crews["present"].run("migrate", "dhara", "zero").ends() == 0
    assert database.rows("SELECT proname FROM pg_proc WHERE proname LIKE 'dhara%'") == []
