"""This version and the previous one work together on the tables of either, as they must during a deploy."""

import signal
from uuid import uuid4

import pytest
from psycopg.types.json import Json

from django_dhara.database import schema
from django_dhara.encoding import payload
from django_dhara.encoding.calls import encode_call
from django_dhara.models import Task as Row
from tests.app.listed_commands import rehearse
from tests.app.typed import echo, untyped
from tests.support.polling import until
from tests.upgrades import versions
from tests.upgrades.versions import NAMES

pytestmark = pytest.mark.thorough

#: Makes a test use the release before typed arguments, mail and commands as the previous version.
with_format_2 = pytest.mark.parametrize("release", [versions.SECOND], ids=["format 2"])


def test_workers_require_only_the_migrations_of_the_previous_release(folders):
    assert versions.newest_migration(folders["previous"]) >= schema.REQUIRED_MIGRATION


def test_this_version_needs_format_3(checkout):
    assert versions.newest_migration(checkout(versions.THIRD)) == schema.REQUIRED_MIGRATION


@pytest.mark.quick
@pytest.mark.parametrize("tables", NAMES)
def test_both_versions_enqueue_and_run_on_the_tables_of_either(both, crews, database, tables, make_tables):  # C15
    make_tables(tables)
    enqueue_and_run(both, crews, database)


@pytest.mark.parametrize(
    ("release", "tables"),
    [
        pytest.param(versions.SECOND, "present", id="format 2"),
        pytest.param(versions.THIRD, "present", id="format 3"),
        pytest.param(versions.THIRD, "previous", id="format 3, on its tables"),
        pytest.param(versions.FOURTH, "present", id="format 4"),
        pytest.param(versions.FOURTH, "previous", id="format 4, on its tables"),
    ],
)
def test_this_version_also_works_beside_older_releases(both, crews, database, tables, make_tables):
    make_tables(tables)
    enqueue_and_run(both, crews, database)


def enqueue_and_run(both, crews, database):
    asked = {
        (enqueuer.name, name): enqueuer.enqueue(f"{enqueuer.name} to {name}") for enqueuer in both for name in NAMES
    }
    assert len({answer["shared"] for answer in asked.values()}) == 1, "one key is one task, whoever enqueues"
    for name in NAMES:
        queues = ",".join(f"{enqueuer} to {name}" for enqueuer in NAMES)
        crews[name].start("--queues", queues, "--name", name, DHARA_BACKOFF_BASE_SECONDS=0.1)
    for (enqueuer, name), answer in asked.items():
        assert ends(database, answer["COMPLETED"]) == {("COMPLETED", name)}
        assert ends(database, answer["DEAD"]) == {("DEAD", name)}
        assert ends(database, answer["CANCELED"]) == {("CANCELED", None)}
        assert database.rows("SELECT 1 FROM dhara_task WHERE id = %s", answer["lost"]) == []
        assert database.value("SELECT count(*) FROM app_note WHERE text = %s", f"{enqueuer} to {name} note") == 1


def ends(database, ids):
    """Wait for these tasks to end, and return their final states and the names of their workers."""
    statement = """
        SELECT state, worker.name FROM dhara_task AS task LEFT JOIN dhara_worker AS worker ON worker.id = worker_id
        WHERE task.id::text = ANY(%s) AND finished_at IS NOT NULL
    """
    rows = until(lambda: len(found := database.rows(statement, ids)) == len(ids) and found)
    return set(rows)


