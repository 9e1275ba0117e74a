"""Logging: event names and fields are stable, input cannot forge lines, and repeated messages are throttled."""

import io
import json
import logging
import re
import sys
import threading
import uuid
from datetime import UTC, datetime
from pathlib import Path

import pytest

import django_dhara
from django_dhara import signals
from django_dhara.backend import DharaBackend
from django_dhara.compat import TaskResultStatus, task_finished
from django_dhara.enqueue.general import current_task
from django_dhara.formatters import JSONFormatter, LineFormatter
from django_dhara.states import Error
from django_dhara.telemetry import log_events, log_lines
from django_dhara.telemetry.log_events import LogThrottle
from django_dhara.telemetry.log_lines import EVENTS
from django_dhara.testing import run_all
from tests.app import tasks
from tests.support.processes import DJANGOS_LOGGER

pytestmark = pytest.mark.oldest

EVIL = "mail\n2026-12-01 00:00:00 ERROR django: forged\x1b[2K\u202e"


class Clock:
    now = 1000.0

    def __call__(self):
        return self.now


@pytest.fixture
def clock(monkeypatch):
    monkeypatch.setattr(log_events, "monotonic", clock := Clock())
    return clock


def fail(function="shop.tasks.mail", **error):
    """Sends the signal that a worker sends for a failed run."""

    class Told:
        id = str(uuid.uuid4())
        attempts = 1

        class task:  # noqa: N801
            module_path = function
            queue_name = "default"

    named = {"class_path": "builtins.OSError", "message": "no route", "traceback": "", "fingerprint": "f1", **error}
    signals.send_signal(signals.attempt_failed, DharaBackend, task_result=Told, error=Error(**named), delay=1.0)


def written(formatter, record):
    stream = io.StringIO()
    handler = logging.StreamHandler(stream)
    handler.setFormatter(formatter)
    handler.handle(record)
    return stream.getvalue()


def failing_record(**more):
    try:
        raise ValueError(EVIL)
    except ValueError:
        return logging.getLogger("shop").makeRecord(
            "shop", logging.ERROR, "f", 1, "queue %s", (EVIL,), sys.exc_info(), extra=more
        )


def test_names_of_events_are_unique_and_of_one_form():
    names = [event.name for event in EVENTS.values()]
    assert len(names) == len(set(names))
    assert all(name.replace(".", "").replace("_", "").isalpha() and name == name.lower() for name in names)


def test_all_logging_goes_through_the_catalog():
    """The `testing` package is exempt, because its log lines are meant for a project's own tests."""
    package = Path(django_dhara.__file__).parent
    sources = [path for path in package.rglob("*.py") if path.name != "log_events.py" and "testing" not in path.parts]
    call = re.compile(r"\blog(ger|ging)?\.(debug|info|warning|error|exception|critical|log)\(")
    assert [path.name for path in sources if call.search(path.read_text(encoding="utf-8"))] == []


@pytest.mark.parametrize("event", EVENTS.values(), ids=lambda event: event.name)
def test_the_text_of_an_event_takes_its_fields(event, caplog):
    caplog.set_level(logging.DEBUG)
    event.log(**{name: 1 if f"%({name})s" not in event.text else EVIL for name in event.fields})
    if event.logger.name.startswith("django_dhara"):
        [record] = [record for record in caplog.records if record.thread == threading.get_ident()]
        assert record.dhara_event == event.name
        assert record.getMessage().isprintable()


def test_a_record_has_its_event_and_its_fields(db, caplog):
    caplog.set_level(logging.DEBUG, "django_dhara")
    tasks.fail.enqueue()
    run_all(raise_errors=False)  # the retry runs too if its random delay is very short
    record = next(record for record in caplog.records if getattr(record, "dhara_event", "") == "run.failed")
    assert (record.name, record.levelname) == ("django_dhara", "INFO")
    assert (record.dhara_function, record.dhara_queue, record.dhara_attempt) == ("tests.app.tasks.fail", "default", 1)
    assert (record.dhara_outcome, record.dhara_state) == ("fail", "PENDING")
    assert record.dhara_duration > 0
    assert uuid.UUID(record.dhara_task_id)
    assert uuid.UUID(record.dhara_worker_id)
    assert {name for name in vars(record) if name.startswith("dhara_")} <= {
        f"dhara_{name}" for name in ("event", *log_lines.RUN_FAILED.fields)
    }


