"""Real workers send alerts to a real SMTP server and a real webhook."""

import pytest

from django_dhara.models import AlertMessage, AlertState, Minute, Schedule, Task, Worker
from tests.app import tasks
from tests.support.mail import parse
from tests.support.polling import until
from tests.support.rows import a_task, ago
from tests.support.schedules import a_schedule

pytestmark = pytest.mark.thorough

SETTINGS = {"DJANGO_SETTINGS_MODULE": "tests.alerts.settings"}


def wait_for_checks(count):
    seen = set()
    until(lambda: seen.add(AlertState.objects.get().checked_at) or len(seen) > count)


@pytest.mark.slow
def test_each_problem_gives_one_alert_and_one_all_clear_although_workers_die(crew, smtp, webhook):
    env = SETTINGS | {"SMTP_PORT": smtp.port, "WEBHOOK_URL": webhook.url}
    victim, stopped, _ = (crew.start("--queues", "default", DHARA_LEASE_SECONDS=6, **env) for _ in range(3))
    victim_id = crew.id_of(victim)
    victim.kill()
    a_schedule(function="shop.tasks.removed", next_slot=ago(120), due_at=ago(120))
    a_task(queue="reports", run_at=ago(120))
    for _ in range(5):
        tasks.fail.using(max_attempts=1).enqueue()
    problems = ["dead", "failing", "late", "schedule_late", "unserved"]
    until(lambda: len(webhook.kinds("began")) >= len(problems))
    assert stopped.stop() == 0
    crew.start("--queues", "default", **env)
    wait_for_checks(5)
    assert (webhook.kinds("began"), webhook.kinds("ended")) == (problems, [])

    Schedule.objects.all().delete()
    Task.objects.all().delete()
    Minute.objects.update(completed=1000)
    Worker.objects.filter(id=victim_id).update(heartbeat_at=ago(4000))
    until(lambda: len(webhook.kinds("ended")) >= len(problems))
    wait_for_checks(5)
    until(lambda: not AlertMessage.objects.exists())
    assert (webhook.kinds("began"), webhook.kinds("ended")) == (problems, problems)
    assert len(smtp.received) == len(webhook.posted)
    text = "".join(parse(envelope).get_content() for envelope in smtp.received)
    for words in ("is failing", "worker is late", "Schedule report is late", "No worker serves queue reports"):
        assert text.count(words) == 1
    assert text.count("Resolved: ") == len(problems)


def test_a_webhook_that_hangs_delays_neither_tasks_nor_mail(crew, smtp, webhook):
    webhook.is_open.clear()
    a_task("DEAD")
    crew.start("--concurrency", "1", SMTP_PORT=smtp.port, WEBHOOK_URL=webhook.url, **SETTINGS)
    until(lambda: webhook.requests and smtp.received)
    result = tasks.add.enqueue(1, 2)
    until(lambda: Task.objects.get(id=result.id).state == "COMPLETED")
    assert webhook.posted == []
    webhook.is_open.set()
    until(lambda: webhook.posted)


def test_the_reaper_tells_that_no_worker_is_alive(crew, webhook):
    a_task(run_at=ago(120))
    crew.run("dhara_reaper", WEBHOOK_URL=webhook.url, **SETTINGS)
    assert until(lambda: webhook.kinds("began")) == ["no_workers"]


def test_a_worker_requests_the_heartbeat_url(crew, webhook):
    assert crew.run("dhara_worker", "--burst", DHARA_HEARTBEAT_URL=webhook.url).ends() == 0
    assert [request[:2] for request in webhook.requests] == [("GET", "/secret-path")]
