"""Stops the clocks of PostgreSQL and Python at the same instant.

The schema `frozen` has its own versions of PostgreSQL's clock functions. It comes before `pg_catalog` in the search
path, so the package's SQL runs unchanged. Monotonic clocks keep running, and so do timeouts.
"""

from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from itertools import count
from secrets import randbits
from unittest.mock import patch
from uuid import UUID

import time_machine

#: Every test starts at this time, which is in the middle of a minute, a quarter hour and a day.
START = datetime(2026, 10, 14, 14, 22, 30, tzinfo=UTC)

_FUNCTIONS = ("clock_timestamp", "now", "statement_timestamp", "transaction_timestamp")

#: A column's default is bound to its function when it is set, so the search path does not affect it.
_BIND_DEFAULTS = """
FOR statement IN
    SELECT format('ALTER TABLE %s ', adrelid::regclass)
           || string_agg(format('ALTER %I SET DEFAULT {schema}.statement_timestamp()', attname), ', ')
    FROM pg_attrdef JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum)
    WHERE adbin::text LIKE '%:funcid ' || '{previous}.statement_timestamp'::regproc::oid || ' %'
    GROUP BY adrelid
LOOP
    EXECUTE statement;
END LOOP;
"""

_CREATE_SCHEMA = "CREATE SCHEMA frozen; GRANT USAGE ON SCHEMA frozen TO PUBLIC;"

_FREEZE = f"""DO $$ DECLARE statement text; BEGIN
{_BIND_DEFAULTS.format(previous="pg_catalog", schema="frozen")}
EXECUTE format('ALTER DATABASE %I SET search_path = public, frozen, pg_catalog', current_database());
SET search_path = public, frozen, pg_catalog;
END $$"""

_THAW = f"""DO $$ DECLARE statement text; BEGIN
{_BIND_DEFAULTS.format(previous="frozen", schema="pg_catalog")}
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
        definition = f"RETURNS timestamptz STABLE PARALLEL SAFE RETURN timestamptz '{self.now}'"
        return "".join(f"CREATE OR REPLACE FUNCTION frozen.{name}() {definition};" for name in _FUNCTIONS)

    def _new_id(self):
        """Return a UUIDv7 of the frozen time. The real generators never go back in time, or ignore time-machine."""
        milliseconds = int(self.now.timestamp() * 1000)
        return UUID(int=milliseconds << 80 | 7 << 76 | 2 << 62 | next(self._serial) << 32 | randbits(32))
