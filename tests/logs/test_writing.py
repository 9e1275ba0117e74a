"""How lines get from a function to the table, and when they are deleted."""

import contextvars
import logging
from dataclasses import replace
from datetime import timedelta
from math import inf
from time import monotonic
from uuid import uuid4

import psycopg
import pytest

from django_dhara import conf
from django_dhara.compat import task_backends
from django_dhara.database import sql
from django_dhara.database.session import Disconnected
from django_dhara.errors import SoftTimeout
from django_dhara.lifecycle.current import current_run
from django_dhara.logs import capture, store, writer
from django_dhara.mail.tasks import send_email
from django_dhara.maintenance import pruner
from django_dhara.models import RunLog, Task
from django_dhara.pruning import retention
from django_dhara.run import interrupts
from django_dhara.run.state import Run
from django_dhara.states import Completed, Error, Failed, Snoozed, State
from django_dhara.telemetry.task_log import Line
from django_dhara.worker.settle.reports import Reports
from tests.app.listed_commands import rehearse
from tests.support.logs import a_log, logged
from tests.support.pruning import prune_old
from tests.support.rows import OUTCOMES, WORKER, a_task, ago, fresh
from tests.support.verbs import VERBS, claim

pytestmark = pytest.mark.django_db

COMPLETED, FAILED = Completed("null"), Failed(Error("ValueError", "", "", ""), 1.0)
here, logger = sql.on("default"), logging.getLogger("shop")


class Worker:
    """The parts of a worker that handle logs."""

    def __init__(self):
        self.reports, self.statements = Reports(lambda: None), []

    def start(self, task=None, seconds=0.0, **options):
        backend = task_backends["default"]
        [claimed] = claim(here, task or a_task(), WORKER)
        options = replace(backend.settings, **options)
        run = Run(claimed, WORKER, type(backend), "default", options, self.reports, inf)
        run.started = monotonic() - seconds
        return run

    def write(self, execute=here):
        def record(statement, parameters):
            self.statements.append(statement)
            return execute(statement, parameters)

        logs = self.reports.logs
        logs._collect_at = logs._write_at = 0.0
        logs.collect()
        logs.write(record, WORKER)

    def lines_of(self, function, outcome=FAILED, **options):
        """Run a function, and return the messages that are stored."""
        run = self.start(**options)
        within(run, function)
        run.outcome = outcome
        self.write()
        return logged(run.claim).get(1)


@pytest.fixture
def worker():
    capture.install()
    return Worker()


def within(run, function, *args):
    context = contextvars.copy_context()
    context.run(current_run.set, run)
    context.run(function, *args)


def say():
    logger.warning("hello")


@pytest.mark.parametrize(
    ("keep_logs", "outcome", "seconds", "is_kept"),
    [
        ("auto", COMPLETED, 0, False),
        ("auto", Snoozed(1.0), 0, False),
        ("auto", COMPLETED, 100, True),
        ("auto", None, 0, False),
        ("auto", None, 100, True),
        ("auto", FAILED, 0, True),
        ("always", COMPLETED, 0, True),
        ("never", FAILED, 100, False),
    ],
)
def test_the_setting_chooses_the_runs_and_the_others_cause_no_statement(worker, keep_logs, outcome, seconds, is_kept):
    lines = worker.lines_of(say, outcome, seconds=seconds, keep_logs=keep_logs, long_run_seconds=50)
    assert (lines, bool(worker.statements)) == (["hello"] if is_kept else None, is_kept)


def test_a_run_that_logs_nothing_has_no_buffer_and_causes_no_statement(worker):
    run = worker.start(keep_logs="always")
    run.outcome = FAILED
    worker.write()
    assert (worker.statements, worker.reports.logs.due_at) == ([], inf)


def test_the_setting_is_checked():
    [problem] = conf.find_problems("default", {"KEEP_LOGS": "failed"}, {})
    assert problem.message == "must be 'auto', 'always' or 'never', not 'failed'."
    assert conf.read_options("default", {}, {"DHARA_KEEP_LOGS": "Never"}).keep_logs == "never"


def test_levels_and_filters_apply_but_propagation_does_not(worker, monkeypatch, capsys):
    def mask(record):
        record.msg = record.msg.replace("4242", "****")
        return True

    def function():
        logger.debug("below the level")
        logger.warning("filtered")
        logger.warning("last resort")
        logger.handlers.append(handler)
        logger.info("card 4242")

    handler, logger = logging.StreamHandler(), logging.Logger("shop.cards", "INFO")  # noqa: LOG001 - has no parent
    handler.addFilter(mask)
    logger.addFilter(lambda record: record.msg != "filtered")
    assert worker.lines_of(function) == ["last resort", "card ****"]
    assert capsys.readouterr().err == "last resort\ncard ****\n"


