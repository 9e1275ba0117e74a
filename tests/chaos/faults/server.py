"""Server faults: crashes, failovers, terminated sessions, exhausted connection slots and short timeouts."""

import os
import signal
from contextlib import ExitStack, closing, suppress
from time import monotonic

import psycopg

from tests.chaos.faults.arena import fault
from tests.chaos.server import ROLE, STEP
from tests.support.polling import until


def _crash(arena, seconds, before=None):
    before = before or arena.server.started_at()
    with arena.during("crash", down=True):
        arena.server.crash()
        arena.pause(seconds)
        arena.server.start()
    after = arena.server.started_at()
    if after != before:
        arena.witness("F4", seconds=seconds, before=before, after=after)


@fault("crash")
def crash(arena, draw):
    """Crash the server and restart it within one lease."""
    _crash(arena, draw.uniform(0, 0.7) * arena.plan.lease)


@fault("crash long")
def crash_long(arena, draw):
    """Keep the server down for at least two leases. No live run may lose its task."""
    _crash(arena, draw.uniform(2.0, 2.5) * arena.plan.lease)


_CLAIM_IS_UNWRITTEN = """
SELECT verb = 'claim' AND pg_current_wal_insert_lsn() > pg_current_wal_lsn() FROM chaos_log ORDER BY n DESC LIMIT 1
"""


@fault("crash after claim")
def crash_after_claim(arena, draw):
    """Any durable commit saves the claims before it, so a crash at a random moment rarely undoes one."""
    before = arena.server.started_at()
    with arena.server.connect() as connection:
        connection.execute("CREATE INDEX IF NOT EXISTS chaos_log_n ON chaos_log (n)")
        while connection.execute(_CLAIM_IS_UNWRITTEN).fetchone() != (True,):
            if arena.ends.wait(0.001):
                return
        _crash(arena, draw.uniform(0, 0.3), before)


@fault("crash backend")
def crash_backend(arena, draw):
    """Kill one backend, which makes PostgreSQL terminate all others and recover."""
    with (
        arena.during("crash backend", down=True),
        suppress(psycopg.OperationalError),
        closing(arena.server.connect()) as connection,  # it survives if the chosen backend has just exited
    ):
        chosen = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
        pids = [pid for (pid,) in connection.execute(chosen)]
        if pids:
            os.kill(draw.choice(pids), signal.SIGKILL)
        with suppress(psycopg.OperationalError):
            until(lambda: connection.execute("SELECT 1").fetchone() is None)  # wait for the termination
        arena.witness("F4", backend=True)
        until(lambda: _answers(arena.server))


def _answers(server):
    try:
        return server.value("SELECT 1")
    except psycopg.Error:
        return False


@fault("end sessions")
def end_sessions(arena, draw):
    """Terminate all sessions at once."""
    _end(arena, "true", "all")


@fault("end some sessions")
def end_some_sessions(arena, draw):
    """Terminate the sessions of one kind, chosen by their owner or by their last statement."""
    kinds = {
        "loops": "application_name LIKE 'dhara worker%'",
        "listeners": "application_name LIKE 'dhara listen%'",
        "clerks": "application_name LIKE 'dhara settle%'",
        "functions": "application_name LIKE 'chaos worker%'",
        "enqueuers": "application_name LIKE 'chaos enqueuer%'",
        "settling": "query LIKE '%dhara:settle%'",
        "claiming": "query LIKE '%dhara:claim%'",
    }
    kind = draw.choice(list(kinds))
    _end(arena, kinds[kind], kind)


@fault("end listeners")
def end_listeners(arena, draw):
    """Terminate only the sessions that listen for new tasks."""
    _end(arena, "application_name LIKE 'dhara listen%'", "listeners")


