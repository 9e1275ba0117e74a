"""Checks the arguments of a call with the command's own parser, without running the command."""

# ruff: noqa: SLF001 - argparse has no public way to inspect a parser

from __future__ import annotations

import argparse
import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from functools import partial
from typing import Any

from django.core.management import BaseCommand, CommandError, call_command, get_commands, load_command_class

from django_dhara.compat import TaskResult
from django_dhara.errors import ArgumentsError
from django_dhara.tasks.sensitive import find_secrets, hide_secrets

#: Options that a task may not use, because they affect the worker's process or its terminal.
RESERVED = frozenset({"settings", "pythonpath", "force_color", "stdin", "stdout", "stderr"})
#: The argparse `type` converters that are safe to call during validation. Others may open files or query the database.
_PURE_TYPES = (None, str, int, float)


@dataclass(frozen=True, slots=True)
class Declaration:
    """A management command and the fixed arguments that were passed to `command()`."""

    name: str
    args: tuple[str, ...]
    takes_arguments: bool

    def __str__(self) -> str:
        return " ".join([self.name, *hide_secrets(None, {"args": [*self.args], "kwargs": {}})["args"]])

    def check_call(self, args: Sequence[Any], options: Mapping[str, Any]) -> None:
        """Validate a call when it is enqueued.

        If the call receives the results of other tasks as arguments, validation is deferred until it runs.
        """
        if not (self.takes_arguments and _has_results([*args, *options.values()])):
            self.check(args, options)

    def check(
        self, args: Sequence[Any], options: Mapping[str, Any], *, is_complete: bool = True, is_input: bool = False
    ) -> dict[str, Any]:
        """Check the arguments of a call, and return the options that make the command run without a terminal.

        Args:
            is_complete: if False, required arguments may be missing.
            is_input: if True, the call may not add words to an argument that `command()` has begun.

        Raises:
            ArgumentsError: the command does not exist, or does not accept the arguments.
        """
        try:
            return self._check(args, options, is_complete=is_complete, is_input=is_input)
        except (CommandError, TypeError, ValueError) as error:
            call = json.dumps({"args": [*self.args, *args], "kwargs": {**options}}, default=str)
            reason = find_secrets(None, call).mask(str(error).removeprefix("Error: "))
            raise ArgumentsError(f"manage.py {self}: {reason}") from None

    def _check(
        self, args: Sequence[Any], options: Mapping[str, Any], *, is_complete: bool, is_input: bool
    ) -> dict[str, Any]:
        command = self._load()
        parser = command.create_parser("", self.name) if isinstance(command, BaseCommand) else None
        if (args or options) and not self.takes_arguments:
            raise CommandError("this task takes no arguments, because it is declared with takes_arguments=False.")
        if not isinstance(parser, argparse.ArgumentParser):
            if args or options:
                raise CommandError("this command does not use argparse, so pass all its arguments to command().")
            return {}
        fixed, total = _DryRun(self._load(), is_complete=False), _DryRun(self._load(), is_complete=is_complete)
        fixed_counts = fixed.count_arguments(self.args, {})
        total_counts = total.count_arguments([*self.args, *args], options)
        for name in +fixed_counts:
            if total_counts[name] > fixed_counts[name] or (is_input and total.words[name] != fixed.words[name]):
                raise CommandError(f"{name!r} is already set in command(), and a call cannot change it.")
        names = {*command.stealth_options, *(action.dest for action in _actions(parser))}
        return {name: value for name, value in {"interactive": False, "no_color": True}.items() if name in names}

    def check_typed_text(self, args: Sequence[Any], options: Mapping[str, Any]) -> None:
        """Raise `ArgumentsError` for the mistakes that only a form or a request is likely to make."""
        try:
            command = self._load()
            parser = command.create_parser("", self.name) if isinstance(command, BaseCommand) else None
            if isinstance(parser, argparse.ArgumentParser):
                _check_typed_text(parser, args, options)
        except CommandError as error:
            raise ArgumentsError(f"manage.py {self}: {error}") from None

    def _load(self) -> Any:
        commands = get_commands()
        if self.name not in commands:
            suggestion = "".join(f" Did you mean {name!r}?" for name in get_close_matches(self.name, commands, n=1))
            raise CommandError(f"no installed app has a command called {self.name!r}.{suggestion}")
        return load_command_class(commands[self.name], self.name)


