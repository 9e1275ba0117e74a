"""Deals with tables that are older than this version needs.

Statements assume that `REQUIRED_MIGRATION` is applied, and workers wait until it is. In other processes, a statement
fails if it needs a missing table or column. `sql.is_not_migrated()` recognizes that error, so that the user can be told
to run `migrate`.
"""

from __future__ import annotations

import psycopg

from django_dhara.database.sql import Execute, migration_files

#: The newest migration that this version needs. It is never newer than the last one of the previous release.
#: This lets a deploy start the new code either before or after it applies the new migrations. See the "Release" section
#: of MAINTAINING.md.
REQUIRED_MIGRATION = "0022_enqueue_permission"
#: Only new databases run this migration. Django then records the migrations that it replaces, too.
SQUASHED_MIGRATION = "0000_squashed_0024"

_APPLIED_MIGRATIONS = "/* dhara:migrations */ SELECT name FROM django_migrations WHERE app = 'dhara'"


def migration_names() -> list[str]:
    """Return the names of this version's migrations in order, without the squashed one."""
    return [name for name in migration_files() if name != SQUASHED_MIGRATION]


def missing_migrations(execute: Execute) -> list[str]:
    """Return the required migrations that are not applied yet, in order. Newer migrations are ignored."""
    try:
        applied_names = {name for (name,) in execute(_APPLIED_MIGRATIONS, {})}
    except psycopg.errors.UndefinedTable:
        applied_names = set()
    return [name for name in migration_names() if name <= REQUIRED_MIGRATION and name not in applied_names]
