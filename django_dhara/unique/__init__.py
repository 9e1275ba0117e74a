"""Unique tasks: if an equal task is already waiting, no new one is added.

options.py      `Unique`, and the key of a call
deduplicate.py  decides which calls of an enqueue are duplicates
keys.py         the statements on the table of keys
"""

from django_dhara.unique.options import Unique

__all__ = ["Unique"]
