"""A task that an earlier version has left waiting completes, or is DEAD with a message whose remedy completes it."""

import json
import re
import shutil
from collections import defaultdict
from pathlib import Path

import pytest

from django_dhara import revive, send
from tests.app import upgraded
from tests.support.polling import until
from tests.upgrades import versions

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("connection")]

ENQUEUE = """
from tests.app import stepped, upgraded
from tests.app.models import Book, Parcel
from tests.app.typed import Color
for function in (upgraded.sleeps, upgraded.receives, upgraded.calls):
    function.enqueue()
for program in {programs!r}:
    upgraded.handles.enqueue(program)
upgraded.keeps_types.enqueue(Parcel.objects.create(), Color.BLUE)
stepped.read_books.enqueue(Book.objects.bulk_create(Book() for _ in range(50))[24].pk, {go!r})
"""
SEND = """
from django_dhara import send
for task in {ids!r}:
    send(task, "paid", 7)
"""
TASKS = """
SELECT CASE WHEN function ~ 'handles' THEN payload #>> '{args,0}' ELSE substring(function FROM '[^.]+$') END, id
FROM dhara_task WHERE parent_id IS NULL
"""
ENDINGS = dict.fromkeys(upgraded.PROGRAMS, 7) | {
    "sleeps": "rested",
    "receives": 7,
    "calls": "[<Color.RED: 'red'>, 1]",
    "keeps_types": [True] * 4,
    "read_books": 50,
    "in_a_cleanup": "Declined",  # its handler raises that again
}
#: These programs break rules that the defaults of 1.1 have added, so they could only wait under those of 1.0.
LAX = "in_a_creation", "after_a_creation", "after_a_snooze"
#: These effects belong to steps that fail, so a retry may repeat them until their failure is stored.
FAILING = {
    "in_a_cleanup: ship",
    "after_a_cleanup: use",
    "after_a_fallback: card",
    "in_a_snooze: download",
    "in_a_snooze: request in the step",
    "after_a_snooze: download",
}


