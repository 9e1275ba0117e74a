"""Warnings need no new tables, and the release before them removes them with their tasks."""

import pytest

from tests.upgrades.versions import FOURTH, NAMES

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("release", [FOURTH], ids=["format 4"])
@pytest.mark.parametrize("tables", NAMES)
def test_the_previous_version_erases_and_prunes_warnings(crews, database, tables, make_tables):
    make_tables(tables)
    erased, pruned, kept = (database.add("add", "secret") for _ in range(3))
    database.rows("UPDATE dhara_task SET function = %s", "tests.app.warned.complain")
    assert crews["present"].run("dhara_worker", "--burst").ends() == 0
    stats = crews["present"].run("dhara_stats")
    stats.ends()
    if tables == "present":  # without its index, the overview leaves them out
        stats.says("3 tasks of")
    database.rows("""UPDATE dhara_task SET metadata = '{"dhara.options": {"erase": true}}' WHERE id = %s""", erased)
    database.rows("UPDATE dhara_task SET finished_at = now() - interval '1 minute'")
    database.rows("UPDATE dhara_task SET finished_at = now() - interval '1 year' WHERE id = %s", pruned)
    assert crews["previous"].run("dhara_prune").ends() == 0
    assert database.rows("SELECT task_id::text FROM dhara_log WHERE lease < 0") == [(str(kept),)]
