"""A copy of production does not do production's work."""

import json
from contextlib import closing
from datetime import timedelta
from io import StringIO
from pathlib import Path

import psycopg
import pytest
from django.core.management import CommandError, call_command, get_commands
from django.utils import timezone

from django_dhara import chain, schedules
from django_dhara.database.environment import find_mismatch
from django_dhara.doctor import examine
from django_dhara.health.checks import get_valid_backends
from django_dhara.models import AlertMessage, Environment, Schedule, Task, Worker
from tests.app.limited import mail
from tests.app.tasks import acount, count
from tests.support.polling import for_as_long_as, until
from tests.support.webhook import Webhook

pytestmark = pytest.mark.thorough

WAITS, WORKS = "is doing no work", "can work now"
COPY, KEEP = ("--tasks=cancel", "--schedules=pause"), ("--tasks=keep", "--schedules=keep")
#: As when a dump is loaded over existing tables, a row whose key exists is skipped.
RESTORE = "INSERT INTO dhara_environment VALUES ('production') ON CONFLICT DO NOTHING"


@pytest.fixture
def adopt(settings, database):
    def adopt(name, *flags):
        settings.DHARA, output = {"ENVIRONMENT": name}, StringIO()
        call_command("dhara_adopt", *flags, stdout=output)
        return output.getvalue()

    return adopt


@pytest.fixture
def webhook():
    with closing(Webhook()) as webhook:
        options = {"ALERT_WEBHOOK_URL": webhook.url, "ALERT_CHECK_SECONDS": 0.1, "TASK_MODULES": ["tests.app.copied"]}
        webhook.env = {"DHARA_TEST_SETTINGS": json.dumps(options)}
        yield webhook


def add_productions_work(database):
    database.add("", function="tests.app.copied.charge")
    database.add("count", "running", state="RUNNING", lease=1, worker_id="0" * 32, lease_until=timezone.now())
    mail.enqueue("limited"), acount.enqueue("async")
    chain(count.bind("first"), count.bind("second"))
    count.using(expires=timedelta(milliseconds=1)).enqueue("expired")
    schedules.set("often", timedelta(seconds=1), count.bind("scheduled"))
    AlertMessage.objects.create(channel="webhook", content={"began": [], "ended": []})


@pytest.mark.quick
def test_a_copy_does_nothing_until_it_is_adopted(crew, database, adopt, webhook, tmp_path):
    adopt("production")
    add_productions_work(database)
    before, file = set(Task.objects.values_list("id", "state", "lease")), tmp_path / "heartbeat"
    worker = crew.run("dhara_worker", f"--heartbeat-file={file}", DHARA_ENVIRONMENT="staging", **webhook.env)
    worker.says(WAITS, "'production'", "'staging'", "dhara_adopt")
    until(lambda: "unhealthy" in file.read_text())
    assert set(Task.objects.values_list("id", "state", "lease")) == before
    assert not Worker.objects.exists()

    command = crew.run("dhara_adopt", *COPY, DHARA_ENVIRONMENT="staging", **webhook.env)
    assert command.ends() == 0
    assert "Canceled 7 tasks and paused 1 schedule." in command.log
    assert "differ from the original's: ALERT_WEBHOOK_URL" in command.log
    own = database.add("count", "own")
    until(lambda: database.states(own) == ["COMPLETED"])
    assert worker.stop() == 0
    assert (database.effects(), webhook.requests) == (1, [])
    assert not AlertMessage.objects.exists()


@pytest.mark.parametrize(("stored", "setting"), [("production", "staging"), ("production", ""), ("", "staging")])
def test_commands_and_probes_report_another_name(crew, database, settings, webhook, stored, setting):
    if stored:
        database.rows(RESTORE)
    task, env = database.add("count", "mail"), {"DHARA_ENVIRONMENT": setting, "DHARA_HEARTBEAT_URL": webhook.url}
    for words in ("dhara_worker", "--burst"), ("dhara_reaper", "--once"), ("dhara_health", "--worker"):
        command = crew.run(*words, **env)
        assert (command.ends(), "dhara_adopt" in command.log) == (1, True), command.log
    assert (database.task(task)["lease"], webhook.requests) == (0, [])
    assert crew.run("dhara_health", **env).ends() == 0  # a load balancer must not drop the site
    settings.DHARA = {"ENVIRONMENT": setting}
    assert "dhara.D127" in {finding.id for finding in examine(get_valid_backends())}


