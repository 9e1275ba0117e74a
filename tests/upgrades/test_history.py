"""`dhara_migrate` applies nothing if an applied migration was renamed, deleted or changed, and names it."""

import ast
import os

import pytest

from tests.upgrades import versions
from tests.upgrades.garden import Garden

pytestmark = pytest.mark.thorough

REFUSED = "Nothing was changed."
#: The last version whose databases have the digests of 0001 to 0004 as they were first written.
RELEASED = "36add36a08f84050d141edcb0ed3b89f2f11345d"


@pytest.fixture
def planted(garden):
    """A project with two applied migrations whose digests are stored, and a third that is not applied."""
    garden.write("0001_initial", "CREATE TABLE bed (id int)")
    garden.write("0002_size", "ALTER TABLE bed ADD size int")
    garden.run()
    garden.write("0003_name", "ALTER TABLE bed ADD name text")
    return garden


def columns(database):
    return {name for (name,) in database.rows("SELECT attname FROM pg_attribute WHERE attrelid = 'bed'::regclass")}


def kept(database):
    rows = database.rows("SELECT name, digest FROM dhara_migration WHERE app = 'garden' ORDER BY name")
    return dict(rows)


def only_line(log):
    """Assert that the log has a single line, and return it."""
    [line] = log.splitlines()
    return line


@pytest.mark.versions
def test_new_migrations_are_applied_and_their_digests_stored(garden, database):
    garden.write("0001_initial", "CREATE TABLE bed (id int)")
    assert "Applying garden.0001_initial... OK" in garden.run()
    assert "No migrations to apply." in garden.run()
    applied = database.rows("SELECT app, name FROM django_migrations ORDER BY 1, 2")
    assert applied == database.rows("SELECT app, name FROM dhara_migration WHERE digest LIKE '1:%' ORDER BY 1, 2")
    assert ("dhara", "0001_initial") in applied
    assert ("contenttypes", "0001_initial") in applied


@pytest.mark.versions
def test_a_changed_migration_is_refused_until_a_person_accepts_it(planted, database):
    planted.change("0002_size", "size int", "size bigint")
    line = only_line(planted.run(code=1))
    assert line.startswith("CommandError: garden.0002_size has changed since it was applied. ")
    assert REFUSED in line
    assert "name" not in columns(database)
    assert "garden.0002_size has changed" in planted.run("--plan", code=1)
    assert "Applying garden.0003_name... OK" in planted.run("--accept", "garden.0002_size")
    assert "No migrations to apply." in planted.run()
    assert database.rows("SELECT name FROM dhara_migration WHERE accepted_at IS NOT NULL") == [("0002_size",)]
    planted.change("0002_size", "size bigint", "size int")  # accepting one change does not accept later ones
    planted.run(code=1)


def test_a_reformatted_migration_is_accepted(planted):
    source = planted.path("0002_size").read_text()
    planted.path("0002_size").write_text('"""Of another hand."""\n\n' + ast.unparse(ast.parse(source)) + "\n# end")
    assert planted.path("0002_size").read_text() != source
    assert "Applying garden.0003_name... OK" in planted.run()


def test_a_deleted_migration_is_refused_and_named(planted, database):
    planted.path("0001_initial").unlink()
    line = only_line(planted.run(code=1))
    assert line.startswith("CommandError: garden.0001_initial was applied but has since been deleted. ")
    assert REFUSED in line
    assert "name" not in columns(database)


def test_a_renamed_migration_is_refused_with_its_old_and_new_name(planted, database):
    planted.path("0002_size").rename(planted.path("0002_extent"))
    planted.change("0003_name", "0002_size", "0002_extent")
    line = only_line(planted.run(code=1))
    assert "garden.0002_size was applied but has since been renamed to 0002_extent. " in line
    planted.path("0002_extent").rename(planted.path("0002_size"))
    planted.change("0003_name", "0002_extent", "0002_size")
    planted.run()
    assert "name" in columns(database)


def test_a_deleted_migration_can_be_accepted_once_and_for_all(planted, database):
    planted.path("0002_size").unlink()
    planted.change("0003_name", "0002_size", "0001_initial")
    assert "garden.0002_size" in planted.run("--accept", "garden.0001_initial", code=1)
    planted.run("--accept", "garden.0002_size")
    assert "No migrations to apply." in planted.run()
    planted.run("--check")