def _check_typed_text(parser: argparse.ArgumentParser, args: Sequence[Any], options: Mapping[str, Any]) -> None:
    """Refuse input with which a switch such as --dry-run would silently have the opposite of the intended value."""
    for action in _actions(parser):
        names = {action.dest, *(flag.lstrip("-") for flag in action.option_strings)} if action.option_strings else set()
        for word in map(str, args):
            flag = re.match(r"-?[\N{EM DASH}\N{EN DASH}]+-?(\w[\w-]*)(?:=|$)", word)
            if flag and any(name.startswith(flag[1]) for name in names):
                raise CommandError(f"{word!r} starts with a dash. Write {action.option_strings[-1]} with hyphens.")
        for name in {name.replace("-", "_") for name in names} & options.keys():
            if action.nargs == 0 and str(options[name]).lower() in ("false", "no", "off", "0") and options[name]:
                raise CommandError(f"the text {options[name]!r} would turn {name!r} on. Write false, without quotes.")


def _has_results(value: object) -> bool:
    if isinstance(value, list | tuple):
        return any(map(_has_results, value))
    return isinstance(value, TaskResult)  # type: ignore[misc]  # a plain class at run time


class _DryRun:
    """Parses arguments through `call_command()`, using a command instance that is patched so that it does not run.

    The parser itself reports each argument that it finds, so abbreviated options and combined short options need no
    special handling.
    """

    def __init__(self, command: Any, *, is_complete: bool) -> None:
        self._command = command
        self._counts: Counter[str] = Counter()
        #: The words that each destination has received.
        self.words: dict[str, list[str]] = defaultdict(list)
        self._parser = command.create_parser("", "")
        for parser in _parsers(self._parser):
            self._prepare(parser, is_complete=is_complete)
        command.create_parser = lambda *args, **kwargs: self._parser
        command.execute = lambda *args, **options: None

    def count_arguments(self, args: Sequence[Any], options: Mapping[str, Any]) -> Counter[str]:
        """Parse the arguments, and return the number of times that each argparse destination (`dest`) was set."""
        dests = {
            min(action.option_strings).lstrip("-").replace("-", "_"): action.dest
            for action in _actions(self._parser)
            if action.option_strings
        }
        required = {action.dest for action in _actions(self._parser) if action.required and not action.option_strings}
        for name in options:
            if name in required:  # `call_command()` would fail with an obscure error
                raise CommandError(f"{name!r} is a positional argument, so pass it without its name.")
            self._check_option_exists(name, dests)
            self._counts[dests.get(name, name)] += 1
        call_command(self._command, *args, **options)
        return self._counts

    def _check_option_exists(self, name: str, dests: Mapping[str, str]) -> None:
        """Django's own error for an unknown option would also list the options that a task cannot use."""
        actions = _actions(self._parser)
        unusable = RESERVED | {action.dest for action in actions if _would_exit(action)}
        stealth = [*self._command.base_stealth_options, *self._command.stealth_options]
        valid = {option for option in [*dests, *dests.values(), *stealth] if dests.get(option, option) not in unusable}
        _refuse_if(dests.get(name, name) in unusable, name)
        if name not in valid and all(action.dest != name for action in actions):
            suggestion = "".join(f" Did you mean {match!r}?" for match in get_close_matches(name, valid, n=1))
            raise CommandError(f"unknown option {name!r}.{suggestion} Valid options are: {', '.join(sorted(valid))}.")

    def _prepare(self, parser: Any, *, is_complete: bool) -> None:
        parser._get_values = partial(self._get_values, parser._get_values)
        parser.error = _raise_error  # otherwise, a plain argparse subparser would exit the process
        for action in parser._actions:
            if action.type not in _PURE_TYPES:
                action.type = action.choices = None
        if not is_complete:
            parser.missing_args_message = None
            parser.set_defaults(args=())  # `call_command()` unpacks this argument
            for action_or_group in [*parser._actions, *parser._mutually_exclusive_groups]:
                action_or_group.required = False

    def _get_values(self, get_values: Any, action: argparse.Action, words: list[str]) -> Any:
        # A subcommand receives all further words too, and passes them on to its own parser.
        self.words[action.dest] += words[:1] if action.nargs == argparse.PARSER else words
        if not action.option_strings:
            self._counts[action.dest] += bool(words)
            return get_values(action, words)
        _refuse_if(_would_exit(action) or action.dest in RESERVED, action.option_strings[-1])
        self._counts[action.dest] += 1
        get_values(action, words)
        return argparse.SUPPRESS  # makes the parser skip the action, which may have side effects


def _would_exit(action: argparse.Action) -> bool:
    return isinstance(action, argparse._HelpAction | argparse._VersionAction)


def _refuse_if(is_reserved: bool, option: str) -> None:
    if is_reserved:
        raise CommandError(f"the option {option!r} cannot be used in a task. Remove it.")


def _raise_error(message: str) -> None:
    raise CommandError(message)


def _parsers(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    """Yield the parser and all of its subparsers."""
    yield parser
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            # A subcommand is listed once for each of its aliases, so remove the duplicates.
            for subparser in dict.fromkeys(action.choices.values()):
                yield from _parsers(subparser)


def _actions(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    return [action for subparser in _parsers(parser) for action in subparser._actions]
