"""Errors and warnings name the remedy that fits the mistake."""

import pytest
from django.db import DatabaseError, connection, migrations
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ProjectState

from django_dhara import checks, conf
from django_dhara.conf import project
from tests.app.tasks import add


def test_a_migration_that_enqueues_too_early_is_told_which_dependency_to_add(db):
    migration = migrations.Migration("0002_backfill", "shop")
    migration.operations = [
        migrations.RunSQL("ALTER TABLE dhara_task RENAME TO not_yet"),
        migrations.RunPython(lambda apps, editor: add.enqueue(1)),
    ]
    _, latest = max(MigrationLoader(None, replace_migrations=False).graph.leaf_nodes("dhara"))
    with pytest.raises(DatabaseError, match=f'"dhara", "{latest}"'), connection.schema_editor() as editor:
        migration.apply(ProjectState(), editor)


def test_each_option_in_the_wrong_setting_is_told_its_place(settings):
    settings.DHARA = dict.fromkeys(map(str.upper, conf.OPTIONS))
    hints = [each.hint for each in checks.check_project() if each.id == "dhara.E012"]
    assert sum("['OPTIONS']" in hint for hint in hints) == len(conf.OPTIONS)
    settings.TASKS = {"default": settings.TASKS["default"] | {"OPTIONS": dict.fromkeys(map(str.upper, project.KEYS))}}
    hints = [each.hint for each in checks.check_backends()]
    assert sum("the setting DHARA" in hint for hint in hints) == len(project.KEYS)


@pytest.mark.parametrize("is_read", [False, True])
def test_a_key_of_the_project_in_the_environment_is_reported_unless_the_settings_have_it(
    settings, monkeypatch, is_read
):
    monkeypatch.setenv("DHARA_ADMIN_FUNCTIONS", "shop.*")
    settings.DHARA = {"ADMIN_FUNCTIONS": "shop.*"} if is_read else {}
    assert any("variable DHARA_ADMIN_FUNCTIONS" in each.msg for each in checks.check_project()) != is_read
