"""SQL that finds and locks the rows of a worker's runs one by one, however few rows the planner expects.

A table that was analyzed while it was almost empty looks empty to the planner until it is analyzed again, however many
tasks arrive. With an ordinary join, the planner would then read the whole table and compare each row with each run.
"""

from __future__ import annotations


def lock_runs_sql(runs: str, *, columns: str = "id", condition: str = "") -> str:
    """Return a FROM item that joins each run with its locked `task`, unless it has lost its lease or the row is locked.

    `runs` names a CTE with the columns `id`, `lease` and `state`. The state is a column so that the planner does not
    see the constant, with which it might scan the index of running tasks once for each run. USING changes no result,
    but makes the planner expect one row, so that the rest of the statement uses the primary key too.
    """
    return f"""{runs} JOIN LATERAL (
        SELECT {columns} FROM dhara_task AS task
        WHERE task.state = {runs}.state AND task.id = {runs}.id AND task.lease = {runs}.lease {condition}
        FOR NO KEY UPDATE SKIP LOCKED) AS task USING (id)"""
