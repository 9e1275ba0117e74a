"""Inserts new tasks in the caller's transaction.

plain.py       the fast path, for a single call with only the common options
general.py     all other calls, and enqueuing in bulk
rows.py        checks a call, and builds its row
duplicates.py  finds the task that has a key, and reports calls that it swallows
"""