class Upgrade:
    """Plays the operator of a project that goes from one release to this version."""

    def __init__(self, both, crews, database, tmp_path):
        self.present, self.crews, self.database, self.go = both[1], crews, database, tmp_path / "go"
        #: The programs whose fixed form is deployed, and the remedies that each task has needed.
        self.fixed, self.remedies = set(), defaultdict(list)
        #: The id of each task, by the name of its program or function.
        self.tasks = {}

    def run(self, version, *words, **env):
        process = self.crews[version].run(*words, FIXED_PROGRAMS=" ".join(self.fixed), **env)
        assert process.ends() == 0, process.log

    def leave_waiting(self, programs, defaults):
        """Let the earlier release run each task as far as it can, and stop its worker in the middle of `each()`."""
        env = {} if defaults == "1.0" else {"DHARA_TEST_SETTINGS": json.dumps({"DEFAULTS": defaults})}
        self.run("previous", "shell", "-v0", "-c", ENQUEUE.format(programs=programs, go=str(self.go)), **env)
        worker = self.crews["previous"].start("--queues", "default", FIXED_PROGRAMS=" ".join(self.fixed), **env)
        waiting = """SELECT count(*) FROM dhara_task AS task WHERE function ~ 'upgraded' AND parent_id IS NULL AND (
            state = 'DEAD' OR state = 'PENDING' AND run_at > now() + interval '10 minutes' AND NOT EXISTS (
                SELECT FROM dhara_step WHERE task_id = task.id AND kind = 'CALL' AND state IN ('OPEN', 'SENT')))"""
        until(lambda: self.database.value(waiting) == len(programs) + 3 and Path(f"{self.go}.hangs").exists())
        until(lambda: self.database.value("SELECT count(*) FROM dhara_task WHERE queue = 'later'") == 2)
        assert worker.stop() == 0
        assert 0 < self.database.value("SELECT sum(reads) FROM app_book") < 50
        self.tasks = dict(self.database.rows(TASKS))

    def finish(self):
        """Run the tasks and follow the messages of the DEAD ones, until nothing is left to do."""
        for _ in range(6):
            self.database.rows("UPDATE dhara_step SET deadline = now() WHERE kind = 'SLEEP'")
            self.database.rows("UPDATE dhara_task SET run_at = now() WHERE state = 'PENDING'")
            self.run("present", "dhara_worker", "--burst")
            for name, id_ in self.tasks.items():
                if self.ending(id_) == "StepError":
                    self.remedies[name].append(self.follow_message(name, id_))
            if self.database.states() <= {"COMPLETED", "DEAD"}:
                break
        return {name: self.ending(id_) for name, id_ in self.tasks.items()}

    def follow_message(self, name, id_):
        message = self.last_error(id_)[1]
        if "Declare what it is for" in message:
            self.fixed.add(name)
            remedy, options = "fix", {}
        elif step := re.search("retry the task from '(.+?)'", message):
            remedy, options = f"from {step[1]}", {"from_step": step[1]}
        elif "retry the task with `arguments={}`" in message:
            remedy, options = "accept", {"arguments": {}}
        else:
            assert "retry the task with `accept_changes=True`" in message
            remedy, options = "accept", {"accept_changes": True}
        assert revive(id_, **options)
        return remedy

    def ending(self, id_):
        [(state, result)] = self.database.rows("SELECT state, result FROM dhara_task WHERE id = %s", id_)
        if state == "DEAD":
            return self.last_error(id_)[0].rpartition(".")[2]
        return result if state == "COMPLETED" else state

    def last_error(self, id_):
        statement = "SELECT error_class, message FROM dhara_attempt WHERE task_id = %s ORDER BY id DESC LIMIT 1"
        return self.database.rows(statement, id_)[0]

    def effects(self):
        return dict(self.database.rows("SELECT task, count(*) FROM app_effect GROUP BY task"))

    def effects_of_stored_steps(self):
        names, effects = {id_: name for name, id_ in self.tasks.items()}, self.effects()
        rows = self.database.rows("SELECT task_id, name FROM dhara_step WHERE kind = 'STEP'")
        return {key: effects[key] for id_, step in rows if (key := f"{names[id_]}: {step}") in effects}


@pytest.fixture
def upgrade(both, crews, database, folders, make_tables, tmp_path):
    # Another test may be importing this file, so it is replaced in one step.
    Path(shutil.copy(upgraded.__file__, tmp_path)).replace(folders["previous"] / "tests/app/upgraded.py")
    make_tables("previous")
    return Upgrade(both, crews, database, tmp_path)