@pytest.mark.lease(2)
@pytest.mark.parametrize("release", [versions.FOURTH, versions.previous()], ids=["format 4", "previous"])
@pytest.mark.parametrize(
    ("killed", "tables"),
    [
        ("previous", "present"),
        ("present", "previous"),
        pytest.param("previous", "previous", marks=pytest.mark.slow),
        pytest.param("present", "present", marks=pytest.mark.slow),
    ],
)
def test_either_version_takes_over_from_the_other(both, crews, database, killed, tables, make_tables, tmp_path):
    """The other version rescues the task of a killed worker, and takes over that of a stopped worker."""
    make_tables(tables)
    [heir] = [name for name in NAMES if name != killed]
    first = crews[killed].start("--drain-timeout", "0.1")
    go = tmp_path / "go"
    lost = database.add("hold", "lost", str(go))
    until(lambda: database.effects("lost"))
    first.kill()
    second = crews[heir].start("--drain-timeout", "0.1")
    until(lambda: database.effects("lost") == 2)
    assert (database.task(lost)["lost"], database.history(lost)) == (1, ["LOST"])
    second.signal(signal.SIGTERM)
    assert second.ends() == 0
    assert (database.task(lost)["state"], database.task(lost)["interrupted"]) == ("PENDING", 1)
    go.touch()
    third = crews[killed].start()
    until(lambda: database.states(lost) == ["COMPLETED"])
    assert third.stop() == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "release", [versions.SECOND, versions.FOURTH, versions.previous()], ids=["format 2", "format 4", "previous"]
)
def test_a_rolling_deploy_and_rollback_lose_no_tasks(both, crews, database, make_tables):
    """Migrate first, then replace the workers one by one, while both versions keep enqueueing."""
    previous, present = both
    make_tables("previous")
    old = crews["previous"].start()
    asked = previous.enqueue("one")
    migrate = crews["present"].run("dhara_migrate")
    asked_meanwhile = previous.enqueue("two")
    assert migrate.ends() == 0
    newest = database.value("SELECT max(name) FROM django_migrations WHERE app = 'dhara'")
    assert newest == versions.newest_migration(present.folder)
    new = crews["present"].start()
    answers = [asked, asked_meanwhile, present.enqueue("three"), previous.enqueue("four")]
    assert old.stop() == 0
    answers.append(present.enqueue("five"))
    for answer in answers:
        assert {state for state, _ in ends(database, answer["COMPLETED"])} == {"COMPLETED"}
    assert database.value("SELECT count(*) FROM dhara_task WHERE lost + interrupted > 0") == 0
    # Roll the code back, but keep the new tables.
    old = crews["previous"].start()
    assert new.stop() == 0
    back = previous.enqueue("six")
    assert {state for state, _ in ends(database, back["COMPLETED"])} == {"COMPLETED"}
    assert old.stop() == 0


@pytest.mark.quick
@with_format_2
def test_the_previous_version_does_not_run_a_task_with_typed_arguments(crews, database, make_tables):
    """Its run fails before the function is called, and the retry succeeds on a new worker."""
    make_tables("present")
    name = uuid4()
    id_ = database.add("count", max_attempts=100, run_at="2100-01-01")
    stored = encode_call(None, [name], {}, max_bytes=1000).text
    database.rows("UPDATE dhara_task SET payload = %s, run_at = now() WHERE id = %s", stored, id_)
    old = crews["previous"].start(DHARA_BACKOFF_BASE_SECONDS=0.1)
    [[message], *_] = until(lambda: database.rows("SELECT message FROM dhara_attempt"))
    assert (old.stop(), database.effects(), message) == (0, 0, payload.NEEDS_NEWER_WORKER)
    crews["present"].start()
    until(lambda: database.states(id_) == ["COMPLETED"])
    assert database.effects(str(name)) == 1


@with_format_2
def test_the_previous_version_leaves_mail_in_the_queue(crews, database, make_tables):
    make_tables("present")
    id_ = database.add("count", function="django_dhara.mail.tasks.send_email")
    old = crews["previous"].start()
    until(lambda: "there is no module 'django_dhara.mail'" in old.log)
    assert old.stop() == 0
    assert database.rows("SELECT state, failures FROM dhara_task WHERE id = %s", id_) == [("PENDING", 0)]


@with_format_2
def test_the_previous_version_preserves_keep_and_erase_and_leaves_commands(crews, database, make_tables):
    """`tell` saves a checkpoint and fails once, so the old worker writes the row several times."""
    make_tables("present")
    metadata = {"mine": 1, "dhara.options": {"keep": 3600, "erase": True}}
    id_ = database.add("tell", "secret", metadata=Json(metadata), max_attempts=2)
    command = database.add("count", function=rehearse.module_path, max_attempts=1)
    old = crews["previous"].start(DHARA_BACKOFF_BASE_SECONDS=0.1)
    until(lambda: database.states(id_) == ["COMPLETED"] and rehearse.module_path in old.log)
    assert old.stop() == 0
    assert database.task(id_)["metadata"] == metadata
    assert (database.states(command), database.history(command)) == (["PENDING"], [])
    assert crews["present"].run("dhara_prune", "--completed-days=0").ends() == 0
    assert database.task(id_)["payload"] == {"args": [], "kwargs": {}}


def test_a_task_that_receives_a_typed_result_is_protected_in_the_same_way(db):
    is_protected = [
        payload.NEEDS_NEWER_WORKER in str(Row.objects.get(id=untyped.enqueue(upstream.enqueue(1)).id).payload)
        for upstream in (echo, untyped)
    ]
    assert is_protected == [True, False]
