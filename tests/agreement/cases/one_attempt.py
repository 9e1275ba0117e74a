from time import sleep

from django_dhara import command, task
from django_dhara.testing import simulate_shutdown
from tests.app.models import Effect
from tests.support.polling import until

broken_check = command("check", "no_such_app", name="tests.agreement.cases.one_attempt.broken_check")


@task(max_attempts=1)
def outlasts_the_drain(is_simulated):
    Effect.objects.create(task="started")
    if is_simulated:
        simulate_shutdown(interrupt=True)
    for _ in range(6000):
        sleep(0.01)


def check(site):
    site.configure(BACKOFF_BASE_SECONDS=86_400, BACKOFF_CAP_SECONDS=86_400)
    failed, interrupted = broken_check.enqueue(), outlasts_the_drain.enqueue(site.runner != "worker")
    if site.runner == "worker":
        worker = site.start(DHARA_DRAIN_SECONDS=0)
        until(lambda: Effect.objects.exists() and (failed.refresh() or failed.errors))
        assert worker.stop() == 0
        interrupted.refresh()
    else:
        site.run(failed, interrupted)
    assert "no_such_app" in failed.errors[0].traceback
    assert [failed.state, interrupted.state] == ["DEAD"] * 2
