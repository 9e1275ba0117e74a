"""Recognizes a restored copy: its identity is new, and the project's SECRET_KEY has never served its original."""

from __future__ import annotations

import hmac
import sys

from django.utils.encoding import force_bytes

from django_dhara.database.sql import Execute, array
from django_dhara.encoding.seals import secret_keys

#: A project that generates its key at each start must not fill the table. Running workers store their keys again.
MAX_KEYS = 1000

#: The first value is NULL if the table does not exist, as during a restore.
_PRIVILEGES = """/* dhara:has_origin */
SELECT has_table_privilege(to_regclass('dhara_origin'), 'SELECT'),
       has_function_privilege(to_regprocedure('pg_control_system()'), 'EXECUTE')"""
_SERVER = "(SELECT system_identifier FROM pg_control_system())"
#: Some hosts hide the server's id, and clones share it. So the table's id counts too, which each restore changes. A row
#: of another database counts even beside our own, since a dump can be loaded over existing tables.
_FOREIGN_ROWS = """here AS (
    SELECT {server}::bigint AS server_id, oid::bigint AS database_id, 'dhara_origin'::regclass::bigint AS table_id
    FROM pg_database WHERE datname = current_database()),
foreign_rows AS (
    SELECT id, key_hash = ANY (%(keys)s::text[]) AS is_ours FROM dhara_origin AS old, here
    WHERE (old.server_id, old.database_id, old.table_id) <> (here.server_id, here.database_id, here.table_id))"""
_HAS_KEY = "EXISTS (SELECT FROM dhara_origin WHERE key_hash = (%(keys)s::text[])[1])"
_READ = f"/* dhara:origin */ WITH {_FOREIGN_ROWS} SELECT bool_or(is_ours), {_HAS_KEY} FROM foreign_rows"
_RECORD = f"""/* dhara:record_origin */ WITH {_FOREIGN_ROWS},
moved AS (
    UPDATE dhara_origin SET (server_id, database_id, table_id) = (TABLE here)
    WHERE id IN (SELECT id FROM foreign_rows) AND (SELECT bool_or(is_ours) FROM foreign_rows)),
pruned AS (DELETE FROM dhara_origin WHERE id IN (SELECT id FROM dhara_origin ORDER BY id OFFSET {MAX_KEYS}))
INSERT INTO dhara_origin (id, key_hash, server_id, database_id, table_id)
SELECT gen_random_uuid(), (%(keys)s::text[])[1], * FROM here WHERE NOT {_HAS_KEY}"""


def is_copy(execute: Execute, *, record: bool = False) -> bool:
    """Return whether the database is a copy. If it is not, `record` stores its identity and the key."""
    [[may_read, may_identify]] = execute(_PRIVILEGES, {})
    if may_read is None or not (may_read or record):  # a worker without privileges must fail
        return False
    server, parameters = _SERVER if may_identify else "NULL", {"keys": array(_hash_keys())}
    [[has_moved, has_key]] = execute(_READ.format(server=server), parameters)
    if has_moved is False:  # there are rows of another database, and none has one of our keys
        return not _is_testing()
    if record and (has_moved or not has_key):
        execute(_RECORD.format(server=server), parameters)
    return False


def _hash_keys() -> list[str]:
    keys = secret_keys() or [""]
    return [hmac.new(force_bytes(key), b"django_dhara.origin", "sha256").hexdigest() for key in keys]


def _is_testing() -> bool:
    """A test database may have been filled from any template or fixture."""
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")