#: The remedies under any defaults, because the replays of these tasks take another path.
DETOURS = {"on_another_path": ["accept"], "with_calls_in_another_order": ["accept"]}
#: The remedies if the tasks have begun under the defaults of 1.0, and the code is fixed before the upgrade, or later.
FIXED_FIRST = DETOURS | {
    "in_a_creation": ["from before create"],
    "after_a_creation": ["accept"],
    "in_a_snooze": ["accept"],
    "after_a_snooze": ["accept"],
}
FIXED_LATER = {
    name: [*FIXED_FIRST.get(name, ()), *["fix"] * (name in upgraded.FIXED)] for name in {*FIXED_FIRST, *upgraded.FIXED}
}
#: Table format 3 has no rows for exceptions, so a replay runs the failed step again, in front of the stored ones.
FORMAT_3 = FIXED_LATER | {
    "in_a_cleanup": ["accept", "fix"],
    "after_a_cleanup": ["accept", "fix"],
    "after_a_fallback": ["accept", "fix"],
    "in_a_creation": ["accept"],
}


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("release", "defaults", "remedies"),
    [
        pytest.param(versions.THIRD, "1.0", FORMAT_3, id="format 3"),
        pytest.param(versions.FOURTH, "1.0", FIXED_LATER, id="format 4"),
        pytest.param(versions.FIFTH, "1.0", FIXED_LATER, id="format 5, defaults of 1.0"),
        pytest.param(versions.FIFTH, "1.1", DETOURS, id="format 5, defaults of 1.1"),
        pytest.param(versions.SIXTH, "1.0", FIXED_LATER, id="format 6, defaults of 1.0"),
        pytest.param(versions.SIXTH, "1.0", FIXED_FIRST, id="format 6, defaults of 1.0, fixed first"),
        pytest.param(versions.SIXTH, "1.1", DETOURS, id="format 6, defaults of 1.1"),
        pytest.param(versions.SIXTH, "1.2", DETOURS, id="format 6, defaults of 1.2", marks=pytest.mark.thorough),
    ],
)
def test_tasks_that_the_previous_version_left_waiting_finish_correctly(upgrade, database, release, defaults, remedies):
    programs = [name for name in upgraded.PROGRAMS if defaults == "1.0" or name not in LAX]
    upgrade.fixed = set() if defaults == "1.0" else {*upgraded.FIXED}
    upgrade.leave_waiting(programs, defaults)
    stored = upgrade.effects_of_stored_steps()
    assert len(stored) >= len(programs)

    upgrade.present.migrate()
    upgrade.run("present", "check", "--database", "default")
    if remedies is FIXED_FIRST:
        upgrade.fixed = {*upgraded.FIXED}
    ids = [*map(str, upgrade.tasks.values())]
    if release == versions.previous():  # its web processes outlive the migration
        upgrade.run("previous", "shell", "-v0", "-c", SEND.format(ids=ids))
    else:
        for id_ in ids:
            send(id_, "paid", 7)

    assert upgrade.finish() == {name: ending for name, ending in ENDINGS.items() if name in programs or name not in LAX}
    assert upgrade.remedies == remedies
    effects = upgrade.effects()
    assert {name: effects[name] for name in stored} == stored
    assert {name: count for name, count in effects.items() if count > 1 and name not in FAILING} == {"pay": 3}
    assert {"before sleep", "after sleep", "remind", "ship", "line", "in_a_cleanup: apologize"} <= effects.keys()
    assert database.rows("SELECT DISTINCT reads FROM app_book") == [(1,)]


CORRECT = """
from django_dhara import revive
from tests.app.upgraded import divides
from django_dhara.testing import run_all
results = [divides.enqueue("it's", 0) for _ in range(4)]
run_all(raise_errors=False)
for result in results:
    revive(result, arguments={"name": "new", "seconds": 50})
run_all(raise_errors=False)
revive(results[0], arguments={})
"""
ACCEPT = """
from django_dhara import revive
from tests.app import upgraded
revive("{}", arguments={{}})
"""


@pytest.mark.parametrize("release", [versions.SIXTH])
def test_changes_can_be_accepted_by_either_version_during_a_deploy(upgrade, database):
    upgrade.run("previous", "shell", "-v0", "-c", CORRECT)
    _, by_present, late, never = ids = [id_ for [id_] in database.rows("SELECT id FROM dhara_task ORDER BY id")]
    assert "but that sleep is over" in database.value(
        "SELECT payload ->> 'private' FROM dhara_task ORDER BY id LIMIT 1"
    )

    upgrade.present.migrate()
    assert all([revive(late), revive(never), revive(by_present, arguments={})])
    upgrade.run("present", "dhara_worker", "--burst")
    assert [upgrade.ending(id_) for id_ in ids] == [2, 2, "StepError", "StepError"]

    upgrade.run("previous", "shell", "-v0", "-c", ACCEPT.format(late))
    assert revive(never)
    upgrade.run("present", "dhara_worker", "--burst")
    assert [upgrade.ending(id_) for id_ in ids] == [2, 2, 2, "StepError"]
