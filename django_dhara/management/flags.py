"""Command-line options for the management commands.

Options that are typically set in a deployment can also be set with an environment variable. An invalid value causes a
one-line message and exit code 2.

Error messages quote user input, so control characters are escaped and long messages are truncated.
"""

from __future__ import annotations

import argparse
import math
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, NoReturn

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError, CommandParser, SystemCheckError

from django_dhara import conf
from django_dhara.backend import DharaBackend
from django_dhara.compat import task_backends
from django_dhara.conf.values import parse_bool
from django_dhara.encoding.payload import check_text, plain
from django_dhara.management import database_errors
from django_dhara.tasks.shards import expand, is_sharded

#: The exit code when the output pipe is closed early. Shells report the same code for a program killed by SIGPIPE.
BROKEN_PIPE_EXIT_CODE = 128 + signal.SIGPIPE if hasattr(signal, "SIGPIPE") else 1
#: The maximum length of an error message, in characters.
MAX_CHARACTERS = 800


class Command(BaseCommand):
    """The base class of the management commands. It reports usage errors and database errors in one line."""

    #: Whether database errors, such as an outage, are reported in one line instead of with a traceback. Set this to
    #: False in commands that run the project's code, where the error may come from the project's own queries.
    tells_outages = True

    def create_parser(self, prog_name: str, subcommand: str, **kwargs: Any) -> CommandParser:
        parser = super().create_parser(prog_name, subcommand, **kwargs)
        use_one_line_errors(parser)
        return parser

    def execute(self, *args: Any, **options: Any) -> str | None:
        try:
            with _exit_on_broken_pipe(), database_errors.as_command_errors() if self.tells_outages else nullcontext():
                return super().execute(*args, **options)
        except SystemCheckError:
            raise
        except CommandError as error:
            raise CommandError(to_one_line(str(error)), returncode=error.returncode) from error

    @property
    def _name(self) -> str:
        return type(self).__module__.rpartition(".")[2]

    def require_posix(self) -> None:
        try:
            import fcntl  # noqa: F401
        except ImportError:
            raise CommandError(
                f"{self._name} needs a POSIX system such as Linux, so on Windows run it in WSL or in a container."
            ) from None

    def finish(self, code: int) -> None:
        """Report the exit code of a command that has printed its result. For 0, return to the caller."""
        if code and self._called_from_command_line:  # type: ignore[attr-defined]
            sys.exit(code)
        if code:
            raise CommandError(f"{self._name} failed with exit code {code}.", returncode=code)

    def for_each_backend(self, alias: str, action: Callable[[DharaBackend], None]) -> None:
        """Apply an action to a backend, or to each of its shards. A shard that fails does not stop the others."""
        if not is_sharded(alias):
            action(get_backend(alias))
            return
        failed = []
        for backend in get_backends(alias):
            self.stdout.write(f"Shard {backend.alias}:", self.style.MIGRATE_HEADING)
            try:
                with database_errors.as_command_errors(backend.settings.database):
                    action(backend)
            except CommandError as error:
                failed.append(backend.alias)
                self.stderr.write(to_one_line(str(error)))
        if failed:
            raise CommandError(f"This failed for {', '.join(failed)}.")


@contextmanager
def _exit_on_broken_pipe() -> Iterator[None]:
    """Exit quietly if the output pipe is closed early, as happens when piping to `head`."""
    try:
        try:
            yield
        finally:
            if sys.stdout is not None:
                sys.stdout.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Python flushes stdout again at exit
        sys.exit(BROKEN_PIPE_EXIT_CODE)


def use_one_line_errors(parser: CommandParser) -> None:
    """Report usage errors in one line, without the list of options that `--help` shows."""
    parser.print_usage = lambda file=None: None  # type: ignore[method-assign]
    report_error: Callable[[str], NoReturn] = parser.error
    parser.error = lambda message: report_error(to_one_line(message))  # type: ignore[method-assign]


def to_one_line(message: str) -> str:
    """Escape control characters, and keep only the beginning and the end of a long message."""
    text = plain(message)
    half = MAX_CHARACTERS // 2
    return text if len(text) <= MAX_CHARACTERS else f"{text[:half]} ... {text[-half:]}"


def add(
    parser: CommandParser, flag: str, variable: str, help: str, *, read: Callable[[str], Any] = str, **options: Any
) -> None:
    """Add an option that can also be set by the environment variable `variable`.

    `read` parses the value, whether it comes from the command line or from the environment.
    """
    # For a Service such as "dhara-metrics", Kubernetes sets DHARA_METRICS_PORT to its address in all pods.
    if (value := conf.get_env(variable)) and not (variable.endswith("_PORT") and value.startswith("tcp://")):
        try:
            options["default"] = read(value)
        except argparse.ArgumentTypeError as error:
            use_one_line_errors(parser)  # the parser is still being built
            parser.error(f"environment variable {variable}: {error}")
    if options.get("action", OneList) is OneList:
        options["type"] = read
    parser.add_argument(flag, help=f"{help} Environment: {variable}.", **options)


