"""The statements for steps read only a few rows, however many tasks are waiting."""

from uuid import UUID

import pytest
from django.db import connection, transaction

from django_dhara import send
from django_dhara.flows import waits
from django_dhara.models import Task
from django_dhara.pruning.cleanup import STEPS, Orphans
from tests.app.tasks import add
from tests.support import plans
from tests.support.durable_runs import bind, enqueue, fail, here, id_of, work

COUNT = 3000
FILL = """
INSERT INTO dhara_step (task_id, kind, name, state, started_at)
SELECT id, kind, 'name', state, now() FROM (SELECT id FROM dhara_task) AS task,
       (VALUES ('STEP', 'DONE'), ('SLEEP', 'OPEN'), ('MESSAGE', 'OPEN'), ('CALL', 'OPEN')) AS step(kind, state);
INSERT INTO dhara_link (owner_id, upstream_id, kind, argument) SELECT id, gen_random_uuid(), 'CALL', id FROM dhara_task
"""
NAMES = {
    "step_read", "step_insert", "step_update", "step_budgets", "step_link", "step_links", "step_failed", "step_unlink",
    "send", "wake_answered", "sweep_messages", "sweep_callers", "step_owners", "delete_steps", "has_waits",
}  # fmt: skip


@pytest.mark.thorough
@pytest.mark.parametrize("has_statistics", [False, True])
def test_no_statement_reads_a_whole_table(db, has_statistics):
    def explain(execute, statement, parameters, many, context):
        if (name := statement.partition("dhara:")[2].partition(" ")[0]) in NAMES and "EXPLAIN" not in statement:
            with transaction.atomic():
                [[[plan]]] = here(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement}", parameters)
                transaction.set_rollback(True)
            rows_read[name] = max(rows_read.get(name, 0), plans.Plan(plan["Plan"]).rows)
        return execute(statement, parameters, many, context)

    def body(context):
        context.run("add", add.bind(1))
        context.receive("paid")
        context.run("fail", failing)

    plans.fill(COUNT, run_at="now() + interval '1 day'")
    plans.run(FILL)
    if has_statistics:
        plans.run("ANALYZE dhara_task, dhara_step, dhara_link")
    failing, rows_read = bind(fail, max_attempts=1), {}
    result = enqueue(body, max_attempts=2)
    Task.objects.filter(id=result.id).update(failures=1)
    with connection.execute_wrapper(explain):
        work(), send(result, "paid")
        here(f"/* dhara:has_waits */ SELECT {waits.HAS_MESSAGES}, {waits.HAS_CALLERS}", {})
        waits.wake_answered(here, waits.tasks_with_messages(here, limit=10))
        work(), waits.callers(here, str(UUID(int=0)), limit=10)
        Orphans(STEPS, 10)(here), STEPS.delete(here, [id_of(result)])
    assert set(rows_read) == NAMES
    assert {name: count for name, count in rows_read.items() if count > 50} == {}