#: The commands that a supervisor or cron runs, with the flags that make them exit.
UNATTENDED = {"dhara_worker": ["--burst"], "dhara_reaper": ["--once"], "dhara_prune": []}
READ_ONLY = {"dhara_alert", "dhara_doctor", "dhara_health", "dhara_stats", "dhara_top"}
#: An operator needs these before a database is adopted, or in an emergency. `dhara_dev` starts `dhara_worker`.
BY_HAND = {"dhara_adopt", "dhara_dev", "dhara_import", "dhara_migrate", "dhara_pause", "dhara_resume", "dhara_token"}
COMMANDS = {name for name, app in get_commands().items() if app == "django_dhara"}


@pytest.mark.parametrize("name", sorted(COMMANDS - READ_ONLY - BY_HAND))
def test_an_unattended_command_changes_no_rows_of_another_environment(crew, database, adopt, name):
    def read_tables():
        tables = database.rows("SELECT tablename FROM pg_tables WHERE tablename ~ '^dhara_'")
        return {table: database.rows(f"SELECT each::text FROM {table} each ORDER BY 1") for (table,) in tables}

    adopt("production")
    add_productions_work(database)
    database.add("count", "old", state="COMPLETED", finished_at=timezone.now() - timedelta(days=400))
    before = read_tables()
    command = crew.run(name, *UNATTENDED[name], DHARA_ENVIRONMENT="staging")
    assert (command.ends(), "dhara_adopt" in command.log) == (1, True), command.log
    assert read_tables() == before


def test_a_dry_run_says_that_pruning_would_be_refused(crew, adopt):
    adopt("production")
    command = crew.run("dhara_prune", "--dry-run", DHARA_ENVIRONMENT="staging")
    assert (command.ends(), "Without --dry-run, this command would fail" in command.log) == (0, True)


@pytest.mark.lease(2)
def test_a_restore_under_running_processes_stops_their_work(crew, database, adopt, webhook):
    adopt("staging")
    worker = crew.start(DHARA_ENVIRONMENT="staging", **webhook.env)
    until(lambda: database.rows("SELECT 1 FROM dhara_reaper WHERE grace_until < now()"))  # it may rescue from now on
    database.rows(RESTORE)
    worker.says(WAITS)
    reaper = crew.run("dhara_reaper", DHARA_ENVIRONMENT="staging", **webhook.env)
    reaper.says(WAITS)
    add_productions_work(database)
    before = set(Task.objects.values_list("id", "state", "lease"))
    for_as_long_as(1.5, lambda: set(Task.objects.values_list("id", "state", "lease")) == before)
    assert (Worker.objects.get().concurrency, webhook.requests) == (0, [])
    assert AlertMessage.objects.get().lease_until is None
    adopt("staging", *COPY)
    own = database.add("count", "own")
    until(lambda: database.states(own) == ["COMPLETED"])
    assert (database.effects(), Worker.objects.get().stopped_at) == (1, None)


def test_a_task_that_arrives_together_with_another_name_is_handed_back(crew, database, adopt):
    adopt("staging")
    # The name changes during the claim itself, so no earlier check can have seen it.
    database.rows(f"CREATE FUNCTION restore() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN {RESTORE}; RETURN NEW; END$$")
    try:
        database.rows("CREATE TRIGGER restore AFTER UPDATE ON dhara_task FOR EACH ROW EXECUTE FUNCTION restore()")
        task = database.add("count", "mail", max_attempts=1)
        old = database.add("count", "old", state="COMPLETED", finished_at=timezone.now() - timedelta(days=400))
        assert crew.run("dhara_worker", "--burst", DHARA_ENVIRONMENT="staging").ends() == 1
    finally:
        database.rows("DROP FUNCTION restore CASCADE")
    row = database.task(task)
    assert (row["state"], row["failures"], row["interrupted"], database.effects()) == ("PENDING", 0, 0, 0)
    assert database.states(old) == ["COMPLETED"]  # a worker that exits normally prunes first


