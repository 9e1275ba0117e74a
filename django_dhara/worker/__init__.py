"""A worker process.

    loop.py                  the control loop: claim, run, settle, wait
    claimed_runs.py          the runs that the worker holds
    held_suspects.py         suspects (tasks whose last run was lost), and their child processes
    memory.py                how many of those children fit in memory
    memory_limits.py         drains a worker, or replaces a child, that uses too much memory
    safe_claim.py            claims tasks, even if a row cannot be read
    claim_scope.py           which part of the queue a claim scans
    claim_timing.py          when to claim, and how many tasks
    held_tasks.py            releases and expires held tasks
    prefetch.py              how many tasks to claim; unknown_functions.py lists the functions that cannot be imported
    leases.py                renews the leases and writes the heartbeat
    lease_backup.py          renews the leases while a function blocks the interpreter
    lease_backup_process.py  the process that does this
    settling.py              writes outcomes; settle_thread.py does so on a second session under load
    batch_size.py            how many outcomes one statement writes
    endings.py               the outcomes that are waiting to be written
    reports.py               progress and checkpoints of running functions
    log_writer.py            the logs of runs
    commands.py              commands to this worker, such as cancel and drain
    reconnect.py             connects and reconnects
    listening.py             the listening session for wake-ups
    standby.py               when a worker in a large group polls instead of listening
    waker.py                 wakes the control loop
    registration.py          the worker's row in the database
    summary.py               statistics and the summary in the log; log_queue.py passes log records to the signal thread
    heartbeat_file.py        a second heartbeat, as a file for probes; health.py has the checks of dhara_health
    burst.py                 when a `--burst` worker exits
    drain.py                 how the worker stops
    maintenance.py           the reaper and the pruner
    retention.py             prunes and erases tasks with the `keep` or `erase` option
    scheduler.py             enqueues scheduled tasks

Functions run in the executors of `django_dhara.run`.
"""

from django_dhara.worker.loop import Worker

__all__ = ["Worker"]