_CLERKS = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE application_name LIKE 'dhara settle%' AND state = 'active' AND query LIKE '%dhara:settle%'
"""


@fault("end clerks")
def end_clerks(arena, draw):
    """Terminate the session of a settle thread in mid-statement, so that the worker cannot know if it committed."""
    with arena.during("end sessions", what="clerks"), arena.server.connect() as connection:
        ends, found = monotonic() + 2.0, []
        while not found and monotonic() < ends and not arena.ends.is_set():
            found = connection.execute(_CLERKS).fetchall()
    if found:
        arena.witness("F5c", sessions=len(found))


def _end(arena, where, what):
    with arena.during("end sessions", what=what):
        ended = arena.server.terminate(f"application_name <> 'nemesis' AND ({where})")
    if ended:
        arena.witness("F5", what=what, sessions=ended)


@fault("fail over")
def fail_over(arena, draw):
    """Crash the primary, promote its synchronous standby, and attach a new standby."""
    before = arena.pair.timeline
    with arena.during("fail over", down=True):
        arena.pair.fail_over()
    after = arena.pair.timeline
    if after == before + 1:
        arena.witness("F6", timeline=after)
    with arena.during("attach"):
        arena.pair.attach()


@fault("clock forward")
def clock_forward(arena, draw):
    """Move the server's clock forward by an hour, so that every lease expires."""
    with arena.during("clock forward"):
        _step_clock(arena, STEP)


@fault("clock back")
def clock_back(arena, draw):
    """Move the server's clock back by an hour for a few seconds, so that ready tasks are no longer due."""
    with arena.during("clock back"):
        _step_clock(arena, -STEP)
        arena.pause(draw.uniform(0.5, 2) * arena.plan.lease)
        _step_clock(arena, STEP)


def _step_clock(arena, seconds):
    before = arena.server.now()
    arena.server.step_clock(seconds)
    stepped = arena.server.now() - before
    if abs(stepped - seconds) < 60:
        arena.witness("F10s", seconds=round(stepped, 1))


@fault("no slots")
def no_slots(arena, draw):
    """Use up all connection slots, so that no process can reconnect."""
    with arena.during("no slots", down=True), ExitStack() as held:
        refused = _take_all_slots(arena.server, held)
        arena.server.terminate("application_name LIKE 'dhara worker%' OR application_name LIKE 'chaos%'")
        refused += _take_all_slots(arena.server, held)
        arena.pause(draw.uniform(0.5, 1.5) * arena.plan.lease)
    if refused:
        arena.witness("F11", refused=refused)


def _take_all_slots(server, held):
    """Open connections until two have been refused with SQLSTATE 53300."""
    refused = 0
    while refused < 2:
        try:
            held.enter_context(psycopg.connect(**{**server.parameters, "user": ROLE}, application_name="nemesis"))
        except psycopg.OperationalError as error:
            refused += "connection slots" in str(error) or "too many" in str(error)
    return refused


@fault("small timeouts")
def small_timeouts(arena, draw):
    """Give the role short timeouts for a few seconds, and lock the task table repeatedly."""
    server, texts = (
        arena.server,
        ("due to statement timeout", "due to lock timeout", "due to idle-in-transaction timeout"),
    )
    before = [server.log_lines(text) for text in texts]
    with arena.during("small timeouts"):
        for name, value in {"statement": "300ms", "lock": "100ms", "idle_in_transaction_session": "250ms"}.items():
            server.ask(f"ALTER ROLE {ROLE} SET {name}_timeout = '{value}'")
        server.terminate(f"usename = '{ROLE}'")
        for _ in range(draw.randint(2, 5)):
            _lock_table(server, 0.4, arena)
            arena.pause(draw.uniform(0.5, 1.5))
        server.ask(f"ALTER ROLE {ROLE} RESET ALL")
        server.terminate(f"usename = '{ROLE}'")
    met = [server.log_lines(text) - earlier for text, earlier in zip(texts, before, strict=True)]
    if sum(met):
        arena.witness("F12", statement=met[0], lock=met[1], idle=met[2])


def _lock_table(server, seconds, arena):
    with server.connect() as connection, connection.transaction():
        connection.execute("LOCK TABLE dhara_task IN ACCESS EXCLUSIVE MODE")
        arena.pause(seconds)


@fault("lock table")
def lock_table(arena, draw):
    """Lock the task table as a careless migration would: past the statement deadline, and sometimes past a lease."""
    waits = "SELECT count(*) FROM pg_locks WHERE NOT granted"
    with arena.during("lock table", down=True), arena.server.connect() as connection, connection.transaction():
        connection.execute("LOCK TABLE dhara_task IN ACCESS EXCLUSIVE MODE")
        arena.pause(draw.uniform(0.3, 1.5) * arena.plan.lease)
        waiting = arena.server.value(waits)
    if waiting:
        arena.witness("F14", waiting=waiting)
