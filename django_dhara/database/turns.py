"""Lets one of many workers do something, such as request a heartbeat URL, at most once in a while."""

from __future__ import annotations

from hashlib import sha256

import psycopg

from django_dhara.database.sql import Execute

#: A time in the future means that the server's clock was set back.
_TAKE_TURN = """/* dhara:heartbeat_turn */
INSERT INTO dhara_heartbeat AS turn (id, requested_at) VALUES (%(id)s, statement_timestamp())
ON CONFLICT (id) DO UPDATE SET requested_at = excluded.requested_at
WHERE abs(extract(epoch FROM excluded.requested_at - turn.requested_at)) >= %(gap)s
RETURNING true
"""


def take_turn(execute: Execute, subject: str, gap: float) -> bool:
    """Return whether it is this process's turn, because nobody has had one for `subject` in the last `gap` seconds."""
    id_ = int.from_bytes(sha256(subject.encode()).digest()[:7])
    try:
        return bool(execute(_TAKE_TURN, {"id": id_, "gap": gap}))
    except psycopg.errors.InsufficientPrivilege:
        return True  # it is better to repeat the work than to leave it undone
