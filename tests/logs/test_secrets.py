"""A task's text passes the same guards wherever it is stored or shown."""

import inspect
import json
import logging

import loguru
import pytest
import structlog
from django.urls import reverse

from django_dhara import task
from django_dhara.access import logs, redaction
from django_dhara.api.guesses import MAX_CONFLICTS
from django_dhara.commands.streams import Output, redirect
from django_dhara.lifecycle.current import current_run
from django_dhara.logs import capture
from django_dhara.models import RunLog, Task
from django_dhara.results import describe_failure
from django_dhara.run import execution
from django_dhara.testing import run_all
from tests.app.listed_commands import rehearse
from tests.support.admin import a_client, group_of, page_of
from tests.support.api import Api, a_secret, rows
from tests.support.runs import a_run

pytestmark = pytest.mark.thorough

#: The command prints its words in capitals, so this text is in its output but not in its arguments.
SECRET = "hunter2".upper()
MASK, HIDE_ALL = f"{__name__}.mask", f"{__name__}.hide_all"


def mask(function, text):
    return text.replace(SECRET, "[masked]")


def hide_all(function, payload):
    return {"args": [], "kwargs": {}}


def fail(function, value):
    raise ValueError(value)


def forget_to_return(function, text):
    logging.getLogger("shop").error("This is not captured.")


@pytest.fixture
def stored():
    """Returns the messages that the current run would store."""
    capture.install()
    token = current_run.set(run := a_run())
    yield lambda: [call.args[1].message for call in run.reporter.log.mock_calls]
    current_run.reset(token)


def run_commands():
    rehearse.enqueue(SECRET.lower(), loud=True)
    rehearse.using(max_attempts=1).enqueue(SECRET.lower(), loud=True, then="exit", code=3)
    run_all(raise_errors=False)
    return Task.objects.get(state="COMPLETED"), Task.objects.get(state="DEAD")


@pytest.mark.parametrize(
    ("may_see_logs", "setting", "expected"),
    [
        (True, {}, SECRET),
        (False, {}, logs.HIDDEN_OUTPUT),
        (True, {"REDACT": HIDE_ALL}, logs.HIDDEN_OUTPUT),
        (True, {"REDACT_LOGS": MASK}, "[masked]"),
        (True, {"REDACT_LOGS": f"{__name__}.fail"}, logs.HIDDEN_OUTPUT),
    ],
)
def test_the_output_of_a_command_has_the_guards_of_a_log(db, settings, may_see_logs, setting, expected):
    completed, dead = run_commands()
    settings.DHARA = setting
    client, api = a_client("view_task", *["view_log"] * may_see_logs), Api(a_secret("read", *["logs"] * may_see_logs))
    download = reverse("admin:dhara_task_document", args=[completed.id, "result"])
    pages = [client.get(address) for address in (page_of(completed), page_of(dead), group_of(dead), download)]
    for page in [*pages, api.get(f"/tasks/{completed.id}"), api.get(f"/tasks/{dead.id}")]:
        assert expected in page.text, page.request["PATH_INFO"]
        assert (SECRET in page.text) == (expected == SECRET), page.request["PATH_INFO"]


def test_scrubbed_output_is_in_no_table(db, settings):
    settings.DHARA = {"SCRUB": MASK}
    completed, _ = run_commands()
    assert completed.result == "[masked]\n"
    assert SECRET not in str(rows())


@pytest.mark.parametrize(
    ("name", "expected"),
    [("mask", "[masked]"), ("fail", "ValueError"), ("forget_to_return", "TypeError"), ("missing", "ImportError")],
)
def test_lines_and_errors_are_scrubbed_or_left_out(stored, settings, name, expected):
    settings.DHARA = {"SCRUB": f"{__name__}.{name}"}
    logging.getLogger("shop").error("The password is %s", SECRET)
    error = execution.describe(current_run.get(), KeyError(SECRET))
    [line] = stored()
    assert all(expected in text and SECRET not in text for text in (line, error.message, error.traceback))


