"""The logs of real workers: one line per record, also in JSON, and few lines even when much goes wrong."""

import json
import re

import pytest

from tests.support.polling import until

pytestmark = pytest.mark.thorough

#: Simulates a project without LOGGING, for which Dhara logs to the terminal.
SILENT = {"DHARA_TEST_LOGGING": "none"}


def told(worker):
    """Parse a worker's JSON log, which has one object per line."""
    return [json.loads(line) for line in worker.log.splitlines()]


def events_of(worker):
    return [each.get("event") for each in told(worker)]


@pytest.mark.versions
@pytest.mark.parametrize("env", [{}, SILENT], ids=["LOGGING of the project", "no LOGGING"])
def test_in_json_every_line_is_an_object(crew, database, env):
    worker = crew.start("--log-format", "json", **env)
    dead = database.add("fail", max_attempts=1, queue="a\nb")
    until(lambda: database.states(dead) == ["DEAD"])
    assert worker.stop() == 0
    lines = {each.get("event"): each for each in told(worker)}
    assert lines["worker.started"]["message"].startswith(
        f"Worker {lines['worker.started']['worker']} serves all queues"
    )
    assert lines["run.failed"]["task_id"] == str(dead)
    assert lines["run.failed"]["queue"] == "a\\nb"
    assert not [name for each in lines.values() for name in each if name.startswith("_")]
    assert lines["worker.stopped"]["exit_code"] == 0


