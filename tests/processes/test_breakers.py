"""Breakers with real workers. Their rules of time are tested in tests/worker/stepped/test_breakers.py."""

from time import sleep

import pytest
from django.utils import timezone

from django_dhara import enqueue_many
from django_dhara.database import sql
from django_dhara.limits import breakers
from django_dhara.models import Attempt, BreakerKey, Task
from tests.app.with_breakers import atomic, coroutine, hang, plain
from tests.support.polling import until

pytestmark = pytest.mark.thorough


def failures():
    return sum(Task.objects.values_list("failures", flat=True))


@pytest.mark.parametrize(
    ("function", "flags"),
    [(plain, ()), (plain, ("--processes", "2")), (atomic, ()), (coroutine, ())],
    ids=["threads", "children", "atomic", "async"],
)
def test_a_breaker_opens_probes_and_closes(crew, database, tmp_path, function, flags):
    enqueue_many([function.bind(str(tmp_path / "service"))] * 300)
    workers = crew.start(*flags), crew.start(*flags)
    until(lambda: BreakerKey.objects.filter(opened_at__isnull=False).exists())
    until(lambda: Attempt.objects.count() >= failures() + 2)  # two probes, which have used no attempts
    assert database.states() <= {"HELD", "RUNNING"}
    (tmp_path / "service").touch()
    until(lambda: database.states() == {"COMPLETED"})
    assert (database.effects("served"), failures() < 300) == (300, True)
    assert [worker.stop() for worker in workers] == [0, 0]
    log = workers[0].log + workers[1].log
    assert (log.count("The breaker service has opened"), log.count("The breaker service has closed")) == (1, 1)
    assert "keeps failing" not in log


@pytest.mark.parametrize(
    ("function", "flags"), [(plain, ("--processes", "1")), (coroutine, ())], ids=["children", "async"]
)
def test_a_predicate_that_raises_is_logged_and_the_outcome_is_kept(crew, database, function, flags):
    function.using(max_attempts=1).enqueue(None)
    worker = crew.run("dhara_worker", "--burst", *flags)
    assert (worker.ends(), Task.objects.get().error_class) == (0, "builtins.TypeError")
    assert "The predicate of the breaker service failed" in worker.log


@pytest.mark.deadline
@pytest.mark.slow
def test_a_healthy_key_waits_under_two_seconds_beside_300_open_keys_whose_probes_hang(crew, database):
    now = timezone.now()
    keys = dict.fromkeys((f"endpoint\t{key}" for key in range(300)), breakers.BreakerState(opened_at=now, due_at=now))
    breakers.write(sql.on("default"), "default", keys, now)
    enqueue_many([hang.bind(key) for key in range(300)] * 3)
    crew.start("--concurrency", "10", DHARA_TEST_SETTINGS='{"TASK_MODULES": ["tests.app.with_breakers"]}')
    until(Attempt.objects.exists)
    for _ in range(100):
        hang.enqueue("healthy")
        sleep(0.2)
    completed = Task.objects.filter(state="COMPLETED")
    until(lambda: completed.count() == 100)
    waits = sorted((task.finished_at - task.enqueued_at).total_seconds() for task in completed)
    print(f"median {waits[49]:.2f} s, p95 {waits[94]:.2f} s, {Attempt.objects.count()} probes")
    assert waits[94] < 2


def test_a_burst_worker_does_not_wait_for_probes_but_gives_up_on_all_overdue_tasks(crew, database, tmp_path):
    enqueue_many([plain.bind(str(tmp_path / "service"))] * 700)
    assert crew.run("dhara_worker", "--burst").ends() == 0
    assert (database.states(), BreakerKey.objects.get().opened_at is None) == ({"HELD"}, False)
    database.rows("UPDATE dhara_task SET run_at = now() - interval '2 days', enqueued_at = now() - interval '2 days'")
    database.rows("UPDATE dhara_breaker SET opened_at = now() - interval '2 days', due_at = now() - interval '1 s'")
    database.rows("UPDATE dhara_breaker SET failed_probes = 2")
    database.rows("DELETE FROM dhara_limit_key")
    worker = crew.run("dhara_worker", "--burst", DHARA_TEST_SETTINGS='{"TASK_MODULES": ["tests.app.with_breakers"]}')
    assert (worker.ends(), database.states()) == (0, {"DEAD"})
    assert "has been open for too long. Another 200 task(s) are now dead" in worker.log
