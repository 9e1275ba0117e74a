"""How warnings are stored, found, shown and removed."""

from unittest.mock import Mock
from uuid import uuid4

import psycopg
import pytest
from asgiref.sync import async_to_sync
from django.db import connection
from django.utils import timezone

from django_dhara import search
from django_dhara.access.logs import list_logs
from django_dhara.compat import task_backends
from django_dhara.database import sql, tuning
from django_dhara.database.session import Busy
from django_dhara.logs import store, warning_store
from django_dhara.logs.warn import new_warning
from django_dhara.models import RunLog, Task
from django_dhara.operate.transitions import copy_all
from django_dhara.pruning.cleanup import LOGS, Orphans
from django_dhara.search import sources
from django_dhara.stats import overview_data, warned
from django_dhara.stats.aggregates import RANGES
from django_dhara.telemetry.task_warnings import WarningKind
from tests.support.api import Api, a_secret
from tests.support.logs import a_log, a_warning
from tests.support.rows import WORKER, a_task, ago

pytestmark = pytest.mark.django_db
ERASED = {"dhara.options": {"erased": True}}


def messages():
    return [log.lines[0][4] for log in RunLog.objects.filter(lease__lt=0).order_by("claimed_at")]


def test_a_task_keeps_five_of_each_kind_across_runs():
    task = a_task()
    for message in "aabcdefg":
        a_warning(task, message)
    a_warning(task, "other", "result_lost")
    assert messages() == [*"abcdg", "other"]


def test_warnings_are_neither_listed_nor_trimmed_as_logs():
    a_warning(task := a_task(lease=30), "kept")
    entries = [store.Entry(task.id, lease, 1, timezone.now(), True, False, "[]", 0) for lease in range(1, 20)]
    store.store(sql.on("default"), WORKER, entries)
    assert (messages(), len(list_logs("default", task.id))) == (["kept"], store.MAX_RUNS)


def test_a_result_reads_its_warnings_only_on_demand(django_assert_num_queries):
    a_warning(task := a_task())
    with django_assert_num_queries(1) as made:
        result = task_backends["default"].get_result(str(task.id))
    assert "dhara_log" not in made[0]["sql"]
    with django_assert_num_queries(1):
        assert async_to_sync(result.awarnings)() == result.warnings != ()


def test_a_copy_starts_without_warnings():
    a_warning(task := a_task("DEAD"))
    copy_all(sql.on("default"), {task.id: (copy := uuid4())})
    assert [len(task_backends["default"].get_result(str(id_)).warnings) for id_ in (task.id, copy)] == [1, 0]


def test_no_text_outlives_its_task_or_its_erasure():
    late, racing, deleted = a_task("COMPLETED", metadata=ERASED), a_task("COMPLETED"), a_task("COMPLETED")
    for task in late, racing, deleted:
        a_warning(task, "secret")
    Task.objects.filter(id=racing.id).update(metadata=ERASED)
    deleted.delete()
    Orphans(LOGS, 10)(sql.on("default"))
    assert messages() == [""]


def test_a_busy_table_delays_warnings_and_the_backlog_is_limited(monkeypatch, caplog):
    def busy(statement, parameters):
        raise Busy("locked")

    monkeypatch.setattr(warning_store, "MAX_BACKLOG_TASKS", 2)
    writer, first = warning_store.WarningWriter(), a_task()
    for task, message in zip((first, first, a_task(), a_task()), "abcd", strict=True):
        writer.add(task.id, new_warning(WarningKind.PATH_CHANGED, message))
    writer.write(busy)
    writer.finish(sql.on("default"))
    assert (sorted(messages()), writer.pending) == ([*"abc"], {})
    assert "too many are waiting" in caplog.text


@pytest.mark.parametrize(
    ("setting", "shown"),
    [
        ({}, "<b>hunter2"),
        ({"REDACT_LOGS": "tests.app.warned.hide_password"}, "<b>***"),
        ({"REDACT": "tests.app.warned.hide_password"}, None),
    ],
)
def test_the_page_and_the_api_redact_warnings(admin_client, settings, setting, shown):
    settings.DHARA = setting
    a_warning(task := a_task("COMPLETED"), "<b>hunter2")
    page = admin_client.get(f"/admin/dhara/task/{task.id}/change/").text
    assert "A replay took another path" in page
    assert (shown or "The details are hidden").replace("<b>", "&lt;b&gt;") in page
    assert ("hunter2" in page) == (not setting)
    [warning] = Api(a_secret()).get(f"/tasks/{task.id}").json()["warnings"]
    assert (warning["kind"], warning["message"]) == ("path_changed", shown)


