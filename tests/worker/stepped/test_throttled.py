"""A function that keeps being throttled, and completes no runs, is a problem."""

import pytest

from django_dhara import Limit, Rate, Snooze, cancel, limits, pause, signals, task
from django_dhara.humanize import strip_isolates
from django_dhara.models import Minute
from django_dhara.stats import overview_data
from django_dhara.stats.aggregates import RANGES
from tests.support.stepped.world import HOUR, MINUTE

CRM = Rate(9, seconds=1, per="tenant", name="throttled-crm")
#: The Retry-After with which the service refuses each tenant.
REFUSED = {}


@pytest.fixture(autouse=True)
def _nothing_is_refused():
    REFUSED.clear()


@task(takes_context=True, limits=CRM)
def push(context, tenant="acme", *, snooze=0):
    if tenant in REFUSED:
        context.throttle(REFUSED[tenant])
        raise Snooze(snooze)


@task(limits=CRM)
def poll(tenant="acme"):
    raise Snooze(30)


@task(limits=Limit(1))
def poll_alone():
    raise Snooze(30)


@task
def push_without_limits():
    CRM.throttle(30, "acme")
    raise Snooze(30)


@task(takes_context=True, limits=CRM)
def sleep(context, tenant="acme"):
    context.sleep("nap", HOUR)


def reported():
    items = overview_data.overview("default", None, RANGES["1h"]).attention
    return [item.function.rpartition(".")[2] for item in items if item.kind == "throttled"]


def run(world, minutes, each=lambda: None):
    """Return the functions that were reported at the end of any minute."""
    seen = set()
    for _ in range(minutes):
        each()
        world.run(MINUTE, step=10)
        seen.update(reported())
    return seen


@pytest.fixture
def alerts():
    incidents = []

    def receive(began, ended, **_):
        incidents.extend(each for each in (*began, *ended) if each.kind == "throttled")

    signals.attention_changed.connect(receive)
    yield incidents
    signals.attention_changed.disconnect(receive)


@pytest.mark.slow
@pytest.mark.parametrize(("retry_after", "snooze"), [("1", 0), ("60", 0), ("86400", 0), ("3600", HOUR), ("5", 150)])
def test_a_service_that_refuses_everything_is_reported_within_minutes(world, retry_after, snooze):
    REFUSED["acme"] = retry_after
    push.enqueue(snooze=snooze)
    world.start()
    assert not run(world, 2)
    run(world, 4)
    assert all(run(world, 1) == {"push"} for _ in range(3))


@pytest.mark.slow
@pytest.mark.parametrize("retry_after", ["20", "3600"])
def test_earlier_runs_do_not_hide_it(world, retry_after):
    world.start()
    run(world, 2, push.enqueue)
    push.enqueue()
    world.run(10, step=5)
    REFUSED["acme"] = retry_after
    assert run(world, 5, push.enqueue) == {"push"}


def test_it_is_announced_once_and_ends_when_runs_complete(world, alerts):
    REFUSED["acme"] = "60"
    push.enqueue()
    world.start()
    run(world, 4)
    [alert] = alerts
    sentence = f"{push.module_path} keeps being throttled, and completes no runs."
    assert (alert.level, strip_isolates(alert.sentence)) == ("critical", sentence)
    REFUSED.clear()
    run(world, 7)
    assert [strip_isolates(each.ending) for each in alerts[1:]] == [f"{push.module_path} is completing runs again."]


@pytest.mark.parametrize("snooze", [0, HOUR])
@pytest.mark.parametrize(
    "remedy",
    [lambda _: limits.pause(push), lambda _: limits.pause(CRM), lambda _: pause("default"), cancel],
    ids=["function", "limit", "queue", "cancel"],
)
def test_a_pause_or_a_cancellation_ends_it(world, remedy, snooze):
    REFUSED["acme"] = "3600"
    result = push.enqueue(snooze=snooze)
    world.start()
    assert run(world, 4) == {"push"}
    remedy(result)
    assert not reported()


@pytest.mark.slow
def test_the_all_clear_does_not_claim_a_recovery(world, alerts):
    REFUSED["acme"] = "3600"
    push.enqueue()
    world.start()
    run(world, 4)
    limits.pause(CRM, key="acme")
    run(world, 6)
    assert alerts[1].ending.endswith("is being throttled now, but it has not completed a run.")


def test_a_function_that_throttles_a_rate_by_name_is_reported_but_not_others_with_that_rate(world):
    for function in (push_without_limits, poll):
        function.enqueue()
    world.start()
    assert run(world, 5) == {"push_without_limits"}


def test_polls_and_sleeps_are_no_problem_even_if_a_view_throttles_them(world):
    for function in (poll, poll_alone, sleep):
        function.enqueue()
    world.start()
    assert not run(world, 5, lambda: CRM.throttle(30, "acme"))


@pytest.mark.slow
@pytest.mark.parametrize("retry_after", ["20", "3600"])
def test_one_refused_tenant_among_healthy_ones_is_no_problem(world, retry_after):
    REFUSED["acme"] = retry_after
    push.enqueue()
    world.start()
    assert not run(world, 8, lambda: push.enqueue("initech"))


@pytest.mark.thorough
def test_throttles_between_completed_runs_are_no_problem_until_the_runs_stop(world):
    world.start()
    for _ in range(4):
        REFUSED["acme"] = "30"
        push.enqueue()
        world.run(10, step=5)
        REFUSED.clear()
        assert not run(world, 2)
    REFUSED["acme"] = "90"
    push.enqueue()
    assert not run(world, 2)
    assert run(world, 2) == {"push"}


@pytest.mark.slow
@pytest.mark.parametrize(("gap", "minutes"), [(4, 7), (11, 24)])
def test_rare_throttles_are_no_problem(world, gap, minutes):
    REFUSED["acme"] = "5"
    push.enqueue(snooze=gap * MINUTE)
    world.start()
    assert not run(world, minutes)


def test_one_long_throttle_is_a_warning_and_nobody_is_told_to_raise_the_limit(world):
    REFUSED["acme"] = "86400"
    push.enqueue()
    world.start()
    for seconds in 3 * MINUTE + 5, 2 * HOUR:
        world.run(seconds, step=seconds / 10)
        items = overview_data.overview("default", None, RANGES["1h"]).attention
        assert [(item.kind, item.level) for item in items] == [("throttled", "warning")]


@task(takes_context=True, limits=CRM)
def import_pages(context, way, tenant="acme"):
    if way == "step":
        for page in range(context.lease):
            context.step(f"page {page}", int)
    else:
        context.save_checkpoint(context.lease if way == "checkpoint" else 1)
    context.throttle(30)
    raise Snooze(0)


@pytest.mark.parametrize("way", ["step", "checkpoint", "the same checkpoint"])
def test_a_function_that_makes_progress_between_its_throttles_is_no_problem(world, way):
    import_pages.enqueue(way)
    world.start()
    assert run(world, 5) == ({"import_pages"} if way == "the same checkpoint" else set())


def test_a_completed_run_is_not_forgotten_when_its_statistics_are_merged(world):
    REFUSED["acme"] = "86400"
    push.enqueue()
    world.start()
    assert not run(world, 3, lambda: push.enqueue("initech"))
    world.run_until(lambda: not Minute.objects.filter(completed__gt=0).exists(), within=20 * HOUR, step=30 * MINUTE)
    assert not reported()
