"""Tasks that an earlier version has corrected or copied."""

import pytest

from tests.upgrades import versions

pytestmark = pytest.mark.thorough

REPAIR = """
from uuid import UUID
from django_dhara import cancel, revive
from django_dhara.models import Task
from django_dhara.operate.tasks import change
from tests.app.tasks import add
cancel([corrected := add.enqueue(1, 1), dead := add.enqueue(2, 1)])
revive(corrected, arguments={"a": 5})
Task.objects.filter(id=dead.id).update(state="DEAD")
change("copy", [UUID(dead.id)], database="default")
"""


@pytest.mark.parametrize("release", [versions.FOURTH, versions.previous()], ids=["format 4", "previous"])
def test_a_corrected_task_and_a_copy_run_after_the_upgrade(both, crews, database, make_tables):
    make_tables("previous")
    shell = crews["previous"].run("shell", "-v0", "-c", REPAIR)
    assert shell.ends() == 0, shell.log
    both[1].migrate()
    assert crews["present"].run("dhara_worker", "--burst").ends() == 0
    assert database.rows("SELECT result FROM dhara_task WHERE state = 'COMPLETED' ORDER BY result") == [(3,), (6,)]
    mark = "SELECT error_fingerprint FROM dhara_task WHERE state = 'DEAD'"
    assert database.value(mark) == "resolved:"
    assert crews["present"].run("dhara_prune", "--completed-days=0", "--keyed-days=0").ends() == 0
    assert (database.value(mark), database.value("SELECT count(*) FROM dhara_task")) == ("resolved:", 1)
