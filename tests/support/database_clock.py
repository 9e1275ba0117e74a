"""Gives PostgreSQL another clock, for `frozen_clock.py` and `stepped/`.

A schema gets its own versions of the clock functions, and comes before `pg_catalog` in the search path. So the
package's SQL runs unchanged.
"""

FUNCTIONS = ("clock_timestamp", "now", "statement_timestamp", "transaction_timestamp")


def define_functions(schema, time):
    """The SQL that makes the schema's clock functions return the expression `time`."""
    definition = f"RETURNS timestamptz STABLE PARALLEL SAFE RETURN {time}"
    return "".join(f"CREATE OR REPLACE FUNCTION {schema}.{name}() {definition};" for name in FUNCTIONS)


def move_defaults(previous, schema):
    """The SQL that gives the columns' defaults the clock of another schema. The search path does not affect them."""
    return f"""DO $$ DECLARE statement text; BEGIN
    FOR statement IN
        SELECT format('ALTER TABLE %s ', adrelid::regclass)
               || string_agg(format('ALTER %I SET DEFAULT {schema}.statement_timestamp()', attname), ', ')
        FROM pg_attrdef JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum)
        WHERE adbin::text LIKE '%:funcid ' || '{previous}.statement_timestamp'::regproc::oid || ' %'
        GROUP BY adrelid
    LOOP
        EXECUTE statement;
    END LOOP;
    END $$;"""
