"""Unique tasks: if an equal task is already waiting, no new one is added.

options.py      `Unique`, and the key of a call
deduplicate.py  decides which of the calls being enqueued are duplicates
keys.py         the SQL statements that read and write the table of unique keys
"""

from django_dhara.unique.options import Unique

__all__ = ["Unique"]
