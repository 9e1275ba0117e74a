"""Reused connections: where Django would have closed a connection, the next run must not see the session's state."""

import threading

from django.db import connection

from django_dhara import enqueue_many
from tests.chaos.mixed.catalog import IS_IN_A_RUN, action, occurrence, rule
from tests.chaos.mixed.records import event, run_of
from tests.chaos.mixed.steps import drawn, perform, step
from tests.chaos.server import ROLE

#: The worker cannot see what a database function does. The other role may use all tables, so that no run fails.
SCHEMA = f"""
CREATE ROLE guest IN ROLE pg_read_all_data, pg_write_all_data ROLE {ROLE};
CREATE FUNCTION chaos_use_session(mark text, OUT role text, OUT setting text, OUT pid int) LANGUAGE plpgsql AS $$
BEGIN
    SELECT current_user, current_setting('chaos.mark', true), pg_backend_pid() INTO role, setting, pid;
    IF mark IS NOT NULL THEN
        SET ROLE guest;
        PERFORM set_config('chaos.mark', mark, false);
    END IF;
END $$;
"""

if IS_IN_A_RUN:
    from django_dhara.database import spare_connections

    assert spare_connections.IDLE_SECONDS < 2
    spare_connections.IDLE_SECONDS = 2.0  # on a busy machine, the next run rarely follows within half a second


def use_session(context, *, is_async=False):
    """Record the session's role and a setting. Then change both, unless the connection is meant to persist."""
    kind = "async" if is_async else "persistent" if connection.settings_dict["CONN_MAX_AGE"] else "closed"
    with connection.cursor() as cursor:
        mark = None if kind == "persistent" else context.task_result.id
        cursor.execute("SELECT * FROM chaos_use_session(%s)", [mark])
        role, setting, pid = cursor.fetchone()
    thread = threading.get_native_id()
    event("session", kind=kind, role=role, setting=setting, session=pid, thread=thread, **run_of(context))


@step(1)
def changes_session(context, **call):
    use_session(context)
    return perform(context, call)


@step(1, atomic=True)
def changes_session_atomically(context, **call):
    use_session(context)
    return perform(context, call)


@action("user", 1)
def enqueue_session_changes(user):
    """Enqueue enough at once that a run follows while the connection of an earlier one is still kept."""
    user.made += [user.name() for _ in range(5)]
    enqueue_many(drawn(user.draw, uid, changes_session, seconds=0, does="succeeds") for uid in user.made)


@rule("session")
def no_run_sees_the_session_state_of_another(e):
    for seen in e.of("session"):
        if seen["role"] != ROLE or seen["setting"]:
            yield f"task {seen['id']} began with the role {seen['role']} and the setting {seen['setting']!r}", seen


def count_reuses(e, kind, resource="session"):
    """Count the runs of this kind that got the session, or the thread, of an earlier one in their process."""
    used = [(seen["p"], seen[resource]) for seen in e.of("session") if seen["kind"] == kind]
    return len(used) - len(set(used))


@occurrence("connections reused with CONN_MAX_AGE=0", 20)
def reused(e):
    return count_reuses(e, "closed")


@occurrence("persistent connections reused", 6)
def persisted(e):
    return count_reuses(e, "persistent")