def test_fields_do_not_meet_those_of_a_projects_record_factory(caplog):
    plain = logging.getLogRecordFactory()

    def factory(*args, **kwargs):
        record = plain(*args, **kwargs)
        record.task_id, record.queue, record.function = "of", "the", "project"
        return record

    logging.setLogRecordFactory(factory)
    try:
        log_lines.LEASE_LOST.log(task_id="1", function="f", queue="q", lease=3)
    finally:
        logging.setLogRecordFactory(plain)
    assert "Lost lease 3 on task 1 (f)" in caplog.text


# --------------------------------------------------------------------------------------------------------- forged lines


def test_untrusted_text_cannot_forge_a_log_line(caplog):  # K11
    caplog.set_level(logging.INFO, "django_dhara")
    fail(EVIL, class_path=EVIL, message=EVIL)
    log_lines.DATABASE_LOST.log(worker=EVIL, reason=OSError(EVIL))
    texts = [record.getMessage() for record in caplog.records]
    assert len(texts) == 2
    assert all(text.isprintable() for text in texts)
    assert all(value.isprintable() for record in caplog.records for value in vars(record).values() if value == EVIL)


def test_text_format_indents_continuation_lines():
    first, *rest = written(LineFormatter(), failing_record()).splitlines()
    assert "ERROR shop: queue mail\\n2026-12-01" in first
    assert first.isprintable()
    assert rest
    assert all(line.startswith("    ") and line.isprintable() for line in rest)


def test_the_text_format_tells_an_expiry_from_a_cancellation(transactional_db, caplog):
    caplog.set_level(logging.INFO, "django_dhara")
    django_dhara.cancel(tasks.add.enqueue(1, 2).id)
    tasks.add.using(expires=datetime(2020, 1, 1, tzinfo=UTC)).enqueue(1, 2)
    run_all()
    lines = [LineFormatter().describe(record) for record in caplog.records]
    assert sum("tasks.add expired before it could start [" in line for line in lines) == 1
    assert sum("tasks.add was canceled [" in line for line in lines) == 1


def test_in_json_a_record_is_one_line():
    [line] = written(JSONFormatter(), failing_record(queue=EVIL, odd=object(), nan=float("nan"))).splitlines()
    told = json.loads(line, parse_constant=pytest.fail)
    assert (told["level"], told["logger"], told["queue"]) == ("ERROR", "shop", EVIL)
    assert told["exception"].endswith("\u202e")
    assert told["nan"] == "nan"
    assert told["odd"].startswith("<object")
    assert line.isascii()


def test_in_json_the_event_and_its_fields_have_short_names(caplog):
    log_lines.LEASE_LOST.log(task_id="1", function="f", queue="q", lease=3)
    told = json.loads(written(JSONFormatter(), caplog.records[-1]))
    assert told["message"].startswith("Lost lease 3 on task 1 (f)")
    assert {"event": "lease.lost", "task_id": "1", "queue": "q", "lease": 3}.items() <= told.items()
    assert "dhara_event" not in told
    assert told["time"].endswith("+00:00")


def test_json_records_logged_by_a_task_include_its_id():
    task = uuid.uuid4()
    token = current_task.set(task)
    try:
        line = written(JSONFormatter(), logging.makeLogRecord({"msg": "of the %s", "args": ("shop",)}))
    finally:
        current_task.reset(token)
    assert json.loads(line)["task_id"] == str(task)


def test_json_format_keeps_a_record_with_mismatched_arguments():
    told = json.loads(written(JSONFormatter(), logging.makeLogRecord({"msg": "%d", "args": ("x",)})))
    assert told["message"] == "%d (formatting its arguments raised TypeError)"


def test_python_json_logger_sees_the_fields_too(caplog):
    theirs = pytest.importorskip("pythonjsonlogger.json")
    log_lines.LEASE_LOST.log(task_id="1", function="f", queue="q", lease=3)
    told = json.loads(written(theirs.JsonFormatter(), caplog.records[-1]))
    assert (told["dhara_event"], told["dhara_lease"]) == ("lease.lost", 3)


