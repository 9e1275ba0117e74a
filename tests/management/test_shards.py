"""The management commands of a project with shards."""

from io import StringIO

import pytest
from django.core.management import CommandError, call_command

from django_dhara import models
from django_dhara.management.importers.move import Importer
from django_dhara.management.importers.report import Report
from django_dhara.management.importers.translation import RowNotMovable, Translation
from django_dhara.tasks.backends import get_dhara_backend
from tests.app.sharded import work
from tests.support.shards import SHARDS, shard_schemas, shards, take_down  # noqa: F401

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("shards")]


def run(*words, output=None):
    output = output or StringIO()
    call_command(*words, stdout=output, stderr=output)
    return output.getvalue()


@pytest.mark.parametrize(
    "words", ["dhara_pause mail", "dhara_resume mail", "dhara_prune", "dhara_reaper --once", "dhara_stats"]
)
def test_a_command_goes_through_all_shards_even_if_one_is_down(words, settings):
    settings.TASKS = {
        alias: {**entry, "OPTIONS": {**entry["OPTIONS"], **({"LEASE_SECONDS": 1} if alias in SHARDS else {})}}
        for alias, entry in settings.TASKS.items()
    }
    take_down("eu")
    with pytest.raises(CommandError, match=r"This failed for eu\."):
        run(*words.split(), output=(output := StringIO()))
    before, after = output.getvalue().split("Shard eu:\nDATABASES['db_eu'] cannot be reached")
    assert before.removeprefix("Shard home:\n").strip()
    assert after.partition("Shard us:\n")[2].strip()


def test_a_function_is_paused_in_all_shards_without_a_warning():
    assert "Warning" not in run("dhara_pause", "--function", work.module_path)
    assert all(models.Override.objects.using(alias).paused().exists() for alias in SHARDS.values())


@pytest.mark.parametrize("words", ["dhara_top", "dhara_reaper", "dhara_stats --format json"])
def test_a_command_for_one_backend_asks_for_a_shard(words):
    with pytest.raises(CommandError, match=r"is sharded\. Name one of home, eu, us"):
        run(*words.split())


def test_call_command_serves_the_shards_in_turn_and_only_in_a_burst():
    results = [work.enqueue(f"{shard}:a") for shard in SHARDS]
    with pytest.raises(CommandError, match=r"Serving several backends \(home, eu, us\) needs a process for each"):
        run("dhara_worker")
    run("dhara_worker", "--burst")
    assert [work.get_result(result.id).return_value for result in results] == list(SHARDS.values())


def test_an_import_leaves_the_rows_of_other_shards():
    importer = Importer(get_dhara_backend("eu"), Report(print, names_all=True), False, "ADMIN")
    for args in ([], ["eu:a"]):
        assert importer._for_own_backend(Translation(work, args, {})).task.backend == "eu"
    with pytest.raises(RowNotMovable, match="--backend us"):
        importer._for_own_backend(Translation(work, ["us:a"], {}))
