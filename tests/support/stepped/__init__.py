"""Real workers on a virtual clock, for tests of rules about time.

    def test_a_task_is_rescued(world):
        task = by_hand.enqueue()
        frozen, other = world.start(), world.start()
        frozen.freeze()
        world.run(35)
        other.runs[0].finish()
        assert row(task).state == "COMPLETED"

The workers run in the test's process, with their real threads, services and SQL. Only one thread runs at a time, and
time passes only in `world.run()` and `world.run_until()`. The load of the machine therefore cannot change a result.

    world.py      the `world` fixture: workers, signals, outages, and runs that the test ends by hand
    scheduler.py  the clock, and the threads that take turns
    package.py    makes the package use that clock and those threads
    database.py   makes PostgreSQL use that clock, and breaks statements on request

Child processes, `async def` functions and NOTIFY need real processes; see `tests/support/processes.py`.
"""