class OneList(argparse.Action):
    """Warns if a flag for a list is repeated. The last one counts, since scripts override their defaults that way."""

    def __call__(self, parser: Any, namespace: Any, values: Any, option_string: str | None = None) -> None:
        earlier = getattr(namespace, self.dest)
        if earlier is not self.default and {*earlier} - {*values}:
            remedy = f"To use all names, write {option_string} {','.join(earlier + values)}"
            sys.stderr.write(f"Warning: only the last {option_string} counts. {remedy}\n")
        setattr(namespace, self.dest, values)


def add_switch(parser: CommandParser, flag: str, variable: str, help: str, default: bool | None = False) -> None:
    """Add `--flag` and `--no-flag`."""
    read = partial(_parse_setting, parse_bool)
    add(parser, flag, variable, help, read=read, action=argparse.BooleanOptionalAction, default=default)


def add_option(parser: CommandParser, flag: str, option: str, help: str) -> None:
    """Add an option that overrides one of the backend's OPTIONS."""
    parse = partial(_parse_setting, partial(conf.parse, option))
    help += f" Default: {option.upper()} in the backend's OPTIONS, or {conf.OPTIONS[option].default:g}."
    metavar = "SECONDS" if option.endswith("seconds") else "N"
    add(parser, flag, f"DHARA_{option.upper()}", help, read=parse, dest=option, metavar=metavar)


def add_backend(parser: CommandParser) -> None:
    add(parser, "--backend", "DHARA_BACKEND", "Alias in TASKS.", default="default", metavar="ALIAS")


def _parse_setting(parse: Callable[[str], Any], raw: str) -> Any:
    try:
        return parse(raw)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{error}, not {raw!r}") from None


def parse_count(raw: str) -> int:
    return _parse_integer(raw, 1, 10**9, "a whole number of 1 or more")


def parse_port(raw: str) -> int:
    return _parse_integer(raw, 0, 65_535, "a port from 0 to 65535")


def _parse_integer(raw: str, least: int, most: int, expected: str) -> int:
    """Parse a text that consists only of digits and is short enough for `int()`."""
    if not (raw.isdecimal() and len(raw) <= 20 and least <= int(raw) <= most):
        raise argparse.ArgumentTypeError(f"must be {expected}, not {raw!r}")
    return int(raw)


def duration_parser(unit: str, most: int) -> Callable[[str], float]:
    """Return a parser for a duration in the given unit, such as "seconds". `most` is the maximum value."""

    def parse(raw: str) -> float:
        try:
            value = float(raw)
        except ValueError:
            value = math.nan
        if not 0 <= value <= most:
            raise argparse.ArgumentTypeError(f"must be a number of {unit} between 0 and {most}, not {raw!r}")
        return value

    return parse


def one_of(*words: str) -> Callable[[str], str]:
    """Return a parser that accepts only these words."""

    def parse(raw: str) -> str:
        if raw not in words:
            raise argparse.ArgumentTypeError(f"must be {' or '.join(words)}, not {raw!r}")
        return raw

    return parse


def parse_name(raw: str) -> str:
    """Parse a name, rejecting characters that a shell allows but PostgreSQL cannot store."""
    try:
        return check_text(raw, "the name", max_length=255) if raw else ""
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def parse_names(raw: str) -> tuple[str, ...]:
    parsed_names = tuple(dict.fromkeys(parse_name(part.strip()) for part in raw.split(",")))
    if not all(parsed_names):
        raise argparse.ArgumentTypeError(f"must be a comma-separated list of names, not {raw!r}")
    return parsed_names


def get_backends(alias: str) -> list[DharaBackend]:
    """Like `get_backend()`, but a sharded backend stands for all of its shards."""
    return [get_backend(shard) for shard in expand(alias)]


def get_backend(alias: str) -> DharaBackend:
    """Return the backend with this alias.

    Raises:
        CommandError: the alias does not exist or is not a DharaBackend, or its options are not valid.
    """
    if alias not in task_backends.settings:
        aliases = ", ".join(map(repr, task_backends.settings))
        raise CommandError(f"--backend {alias}: TASKS has no such alias. Available aliases: {aliases}.")
    try:
        task_backend = task_backends[alias]
        shards = getattr(task_backend, "shards", ())
    except ImproperlyConfigured as error:
        raise CommandError(f"--backend {alias}: {error}") from None
    if shards:
        raise CommandError(f"--backend {alias}: TASKS[{alias!r}] is sharded. Name one of {', '.join(shards)}.")
    if not isinstance(task_backend, DharaBackend):
        class_path = f"{type(task_backend).__module__}.{type(task_backend).__name__}"
        raise CommandError(f"--backend {alias}: TASKS[{alias!r}] is {class_path}, not DharaBackend.")
    try:
        _ = task_backend.settings
    except ImproperlyConfigured as error:
        raise CommandError(str(error)) from None
    return task_backend