def test_several_problems_are_reported_together(planted):
    planted.change("0001_initial", "id int", "id bigint")
    planted.path("0002_size").unlink()
    line = only_line(planted.run(code=1))
    assert (
        "garden.0001_initial has changed since it was applied; garden.0002_size was applied but has since been deleted."
        in line
    )
    assert "garden.0001_initial" in planted.run("--accept", "garden.0002_size", code=1)
    planted.change("0003_name", "0002_size", "0001_initial")
    planted.run("--accept", "garden.0002_size", "--accept", "garden.0001_initial")


def test_migrations_applied_by_plain_migrate_become_the_baseline(garden, database):
    garden.write("0001_initial", "CREATE TABLE bed (id int)")
    garden.run("migrate")
    garden.change("0001_initial", "id int", "id bigint")  # no digest is stored yet
    assert kept(database) == {}
    garden.run()
    assert set(kept(database)) == {"0001_initial"}
    garden.change("0001_initial", "id bigint", "id int")
    garden.run(code=1)


def test_unapplying_a_migration_deletes_its_digest(planted, database):
    planted.run("garden", "0001")
    assert set(kept(database)) == {"0001_initial"}
    planted.change("0002_size", "ADD size int", "ADD IF NOT EXISTS size bigint")
    planted.run()
    assert set(kept(database)) == {"0001_initial", "0002_size", "0003_name"}


def test_a_squash_is_understood_at_each_of_its_steps(planted, database):
    planted.run()
    before = kept(database)
    # 1. The squashed migration exists alongside those that it replaces.
    planted.write("0001_squashed_0002", "CREATE TABLE bed (id int, size int)", after=[])
    replaced = [("garden", "0001_initial"), ("garden", "0002_size")]
    planted.change("0001_squashed_0002", "replaces = []", f"replaces = {replaced}")
    planted.run()
    assert set(kept(database)) == {*before, "0001_squashed_0002"}
    # 2. The replaced migrations are deleted, and their dependents now depend on the squashed one.
    planted.path("0001_initial").unlink()
    planted.path("0002_size").unlink()
    planted.change("0003_name", "0002_size", "0001_squashed_0002")
    planted.run("--check")
    assert "No migrations to apply." in planted.run()
    # 3. The `replaces` list is deleted, too. Django's table still has the old names.
    source = planted.path("0001_squashed_0002").read_text()
    planted.path("0001_squashed_0002").write_text(
        "\n".join(line for line in source.splitlines() if "replaces" not in line)
    )
    planted.run("--check")
    assert "No migrations to apply." in planted.run()
    # Changes to the squashed migration are detected like any others.
    planted.change("0001_squashed_0002", "size int", "size bigint")
    assert "garden.0001_squashed_0002 has changed" in planted.run(code=1)


def test_a_squash_on_an_empty_database_is_understood(garden, database):
    garden.write("0001_squashed_0002", "CREATE TABLE bed (id int)", replaces=["0001_initial", "0002_size"])
    garden.run()
    garden.run("--check")
    garden.change("0001_squashed_0002", "('garden', '0001_initial'), ('garden', '0002_size')", "")
    garden.run("--check")


@pytest.mark.parametrize("has_table", [True, False])
def test_the_first_run_accepts_a_squash_that_was_finished_earlier(planted, database, has_table):
    database.rows("DELETE FROM django_migrations WHERE app = 'garden'")
    for name in (*(f"00{number}_old" for number in range(10, 35)), "0001_initial", "0002_size"):
        database.rows(f"INSERT INTO django_migrations (app, name, applied) VALUES ('garden', '{name}', now())")
    line = only_line(planted.run(code=1))
    assert ("and 20 more. Nothing was changed." in line, " ... " in line) == (True, False)
    if has_table:
        database.rows("DELETE FROM dhara_migration")
    else:
        database.rows("DELETE FROM django_migrations WHERE app = 'dhara'")
        for (table,) in database.rows("SELECT tablename FROM pg_tables WHERE starts_with(tablename, 'dhara_')"):
            database.rows(f"DROP TABLE {table} CASCADE")
    assert "Applying garden.0003_name... OK" in planted.run()
    planted.run("--check")


