"""A worker renews its leases in time. By default, a lease lasts for 30 seconds."""

from tests.support.stepped.world import HOUR, MINUTE, by_hand, history, row


def lease_left(world, task):
    return (row(task).lease_until - world.time).total_seconds()


def test_a_lease_is_renewed_after_a_third_and_before_half_of_it_has_passed(world):
    task = by_hand.enqueue()
    world.start()
    assert lease_left(world, task) == 30
    seen = []
    for _ in range(65):
        world.run(1, step=1)
        seen.append(lease_left(world, task))
    assert 15 <= min(seen) <= 21


def test_a_run_that_outlasts_many_leases_runs_once_whatever_its_timeout(world):
    tasks = [by_hand.enqueue(), by_hand.using(timeout=10 * MINUTE).enqueue()]
    world.start("--no-reap")
    world.start()
    world.run(3 * MINUTE, step=5)
    assert len(world.runs) == 2
    assert min(lease_left(world, task) for task in tasks) >= 15
    for run in world.runs:
        run.finish()
    assert [(row(task).state, history(task)) for task in tasks] == [("COMPLETED", [])] * 2


def test_a_draining_worker_keeps_renewing(world):
    world.configure(DRAIN_SECONDS=HOUR)
    task = by_hand.enqueue()
    world.start().signal()
    for _ in range(4):
        world.run(10, step=1)
        assert lease_left(world, task) >= 15


def test_a_renewal_that_fails_is_repeated_within_a_second(world):
    task = by_hand.enqueue()
    world.start()
    fault = world.database.refuse("renew", "57014", times=3)
    world.run_until(lambda: fault.times_left < 3, within=15)
    world.run(1)
    assert fault.times_left == 0
    assert lease_left(world, task) >= 29


def test_an_expired_lease_is_renewed_within_a_second_after_an_outage(world):
    task = by_hand.enqueue()
    world.start()
    [run] = world.runs
    with world.outage():
        world.run(40, step=1)
        assert lease_left(world, task) == -10
        assert run.context.lease_at_risk
    world.run(1)
    assert lease_left(world, task) >= 29
    assert not run.context.lease_at_risk
