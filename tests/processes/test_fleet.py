"""Operating real workers and queues (pause, resume, drain, stack requests), and what workers report."""

import signal

import psycopg
import pytest
from django.db import transaction
from django.utils import timezone

from django_dhara import conf, pause, resume
from django_dhara.database import sql
from django_dhara.health import memory
from django_dhara.lifecycle import QueueSelection
from django_dhara.models import Command, Worker
from django_dhara.operate import fleet
from django_dhara.operate.fleet import Status
from django_dhara.worker.control import registration
from tests.support.polling import NEVER, SLACK, for_as_long_as, until

pytestmark = pytest.mark.thorough

WAYS = {"threads": ("--concurrency", "4"), "processes": ("--processes", "2")}
_FILL = """
INSERT INTO dhara_task (id, backend, queue, function, payload)
SELECT gen_random_uuid(), 'default', 'mail', 'tests.app.tasks.count', '{"args": ["mail"], "kwargs": {}}'
FROM generate_series(1, %s) AS n
"""
PENDING = "SELECT count(*) FROM dhara_task WHERE queue = 'mail' AND state = 'PENDING'"
STARTED_SINCE = "SELECT count(*) FROM app_effect WHERE task = 'mail' AND at > %s"


@pytest.mark.deadline
@pytest.mark.parametrize("way", WAYS)
def test_two_busy_workers_obey_a_pause_within_a_second_and_a_resume_at_once(crew, database, way):
    database.rows(_FILL, 100_000)
    for _ in range(2):
        crew.start(*WAYS[way], DHARA_POLL_SECONDS=NEVER)
    until(lambda: database.value("SELECT count(DISTINCT worker) FROM app_effect") == (2 if way == "threads" else 4))
    pause("mail")
    [[paused_at]] = database.rows("SELECT paused_at FROM dhara_queue")
    until(lambda: database.value("SELECT clock_timestamp() > %s + interval '2.5 s'", paused_at))
    assert 0 < database.value(PENDING) < 100_000
    late = "SELECT count(*) FROM app_effect WHERE task = 'mail' AND at > %s + interval '1 s'"
    assert database.value(late, paused_at) == 0
    assert database.value(STARTED_SINCE, paused_at) < 2 * 500
    other = database.add("count", "other", queue="other")
    until(lambda: database.states(other) == ["COMPLETED"])
    before = timezone.now()
    resume("mail")
    until(
        lambda: database.value("SELECT count(*) FROM app_effect WHERE task = 'mail' AND at > %s", before), within=SLACK
    )


@pytest.mark.parametrize("way", WAYS)
def test_idle_workers_leave_a_paused_queue_alone_and_are_woken_by_its_resume(crew, database, way):
    for _ in range(2):
        crew.start(*WAYS[way], DHARA_POLL_SECONDS=NEVER)
    warm = database.add("count", "warm")
    until(lambda: database.states(warm) == ["COMPLETED"])
    pause("mail")
    waiting = database.add("count", "mail", queue="mail")
    other = database.add("count", "other")
    until(lambda: database.states(other) == ["COMPLETED"])
    for_as_long_as(1.0, lambda: database.states(waiting) == ["PENDING"])
    resume("mail")
    until(lambda: database.states(waiting) == ["COMPLETED"])


def test_a_pause_that_is_rolled_back_blocks_no_task(crew, database):
    crew.start()
    with transaction.atomic():
        pause("mail")
        task = database.add("count", "mail", queue="mail")
        until(lambda: database.states(task) == ["COMPLETED"])
        transaction.set_rollback(True)


def test_an_idle_worker_that_seldom_polls_drains_as_soon_as_it_is_told(crew, database):
    worker, other = crew.start("--queues", "mail", DHARA_POLL_SECONDS=NEVER), crew.start(DHARA_POLL_SECONDS=NEVER)
    assert [asked.pid for asked in fleet.send_command("default", Command.Verb.DRAIN, [crew.id_of(worker)])] == [
        worker.pid
    ]
    assert worker.ends() == 0
    assert Command.objects.get().answer == "draining"
    assert {row.pid: row.status for row in fleet.workers("default")} == {
        worker.pid: Status.STOPPED,
        other.pid: Status.ALIVE,
    }
    assert other.lives


