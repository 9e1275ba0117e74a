"""Provides `command()`, which declares a task that runs one management command."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from difflib import get_close_matches
from typing import Any, Unpack

from django.core.management import CommandError, call_command

from django_dhara.commands.arguments import Declaration
from django_dhara.commands.streams import Output, redirect
from django_dhara.compat import InvalidTask, TaskResult, get_annotations
from django_dhara.errors import add_note
from django_dhara.lifecycle.current import current_run
from django_dhara.tasks import Call, Task, registry, task
from django_dhara.tasks.arguments import value_checks
from django_dhara.tasks.static_types import TaskOptions

#: The maximum number of bytes of a command's output to store as the task's result. Longer output is truncated at the
#: beginning.
MAX_OUTPUT_BYTES = 64_000
#: When a command fails, the last part of its output is attached to the error, up to this many bytes.
MAX_ERROR_OUTPUT = 2000

#: The declared commands, keyed by task name.
declared: dict[str, Declaration] = {}


def command(
    command_name: str, /, *args: object, takes_arguments: bool = True, **options: Unpack[TaskOptions]
) -> Task[..., str]:
    """Declare a task that runs a management command. The task's result is the command's output.

    Arguments passed to `enqueue()` are appended to the arguments given here, and are handled as in `call_command()`.

    Args:
        command_name: the name of the command, such as "clearsessions".
        args: arguments for every run, as on the command line, such as "--days=30". A call cannot override them.
        takes_arguments: if False, calls and schedules cannot add any arguments.
        options: the options of `@task`, except `takes_context`. The default `name` is like
            "django_dhara.commands.clearsessions".

    Raises:
        InvalidTask: an option is not valid. This exception is defined by Django.
    """
    _check_declaration(command_name, options)
    words = tuple(str(word) for arg in args for word in (arg if isinstance(arg, list | tuple) else [arg]))
    declaration = Declaration(command_name, words, takes_arguments)
    function, caller = _build_function(declaration), sys._getframe(1)  # noqa: SLF001 - a documented function
    # Give the function a unique dotted path. The registry compares paths to detect two different functions that use the
    # same task name.
    function.__module__ = caller.f_globals.get("__name__", "__main__")
    function.__name__, function.__qualname__ = command_name, f"<{declaration}, line {caller.f_lineno}>"
    value_checks[function] = declaration.check_call
    options["name"] = options.get("name") or f"django_dhara.commands.{command_name}"
    declared_task: Task[..., str] = task(**options)(function)
    declared[declared_task.module_path] = declaration
    return declared_task


def is_command(function: str) -> bool:
    """Whether a task with this function runs a command, so that its result is the command's output."""
    task = registry.find(function)
    return task.module_path in declared if task else function.startswith("django_dhara.commands.")


def check_input(call: Call, stored_args: Iterable[Any] = ()) -> None:
    """Raise `ArgumentsError` if a call from a form or a request extends a fixed argument of a command.

    The call may keep the `stored_args` of the call that it replaces, since code may have passed those. Do not give
    them if the user has typed new ones, or the answer would confirm a guess of a redacted word.
    """
    declaration = declared.get(call.task.module_path)
    if declaration and (call.args or call.kwargs):
        is_new = [*call.args] != [*stored_args]
        declaration.check_typed_text(call.args if is_new else (), call.kwargs)
        if declaration.args and call.args and is_new:
            declaration.check(call.args, call.kwargs, is_input=True)


def _check_declaration(command_name: object, options: Iterable[str]) -> None:
    if not isinstance(command_name, str) or command_name.split() != [command_name]:
        raise InvalidTask(
            f"command() takes the name of a management command, not {command_name!r}. Pass each of the command's "
            'arguments separately, as in command("check", "--deploy").'
        )
    known = [*get_annotations(TaskOptions), "takes_arguments"]
    for option in options:
        if option not in known:
            matches = [] if option == "takes_context" else get_close_matches(option, known, n=1)
            suggestion = "".join(f" Did you mean {name!r}?" for name in matches)
            raise InvalidTask(
                f"command({command_name!r}) has no option {option!r}.{suggestion} Its keyword arguments are the "
                "options of @task, except takes_context. Write the options of the command as on the command line, "
                'such as "--days=30".'
            )


def _build_function(declaration: Declaration) -> Callable[..., str]:
    def run_command(*args: Any, **options: Any) -> str:
        # A function with `@on(task)` receives the result of the triggering task. Do not pass that result to the
        # command.
        is_follower = bool(args) and isinstance(args[0], TaskResult)  # type: ignore[misc]  # a plain class at run time
        return _run(declaration, args[is_follower:], options)

    run_command.__doc__ = f"Run `manage.py {declaration}`."
    vars(run_command)["dhara_is_command"] = True
    return run_command


def _run(declaration: Declaration, args: tuple[Any, ...], options: dict[str, Any]) -> str:
    """Run the command and return its output.

    The arguments are validated again here, because another program may have inserted the task without validating them.
    """
    options = options | declaration.check(args, options)
    output = Output(_max_output_bytes())
    try:
        with redirect(output.stream, output.error_stream):
            _call(declaration.name, (*declaration.args, *args), options, output)
    except BaseException as error:
        # Attach the output to the exception as a note. Putting it in the message would stop the admin from grouping
        # identical errors.
        if text := output.text(MAX_ERROR_OUTPUT).rstrip():
            add_note(error, f"The output of {declaration.name} ended with:\n{text}")
        raise
    else:
        return output.text()
    finally:
        output.flush()


def _max_output_bytes() -> int:
    run = current_run.get()
    # One byte of output can take up to six bytes in JSON. Also reserve space for the notice that output was omitted.
    return min(MAX_OUTPUT_BYTES, (run.options.max_result_bytes - 50) // 6) if run else MAX_OUTPUT_BYTES


def _call(name: str, args: tuple[Any, ...], options: dict[str, Any], output: Output) -> None:
    """Call the command, and raise an exception if `manage.py` would have exited with a nonzero status."""
    try:
        call_command(name, *args, **options, stdout=output.stream, stderr=output.error_stream)
    except CommandError as error:
        if error.returncode != 0:
            raise
        output.error_stream.write(f"{error}\n")
    except SystemExit as error:
        if error.code is not None and not isinstance(error.code, int):
            raise CommandError(f"{name} exited with code 1: {error.code}") from error
        if error.code:
            raise CommandError(f"{name} exited with code {error.code:d}.", returncode=error.code) from error
    except EOFError as error:
        add_note(error, "A command that runs as a task cannot prompt for input, because its stdin is empty.")
        raise
