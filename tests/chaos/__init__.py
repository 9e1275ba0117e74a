"""Chaos tests: real processes run under faults on a private server, and a checker verifies their history.

A run uses one profile of faults and load. A seed makes it as repeatable as possible:

    python -m tests.chaos --profile A --minutes 2 --seed 7

Files:

    profiles.py    the combinations of faults and load
    stage.py       the phases of a run: load, heal, drain, collect evidence
    enqueuer.py    a process that enqueues tasks
    operator.py    a process that cancels and revives tasks
    fleet.py       starts the processes, and restarts them when they die
    app/           the task functions, and the events that workers record
    server.py      the PostgreSQL server and its trigger log
    pooler.py      an optional PgBouncer
    standby.py     an optional standby
    faults/        the faults, and the proof that they took effect
    nemesis.py     decides when each fault is injected
    history.py     the events that each process records
    monitor.py     samples sessions, memory and table statistics
    clock.py       converts server times to history times
    checker/       checks the history against the guarantees
    report.py      formats the result of a run
    document.py    summarizes all recorded runs
    results.jsonl  the figures of the recorded runs
    README.md      rules, results and bugs found
    mixed/         the profile that uses all features at once
    cluster/       failover drills on a cluster under Patroni
"""
