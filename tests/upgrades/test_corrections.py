"""Corrected and copied tasks, with real workers of both versions."""

from uuid import UUID

import pytest

from django_dhara import cancel, revive
from django_dhara.operate.tasks import change
from tests.app.tasks import add
from tests.upgrades import versions

pytestmark = pytest.mark.thorough


@pytest.mark.usefixtures("connection")
@pytest.mark.parametrize(
    ("version", "release", "first_mark"),
    [
        pytest.param("previous", versions.THIRD, None, id="format 3"),
        pytest.param("previous", versions.FOURTH, "resolved:", id="format 4"),
        pytest.param("previous", versions.previous(), "resolved:", id="previous"),
        pytest.param("present", versions.previous(), "resolved:", id="present"),
    ],
)
def test_either_version_runs_a_corrected_task_and_a_copy(crews, database, make_tables, version, first_mark):
    make_tables("present")
    cancel([corrected := add.enqueue(1), dead := add.enqueue(2)])
    revive(corrected, arguments={"a": 5})
    database.rows("UPDATE dhara_task SET state = 'DEAD' WHERE id = %s", dead.id)
    change("copy", [UUID(dead.id)], database="upgraded")
    assert crews[version].run("dhara_worker", "--burst").ends() == 0
    assert add.get_result(corrected.id).return_value == add.func(5)
    mark = "SELECT error_fingerprint FROM dhara_task WHERE state = 'DEAD'"
    assert database.value(mark) == first_mark
    assert crews["present"].run("dhara_prune", "--completed-days=0", "--keyed-days=0").ends() == 0
    assert (database.value(mark), database.value("SELECT count(*) FROM dhara_task")) == ("resolved:", 1)