def test_migrations_of_an_app_that_left_the_project_are_not_missing(planted, database):
    database.rows("INSERT INTO django_migrations (app, name, applied) VALUES ('pond', '0001_initial', now())")
    planted.run("--check", code=1)  # 0003_name is not applied yet
    planted.run()
    planted.run("--check")


@pytest.mark.versions
def test_allow_newer_accepts_code_that_is_older_than_the_database(planted, database):
    planted.run()
    files = {name: planted.path(name).read_text() for name in ("0002_size", "0003_name")}
    for name in files:
        planted.path(name).unlink()
    line = only_line(planted.run(code=1))
    assert "garden.0002_size was applied but has since been deleted" in line
    assert "pass --allow-newer instead" in line
    planted.run("--check", code=1)
    assert "Applied by a newer version of the code: garden.0002_size, garden.0003_name." in planted.run("--allow-newer")
    planted.run("--check", DHARA_MIGRATE_ALLOW_NEWER="1")
    assert set(kept(database)) == {"0001_initial", "0002_size", "0003_name"}
    # --allow-newer does not help if there are migrations to apply, or if an older one is missing.
    planted.write("0002_other", "SELECT 1", after=["0001_initial"])
    line = only_line(planted.run("--allow-newer", code=1))
    assert "garden.0002_size was applied but has since been deleted" in line
    assert "--allow-newer has no effect, because this code has yet to apply garden.0002_other." in line
    assert "pass --allow-newer" not in line
    planted.path("0002_other").unlink()
    planted.path("0003_name").write_text(files["0003_name"].replace("0002_size", "0001_initial"))
    assert "garden.0002_size was applied but has since been deleted" in only_line(planted.run("--allow-newer", code=1))


def test_allow_newer_does_not_refuse_a_removal_that_is_accepted(planted):
    planted.run()
    planted.path("0003_name").unlink()
    planted.write("0003_other", "SELECT 1", after=["0002_size"])
    assert "Applying garden.0003_other" in planted.run("--allow-newer", "--accept", "garden.0003_name")


def test_allow_newer_works_if_a_squashed_migration_was_recorded_last(planted, database):
    database.rows("DELETE FROM django_migrations WHERE name = '0000_squashed_0024'")  # as before an upgrade
    planted.run()
    assert database.value("SELECT name FROM django_migrations ORDER BY id DESC LIMIT 1") == "0000_squashed_0024"
    planted.path("0003_name").unlink()
    assert "Applied by a newer version of the code: garden.0003_name." in planted.run("--allow-newer")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commit", "count"),
    [(RELEASED, 4), (versions.SECOND, 11), (versions.THIRD, 22), (versions.FOURTH, 24), (versions.FIFTH, 26)],
)
def test_our_rewritten_migrations_keep_their_released_digests(garden, database, checkout, commit, count):
    """Whichever version has applied them, the other one finds nothing changed."""
    # This garden has no migrations that could change, so the release can keep its bytecode.
    old = {"PYTHONPATH": f"{garden.folder}{os.pathsep}{checkout(commit)}", "PYTHONDONTWRITEBYTECODE": ""}
    digests = "SELECT name, digest FROM dhara_migration WHERE app = 'dhara' AND name > '0001' ORDER BY name"
    garden.run(**old)
    before = database.rows(digests)
    assert len(before) == count
    garden.run()
    after = database.rows(digests)
    assert after[: len(before)] == before
    garden.run("--check", "--allow-newer", **old)
    # Run the old release on tables that the current version has created.
    garden.run("dhara", "zero")
    garden.run()
    assert database.rows(digests) == after
    # The squashed migration changes nothing, so it does not make the tables newer.
    garden.run(*["--allow-newer"] * (count < len(after)), **old)


def test_accepting_an_unchanged_migration_reports_nothing_to_accept(planted):
    assert "nothing to accept" in planted.run("--accept", "garden.0001_initial")
    line = only_line(planted.run("--accept", "garden.0009_typo", code=1))
    assert "--accept garden.0009_typo: no such migration is applied." in line