def test_only_the_event_of_a_structured_record_is_stored(stored):
    logger = logging.getLogger("shop")
    structlog.wrap_logger(logger, [structlog.stdlib.ProcessorFormatter.wrap_for_formatter]).error("login", pin=SECRET)
    logger.error({"message": "logout", "pin": SECRET})
    logger.error({"pin": SECRET})
    assert stored() == ["login", "logout", "(A record with the fields pin.)"]


def test_a_handler_for_loguru_finds_the_origin_of_a_record(stored):
    class ToLoguru(logging.Handler):
        def emit(self, record):
            files = [frame.filename for frame in inspect.stack(0)]
            # Sentry adds a frame too, if another test has started it.
            depth = next(
                n for n, file in enumerate(files) if n and file != logging.__file__ and "sentry_sdk" not in file
            )
            loguru.logger.opt(depth=depth).log(record.levelname, record.getMessage())

    received, logger = [], logging.Logger("shop")  # noqa: LOG001
    logger.addHandler(ToLoguru())
    sink = loguru.logger.add(received.append, filter=__name__, format="{message}")
    logger.error("shipped")
    loguru.logger.remove(sink)
    assert (received, stored()) == (["shipped\n"], ["shipped"])


def test_the_failure_of_redact_is_logged_without_the_value(settings, caplog):
    settings.DHARA = {"REDACT": f"{__name__}.fail"}
    assert redaction.redact_arguments("tests.app.tasks.add", f'{{"args": ["{SECRET}"], "kwargs": {{}}}}').is_hidden
    assert "ValueError at" in caplog.text
    assert SECRET not in caplog.text


@pytest.mark.parametrize("is_bulk", [False, True])
@pytest.mark.parametrize("setting", [{}, {"REDACT": HIDE_ALL}])
def test_a_key_confirms_only_a_few_guesses_of_a_redacted_argument(db, settings, setting, is_bulk):
    settings.DHARA, api = setting, Api(a_secret())

    def guess(pin):
        task = {"type": "tests.app.tasks.add", "payload": {"a": pin}, "idempotency_key": "k"}
        return api.post("/tasks/bulk", {"tasks": [task]}) if is_bulk else api.post("/tasks", task)

    for pin in range(MAX_CONFLICTS):
        assert guess(1234).status_code < 300
        assert guess(pin).status_code == 409
    assert (guess(1234).json() == guess(99).json()) == bool(setting)


def test_a_bulk_request_does_not_confirm_a_guess_about_a_task_in_another_queue(db):
    def call(key, value, queue="own"):
        return {"type": "tests.app.tasks.add", "payload": {"a": value}, "idempotency_key": key, "queue": queue}

    Api(a_secret()).post("/tasks/bulk", {"tasks": [call("theirs", 1234, "other"), call("mine", 1)]})
    api = Api(a_secret(queues=["own"]))
    right, wrong = (api.post("/tasks/bulk", {"tasks": [call("theirs", pin), call("mine", 2)]}) for pin in (1234, 99))
    assert (right.status_code, right.json()) == (409, wrong.json())


def test_the_failure_of_a_command_is_quoted_without_its_output(db):
    line = f"django.core.management.base.CommandError: {SECRET}"
    rehearse.using(max_attempts=1).enqueue(line, then="exit", code=3)
    assert describe_failure(*run_all(raise_errors=False)).endswith("exited with code 3.")


@pytest.mark.parametrize("length", [0, 8000, 2_000_000])
def test_a_line_of_output_is_scrubbed_before_it_is_cut_or_mixed_with_another(stored, settings, length):
    settings.DHARA = {"SCRUB": MASK}
    output, end = Output(max_bytes=8), "too long to scrub.)" if length > 8000 else "[masked]"
    print("." * length + SECRET[:3], end="", file=output.stream, flush=True)
    print("warning", file=output.error_stream)
    print(SECRET[3:], end="\nend", file=output.stream)
    assert output.text().endswith(f"left out ...]\n{end[-4:]}\nend")
    output.flush()
    assert [line[-len(end) :] for line in stored()] == ["warning", end, "end"]


