from django_dhara import Retry, task
from django_dhara.models import Task
from django_dhara.retry import by_exception
from django_dhara.testing import run_all

DAY = 86_400


@task
def fails():
    raise ConnectionError


@task(backoff=by_exception({KeyError: None}), max_attempts=2)
def fails_otherwise():
    raise ConnectionError


@task(max_attempts=2)
def asks_for_a_retry():
    raise Retry


def run_for(site, seconds, results):
    """Let this much time pass, with at least one retry if that is due."""
    site.run()
    if site.runner == "worker":
        site.fixture("database").rows("UPDATE dhara_task SET run_at = run_at - make_interval(secs => %s)", seconds)
    else:
        run_all(at=seconds, raise_errors=False)
    site.run(*results)


def check(site):
    result = fails.enqueue()
    if site.runner == "worker":
        Task.objects.update(failures=4)
        site.run(result)
    else:
        run_for(site, 60, [result])
    assert (result.state, result.attempts >= 5) == ("PENDING", True)

    # With so long a backoff, hardly any retry comes within a second. Of three, at least one does not.
    site.configure(BACKOFF_BASE_SECONDS=DAY, BACKOFF_CAP_SECONDS=DAY)
    results = [function.enqueue() for function in (fails_otherwise, asks_for_a_retry) for _ in range(3)]
    run_for(site, 1, results)
    waiting = {each.task.func for each in results if each.state == "PENDING"}
    assert waiting == {fails_otherwise.func, asks_for_a_retry.func}