def test_lines_about_the_queue_are_left_out(worker):
    def function():
        for name in ("django_dhara", "django_dhara.worker", "django.tasks", "django_tasks", "django_dhara_extras"):
            logging.getLogger(name).critical(name)
        for statement in ("INSERT INTO dhara_task", "SELECT 1"):
            logging.getLogger("django.db.backends").critical(statement, extra={"sql": statement})

    assert worker.lines_of(function) == ["django_dhara_extras", "SELECT 1"]


def test_the_mail_task_has_no_log(worker):
    assert worker.lines_of(say, task=a_task(function=send_email.module_path), keep_logs="always") is None


def test_awkward_records_are_stored_and_fail_nothing(worker, monkeypatch):
    class Unprintable:
        def __str__(self):
            raise RuntimeError

    def function():
        logger.warning('a\0b \udcff "c" \\ {d}')
        logger.warning("%d items", "many")
        logger.warning(Unprintable())
        logger.error("failed", exc_info=KeyError("sku"))

    monkeypatch.setattr(logging, "raiseExceptions", False)
    monkeypatch.setattr(logger, "propagate", False)  # pytest's handlers raise formatting errors
    assert worker.lines_of(function) == [
        'a\ufffdb \\udcff "c" \\ {d}',
        "%d items\n(Formatting this record raised TypeError.)",
        "(Formatting this record raised RuntimeError.)",
        "failed\nKeyError: 'sku'",
    ]


def test_a_long_log_keeps_its_start_and_its_end(worker):
    def function():
        for number in range(1, 1000):
            logger.warning("line %d", number)
        logger.warning("<%s>", "é" * 100_000)

    *messages, last = worker.lines_of(function, max_log_bytes=4000)
    log = RunLog.objects.get()
    assert (messages[:2], messages[-1], last[0], last[-1]) == (["line 1", "line 2"], "line 999", "<", ">")
    assert ([f"line {line[0]}" for line in log.lines[:-1]], log.total) == (messages, 1000)
    assert 3000 < len(str(log.lines).encode()) < 4000


def test_the_output_of_a_command_is_logged_line_by_line(worker):
    lines = worker.lines_of(lambda: rehearse.func("one\ntwo", then="print"))
    assert lines == ["one", "two", "out", "err \ufffd\ufffd"]


def test_an_unfinished_line_is_logged_on_flush_and_a_printed_record_only_once(worker, monkeypatch):
    def handle(self, **options):
        self.stdout.write("Connecting...", ending="")
        self.stdout.flush()
        say()
        self.stdout.write("the end", ending="")

    monkeypatch.setattr("tests.app.management.commands.rehearse.Command.handle", handle)
    monkeypatch.setattr(logger, "propagate", False)  # `logging.lastResort` prints to the command's stderr
    assert worker.lines_of(lambda: rehearse.func("word")) == ["Connecting...", "hello", "the end"]


def test_a_line_after_the_end_of_the_run_is_ignored(worker):
    run = worker.start()
    run.outcome = FAILED
    within(run, say)
    assert worker.reports.logs.due_at == inf


def test_a_late_line_from_a_child_does_not_replace_the_stored_log(worker):
    run = worker.start()
    within(run, say)
    run.outcome = FAILED
    worker.write()
    worker.reports.log(run, Line(0.0, "", "", "late"))
    worker.write()
    assert logged(run.claim) == {1: ["hello"]}


def test_a_soft_timeout_that_is_due_is_raised_after_a_line(worker, monkeypatch):
    monkeypatch.setattr(interrupts, "_interrupt_thread", lambda thread: None)  # leave it to the log
    with pytest.raises(SoftTimeout):
        within(worker.start(), interrupts.call_with_soft_timeout, 0.0, say)


def test_a_running_log_is_rewritten_only_if_it_has_new_lines(worker, monkeypatch):
    monkeypatch.setattr(writer, "MIN_LIVE_SECONDS", 0)
    monkeypatch.setattr(writer, "MAX_LIVE_SECONDS", 0)
    run = worker.start(keep_logs="always")
    for lines in (1, 0, 1, 0):
        for _ in range(lines):
            within(run, say)
        worker.write()
    assert (logged(run.claim), worker.statements.count(store._STORE)) == ({1: ["hello"] * 2}, 2)


