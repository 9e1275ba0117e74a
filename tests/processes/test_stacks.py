"""A worker reports the current stack of a run, without blocking its control loop."""

import json
import re

import pytest

from django_dhara.models import Command
from tests.support.admin import a_client, shown
from tests.support.commands import answer, ask
from tests.support.polling import NEVER, for_as_long_as, until

pytestmark = pytest.mark.thorough

PROCESSES = ("--processes", "1")


def begun(database, name, function, *arguments):
    """Add a task and wait until its function has started."""
    task = database.add(function, name, *arguments)
    until(lambda: database.effects(name) == 1)
    return task


HUNG = [
    ((), "nap", "thread", "time.sleep(seconds)"),
    ((), "anap", "event loop", "await asyncio.sleep(seconds)"),
    ((), "ablock", "event loop", "time.sleep(seconds)  # noqa"),
    (PROCESSES, "nap", "child process", "time.sleep(seconds)"),
    (PROCESSES, "spin", "child process", "in spin"),
    (PROCESSES, "wait_in_c", "child process", "usleep("),
]


@pytest.mark.parametrize(("flags", "function", "where", "line"), HUNG)
def test_the_stack_of_a_single_run_is_returned_promptly(crew, database, flags, function, where, line):
    crew.start(*flags)
    task = begun(database, "here", function, NEVER)
    other = begun(database, "other", function, NEVER) if not flags and function == "nap" else None
    told = ask(database, task)
    assert told["where"].startswith(where)
    assert line in told["stack"]
    assert "tests/app/tasks.py" in told["stack"]
    if other:
        assert "time.sleep(seconds)" in ask(database, other)["stack"]


@pytest.mark.parametrize(("flags", "function", "where", "line"), HUNG)
def test_the_traceback_of_an_overdue_run_ends_where_it_hung(crew, database, flags, function, where, line):
    crew.start(*flags)
    task = database.add(function, "here", 4.0, timeout=1.0, max_attempts=1)
    until(lambda: database.history(task) == ["TIMED_OUT"])
    [[traceback]] = database.rows("SELECT traceback FROM dhara_attempt WHERE task_id = %s", task)
    first, *frames, last = traceback.splitlines()
    assert (first, last) == (
        "Traceback (most recent call last):",
        "django_dhara.errors.TaskTimeout: the task did not finish within 1 s",
    )
    assert "django_dhara/run/execution.py" in frames[0]
    assert set(re.findall(r"django_dhara/run/(\w+)", traceback)) - {"interrupts"} == {"execution"}
    assert line in "\n".join(frames)
    assert "tests/app/tasks.py" in "\n".join(frames)


def test_a_timeout_is_recorded_even_if_the_child_sends_no_stack(crew, database):
    crew.start(*PROCESSES)
    task = database.add("hold_interpreter", "held", NEVER, timeout=1.0, max_attempts=1)
    until(lambda: database.history(task) == ["TIMED_OUT"])
    told = database.value("SELECT traceback FROM dhara_attempt WHERE task_id = %s", task)
    assert told == "django_dhara.errors.TaskTimeout: the task did not finish within 1 s\n"


def test_the_stack_is_shown_while_the_module_is_being_imported(crew, database):
    crew.start(*PROCESSES)
    task = database.add("late", "x", function="tests.app.slow.late")
    until(lambda: database.effects("import of slow") == 1)
    assert "time.sleep(4)" in ask(database, task)["stack"]


@pytest.mark.parametrize("flags", [(), PROCESSES], ids=["thread", "process"])
def test_a_stack_request_for_a_finished_or_foreign_run_reports_not_running(crew, database, flags):
    crew.start(*flags)
    task = begun(database, "here", "nap", 1.5)
    assert ask(database, task, lease=99) == {"problem": "not running here"}
    worker = database.task(task)["worker_id"]
    until(lambda: database.states(task) == ["COMPLETED"])
    argument = json.dumps({"task": str(task), "lease": 1})
    assert answer(database, worker, "STACKS", argument) == {"problem": "not running here"}


def test_an_unresponsive_child_is_reported_and_blocks_no_other_task(crew, database):
    crew.start("--processes", "2")
    held = begun(database, "held", "hold_interpreter", 4.0)
    assert ask(database, held) == {"problem": "silent"}
    assert database.states(held) == ["RUNNING"]  # the child held the GIL, so it could not answer
    after = database.add("count", "after")
    until(lambda: database.states(after) == ["COMPLETED"])
    until(lambda: database.states(held) == ["COMPLETED"])
    # The late answer is discarded, and the same child answers the next request correctly.
    again = begun(database, "again", "nap", NEVER)
    assert "time.sleep(seconds)" in ask(database, again)["stack"]


def test_many_stack_requests_at_once_are_all_answered(crew, database):
    crew.start()
    task = begun(database, "here", "nap", NEVER)
    row = database.task(task)
    argument = json.dumps({"task": str(task), "lease": row["lease"]})
    database.rows(
        "INSERT INTO dhara_command (worker_id, verb, argument)"
        " SELECT %s, 'STACKS', %s::jsonb FROM generate_series(1, 200)",
        row["worker_id"], argument,
    )  # fmt: skip
    until(lambda: database.value("SELECT count(*) FROM dhara_command WHERE answer ? 'stack'") == 200)
    for_as_long_as(0.5, lambda: database.states(task) == ["RUNNING"])


def test_an_operator_sees_what_a_task_does(crew, database):
    """Click the admin's button, and see the stack that a real worker in another process returns."""
    client = a_client("view_task", "view_stacks")
    crew.start()
    task = begun(database, "here", "nap", 600.0)
    response = client.post(f"/admin/dhara/task/{task}/stack/")
    command = Command.objects.get().pk
    until(lambda: "time.sleep(seconds)" in shown(client.get(f"/admin/dhara/task/{task}/stack/{command}/")))
    page = client.get(response["Location"]).content.decode()
    assert re.search(r'<pre class="dhara-own">[^<]*tests/app/tasks.py[^<]*time.sleep\(seconds\)', page)
    assert re.search("frames? in django_dhara", page)