def test_a_flag_wins_over_the_environment(crew, database):
    worker = crew.start("--concurrency", "3", DHARA_CONCURRENCY=2)
    assert Worker.objects.get(id=crew.id_of(worker)).concurrency == 3


def test_a_busy_worker_reports_its_stacks_and_its_draining_status(crew, database, tmp_path):
    worker = crew.start("--concurrency", "1", DHARA_POLL_SECONDS=NEVER)
    task = database.add("hold", "held", str(tmp_path / "go"))
    until(lambda: database.effects("held"))
    id_ = crew.id_of(worker)
    fleet.send_command("default", Command.Verb.STACKS, [id_])
    until(lambda: Command.objects.filter(answered_at__isnull=False).exists())
    assert any("in hold" in stack for stack in Command.objects.get().answer.values())
    fleet.send_command("default", Command.Verb.DRAIN, [id_])
    until(lambda: fleet.workers("default").get().status == Status.DRAINING)
    (tmp_path / "go").touch()
    assert worker.ends() == 0
    assert database.states(task) == ["COMPLETED"]


@pytest.mark.parametrize("way", WAYS)
def test_a_worker_reports_its_memory_including_its_children(crew, database, way):
    worker = crew.start(*WAYS[way], DHARA_START_METHOD="spawn")  # forks would share most of their memory
    done = database.add("count", "done")
    until(lambda: database.states(done) == ["COMPLETED"])
    least, most = (0.7, 1.5) if way == "threads" else (2.0, 4.5)
    told = "SELECT memory_bytes / 1e6 FROM dhara_worker"
    until(lambda: least * worker.megabytes < (database.value(told) or 0) < most * worker.megabytes)


@pytest.mark.lease(2)
def test_a_killed_worker_is_late_then_lost_then_pruned(crew, database):
    worker = crew.start()
    worker.kill()
    until(lambda: fleet.workers("default").get().status == Status.LATE)
    database.rows("UPDATE dhara_worker SET heartbeat_at = heartbeat_at - interval '5 min'")
    assert fleet.workers("default").get().status == Status.LOST
    assert fleet.send_command("default", Command.Verb.DRAIN, [crew.id_of(worker)]) == []
    database.rows("UPDATE dhara_worker SET heartbeat_at = heartbeat_at - interval '1 day'")
    crew.start(DHARA_PRUNE_SECONDS=1)
    until(lambda: [row.status for row in fleet.workers("default")] == [Status.ALIVE])


# Memory


@pytest.fixture
def here(db):
    """Return a function that reports this process's memory and counts the statements. Each runs in a savepoint."""
    row = Worker.objects.create(
        backend="default", name="w", host="h", pid=1, version="0", concurrency=1, lease_seconds=2
    )
    present = registration.Registration(row.pk, "w", conf.Options(lease_seconds=2.0), QueueSelection("default"))
    said = []

    def execute(statement, parameters):
        said.append(statement)
        try:
            with transaction.atomic():
                return sql.on("default")(statement, parameters)
        except Exception as error:
            raise (error.__cause__ if isinstance(error.__cause__, psycopg.Error) else error) from None

    def beat():
        present._memory_at = 0.0
        said.clear()
        present.update_memory(execute, [])
        return len(said)

    return beat


def test_memory_is_written_again_when_it_has_changed(here, monkeypatch):
    written = []
    for resident in (1000, 1005, 995, 1020, 900):
        monkeypatch.setattr(memory, "resident", lambda children, resident=resident: resident)
        here()
        written.append(Worker.objects.get().memory_bytes)
    assert written == [1000, 1000, 1000, 1020, 900]


def test_memory_is_not_written_without_procfs(here, monkeypatch, tmp_path):
    monkeypatch.setattr(memory, "_PROC", tmp_path)
    assert here() == 0
    assert memory.resident([1]) is None


def test_a_child_that_has_exited_adds_no_memory(crew, database):
    worker = crew.start()
    alone = memory.resident()
    assert memory.resident([worker.pid]) > alone
    worker.signal(signal.SIGKILL)
    worker.ends()
    assert memory.resident([worker.pid]) == pytest.approx(alone, rel=0.1)
