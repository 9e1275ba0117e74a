"""Reads `--capacity` and `DHARA_CAPACITY`, and tells the warnings about threads whether the project uses processes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any

from django_dhara.conf.options import Options, parse
from django_dhara.conf.values import get_env

VARIABLE = "DHARA_CAPACITY"
#: The keys that choose between threads and processes, and their options.
SLOT_KEYS = {"processes": "processes", "threads": "concurrency", "concurrency": "concurrency"}
_EXAMPLE = "such as video:processes=2 or mail,sms:threads=10"


@dataclass(frozen=True, slots=True)
class Group:
    """Queues that have a worker of their own, and the options in which that worker differs."""

    queues: tuple[str, ...]
    options: Mapping[str, Any] = field(hash=False)


@dataclass(frozen=True, slots=True)
class CommandLine:
    """The options that the flags of `dhara_worker` override, with one mapping for each worker.

    Args:
        workers: all workers of the command.
        own: the workers that this process runs or supervises.
    """

    workers: Sequence[Mapping[str, Any]]
    own: Sequence[Mapping[str, Any]]


_command_line: CommandLine | None = None


def parse_groups(raw: str, keys: Mapping[str, str] | None = None) -> tuple[Group, ...]:
    """Parse groups such as `video:processes=2; mail,sms:threads=10`.

    Args:
        keys: the option for each valid key. Without it, only `SLOT_KEYS` are read, and other keys are skipped.

    Raises:
        ValueError: a group is invalid. The message quotes it.
    """
    groups = []
    for text in filter(None, map(str.strip, raw.split(";"))):
        try:
            groups.append(_parse_group(text, keys))
        except ValueError as error:
            raise ValueError(f"{text!r}: {error}") from None
    return tuple(groups)


def _parse_group(text: str, keys: Mapping[str, str] | None) -> Group:
    names, _, pairs = text.rpartition(":")
    queues = tuple(dict.fromkeys(name.strip() for name in names.split(",")))
    if "=" in names:
        raise ValueError("separate groups with a semicolon, or repeat --capacity")
    if not all(queues):
        raise ValueError(f"must be QUEUES:KEY=VALUE, {_EXAMPLE}")
    options: dict[str, Any] = {}
    for option, value in _parse_pairs(pairs, keys):
        if option in options:
            raise ValueError(f"sets {option} twice, so remove one of the values")
        options[option] = value
    if "concurrency" in options and options.setdefault("processes", 0):
        raise ValueError("a worker uses either threads or processes, so remove one of them")
    return Group(queues, options)


def _parse_pairs(pairs: str, keys: Mapping[str, str] | None) -> Iterator[tuple[str, Any]]:
    for pair in pairs.split(","):
        key, equals, value = map(str.strip, pair.partition("="))
        if not equals:
            raise ValueError(f"must be QUEUES:KEY=VALUE, {_EXAMPLE}")
        if option := (keys or SLOT_KEYS).get(key.replace("_", "-")):
            yield option, _parse_value(key, option, value)
        elif keys:
            raise ValueError(f"unknown key {key!r}. Use {', '.join(keys)}")


def _parse_value(key: str, option: str, value: str) -> Any:
    try:
        return parse(option, value)
    except ValueError as error:
        raise ValueError(f"{key} {error}, not {value!r}") from None


@contextmanager
def running(command_line: CommandLine) -> Iterator[None]:
    """Let the functions below see the flags of `dhara_worker`, which system checks do not receive."""
    global _command_line  # all threads of the worker must see it
    previous, _command_line = _command_line, command_line
    try:
        yield
    finally:
        _command_line = previous


def uses_processes(options: Options) -> bool:
    """Return whether any worker of the backend with these options is known to use processes."""
    return any(worker.get("processes", options.processes) for worker in _read_command_line().workers)


def own_workers(options: Options) -> list[Options]:
    """Return the options of each worker that this process runs or supervises, for the backend with these options."""
    return [replace(options, **worker) for worker in _read_command_line().own]


def _read_command_line() -> CommandLine:
    """Other commands, such as `check`, can only see the environment."""
    if _command_line:
        return _command_line
    workers: list[Mapping[str, Any]] = [{}]
    with suppress(ValueError):  # `dhara_worker` reports it
        workers += [group.options for group in parse_groups(get_env(VARIABLE))]
    return CommandLine(workers, workers)
