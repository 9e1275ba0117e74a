"""The data about limits that the admin, the API and the metrics read."""

from datetime import timedelta

import pytest

from django_dhara import enqueue_many, limits, pause
from django_dhara.limits import rules
from django_dhara.models import Override, Task
from django_dhara.stats import held_problems, limit_backlog
from django_dhara.stats.limits import read_limit_detail, summarize_limits
from tests.app.limited import API, LEDGER, PDF, book, call, preview, refund, render
from tests.support.limits import here, taken
from tests.support.rows import ago, ahead

pytestmark = [pytest.mark.thorough, pytest.mark.django_db, pytest.mark.usefixtures("frozen_clock")]


def seen(name):
    return next(limit for limit in summarize_limits(here, "default").limits if limit.name == name)


def test_a_limit_shows_its_current_number_and_its_running_and_waiting_tasks():
    results = enqueue_many([render.bind(), preview.bind()] * 4)
    limits.set(PDF, 3)
    running = {claim.id for claim in taken()}
    limit, found = seen("pdf"), read_limit_detail(here, "default", "pdf")
    assert (limit.rule.number, limit.whole.room.number, limit.whole.change.number) == (2, 3, 3)
    assert (limit.whole.status, limit.whole.running, limit.whole.waiting[:2]) == ("full", 3, (5, False))
    assert (found.limit, found.keys, {task.id for task in found.holders}) == (limit, [], running)
    assert sorted(str(task.id) for task in found.holders + found.waiters) == sorted(each.id for each in results)
    assert read_limit_detail(here, "default", "pd") is None


def test_paused_and_throttled_keys_are_listed_before_keys_with_waiting_tasks():
    enqueue_many([call.bind("busy")] * 5 + [call.bind("calm")])
    limits.set(API, 1, key="big")
    taken()
    limits.pause(API, key="unpaid", reason="no money", until=timedelta(hours=1))
    API.throttle(600, "refused")
    found = read_limit_detail(here, "default", "api")
    assert [key.value for key in found.keys] == ["unpaid", "refused", "busy", "calm", "big"]
    unpaid, refused, busy, _, big = found.keys
    assert (unpaid.status, unpaid.change.pause.reason, refused.status) == ("paused", "no money", "throttled")
    assert (busy.running + busy.waiting.number, big.room.number, big.next_token_seconds) == (5, 1, 0)
    assert (found.limit.changed_keys, found.limit.paused_keys, found.limit.throttled_keys) == (1, 1, 1)
    assert [key.value for key in read_limit_detail(here, "default", "api", offset=3, keys=1).keys] == ["calm"]


def test_a_key_lists_its_own_tasks_across_functions():
    enqueue_many([book.bind("a", 1), refund.bind("a", 2), book.bind("a", 3), book.bind("ab", 4), book.bind("ab", 5)])
    taken()
    found = read_limit_detail(here, "default", "ledger", value="a")
    assert [(key.value, key.status, key.running, key.waiting.number) for key in found.keys] == [("a", "full", 1, 2)]
    assert [task.value for task in found.holders + found.waiters] == ["a"] * 3
    assert (found.limit.whole.running, found.limit.whole.status) == (2, "open")


def test_pauses_are_seen_until_they_end():
    render.enqueue()
    limits.pause(render, reason="fonts")
    limits.pause(PDF)
    pause("default")
    found = read_limit_detail(here, "default", "pdf")
    assert [(each.pause.reason, each.waiting.number) for each in found.paused_functions] == [("fonts", 1)]
    assert (found.limit.whole.status, found.paused_queues) == ("paused", ["default"])
    Override.objects.update(paused_until=ago(1))
    assert (summarize_limits(here, "default").paused_functions, seen("pdf").whole.change.pause) == ([], None)


def test_a_task_that_is_not_due_has_no_wait_time():
    render.enqueue()
    Task.objects.update(run_at=ahead(60))
    assert seen("pdf").whole.waiting == (1, False, None)


def test_the_code_wins_over_a_rule_that_no_worker_has():
    rules.declare(here, "default", dict.fromkeys(("pdf", "gone"), rules.DeclaredLimit(rules.Rule(9), [])))
    assert (seen("pdf").rule.number, seen("gone").rule.number, seen("gone").is_live) == (2, 9, False)


def test_many_keys_of_one_function_do_not_hide_another_functions_backlog(monkeypatch):
    for name, most in {"MAX_SUMMARY_LINES": 4, "MAX_DETAIL_LINES": 6, "COUNT_LIMIT": 8}.items():
        monkeypatch.setattr(limit_backlog, name, most)
    enqueue_many([*(book.bind(account, 0) for account in range(20)), render.bind()])
    assert (seen("ledger").whole.waiting[:2], seen("pdf").whole.waiting[:2]) == ((8, True), (1, False))
    found = read_limit_detail(here, "default", LEDGER.name)
    assert (found.key_count, found.has_more_keys) == (6, True)


@pytest.mark.slow
def test_no_statement_reads_much_of_a_million_tasks_with_ten_thousand_keys():
    # This gives the table new files, which the rollback removes. Otherwise, later tests would read a million dead rows.
    here("TRUNCATE dhara_task CASCADE", {})
    here(
        """INSERT INTO dhara_task (id, backend, function, queue, payload, state, line, run_at)
           SELECT lpad(to_hex(n), 32, '0')::uuid, 'default', %(function)s, 'default', '{}', 'HELD',
                  E'api\\t' || 10000 + greatest(n - 500000, 0) / 50 || E'\\n', now()
           FROM generate_series(0, 999999) AS n""",
        {"function": call.module_path},
    )
    here("ANALYZE dhara_task", {})
    here("SET LOCAL jit = off", {})

    def rows_read():
        statement = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'dhara_task'"
        return here(statement, {})[0][0]

    def execute(statement, parameters):
        before = rows_read()
        rows = here(statement, parameters)
        assert rows_read() - before < 20_000, statement
        return rows

    assert [each.depth.shown for each in held_problems.read_held_summary(execute, "default").due] == ["10,000+"]
    assert read_limit_detail(execute, "default", "api")[2:4] == (10_000, False)
    for value, count in {"10000": "10,000+", "19999": "50"}.items():
        assert read_limit_detail(execute, "default", "api", value=value).keys[0].waiting.shown == count
