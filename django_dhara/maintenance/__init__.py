"""Periodic services. Workers run them between claims, and `dhara_reaper` runs the reaper in a process of its own.

    services.py      runs services in a process that has no worker
    reaper.py        rescues the tasks of lost workers
    surveyor.py      keeps up the survey that replaces slow scans under an old snapshot
    scheduler.py     enqueues the tasks of schedules
    collector.py     turns collected calls into tasks
    pruner.py        deletes old tasks and records
    retention.py     erases the data of tasks that have the `erase` option
    memory_limit.py  drains a worker that uses too much memory

Any number of processes may run them at once: each statement locks the rows that it processes and skips rows that are
already locked.
"""