def messages_of(worker):
    """Check that each line of a text log has the same format, and return the messages without their durations."""
    lines = [line for line in worker.log.splitlines() if not line.startswith("    ")]
    matches = [re.fullmatch(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3} [A-Z ]{7} (\S.*)", line) for line in lines]
    assert all(matches)
    return [re.sub(r"after [\d.]+ m?s", "after TIME", match[1]) for match in matches]


@pytest.mark.versions
@pytest.mark.parametrize("debug", [1, 0])
def test_the_terminal_has_one_format_with_durations_and_states(crew, database, debug):
    done, dead = database.add("warn_in_log"), database.add("fail", max_attempts=1)
    worker = crew.run("dhara_worker", "--burst", **SILENT, DHARA_TEST_DEBUG=debug)
    assert worker.ends() == 0
    messages, message = messages_of(worker), database.value("SELECT message FROM dhara_attempt")
    assert "shop: from a\\nfunction" in messages
    completed = [f"COMPLETED tests.app.tasks.warn_in_log finished after TIME [{done}]"]
    assert [each for each in messages if str(done) in each] == (completed if debug else [])
    assert [each for each in messages if str(dead) in each] == [
        f"DEAD      tests.app.tasks.fail failed after TIME on attempt 1: ValueError: {message} [{dead}]"
    ]
    assert worker.log.count("    Traceback") == 1
    assert messages[-1].endswith(" stopped.")


def test_in_debug_mode_each_retry_and_snooze_has_a_line(crew, database, tmp_path):
    (tmp_path / "naps.py").write_text("from django_dhara import *\n@task\ndef later():\n    raise Snooze(60)\n")
    (tmp_path / "quits.py").write_text("from django_dhara import *\n@task\ndef now():\n    raise Discard('no stock')\n")
    dead = database.add("", function="quits.now")
    snoozed = database.add("", function="naps.later")
    failed = [database.add("fail"), database.add("fail")]
    worker = crew.run("dhara_worker", "--burst", **SILENT, DHARA_TEST_DEBUG=1, PYTHONPATH=tmp_path)
    assert worker.ends() == 0
    messages = messages_of(worker)
    assert f"PENDING   naps.later snoozed after TIME [{snoozed}]" in messages
    assert f"DEAD      quits.now failed permanently after TIME on attempt 1: Discard: no stock [{dead}]" in messages
    for task in failed:
        [first, *_] = [each for each in messages if str(task) in each]
        assert first.startswith("PENDING   tests.app.tasks.fail failed after TIME on attempt 1: ValueError: ")
        assert "; it will run again in " in first


def test_child_processes_write_json_too(crew, database):
    worker = crew.start("--processes", "1", "--log-format", "json", **SILENT)
    done = database.add("warn_in_log")
    until(lambda: database.states(done) == ["COMPLETED"])
    assert worker.stop() == 0
    [line] = [each for each in told(worker) if each["logger"] == "shop"]
    assert (line["level"], line["message"], line["task_id"]) == ("WARNING", "from a\nfunction", str(done))


@pytest.mark.versions
def test_every_run_is_logged_at_debug_level(crew, database):
    worker = crew.start("--log-format", "json", DHARA_TEST_LOG_LEVEL="DEBUG")
    done = database.add("add", 1)
    until(lambda: database.states(done) == ["COMPLETED"])
    worker.stop()
    [line] = [each for each in told(worker) if each.get("event") == "run.ended"]
    assert line["level"] == "DEBUG"
    assert (line["task_id"], line["function"], line["queue"]) == (str(done), "tests.app.tasks.add", "default")
    assert (line["attempt"], line["outcome"], line["state"]) == (1, "complete", "COMPLETED")
    assert line["worker_id"] == str(crew.id_of(worker))
    assert 0 <= line["duration"] < 5


def test_identical_deaths_are_logged_a_few_times_and_then_counted(crew, database):
    for _ in range(10):
        database.rows(
            "INSERT INTO dhara_task (id, backend, queue, function, payload, max_attempts) "
            "SELECT gen_random_uuid(), 'default', 'default', 'tests.app.tasks.fail', "
            """'{"args": [], "kwargs": {}}', 1 FROM generate_series(1, 100)"""
        )
    worker = crew.start("--log-format", "json")
    until(lambda: database.value("SELECT count(*) FROM dhara_task WHERE state = 'DEAD'") == 1000)
    assert worker.stop() == 0
    lines = told(worker)
    dead = [each for each in lines if each.get("event") == "task.dead"]
    counts = [each["count"] for each in lines if each.get("event") == "task.dead.repeated"]
    assert (len(dead), sum(counts)) == (3, 997)
    assert {each["level"] for each in dead} == {"ERROR"}
    assert sum("exception" in each for each in lines) == 3
    failed = [each for each in lines if each.get("event") == "run.failed"]
    repeated = [each for each in lines if each.get("event") == "run.failed.repeated"]
    assert len(failed) + sum(each["count"] for each in repeated) == 1000
    assert len(failed) == 3


def test_an_unreachable_database_does_not_flood_the_log(crew, database, proxy):
    worker = crew.start("--log-format", "json", **proxy.env)
    proxy.refuses = True
    assert proxy.cut()
    until(lambda: proxy.refused >= 8)
    proxy.refuses = False
    until(lambda: "database.back" in events_of(worker))
    lines = told(worker)
    assert [each["event"] for each in lines if each.get("event", "").startswith("database")] in (
        ["database.lost", "database.back"],
        ["database.lost", "database.lost", "database.back"],
    )
    assert len(lines) < 12


def test_a_database_that_comes_and_goes_does_not_flood_the_log(crew, database, proxy):
    worker = crew.start("--log-format", "json", **proxy.env)
    for _ in range(20):
        before = database.sessions("dhara worker%")
        assert proxy.cut()
        until(lambda before=before: not before & database.sessions("dhara worker%"))
        until(lambda: database.clients("application_name ~ '^dhara worker' AND query ~ 'dhara:claim'"))
    assert worker.stop() == 0
    assert 0 < events_of(worker).count("database.lost") == events_of(worker).count("database.back") <= 2
    assert len(told(worker)) < 15


def test_a_table_that_is_missing_does_not_flood_the_log(crew, database):
    worker = crew.start("--log-format", "json")
    database.rows("ALTER TABLE dhara_command RENAME TO gone")
    try:
        until(lambda: "statement.failed" in events_of(worker))
        before = database.value("SELECT now()")
        until(lambda: database.value("SELECT now() - %s > interval '5 s'", before))
    finally:
        database.rows("ALTER TABLE gone RENAME TO dhara_command")
    assert events_of(worker).count("statement.failed") <= 3
    done = database.add("add", 1)
    until(lambda: database.states(done) == ["COMPLETED"])