def test_an_outage_keeps_only_the_newest_logs_in_memory(worker, monkeypatch, caplog):
    def down(statement, parameters):
        raise Disconnected

    monkeypatch.setattr(writer, "MAX_BACKLOG_SIZE", 2500)
    runs = [worker.start() for _ in range(4)]
    for run in runs:
        within(run, logger.warning, "x" * 1000)
        run.outcome = FAILED
        with pytest.raises(Disconnected):
            worker.write(down)
    worker.write()
    assert [bool(logged(run.claim)) for run in runs] == [False, False, True, True]
    assert "too many logs are waiting" in caplog.text


@pytest.mark.parametrize(
    ("error", "keeps_others"), [(psycopg.DataError, True), (UnicodeError, True), (psycopg.ProgrammingError, False)]
)
def test_a_refused_batch_is_split_only_if_its_data_was_the_cause(worker, error, keeps_others):
    def refuse(statement, parameters):
        if "unstorable" in str(parameters):
            raise error
        return here(statement, parameters)

    runs = [worker.start() for _ in range(3)]
    for run, line in zip(runs, ["first", "unstorable", "last"], strict=True):
        within(run, logger.warning, line)
        run.outcome = FAILED
    worker.write(refuse)
    assert [bool(logged(run.claim)) for run in runs] == [keeps_others, False, keeps_others]
    assert worker.reports.logs.due_at == inf


def entry(task, text, lease=1, **columns):
    values = {"attempt": 1, "claimed_at": Task.objects.get(id=task.id).enqueued_at, "is_complete": True}
    values |= {"has_failed": False, "lines": f'[[1, 0, "", "", "{text}"]]', "total": 1}
    return store.Entry(task.id, lease, **values | columns)


def test_a_run_that_has_lost_its_lease_stores_only_its_own_log():
    task = a_task(State.RUNNING, lease=2)
    store.store(here, WORKER, [entry(task, "successor", lease=2)])
    store.store(here, uuid4(), [entry(task, "late")])
    assert logged(task) == {1: ["late"], 2: ["successor"]}


@pytest.mark.parametrize("verb", [*OUTCOMES, "rescue"])
def test_a_log_is_stored_after_its_run_has_ended_in_any_way(verb):
    task = a_task(State.RUNNING, lease_until=ago(1))
    VERBS[verb](here, task)
    assert fresh(task).state != State.RUNNING
    store.store(here, WORKER, [entry(task, "the end")])
    assert logged(task) == {1: ["the end"]}


def test_a_run_whose_claim_was_undone_does_not_write_the_log_of_the_run_with_the_same_lease():
    task = a_task(State.RUNNING)
    successor = entry(task, "successor")
    undone = entry(task, "undone", claimed_at=successor.claimed_at - timedelta(seconds=1))
    store.store(here, uuid4(), [undone])
    assert logged(task) == {}
    store.store(here, WORKER, [undone, successor])
    store.store(here, WORKER, [undone])
    assert logged(task) == {1: ["successor"]}


def test_a_task_keeps_its_newest_logs_and_snoozes_do_not_displace_failures():
    task = a_task(lease=100)
    store.store(here, WORKER, [entry(task, "", lease, has_failed=lease <= 12) for lease in range(1, 50)])
    assert set(logged(task)) == {*range(3, 13), *range(40, 50)}


@pytest.mark.django_db(transaction=True)
def test_a_write_does_not_wait_for_a_transaction_that_is_deleting_the_log(sessions):
    task, [other] = a_task(State.RUNNING), sessions(1)
    store.store(here, WORKER, [entry(task, "first")])
    other.begin()
    other.execute("DELETE FROM dhara_log RETURNING 1", {})
    here("SET lock_timeout = '1s'", {})
    store.store(here, WORKER, [entry(task, "second")])
    here("RESET lock_timeout", {})
    assert logged(task) == {1: ["first"]}


def prune(task):
    prune_old(here, "default", "default", State.COMPLETED, older_than=60, keyed_older_than=60, limit=10)


def erase(task):
    Task.objects.filter(id=task.id).update(metadata={"dhara.options": {"erase": True}})
    retention.erase_all(here, "default")


def delete_only_the_task(task):
    Task.objects.filter(id=task.id).delete()
    for job in pruner.get_record_pruning_jobs(conf.Options()):
        job(here)


@pytest.mark.parametrize("remove", [prune, erase, delete_only_the_task])
def test_logs_go_with_their_task_and_cannot_be_written_afterwards(remove):
    task, other = a_task(State.COMPLETED, lease=3, finished_at=ago(100)), a_task(State.COMPLETED)
    late = entry(task, "late", lease=2)
    a_log(task, "removed"), a_log(other, "kept")
    remove(task)
    store.store(here, WORKER, [late])
    assert (logged(task), logged(other)) == ({}, {1: ["kept"]})
