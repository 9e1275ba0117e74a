"""Finds the migrations that have not been applied.

Statements assume that all migrations are applied, and workers wait until they are. In other processes, a statement
fails if it needs a missing table or column. `sql.is_not_migrated()` recognizes that error, so that the user can be told
to run `migrate`.
"""

from __future__ import annotations

import psycopg

from django_dhara.database.setup_errors import migration_files
from django_dhara.database.sql import Execute

#: The format of the tables; see "Table formats" in CONTRIBUTING.md. Each new task stores it.
TABLE_FORMAT = 7
#: Only new databases run this migration. Django then records the migrations that it replaces, too.
SQUASHED_MIGRATION = "0000_squashed_0024"

_APPLIED_MIGRATIONS = "/* dhara:migrations */ SELECT name FROM django_migrations WHERE app = 'dhara'"


def migration_names() -> list[str]:
    """Return the names of this version's migrations in order, without the squashed one."""
    return [name for name in migration_files() if name != SQUASHED_MIGRATION]


def missing_migrations(execute: Execute) -> list[str]:
    """Return the migrations that are not applied yet, in order. Newer migrations are ignored."""
    try:
        applied_names = {name for (name,) in execute(_APPLIED_MIGRATIONS, {})}
    except psycopg.errors.UndefinedTable:
        applied_names = set()
    return [name for name in migration_names() if name not in applied_names]