def test_the_search_and_the_api_find_them():
    changed, lost, plain = a_task("COMPLETED"), a_task("DEAD"), a_task()
    a_warning(changed)
    a_warning(changed, "again")
    a_warning(lost, kind="result_lost")
    for text, tasks in {
        "warning:any": [changed, lost],
        "warning:result_lost,writes_lost": [lost],
        "warning:any state:completed": [changed],
        "-warning:any": [plain],
    }.items():
        assert sorted(search.page("default", search.parse(text), size=10).ids) == sorted(task.id for task in tasks)
    api = Api(a_secret())
    assert [len(api.get(f"/tasks?has_warnings={value}").json()["tasks"]) for value in ("true", "false")] == [2, 1]


def test_finding_them_uses_the_index():
    with connection.cursor() as cursor:
        cursor.execute("""INSERT INTO dhara_log
                (task_id, lease, attempt, claimed_at, is_complete, has_failed, total, lines)
            SELECT gen_random_uuid(), 1, 1, now(), true, true, 0, '[]' FROM generate_series(1, 3000)""")
    [tasks] = sources.choose_source(search.parse("warning:any"), "default", timezone.now()).parts
    with tuning.time_limit("default", 30, **sources.USE_INDEXES) as execute:
        counts = execute(f"EXPLAIN {warned._RECENTLY_WARNED}", {"kinds": ["a"], "backend": None, "seconds": 60})
        for plan in tasks.explain(), str(counts):
            assert "dhara_log_warnings" in plan
            assert "Index Cond: (id = " in plan


def test_only_recent_warnings_need_attention():
    a_warning(a_task())
    RunLog.objects.update(claimed_at=ago(7200))
    for name, expected in ("1h", []), ("24h", ["warned"]):
        assert [item.kind for item in overview_data.overview("default", None, RANGES[name]).attention] == expected


def hide_tasks(function, text):
    return text.replace("Task", "***")


def test_redaction_does_not_uncover_the_failure_of_another_queue(settings):
    settings.DHARA = {"REDACT_LOGS": f"{__name__}.hide_tasks"}
    task, text = a_task(), f"Task {a_task(queue='other').id} of pay: hunter2"
    a_warning(task, text)
    a_log(task, text)
    for path in "", "/logs":
        shown = Api(a_secret(queues=["default"])).get(f"/tasks/{task.id}{path}").text
        assert ("this token cannot see" in shown, "hunter2" in shown) == (True, False)


def test_shortening_does_not_separate_guarded_text_from_its_marker():
    for marker in "", f"Task {uuid4()} of pay", "The output of pay ended with:\n":
        message = new_warning(WarningKind.PATH_CHANGED, f"{'é' * 5000}{marker}{'é' * 5000}hunter2").message
        assert ("hunter2" in message) == (not marker)
        assert len(message.encode()) <= 8000


def test_kept_warnings_do_not_keep_pruning_going():
    for _ in range(3):
        a_warning(a_task("COMPLETED", metadata=ERASED))
    assert Orphans(LOGS, 2)(sql.on("default")) == 0


@pytest.mark.parametrize("error", [psycopg.errors.InsufficientPrivilege, psycopg.DatabaseError])
def test_an_error_of_the_database_does_not_reach_the_settler(error, caplog):
    writer, execute = warning_store.WarningWriter(), Mock(side_effect=error("hunter2"))
    writer.add(uuid4(), new_warning(WarningKind.PATH_CHANGED, "hunter2"))
    writer.write(execute)
    assert (error.__name__ in caplog.text, "hunter2" in caplog.text) == (True, False)


def test_a_locked_warning_is_skipped(commits):
    a_warning(task := a_task())
    with psycopg.connect(**connection.get_connection_params()) as other, tuning.time_limit("default", 2):
        other.execute("DELETE FROM dhara_log")
        a_warning(task)
    assert messages() == []