def test_the_command_in_the_manual_names_a_site_that_has_a_schedule(adopt):
    schedules.set("nightly", "0 3 * * *", count.bind("scheduled"))
    text = (Path(__file__).parents[2] / "docs/howto/backups.md").read_text(encoding="utf-8")
    flags = text.partition("manage.py dhara_adopt")[2].partition("\n")[0].split()
    assert "now belongs to the environment 'production'" in adopt("production", *flags)
    assert Schedule.objects.get().paused_at is None


def test_naming_a_running_site_lets_its_functions_finish(crew, database, adopt, tmp_path):
    old, go = crew.start(), tmp_path / "go"
    with pytest.raises(CommandError, match="Nothing was changed"):
        adopt("staging")
    running = database.add("", "page", str(go), function="tests.app.limited.render")
    until(lambda: database.effects("page"))
    adopt("production", *KEEP)
    old.says(WAITS, "is not set")
    later = database.add("count", "later")
    go.touch()
    until(lambda: database.states(running) == ["COMPLETED"])
    assert (old.stop(), database.task(later)["lease"]) == (0, 0)
    assert crew.run("dhara_worker", "--burst", DHARA_ENVIRONMENT=" Production").ends() == 0
    assert database.effects("later") == 1


def test_a_role_needs_the_new_table_only_once_there_is_a_name(database):
    def execute(statement, parameters):
        return database.rows(statement)

    database.rows("TRUNCATE dhara_environment; SET ROLE pg_monitor")
    assert find_mismatch(execute, "default") == ""
    Environment.objects.create(name="production")
    with pytest.raises(psycopg.errors.InsufficientPrivilege, match="dhara_environment"):
        find_mismatch(execute, "default")


def test_the_original_cannot_be_taken_from_its_workers(crew, database, adopt):
    adopt("production")
    worker = crew.start(DHARA_ENVIRONMENT="production", DHARA_LEASE_SECONDS=6)
    task = database.add("count", "later", run_at=timezone.now() + timedelta(hours=1))
    with pytest.raises(CommandError, match="is serving the database 'default' right now"):
        adopt("laptop", *COPY)
    assert (Environment.objects.get().name, database.states(task)) == ("production", ["PENDING"])
    worker.kill()  # its row now looks like that in a new copy
    Worker.objects.update(heartbeat_at=timezone.now() + timedelta(hours=1), lease_seconds=1)
    assert "really there" in adopt("", "--unnamed", *COPY)
    assert (Environment.objects.count(), database.states(task)) == (0, ["CANCELED"])
    assert Worker.objects.get().stopped_at


def test_the_command_changes_nothing_without_a_clear_choice(database, adopt):
    adopt("production")
    add_productions_work(database)
    for name, flags, message in (
        ("staging", (), "add --tasks cancel"),
        ("staging", COPY[:1], "add --tasks cancel"),
        ("production", COPY, "already owns"),
        ("", COPY, "Name this environment"),
        ("staging", ("--unnamed", *COPY), "cannot be used"),
        ("staging", ("--database=other", *COPY), "Use one of: default"),
    ):
        with pytest.raises(CommandError, match=message):
            adopt(name, *flags)
    with pytest.raises(CommandError, match="must be cancel or keep, not True"):
        call_command("dhara_adopt", tasks=True, schedules="pause")
    assert "already belongs" in adopt("production")
    assert "Unfinished tasks: 7\n         4  tests.app.tasks.count\n" in adopt("staging", *KEEP)
    assert ("CANCELED" in database.states(), Schedule.objects.get().paused_at) == (False, None)
