"""Finds the problems that need attention, and describes each in a sentence, for the overview, alerts and the doctor.

This package runs no queries. It uses the data that `aggregates`, `current`, `schedules` and `held_problems` have read.

    checks.py     runs all checks
    facts.py      the data that they get
    queues.py     queues, limits and breakers
    functions.py  failures, dead tasks and warnings
    servers.py    workers and the database
    schedules.py  schedules and topics
    phrases.py    what their sentences share
"""