@task(takes_context=True, name="calls_a_command")
def call_command(context):
    context.run("rehearse", rehearse.bind(SECRET.lower(), loud=True))


@pytest.mark.parametrize("setting", [{}, {"REDACT_LOGS": MASK}])
@pytest.mark.parametrize("may_see_logs", [False, True])
def test_the_step_that_has_called_a_command_does_not_reveal_its_output(db, settings, setting, may_see_logs):
    caller = Task.objects.get(pk=call_command.enqueue().id)
    run_all()
    settings.DHARA = setting
    client, api = a_client("view_task", *["view_log"] * may_see_logs), Api(a_secret("read", *["logs"] * may_see_logs))
    for page in client.get(page_of(caller)), api.get(f"/tasks/{caller.id}/steps"):
        assert (page.status_code, SECRET in page.text) == (200, may_see_logs and not setting)


def test_a_log_record_is_not_part_of_the_output_of_a_command(stored, capsys):
    output = Output(max_bytes=100)
    with redirect(output.stream):
        logging.Logger("without.handlers").error({"event": "login", "pin": SECRET})  # noqa: LOG001
    assert (output.text(), stored(), SECRET in capsys.readouterr().err) == ("", ["login"], True)


def test_a_long_error_is_scrubbed_before_it_is_cut(stored, settings):
    settings.DHARA, error = {"SCRUB": MASK}, ValueError(SECRET * 20_000)
    error.add_note(SECRET * 20_000)
    assert not {*"HUNTR"} & {*execution.describe(current_run.get(), error).traceback}


def test_a_line_of_output_stays_whole_for_redaction(stored, settings):
    settings.DHARA = {"REDACT_LOGS": MASK}
    output = Output(max_bytes=100)
    print(SECRET[:3], end="", file=output.stream, flush=True)
    print("warning", file=output.error_stream)
    print(SECRET[3:], file=output.stream)
    assert output.text().split() == stored() == ["warning", SECRET]


@pytest.mark.parametrize("shift", [0, 3])
def test_a_secret_that_was_cut_in_two_is_not_shown(stored, settings, shift):
    settings.DHARA = {"REDACT_LOGS": MASK}
    output = Output(max_bytes=1000)
    print("." * shift, *[SECRET] * 5000, "." * shift, file=output.stream)
    [line] = logs.display_lines(rehearse.module_path, RunLog(lines=[[1, 0, "", "", *stored()]])).lines
    for text in line.message, logs.display_result(rehearse.module_path, json.dumps(output.text()), may_see_logs=True):
        assert "left out" in text
        assert "[masked]" in text
        assert text == text.lower()


def test_the_output_in_a_traceback_does_not_begin_with_half_a_secret(db, settings):
    settings.DHARA = {"REDACT_LOGS": MASK}
    rehearse.using(max_attempts=1).enqueue(f"{SECRET}-- " * 500 + "the end of it", then="exit", code=3)
    [result] = run_all(raise_errors=False)
    text = logs.display_traceback(rehearse.module_path, result.errors[0].traceback, may_see_logs=True)
    assert "bytes left out ...]\n [masked]-- " in text


@task(name="scrubbed.new", aliases=["scrubbed.old"], max_attempts=1)
def renamed():
    raise ValueError(SECRET)


def mask_by_old_name(function, text):
    return mask(function, text) if function == "scrubbed.old" else text


def test_scrubbing_survives_a_rename(db, settings):
    settings.DHARA = {"SCRUB": f"{__name__}.mask_by_old_name"}
    renamed.enqueue()
    assert describe_failure(*run_all(raise_errors=False)).endswith("[masked]")


def test_redaction_leaves_the_end_of_a_very_long_line_in_the_result(stored, settings):
    settings.DHARA = {"REDACT_LOGS": MASK}
    output = Output(max_bytes=13)
    print("." * 2_000_000, "end\nnext", file=output.stream)
    assert output.text() == "[... 1999997 bytes left out ...]\n... end\nnext\n"
    assert stored() == ["(This line was not stored, because it is too long to scrub.)", "next"]
