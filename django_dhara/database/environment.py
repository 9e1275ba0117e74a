"""Compares the setting ENVIRONMENT with the name in the database, so that a copy does not do its original's work.

A database without a name matches only a project without one. It may be a restore that has not reached that table yet.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from time import monotonic

from django_dhara.conf import project
from django_dhara.database import origin
from django_dhara.database.sql import Execute
from django_dhara.telemetry import log_lines

#: How often a process that has found another name looks again.
RECHECK_SECONDS = 1.0

#: NULL if the table does not exist, as during a restore. A role needs no privilege for it until a name has been stored.
#: From then on, a missing privilege is an error.
_SHOULD_READ = """/* dhara:has_environment */
SELECT has_table_privilege(relation, 'SELECT') OR pg_relation_size(relation) > 0
FROM to_regclass('dhara_environment') AS relation
"""
_READ = "/* dhara:environment */ SELECT name FROM dhara_environment ORDER BY name"
_IS_COPY = (
    "the database '{}' is a restored copy, and no worker with this SECRET_KEY has served its original. Run `manage.py "
    "dhara_adopt` or, if this is the same site with a new key, add the old one to SECRET_KEY_FALLBACKS"
)


def read_name(execute: Execute) -> str | None:
    """Return the stored name, "" if there is none, or None if the table is missing or is unused and unreadable."""
    return _read_names(execute) if execute(_SHOULD_READ, {})[0][0] else None


def _read_names(execute: Execute) -> str:
    """Several names mean that one environment's data was loaded over another's. Together, they match neither."""
    return " + ".join(name for (name,) in execute(_READ, {}))


def find_mismatch(execute: Execute, alias: str) -> str:
    """Say why this project must not work on the database, and what to do. Return "" if it may."""
    mismatch = _describe_mismatch(alias, read_name(execute), project.read_with_fallbacks().environment)
    return mismatch or (_IS_COPY.format(alias) if origin.is_copy(execute) else "")


def _describe_mismatch(alias: str, stored: str | None, configured: str) -> str:
    if (stored or "") == configured:
        return ""
    setting = f"DHARA['ENVIRONMENT'] is {repr(configured) if configured else 'not set'}"
    if stored:
        return (
            f"the database '{alias}' belongs to the environment {stored!r}, but {setting}. Correct the setting or, if "
            "this database is a copy, run `manage.py dhara_adopt`"
        )
    if stored is None:
        return (
            f"{setting}, but the table dhara_environment of the database '{alias}' is missing or not readable. Run "
            "`manage.py migrate`, check the role's privileges, and run `manage.py dhara_adopt`"
        )
    return f"{setting}, but no environment has adopted the database '{alias}' yet. Run `manage.py dhara_adopt`"


class EnvironmentGuard:
    """Keeps checking the database for a process, because a dump can be restored while that process is connected.

    Args:
        process: the name of the process in the log.
        on_change: called when `mismatch` has changed.
    """

    def __init__(
        self, alias: str, process: str, execute: Execute, on_change: Callable[[], None] = lambda: None
    ) -> None:
        self._alias, self._process, self._execute, self._on_change = alias, process, execute, on_change
        self._configured = project.read_with_fallbacks().environment
        self._checked_at, self._origin_matched_at, self._has_table = -inf, -inf, False
        #: The result of the last check; see `find_mismatch`.
        self.mismatch = ""

    @property
    def due_at(self) -> float:
        """When to call `recheck`, by the monotonic clock."""
        return self._checked_at + RECHECK_SECONDS if self.mismatch else inf

    def recheck(self) -> None:
        if monotonic() >= self.due_at:
            self.allows_work()

    def allows_work(self, max_age: float = 0.0) -> bool:
        """Return whether the database belongs to this project.

        The answer may be `max_age` seconds old, except that a configured name is compared at each call.
        """
        if self._configured or monotonic() >= self._checked_at + max_age:
            self._check(max_age)
        return not self.mismatch

    def _check(self, max_age: float) -> None:
        read = _read_names if self._has_table else read_name
        self._has_table, self._checked_at = False, monotonic() if self.mismatch else -inf  # in case the read fails
        stored = read(self._execute)
        mismatch = _describe_mismatch(self._alias, stored, self._configured) or self._check_origin(max_age)
        self._has_table, self._checked_at = stored is not None, monotonic()
        previous, self.mismatch = self.mismatch, mismatch
        if self.mismatch == previous:
            return
        if self.mismatch:
            log_lines.ENVIRONMENT_DIFFERS.log(worker=self._process, reason=self.mismatch)
        else:
            log_lines.ENVIRONMENT_MATCHES.log(worker=self._process, database=self._alias)
        self._on_change()

    def _check_origin(self, max_age: float) -> str:
        if self.mismatch or monotonic() >= self._origin_matched_at + max_age:
            if origin.is_copy(self._execute, record=True):
                return _IS_COPY.format(self._alias)
            self._origin_matched_at = monotonic()
        return ""
