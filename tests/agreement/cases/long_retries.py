from django_dhara import every, schedules, task
from django_dhara.schedules import define
from django_dhara.testing import fire


@task(backoff=7200)
def sends_code():
    raise ConnectionError


@task(backoff=7200, takes_context=True)
def ships(context):
    context.step("charge", list)
    raise ConnectionError


@task(max_attempts=1000)
def polls():
    raise ConnectionError


def fire_slot(site):
    """Enqueue the task of a slot whose next slot is a second later."""
    if site.runner == "memory":
        declared = {"poll": define.declared_definition(polls, every(1))}
        site.fixture("monkeypatch").setattr(define, "declared_schedules", lambda alias: declared)
    else:
        schedules.set("poll", every(1), polls.bind())
    return fire(polls)


def check(site):
    site.configure(BACKOFF_BASE_SECONDS=86_400, BACKOFF_CAP_SECONDS=86_400)
    late, in_time = (sends_code.using(expires=seconds).enqueue() for seconds in (3600, 9000))
    durable, scheduled = ships.using(expires=3600).enqueue(), fire_slot(site)
    site.run(late, in_time, durable, scheduled)
    assert (in_time.state, durable.state) == ("PENDING", "PENDING")
    assert {late.state, scheduled.state} == {"DEAD"}
    assert "after its expiry" in late.errors[-1].traceback
    assert "next slot" in scheduled.errors[-1].traceback