@pytest.mark.versions
def test_check_reports_problems_and_changes_nothing(garden, database):
    garden.write("0001_initial", "CREATE TABLE bed (id int)")
    assert "garden.0001_initial is not applied" in only_line(garden.run("--check", code=1))
    assert database.value("SELECT count(*) FROM pg_class WHERE relnamespace = 'public'::regnamespace") == 0
    garden.run()
    assert garden.run("--check") == "All migrations are applied and unchanged.\n"
    garden.write("0002_size", "ALTER TABLE bed ADD size int")
    garden.change("0001_initial", "id int", "id bigint")
    line = only_line(garden.run(DHARA_MIGRATE_CHECK="true", code=1))
    assert line.endswith("garden.0002_size is not applied; garden.0001_initial has changed since it was applied.")
    garden.path("0001_initial").unlink()
    assert "garden.0001_initial was applied but has since been deleted" in only_line(garden.run("--check", code=1))
    assert set(kept(database)) == {"0001_initial"}


@pytest.mark.parametrize(
    ("flags", "code", "word"),
    [
        (["--check", "--accept", "garden.0001_initial"], 1, "accept"),
        (["--check", "nobody"], 1, "nobody"),
        (["--accept", "0001_initial"], 2, "APP.NAME"),
        (["--database", "nobody"], 2, "nobody"),
        (["--wait", "nan"], 2, "--wait"),
        (["--dsn", "port"], 1, "--dsn"),
        (["--dsn", "port=1 host=127.0.0.1"], 1, "cannot be reached"),
        (["garden", "0009"], 1, "0009"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else None,
)
def test_invalid_arguments_give_a_one_line_error(garden, flags, code, word):
    garden.write("0001_initial", "CREATE TABLE bed (id int)")
    assert word in only_line(garden.run(*flags, code=code))


def test_conflicting_migrations_are_reported_without_a_traceback(garden):
    garden.write("0001_initial", "CREATE TABLE bed (id int)")
    garden.write("0002_one", "SELECT 1")
    garden.write("0002_other", "SELECT 1", after=["0001_initial"])
    assert "0002_one, 0002_other" in only_line(garden.run("--check", code=1))
    log = garden.run(code=1)
    assert "0002_one, 0002_other" in log
    assert "Traceback" not in log


def test_a_failing_migration_shows_its_traceback_and_earlier_digests_are_kept(garden, database):
    garden.write("0001_initial", "CREATE TABLE bed (id int)")
    garden.write("0002_size", "ALTER TABLE bed ADD size nonsense")
    log = garden.run(code=1)
    assert "Traceback" in log
    assert 'type "nonsense" does not exist' in log
    assert set(kept(database)) == {"0001_initial"}


def test_flags_are_passed_on_to_migrate(garden, database):
    garden.write("0001_initial", "CREATE TABLE bed (id int)")
    assert "Planned operations:\ngarden.0001_initial" in garden.run("garden", "--plan")
    assert only_line(garden.run("garden", "-v0")).startswith("DATABASES['default'] has no table dhara_migration")
    garden.write("0002_size", "ALTER TABLE bed ADD size int")
    assert "FAKED" in garden.run("--fake", "garden")
    assert columns(database) & {"id", "size"} == {"id"}
    garden.run("garden", "zero", "--fake")
    assert database.value("SELECT count(*) FROM django_migrations WHERE app = 'garden'") == 0


def test_migration_names_are_compared_even_without_the_digest_table(databases, tmp_path):
    garden = Garden(tmp_path, {"default": databases.make().parameters})
    env = {"GARDEN_ROUTERS": "garden_settings.Apart"}
    garden.write("0001_initial", "CREATE TABLE bed (id int)")
    garden.write("0002_size", "ALTER TABLE bed ADD size int")
    assert "has no table dhara_migration" in garden.run(**env)
    garden.run("--check", **env)
    garden.change("0001_initial", "id int", "id bigint")
    garden.run("--check", **env)
    garden.path("0001_initial").unlink()
    garden.change("0002_size", "('garden', '0001_initial')", "")
    assert "garden.0001_initial was applied but has since been deleted" in only_line(garden.run(code=1, **env))
    garden.end()


def test_the_command_refuses_to_run_inside_a_transaction(db):
    from django.core.management import CommandError, call_command

    with pytest.raises(CommandError, match="transaction"):
        call_command("dhara_migrate")


def test_python_callers_get_the_output(transactional_db):
    from io import StringIO

    from django.core.management import call_command

    out = StringIO()
    call_command("dhara_migrate", stdout=out)
    call_command("dhara_migrate", check=True, stdout=out)
    assert "No migrations to apply." in out.getvalue()
    assert "applied and unchanged" in out.getvalue()
