"""Management commands as tasks."""

import io
import pickle
import sys
from dataclasses import dataclass

import pytest
from django.core.management import CommandError

from django_dhara import chain, checks, command, cron, on, schedules
from django_dhara.commands import definition
from django_dhara.compat import InvalidTask
from django_dhara.errors import ArgumentsError, UnknownFunction
from django_dhara.models import Task as Row
from django_dhara.tasks import registry
from django_dhara.testing import fire, run_all
from tests.app.listed_commands import closed, rehearse, twice

pytestmark = pytest.mark.versions


@pytest.fixture(autouse=True)
def _isolated(monkeypatch):
    monkeypatch.setattr(registry, "_tasks", dict(registry._tasks))
    monkeypatch.setattr(registry, "followers", {})
    monkeypatch.setattr(definition, "declared", {})


@pytest.fixture(params=["django_dhara.backend.DharaBackend", "django_dhara.testing.ManualBackend"])
def _any_backend(request, settings, db):
    settings.TASKS = {"default": {"BACKEND": request.param}}


def finished(result):
    run_all()
    result.refresh()
    return result


@pytest.mark.usefixtures("_any_backend")
def test_further_arguments_follow_the_fixed_ones():
    greet = command("rehearse", "--times", 2, "hello", name="greet")
    assert finished(greet.enqueue(7, loud=True)).return_value == "HELLO 7HELLO 7\n"


@pytest.mark.usefixtures("_any_backend")
def test_a_command_can_be_scheduled_in_one_line():
    clear_sessions = command("clearsessions", schedule="0 3 * * *")
    assert clear_sessions.module_path == "django_dhara.commands.clearsessions"
    assert list(checks.check_declared()) == []
    assert finished(fire(clear_sessions)).return_value == ""


@pytest.mark.usefixtures("_any_backend")
def test_a_command_works_in_flows_and_as_a_follower():
    on(closed, "succeeded")(twice)
    chain(closed.bind(), rehearse.bind("next"))
    last = rehearse.enqueue(closed.enqueue(), "--times", 1)
    outputs = [result.return_value for result in run_all()]
    assert outputs.count("fixedfixed\n") == 2
    assert "next\n" in outputs
    assert finished(last).return_value == "closed\n"


@pytest.mark.parametrize(
    ("options", "output"),
    [
        ({"then": "exit"}, "a\n"),
        ({"then": "exit", "code": 0}, "a\n"),
        ({"then": "raise", "code": 0}, "a\nNo luck.\n"),
        ({"then": "confirm", "interactive": True}, "a\n"),
    ],
)
def test_exit_code_0_is_a_success(options, output):
    assert rehearse.call("a", **options) == output


@pytest.mark.parametrize(
    ("then", "code", "message"),
    [
        ("exit", 3, "rehearse exited with code 3."),
        ("exit", "Disk full", "rehearse exited with code 1: Disk full"),
        ("raise", 1, "No luck."),
    ],
)
def test_any_other_exit_is_a_failure_with_the_output(then, code, message):
    with pytest.raises(CommandError) as caught:
        rehearse.call("a", then=then, code=code)
    assert (str(caught.value), caught.value.__notes__) == (message, ["The output of rehearse ended with:\na"])


def test_only_the_command_has_an_empty_stdin(monkeypatch):
    monkeypatch.setattr(sys, "stdin", io.StringIO("yes\nno\n"))
    with pytest.raises(EOFError, match="cannot prompt for input"):
        rehearse.call("a", then="ask")
    assert [input(), *sys.stdin] == ["yes", "no\n"]


def test_output_is_captured_from_this_thread_only(capsys):
    assert rehearse.call("a", then="print") == "a\nout\nerr \ufffd\ufffd\n"
    sys.stdout.write("afterward\n")
    assert capsys.readouterr() == ("from another thread\nafterward\n", "")


@pytest.mark.parametrize(("max_result_bytes", "kept"), [(1_000_000, 64_000), (110, 10)])
def test_the_end_of_long_output_is_kept(settings, max_result_bytes, kept):
    options = {"MAX_RESULT_BYTES": max_result_bytes}
    settings.TASKS = {"default": {"BACKEND": "django_dhara.testing.ManualBackend", "OPTIONS": options}}
    output = finished(rehearse.enqueue("\1", times=99_999)).return_value
    assert output == f"[... {100_000 - kept} bytes left out ...]\n" + "\1" * (kept - 1) + "\n"


