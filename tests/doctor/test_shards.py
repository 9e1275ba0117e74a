"""The doctor in a project with shards."""

import pytest

from django_dhara import doctor, models
from django_dhara.management import flags
from tests.app.sharded import work
from tests.support.shards import shard_schemas, shards  # noqa: F401

pytestmark = [pytest.mark.thorough, pytest.mark.postgresql, pytest.mark.usefixtures("shards")]


def test_reports_tasks_that_were_enqueued_before_their_backend_became_sharded():
    def stranded():
        findings = doctor.examine(flags.get_backends("default"))
        return [finding.database for finding in findings if finding.id == "dhara.D077"]

    work.enqueue("eu:a")
    assert stranded() == []
    models.Task.objects.using("db_eu").update(backend="default")
    assert stranded() == ["db_eu"]
