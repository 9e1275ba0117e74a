"""Dhara under Django's `call_command()`, `migrate`, `dumpdata` and `loaddata`."""

import sys
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from django.db.migrations.recorder import MigrationRecorder

from django_dhara.database.schema import migration_names
from django_dhara.models import AppliedMigration, Task
from example_project.localdb.place import PROJECT
from tests.support.rows import a_task


def test_a_command_that_succeeds_returns_to_its_caller(transactional_db):
    call_command("dhara_health", stdout=StringIO())


def test_the_failure_of_a_command_can_be_caught(tmp_path):
    with pytest.raises(CommandError, match="dhara_health failed with exit code 1") as failure:
        call_command("dhara_health", heartbeat_file=tmp_path / "missing", stdout=StringIO())
    assert failure.value.returncode == 1


def test_no_command_exits_by_itself():
    paths = list(PROJECT.glob("django_dhara/management/commands/dhara_*.py"))
    assert paths
    assert [path.name for path in paths if "sys.exit(" in path.read_text()] == [], "use self.finish()"


@pytest.mark.parametrize("target", ["zero", migration_names()[-2]])
def test_going_back_does_not_unapply_the_migrations_of_the_project(db, target, tmp_path, monkeypatch, settings):
    package = tmp_path / f"steps_{target}"
    package.mkdir()
    (package / "__init__.py").touch()
    for name, dependency in ("0001_initial", ("dhara", migration_names()[-1])), ("0002_more", ("shop", "0001_initial")):
        (package / f"{name}.py").write_text(
            f"from django.db import migrations\nclass Migration(migrations.Migration): dependencies = [{dependency}]"
        )
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    settings.MIGRATION_MODULES = {"shop": package.name}
    call_command("migrate", "shop", verbosity=0)
    applied = set(MigrationRecorder(connection).applied_migrations())
    with pytest.raises(CommandError, match=r"shop.0002_more.* dependencies of shop.0001_initial\."):
        call_command("migrate", "dhara", target, verbosity=0)
    assert set(MigrationRecorder(connection).applied_migrations()) == applied

    call_command("migrate", "shop", "zero", verbosity=0)
    call_command("migrate", "dhara", target, fake=True, verbosity=0)


def test_a_dump_loads_into_a_database_that_was_migrated_in_another_order(db, tmp_path):
    def record(names, digest):
        AppliedMigration.objects.all().delete()
        for number, name in enumerate(names, 10**6):
            AppliedMigration.objects.create(id=number, app="shop", name=name, digest=digest)

    task, dump = a_task(), str(tmp_path / "dump.json")
    record("abc", "dumped")
    call_command("dumpdata", "dhara", output=dump, verbosity=0)
    Task.objects.all().delete()
    record("bad", "own")
    call_command("loaddata", dump, verbosity=0)
    assert Task.objects.get().id == task.id
    digests = dict(AppliedMigration.objects.values_list("name", "digest"))
    assert digests == {"a": "own", "b": "own", "c": "dumped", "d": "own"}