BAD_CALLS = [
    (rehearse, [], {}, "required: words"),
    (rehearse, ["a", "--times=x"], {}, "invalid int value: 'x'"),
    (rehearse, ["a"], {"colour": 1}, "unknown option 'colour'"),
    (rehearse, ["a"], {"help": True}, "'help' cannot be used"),
    (rehearse, ["a", "--sett=other"], {}, "'--settings' cannot be used"),
    (rehearse, ["a"], {"pythonpath": "elsewhere"}, "'pythonpath' cannot be used"),
    (rehearse, ["a"], {"stdout": "x"}, "'stdout' cannot be used"),
    (rehearse, ["a", "-h"], {}, "'--help' cannot be used"),
    (rehearse, ["a", "--version"], {}, "'--version' cannot be used"),
    (twice, ["-lt3"], {}, "'times' is already set"),
    (twice, [], {"times": 3}, "'times' is already set"),
    (twice, [], {"words": ["other"]}, "'words' is a positional argument"),
    (twice, ["--times", 3], {}, "'times' is already set"),
    (closed, ["a"], {}, "takes no arguments"),
]


@pytest.mark.parametrize(("task", "args", "options", "message"), BAD_CALLS)
def test_bad_arguments_are_refused_by_enqueue_by_a_schedule_and_by_the_run(db, task, args, options, message):
    with pytest.raises(ArgumentsError, match=message):
        task.enqueue(*args, **options)
    with pytest.raises(ArgumentsError, match=message):
        schedules.set("nightly", cron("0 3 * * *"), task.bind(*args, **options))
    with pytest.raises(ArgumentsError, match=message):
        task.call(*args, **options)
    assert not Row.objects.exists()


def test_a_valid_call_does_not_let_a_similar_one_skip_the_check(db):
    rehearse.enqueue("a", "--times=1")
    with pytest.raises(ArgumentsError):
        rehearse.enqueue("a", "--times=x")


def test_enqueue_does_not_run_the_converters_of_a_command(db, tmp_path):
    rehearse.enqueue("a", f"--touch={tmp_path / 'file'}")
    assert not (tmp_path / "file").exists()
    run_all()
    assert (tmp_path / "file").exists()


def test_a_row_cannot_name_a_command_that_is_not_declared():
    with pytest.raises(UnknownFunction):
        registry.resolve("django_dhara.commands.flush")


def test_a_keyword_cannot_replace_a_fixed_positional_argument():
    with pytest.raises(ArgumentsError, match="'app_label' is already set"):
        command("migrate", "sessions").call(app_label="auth")


def test_a_second_declaration_needs_its_own_name():
    command("check")
    with pytest.raises(InvalidTask, match=r"<check, line \d+> and .* both have the name 'django_dhara.commands.check'"):
        command("check")


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("check --deploy", {}, "arguments separately"),
        ("check", {"deploy": True}, "has no option 'deploy'"),
        ("check", {"takes_context": True}, "has no option 'takes_context'. Its"),
        ("check", {"shedule": 60}, "has no option 'shedule'. Did you mean 'schedule'"),
    ],
)
def test_a_bad_declaration_names_the_remedy(name, options, message):
    with pytest.raises(InvalidTask, match=message):
        command(name, **options)


@pytest.mark.parametrize(
    ("args", "options", "id_", "message"),
    [
        (["clearsesions"], {"schedule": 60}, "dhara.E017", "Did you mean 'clearsessions'?"),
        (["rehearse", "--tims=2"], {}, "dhara.E017", "unrecognized arguments: --tims=2"),
        (["rehearse"], {"takes_arguments": False}, "dhara.E017", "required: words"),
        (["rehearse"], {"schedule": 60}, "dhara.E016", "required: words"),
    ],
)
def test_a_check_reports_a_command_that_cannot_run(args, options, id_, message):
    command("loaddata")  # gets its required arguments later
    command(*args, **options, name="broken")
    [error] = checks.check_declared()
    assert error.id == id_
    assert message in error.msg


def test_a_command_task_can_be_pickled():
    copy = pickle.loads(pickle.dumps(twice.using(priority=3)))
    assert (copy.func, copy.priority) == (twice.func, 3)


def test_an_unknown_option_lists_only_the_options_that_a_task_can_use():
    with pytest.raises(ArgumentsError, match="Did you mean 'indent'") as error:
        command("dumpdata").enqueue(indnet=2)
    listed = set(str(error.value).partition("Valid options are: ")[2].rstrip(".").split(", "))
    assert {"indent", "natural_foreign", "verbosity"} <= listed
    assert not listed & {"settings", "pythonpath", "stdout", "stderr", "force_color", "help", "version"}


def test_a_direct_call_does_not_advise_a_name_that_the_user_lacks():
    with pytest.raises(TypeError, match=r"Use \.enqueue\(\.\.\.\) .* or \.call\("):
        command("clearsessions")()


@dataclass(frozen=True)
class FrozenError(Exception):
    text: str


def test_a_frozen_exception_passes_with_the_output(monkeypatch):
    def freeze(*args, stdout, **options):
        stdout.write("so far")
        raise FrozenError("cold")

    monkeypatch.setattr(definition, "call_command", freeze)
    with pytest.raises(FrozenError) as caught:
        rehearse.call("a")
    assert caught.value.__notes__ == ["The output of rehearse ended with:\nso far"]
