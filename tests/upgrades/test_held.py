"""Tasks during an upgrade: on the tables of each format, and when reversing migrations."""

from decimal import Decimal

import pytest
from django.core.management import CommandError

from django_dhara import Unique, enqueue_many, revive, schedules
from django_dhara.compat import task_backends
from django_dhara.testing import enqueued, run_all
from tests.app import typed
from tests.app.limited import render
from tests.app.steps import echo
from tests.app.tasks import add
from tests.support.polling import TIMEOUT, for_as_long_as, until
from tests.support.upgrades import migrate, migrate_with_cuts, tables
from tests.upgrades import versions

pytestmark = pytest.mark.thorough

PRICE = Decimal("9.90")
#: The results of what `capabilities.py` stores, since table format 2.
EXPECTED = {"limited": "page", "flow": [3, 4], "unique": 12, "schedule": 22}
BEFORE_HELD = [("dhara", "0008_unique_keys")]


@pytest.fixture
def release():
    return versions.FIRST


def test_a_new_worker_waits_for_migrations_and_then_enforces_limits(crews, database, make_tables, connection, tmp_path):
    make_tables("previous")
    worker, go = crews["present"].run("dhara_worker"), tmp_path / "go"
    older = database.add("", "page", str(go), function=render.module_path)  # the first release has no limits
    until(lambda: "Waiting for dhara migrations" in worker.log)
    migrate(connection)
    last = echo.enqueue(enqueue_many([render.bind("page", str(go))] * 3))
    until(lambda: database.effects("page") >= 2)
    for_as_long_as(0.3, lambda: database.effects("page") == 2)
    go.touch()
    assert last.wait(TIMEOUT) == ["page"] * 3
    until(lambda: database.states() == {"COMPLETED"})
    assert (database.history(older), database.value("SELECT count(*) FROM dhara_worker")) == ([], 1)
    assert worker.stop() == 0
    assert "Could not store" not in worker.log
    assert "ERROR" not in worker.log


@pytest.mark.parametrize("release", versions.FORMATS, ids=lambda commit: versions.FORMATS.index(commit) + 1)
def test_data_of_each_format_survives_one_migrate(both, crews, database, make_tables, connection, release):
    make_tables("previous")
    ended, waiting = both[0].enqueue("ended"), database.add("add", 1)
    assert crews["previous"].run("dhara_worker", "--burst", "--queues", "ended").ends() == 0
    ids = both[0].run_script("capabilities.py")["ids"]
    before = {table: database.rows(f"SELECT to_jsonb(r)::text FROM {table} r") for table in tables(connection)}
    assert all(before[f"dhara_{name}"] for name in ("task", "attempt", "worker", "minute"))
    migrate(connection)
    for table, rows in before.items():
        kept = f"SELECT count(*) FROM {table} r WHERE to_jsonb(r) @> ANY (%s::jsonb[])"
        assert database.value(kept, [row for (row,) in rows]) == len(rows), table
    results = {result.id: result for result in enqueued()}
    done, dead = results[ended["COMPLETED"][0]], results[ended["DEAD"][0]]
    assert (len(results), dead.state, len(dead.errors)) == (len(before["dhara_task"]), "DEAD", 1)
    assert add.using(idempotency_key="shared").enqueue(6).id == ended["shared"]
    assert revive(ended["CANCELED"][0])
    last = echo.enqueue([done, results[str(waiting)]])
    expected = EXPECTED.copy() if release != versions.FIRST else {}
    if expected:
        assert add.using(unique=Unique(compare="none")).enqueue(10).id == ids["unique"]
        ids["schedule"] = schedules.run_now("yearly")
        assert database.rows("SELECT payload -> 'kwargs' FROM dhara_event") == [({"a": 30},)]
    if release in versions.FORMATS[2:]:
        assert typed.echo.using(idempotency_key="typed").enqueue(PRICE).id == ids["typed"]
        expected |= {"typed": PRICE, "typed input": PRICE}
    run_all(queues=["default"])
    assert last.wait(0) == [3, 3]
    assert {name: task_backends["default"].get_result(id_).return_value for name, id_ in ids.items()} == expected


def test_migrations_are_not_reversed_while_tasks_are_held(database, connection):
    migrate(connection, [("dhara", "0011_limits_and_links")])
    made = tables(connection)
    database.add("add", 1)
    for columns in {"line": "pdf\n"}, {"awaits": 1}:
        held = database.add("add", 1, state="HELD", **columns)
        with pytest.raises(CommandError, match=r"1 task.* HELD.*cancel"):
            migrate(connection, BEFORE_HELD)
        assert tables(connection) == made
        database.rows("UPDATE dhara_task SET state = 'CANCELED', finished_at = now() WHERE id = %s RETURNING 1", held)
    migrate(connection, [("dhara", "0010_held_indexes")])
    assert migrate_with_cuts(connection, [("dhara", "0009_held_columns")]) > 4
    migrate(connection, BEFORE_HELD)
    assert database.rows("SELECT state FROM dhara_task ORDER BY 1") == [("CANCELED",), ("CANCELED",), ("PENDING",)]
