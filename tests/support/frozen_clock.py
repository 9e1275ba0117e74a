"""Stops the clocks of PostgreSQL and Python at the same instant.

Monotonic clocks keep running, and so do timeouts.
"""

from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from itertools import count
from secrets import randbits
from unittest.mock import patch
from uuid import UUID

import time_machine

from tests.support.database_clock import define_functions, move_defaults

#: Every test starts at this time, which is in the middle of a minute, a quarter hour and a day.
START = datetime(2026, 10, 14, 14, 22, 30, tzinfo=UTC)

_FREEZE = f"""{move_defaults("pg_catalog", "frozen")} DO $$ BEGIN
EXECUTE format('ALTER DATABASE %I SET search_path = public, frozen, pg_catalog', current_database());
SET search_path = public, frozen, pg_catalog;
END $$"""

_THAW = f"""{move_defaults("frozen", "pg_catalog")} DO $$ BEGIN
EXECUTE format('ALTER DATABASE %I RESET search_path', current_database());
RESET search_path;
DROP SCHEMA frozen CASCADE;
END $$"""


class FrozenClock:
    """The time of one database and of this process. `execute` runs a statement on that database."""

    def __init__(self, execute):
        self.now, self._execute, self._serial = START, execute, count()

    @contextmanager
    def installed(self):
        """Stop both clocks. The database's stays stopped until `thaw_database()` or a rollback."""
        with (
            time_machine.travel(START.timestamp(), tick=False) as self._python_clock,
            patch("django_dhara.encoding.ids.uuid7", self._new_id),
        ):
            self._execute(
                f"CREATE SCHEMA frozen; GRANT USAGE ON SCHEMA frozen TO PUBLIC; {self._functions()} {_FREEZE}"
            )
            yield self

    def thaw_database(self):
        self._execute(_THAW)

    def advance(self, seconds):
        self.move_to(self.now + timedelta(seconds=seconds))

    def move_to(self, time):
        self.now = time
        self._python_clock.move_to(time.timestamp())
        self._execute(self._functions())

    def _functions(self):
        return define_functions("frozen", f"timestamptz '{self.now}'")

    def _new_id(self):
        """Return a UUIDv7 of the frozen time. The real generators never go back in time, or ignore time-machine."""
        milliseconds = int(self.now.timestamp() * 1000)
        return UUID(int=milliseconds << 80 | 7 << 76 | 2 << 62 | next(self._serial) << 32 | randbits(32))
