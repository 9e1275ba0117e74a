"""Unique tasks: if an equal task is already waiting, no new one is added.

deduplicate.py  decides which of the calls being enqueued are duplicates
keys.py         the SQL statements that read and write the table of unique keys

The option `Unique` and the key of a call are defined in `tasks/unique.py`.
"""

from django_dhara.tasks.unique import Unique

__all__ = ["Unique"]