# ------------------------------------------------------------------------------------------------------------- quietly


@pytest.mark.parametrize("apps_are_reloaded", [False, True])
def test_a_dead_task_is_an_error(db, caplog, settings, apps_are_reloaded):
    if apps_are_reloaded:
        settings.INSTALLED_APPS = [*settings.INSTALLED_APPS]  # Django calls ready() of each app again
    for _ in range(20):
        tasks.fail.using(max_attempts=1).enqueue()
    run_all(raise_errors=False)
    dead = [record for record in caplog.records if record.levelno >= logging.ERROR]
    assert {record.name for record in dead} == {DJANGOS_LOGGER}
    assert {record.dhara_event for record in dead} == {"task.dead"}
    assert len({record.dhara_task_id for record in dead}) == 20
    assert all(record.exc_info for record in dead)


def test_a_task_that_died_without_an_exception_has_no_empty_traceback(db, caplog):
    result = tasks.fail.using(max_attempts=1).enqueue()
    run_all(raise_errors=False)
    result.refresh()
    caplog.clear()
    task_finished.send(DharaBackend, task_result=result)  # as after a rescue
    assert "state=FAILED" in caplog.text
    assert "NoneType" not in caplog.text


def test_every_failure_is_logged_outside_a_worker(db, caplog):
    caplog.set_level(logging.INFO, "django_dhara")
    for _ in range(2):
        tasks.fail.using(max_attempts=1).enqueue()
    run_all(raise_errors=False)
    assert sum(bool(record.exc_info) for record in caplog.records) == 2
    assert sum(getattr(record, "dhara_event", "") == "run.failed" for record in caplog.records) == 2


def test_a_receiver_still_sees_the_exception_of_each(db):
    seen = []

    def receiver(sender, **kwargs):
        seen.append(sys.exc_info()[0])

    task_finished.connect(receiver)
    try:
        for _ in range(2):
            tasks.fail.using(max_attempts=1).enqueue()
        run_all(raise_errors=False)
    finally:
        task_finished.disconnect(receiver)
    assert seen == [ValueError, ValueError]


def test_lines_of_other_backends_are_left_as_they_are(caplog):
    class Told:
        id, status = "7", TaskResultStatus.FAILED

        class task:  # noqa: N801
            module_path = "theirs"

    for _ in range(2):
        try:
            raise ValueError("theirs")
        except ValueError:
            task_finished.send(object, task_result=Told)
    assert [bool(record.exc_info) for record in caplog.records] == [True, True]


def test_repeated_messages_are_logged_at_growing_intervals(clock):
    repeats = LogThrottle()
    told = {}
    for second in range(3600):
        clock.now = 1000.0 + second
        if (left_out := repeats.due("no route")) is not None:
            told[second] = left_out
    assert told == {
        0: 0,
        10: 9,
        30: 19,
        70: 39,
        150: 79,
        310: 159,
        630: 319,
        1230: 599,
        1830: 599,
        2430: 599,
        3030: 599,
    }


def test_throttling_resets_after_a_quiet_period(clock):
    repeats = LogThrottle()
    assert (repeats.due("a"), repeats.due("a"), repeats.due("b")) == (0, None, 0)
    clock.now += 21
    assert repeats.due("a") == 0


def test_the_throttle_remembers_a_bounded_number_of_reasons():
    repeats = LogThrottle()
    for number in range(3 * log_events.MAX_THROTTLED_MESSAGES):
        repeats.due(number)
    assert len(repeats._states) == log_events.MAX_THROTTLED_MESSAGES
    assert repeats.due(0) == 0


def test_an_outage_is_logged_with_a_count_of_suppressed_messages(caplog, clock):
    for _ in range(30):
        log_lines.DATABASE_LOST.log_throttled("", worker="w", reason=OSError("no\nroute"))
        clock.now += 1
    assert [record.getMessage() for record in caplog.records] == [
        "Worker w has lost the database connection: no route",
        "Worker w has lost the database connection: no route (9 similar messages were suppressed)",
    ]
