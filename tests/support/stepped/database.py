"""Gives PostgreSQL the time of a `Scheduler`, and breaks the statements of workers on request."""

import re
from contextlib import contextmanager
from datetime import UTC, datetime
from weakref import WeakSet

import psycopg
from django.db import connection, connections

from django_dhara.database import direct
from tests.support.database_clock import FUNCTIONS, define_functions, move_defaults

#: The virtual time starts in the past. The real times in `pg_stat_activity` therefore never look old.
START = datetime(2024, 1, 8, 12, tzinfo=UTC)

_NOW = f"timestamptz '{START}' + (SELECT last_value FROM virtual.microseconds) * interval '1 us'"

#: Unlike a row, a sequence shows its new value to open transactions too. Statement timeouts count real time, so
#: `set_config()` turns them off.
_CREATE_SCHEMA = f"""
CREATE SCHEMA virtual;
CREATE SEQUENCE virtual.microseconds MINVALUE 0;
{define_functions("virtual", _NOW)}
CREATE FUNCTION virtual.pg_postmaster_start_time() RETURNS timestamptz STABLE
RETURN timestamptz '{START}' - interval '1 day';
CREATE FUNCTION virtual.set_config(name text, value text, is_local boolean) RETURNS text LANGUAGE sql
RETURN pg_catalog.set_config(name, CASE name WHEN 'statement_timeout' THEN '0' ELSE value END, is_local);
"""

#: Builds a query for the package's columns that hold a real time between this moment and its own execution.
_FIND_REAL_TIMES = """
SELECT string_agg(format('SELECT %L FROM %I WHERE %I BETWEEN %L AND now()',
                         relname || '.' || attname, relname, attname, now()), ' UNION ')
FROM pg_attribute JOIN pg_class ON pg_class.oid = attrelid
WHERE relname ^@ 'dhara_' AND relkind = 'r' AND atttypid = 'timestamptz'::regtype AND pg_table_is_visible(attrelid)
"""

#: The ways to read the real clock that a search path cannot redirect.
_REAL_CLOCK = re.compile(
    rf"\b(current_(timestamp|time|date)|localtime(stamp)?|timeofday|pg_catalog\.({'|'.join(FUNCTIONS)}))\b|'now'",
    re.IGNORECASE,
)


class Database:
    def __init__(self, scheduler):
        #: While this is true, no worker can reach the database. The test still can.
        self.is_down = False
        self._scheduler, self._faults, self._connections = scheduler, [], WeakSet()

    @contextmanager
    def installed(self, patch):
        with psycopg.connect(**connection.get_connection_params(), autocommit=True) as own:
            find_real_times = own.execute(_FIND_REAL_TIMES).fetchone()[0]

            def set_time():
                result = own.pgconn.exec_(b"SELECT setval('virtual.microseconds', %d)" % self._scheduler.now)
                assert not result.error_message

            own.execute(_CREATE_SCHEMA + move_defaults("pg_catalog", "virtual"))
            try:
                self._scheduler.on_move.append(set_time)
                with patch.context() as inner_patch:
                    self._intercept(inner_patch)
                    connections.close_all()
                    yield self
                columns = [name for (name,) in own.execute(find_real_times)]
                assert not columns, f"The real time was stored in {', '.join(columns)}."
            finally:
                connections.close_all()
                for each in self._connections:
                    each.close()
                own.execute(move_defaults("virtual", "pg_catalog") + "DROP SCHEMA virtual CASCADE")

    def _intercept(self, patch):
        connect, execute, run = psycopg.Connection.connect.__func__, psycopg.Cursor.execute, direct.run

        def connect_unless_down(cls, *args, **kwargs):
            if self._is_out_of_reach():
                raise psycopg.OperationalError("the test has stopped the database")
            options = f"{kwargs.get('options', '')} -c search_path=public,virtual,pg_catalog"
            return connect(cls, *args, **kwargs | {"options": options, "connect_timeout": 3600})

        def execute_with_faults(cursor, query, *args, **kwargs):
            return self._execute(cursor.connection, str(query), lambda: execute(cursor, query, *args, **kwargs))

        def run_with_faults(wrapper, statement, parameters):
            with wrapper.wrap_database_errors:
                return self._execute(wrapper.connection, statement, lambda: run(wrapper, statement, parameters))

        patch.setattr(psycopg.Connection, "connect", classmethod(connect_unless_down))
        patch.setattr(psycopg, "connect", psycopg.Connection.connect)
        patch.setattr(psycopg.Cursor, "execute", execute_with_faults)
        patch.setattr(direct, "run", run_with_faults)

    def _is_out_of_reach(self):
        process = self._scheduler.process
        return process is not None and (self.is_down or not process.has_database)

    def _execute(self, raw, statement, execute):
        if found := _REAL_CLOCK.search(statement):
            self._scheduler.refuse(f"{found[0]} reads the real clock. Use statement_timestamp() in: {statement}")
        if self._scheduler.process is None:
            return execute()
        self._connections.add(raw)
        if self._is_out_of_reach():
            _disconnect(raw)
        fault = next((each for each in self._faults if each.times_left and each.marker in statement), None)
        return fault.apply(raw, execute) if fault else execute()

    def lose_answer(self, name, *, times=1):
        """The next statements with the comment `/* dhara:<name> */` commit, but then their connection breaks."""
        self._faults.append(Fault(name, times, None))
        return self._faults[-1]

    def refuse(self, name, sqlstate, *, times=1):
        """The next statements with the comment `/* dhara:<name> */` fail with this error code, and have no effect."""
        self._faults.append(Fault(name, times, sqlstate))
        return self._faults[-1]


class Fault:
    def __init__(self, name, times, sqlstate):
        self.marker, self.times_left, self._sqlstate = f"/* dhara:{name} */", times, sqlstate

    def apply(self, raw, execute):
        self.times_left -= 1
        if self._sqlstate:
            raise psycopg.errors.lookup(self._sqlstate)("refused by the test")
        execute()
        _disconnect(raw)


def _disconnect(raw):
    raw.close()
    raise psycopg.OperationalError("the test has closed the connection")
